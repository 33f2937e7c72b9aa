"""Each count that people see, against what a consumer with read_committed receives from a drawn topic."""

import ast
import asyncio
import html
import random
import re
from pathlib import Path
from typing import NamedTuple

import pytest

import redbroker
from redbroker import Admin, Connection, Consumer, Producer, TopicPartition
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.positions import Position, resolve_position
from redbroker.admin.reports import catalog
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base.units import AtMost
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.skipped_events import Ledger, SkippedRange
from tests.support import tiered
from tests.support.command import command
from tests.support.console import running_console
from tests.support.log_transactions import LogWriter, read_committed
from tests.support.servers import Server
from tests.support.worker_process import WorkerProcess

ORDERS = TopicPartition("orders", 0)
LOG_BOUNDS = re.compile("log_start|high_watermark|log_end|last_stable")
NO_COUNTS = {
    "admin/dead_letters/letters.py _estimate_record_bytes": "the size of a read",
    "admin/groups.py resolve_moves": "`change` is in offsets",
    "admin/reports/expiring.py _estimate_unread_bytes": "a share of the bytes",
    "admin/reports/problems/left_behind.py _count_deleted": "limits a count of the ledger",
    "admin/skipped_events/resending.py _count_events": "limits a count of the ledger",
    "admin/trace/partition_search.py set_bounds": "the size of a read",
    "admin/trace/partition_search.py unread_count": "the progress of a search",
    "console/history.py compute_rates": "the rate of appends",
    "console/search/scanning.py __init__": "the size of a read",
}
"""The functions that subtract the bounds of a log themselves, and what for."""


class Drawn(NamedTuple):
    """The offsets that a consumer has received, and the end of the log."""

    offsets: list[int]
    end: int

    def count(self, start: int, end: int) -> int:
        return len([offset for offset in self.offsets if start <= offset < end])


async def write_transactions(engine: Engine, topic: Topic, choose: random.Random, steps: int) -> None:
    """Let three producers write transactions in between each other. A third of them is aborted."""
    writers = [LogWriter(engine.log, topic, choose.getrandbits(40)) for _ in range(3)]
    for _ in range(steps):
        writer = choose.choice(writers)
        if writer.number and choose.random() < 0.5:
            await writer.end(commit=choose.random() < 0.67)
        else:
            await writer.write(*[(b"k%d" % choose.randrange(12), b"v") for _ in range(choose.randint(1, 4))])
    for writer in writers:
        if writer.number:
            await writer.end(commit=True)


async def draw_topic(url: str, seed: int, *, is_compacted: bool) -> Drawn:
    """Fill `orders`, erase a key, compact it if asked to, and read it."""
    choose = random.Random(seed)
    async with Connection(url) as connection, Admin(connection) as admin:
        engine = connection.engine
        configs = {"cleanup.policy": "compact,delete", "retention.ms": "-1"} if is_compacted else {}
        topic = await engine.topics.create("orders", 1, configs=configs)
        await write_transactions(engine, topic, choose, steps=60)
        if is_compacted:
            await engine.janitor.compact_one(engine.log.partitions.get(topic, 0))
        await write_transactions(engine, topic, choose, steps=20)
        await admin.erase_key("orders", b"k3")
        async with Consumer(storage=connection, isolation_level="read_committed") as consumer:
            consumer.assign([ORDERS])
            await consumer.seek(ORDERS, 0)
            end = (await consumer.end_offsets(ORDERS))[ORDERS]
            offsets = []
            while await consumer.position(ORDERS) < end:
                offsets += [record.offset for record in await consumer.getmany(timeout_ms=100)]
    assert not is_compacted or len([offset for offset in offsets if offset < 60]) < 12, "nothing was compacted"
    return Drawn(offsets, end)


async def commit(url: str, offset: int) -> None:
    async with Connection(url) as connection:
        await connection.engine.offsets.commit("billing", [Commit("orders", 0, offset)])


@pytest.fixture(params=[False, True], ids=["erased", "compacted"])
def drawn(request: pytest.FixtureRequest, valkey: Server, monkeypatch: pytest.MonkeyPatch) -> Drawn:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.url)
    return asyncio.run(draw_topic(valkey.url, seed=1, is_compacted=request.param))


@pytest.mark.parametrize("seed", range(4))
async def test_ranges_and_positions_are_exact(valkey: Server, seed: int) -> None:
    drawn = await draw_topic(valkey.url, seed, is_compacted=seed % 2 == 1)
    choose = random.Random(seed)
    async with Connection(valkey.url) as connection:
        cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)
        topic = await cluster.find_topic("orders")
        assert topic
        for _ in range(30):
            start, end = sorted(choose.choices(range(drawn.end + 1), k=2))
            [count] = await cluster.count_records(topic, [(0, start, end)])
            assert f"{count:,}" == str(drawn.count(start, end))

            wanted = choose.randrange(15)
            last = (await resolve_position(cluster, topic, Position("last", wanted), [0]))[0]
            assert drawn.count(last, drawn.end) == min(wanted, len(drawn.offsets))
            ahead = (await resolve_position(cluster, topic, Position("shift", wanted), [0], {0: start}))[0]
            assert drawn.count(start, ahead) == min(wanted, drawn.count(start, drawn.end))
            back = (await resolve_position(cluster, topic, Position("shift", -wanted), [0], {0: end}))[0]
            assert drawn.count(back, end) == min(wanted, drawn.count(0, end))


def test_commands_count_records(drawn: Drawn, valkey: Server) -> None:
    middle = drawn.offsets[len(drawn.offsets) // 2]
    read, unread = drawn.count(0, middle), drawn.count(middle, drawn.end)
    asyncio.run(commit(valkey.url, middle))
    seek = ("group", "seek", "billing", "--dry-run")

    assert command("topic", "list", "--sizes", "--format", "json").json[0]["records"] == read + unread
    assert command("group", "describe", "billing", "--format", "json").json["lag"] == unread
    assert f" {read} records will be read again" in command(*seek, "--to", "start").out
    assert f" {unread} records will be skipped" in command(*seek, "--to", "end").out
    assert " 3 records will be skipped" in command(*seek, "--by", "3").out
    [move] = command(*seek, "--to", "start", "--format", "json").json
    assert (move["reread"], move["skipped"], move["change"]) == (read, 0, -middle)
    assert f" {read} records" in command("topic", "trim", "orders", "--before", str(middle), "--dry-run").out


@pytest.mark.slow
def test_pages_count_records(drawn: Drawn, valkey: Server) -> None:
    total = len(drawn.offsets)
    asyncio.run(commit(valkey.url, drawn.end))
    with running_console(valkey.url) as site:
        assert f" {total} messages will be read again" in site.text("/group/seek?name=billing&to=start")
        assert f" {total} read again" in site.text("/group/seek?name=billing&to=start")
        assert " 3 messages will be read again" in site.text("/group/seek?name=billing&to=last&value=3")
        assert f" 0 0 {drawn.end} {total} " in site.text("/topics/orders/partitions")
        assert f" orders 1 {total} " in site.text("/topics")

        gap = min(set(range(drawn.end)) - set(drawn.offsets))
        asyncio.run(commit(valkey.url, gap))
        links = {
            text: html.unescape(url)
            for url, text in re.findall(r'<a href="([^"]+)">([a-z ]+)</a>', site.get("/group?name=billing").text)
        }
        next_offset = min(offset for offset in drawn.offsets if offset > gap)
        assert site.get(links["next message"], follow_redirects=True).url.path.endswith(f"/0/{next_offset}")
        assert "No message will be read again or skipped" in site.text(links["move"])

        preview = site.get("/topics/orders/change?before=end").text
        fields = dict(re.findall(r'<input type="hidden" name="(\w+)" value="([^"]*)"', preview))
        response = site.post("/topics/orders/delete-messages", **fields)
        assert (
            f">{total} messages deleted"
            in site.get(response.headers["location"], headers={"Sec-Fetch-Site": "same-origin"}).text
        )


async def test_a_count_is_exact_or_says_at_most(valkey: Server, tmp_path: Path) -> None:
    """Redis does not know the markers in the bucket. The twin has none, and stays exact."""
    async with tiered.tiered_engine(valkey.url, tmp_path) as engine:
        cluster = OverRedis(engine, ADMIN_EXTENSIONS)
        plain = await tiered.copied_topic(engine, batches=30)
        assert [f"{count:,}" for count in await cluster.count_records(plain, [(0, 1, 60)])] == ["59"]

        topic = await engine.topics.create("orders", 1, configs=tiered.LOCAL_NOTHING)
        await write_transactions(engine, topic, random.Random(1), steps=40)
        await tiered.copy(engine, topic)
        await write_transactions(engine, topic, random.Random(2), steps=40)
        _, local_start, end = await tiered.local_range(engine, topic)
        drawn = Drawn([offset for offset, _ in await read_committed(engine.log, topic)], end)
        in_redis = drawn.count(local_start, end)
        counts = await cluster.count_records(topic, [(0, 0, end), (0, local_start, end)])
        assert local_start > 0
        assert [f"{count:,}" for count in counts] == [f"at most {local_start + in_redis}", str(in_redis)]


async def test_an_aborted_transaction_behind_many_others_is_not_counted_as_exact(valkey: Server) -> None:
    async with Connection(valkey.url) as connection:
        engine = connection.engine
        topic = await engine.topics.create("orders", 1)
        slow, quick = LogWriter(engine.log, topic, 1), LogWriter(engine.log, topic, 2)
        await slow.write((b"k", b"v"))
        for _ in range(520):
            await quick.write((b"k", b"v"))
            await quick.end(commit=False)
        end = await slow.end(commit=False) + 1
        first, others = await OverRedis(engine, ADMIN_EXTENSIONS).count_records(topic, [(0, 0, end), (0, 1, end)])
    assert (f"{first:,}", f"{others:,}") == ("at most 1", "0")


async def test_erased_events_are_not_among_the_skipped_ones(valkey: Server) -> None:
    """The types a and b alternate, so only their records would show which of them has lost an event."""
    ranges = [("ann", 0, 2, 2), ("both", 2, 5, 3), ("bob", 5, 7, 2), ("a", 7, 10, 2)]
    ledger = Ledger(ranges=[SkippedRange(name, name, "type", start, end, count) for name, start, end, count in ranges])
    async with Connection(valkey.url) as connection, Admin(connection) as admin, Producer(connection) as producer:
        await admin.create_topic("orders", 1)
        for key in b"ann ann bob ann bob bob bob bob ann bob".split():
            await producer.send("orders", b"v", key=key)
        await connection.engine.offsets.commit("billing", [Commit("orders", 0, 10, metadata=ledger.encode())])
        await admin.erase_key("orders", b"ann")
        group = await OverRedis(connection.engine, ADMIN_EXTENSIONS).load_report(catalog.GROUP_SNAPSHOT, "billing")
    assert group
    assert {row["type"]: f"{row['count']:,}" for row in group["skipped"]} == {"both": "2", "bob": "2", "a": "at most 2"}


@pytest.mark.slow
def test_counts_through_a_worker(valkey: Server, tmp_path: Path) -> None:
    async def fill_tiered() -> None:
        async with tiered.tiered_engine(valkey.url, tmp_path / "bucket") as engine:
            topic = await engine.topics.create("old", 1, configs=tiered.LOCAL_NOTHING)
            await write_transactions(engine, topic, random.Random(1), steps=40)
            await tiered.copy(engine, topic)
            await engine.offsets.commit("archive", [Commit("old", 0, 0)])

    drawn = asyncio.run(draw_topic(valkey.url, seed=2, is_compacted=True))
    asyncio.run(commit(valkey.url, drawn.end))
    asyncio.run(fill_tiered())
    with WorkerProcess(valkey.url) as worker:
        port = ("--bootstrap-server", f"127.0.0.1:{worker.wait_ready()}")
        preview = command(*port, "group", "seek", "billing", "--to", "start", "--dry-run").out
        assert f"so that {len(drawn.offsets)} records will be read again" in preview
        assert re.search(
            r"at most \d+ records", command(*port, "topic", "trim", "old", "--before", "end", "--dry-run").out
        )
        assert re.search(r"at most \d+", command(*port, "group", "describe", "archive").out)
        assert type(command(*port, "group", "describe", "archive", "--format", "json").json["lag"]) is int


def test_nothing_else_subtracts_the_bounds_of_a_log() -> None:
    """Fix: call `count_records_between`. Where that is not possible, wrap the difference in `AtMost`."""
    package = Path(redbroker.__file__).parent
    subtracting = set()
    for path in (path for folder in ("admin", "cli", "console") for path in (package / folder).rglob("*.py")):
        source = path.read_text()
        nodes = list(ast.walk(ast.parse(source))) if LOG_BOUNDS.search(source) else []
        limits = [node for node in nodes if isinstance(node, ast.Call) and ast.unparse(node.func) == "AtMost"]
        in_limits = {inner for limit in limits for inner in ast.walk(limit)}
        for function in (node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)):
            if any(is_difference_of_offsets(node) for node in set(ast.walk(function)) - in_limits):
                subtracting.add(f"{path.relative_to(package).as_posix()} {function.name}")
    assert subtracting == NO_COUNTS.keys()


def is_difference_of_offsets(node: ast.AST) -> bool:
    if not (isinstance(node, ast.BinOp) and isinstance(node.op, ast.Sub)) or isinstance(node.right, ast.Constant):
        return False
    return bool(LOG_BOUNDS.search(ast.unparse(node)))


def test_what_is_computed_from_an_upper_limit_says_so() -> None:
    assert f"{sum([1_000, AtMost(5), 2]) - 1:,}" == "at most 1,006"
    assert (f"{AtMost(5)}", f"{AtMost(0):,}", AtMost(5) + 0.5) == ("5", "0", 5.5)
