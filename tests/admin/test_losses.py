"""What a command announces before it deletes, compared with the records that a consumer of the group then misses."""

import asyncio
import io
import re
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from redbroker import Admin, Connection, Consumer, Producer, RedBroker
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.retention import load_overdue_letters
from redbroker.admin.topic_plans import plan_config_change
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.engine.groups.lag import Lags
from redbroker.engine.groups.offsets import Commit
from tests.support.command import Result, command
from tests.support.servers import Server
from tests.support.tiered import copied_topic, local_range, tiered_engine
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow

DAY_MS = 86_400_000
AGES_IN_DAYS = [40] * 100 + [10] * 100 + [0] * 100
"""Of the records of `orders`, by offset."""
COMMITS = {"audit": 30, "billing": 50, "quick": 290}
"""Only `billing` has a handler, so only its records are owed."""


def run[T](server: Server, work: Callable[[Connection], Awaitable[T]]) -> T:
    async def connected() -> T:
        async with Connection(server.url) as connection:
            return await work(connection)

    return asyncio.run(connected())


async def send_aged(connection: Connection, topic: str, ages: list[int], headers: dict[str, bytes]) -> None:
    now_ms = int(time.time() * 1000)
    async with Producer(connection, linger_ms=0) as producer:
        for days in ages:
            sent_ms = now_ms - days * DAY_MS - 1_000
            await producer.send(topic, b"x" * 100, timestamp_ms=sent_ms, headers=list(headers.items()))


async def fill(connection: Connection) -> None:
    async with Admin(connection) as admin:
        await admin.create_topic("orders", 1, configs={"retention.ms": -1})
    await send_aged(connection, "orders", AGES_IN_DAYS, headers={})
    app = RedBroker(connection, service_name="shop")
    has_joined = asyncio.Event()

    @app.topic("orders").subscribe(group="billing")
    async def bill(order: bytes) -> None:
        has_joined.set()

    async with app:
        await has_joined.wait()
    for group, offset in COMMITS.items():
        await connection.engine.offsets.commit(group, [Commit("orders", 0, offset)])


async def count_missed(connection: Connection) -> dict[str, int]:
    """Apply the retention, and return how many of its unread records a consumer of each group does not receive."""
    await connection.engine.janitor.trim()
    async with Producer(connection) as producer:
        await producer.send("orders", b"last", partition=0)
    missed = {}
    for group, commit in COMMITS.items():
        received_count = 0
        async with Consumer("orders", group_id=group, auto_offset_reset="earliest", storage=connection) as consumer:
            async for record in consumer:
                if record.value == b"last":
                    break
                received_count += 1
        if count := len(AGES_IN_DAYS) - commit - received_count:
            missed[group] = count
    return missed


def parse_announced(result: Result) -> dict[str, int]:
    return {group: int(count) for group, count in re.findall(r"Group (\w+) .*(?:loses|deletes) (\d+)", result.err)}


@pytest.mark.parametrize(
    ("line", "losers"),
    [
        ("topic config orders --set retention.ms=30", "audit billing quick"),
        ("topic config orders --set retention.ms=20d", "audit billing"),
        ("topic config orders --set retention.ms=50d", ""),
        ("topic config orders --unset retention.ms", "audit"),
        ("topic config orders --set retention.bytes=15000", "audit billing"),
        ("topic config orders --set retention.bytes=1MB", ""),
        ("cluster config --set log.retention.ms=30", ""),  # the topic has its own
        ("topic trim orders --before 40", "audit"),
        ("topic delete orders", "audit billing quick"),
    ],
)
def test_the_announced_records_are_those_that_consumers_miss(valkey: Server, line: str, losers: str) -> None:
    run(valkey, fill)
    words = [*line.split(), "--storage", valkey.url]
    result = command(*words)
    announced = parse_announced(result)
    assert list(announced) == losers.split(), result
    assert ("add --yes" in result.err) == (result.code != 0) == bool(losers)
    if "billing" in announced:
        assert "Group billing (service shop) " in result.err
    if losers:
        assert "retention.ms   -1" in command("topic", "config", "orders", "--storage", valkey.url).out
        assert command(*words, "--yes").code == 0
    missed = run(valkey, count_missed)
    if "--unset" in line:  # the records that stay for `billing` can also be read by `audit`, while they do
        assert 0 < missed["audit"] <= announced["audit"]
        assert list(missed) == ["audit"]
    else:
        assert missed == announced


@pytest.mark.parametrize(("limit", "asks"), [("30", True), ("604800", True), ("1h", False)])
def test_a_limit_asks_if_it_deletes_a_fresh_backlog_soon(valkey: Server, limit: str, asks: bool) -> None:
    async def prepare(connection: Connection) -> None:
        async with Admin(connection) as admin:
            await admin.create_topic("orders", 1)
        ahead_ms = int(time.time() * 1000) + 120_000  # so they are not over any limit yet, however slow the test is
        async with Producer(connection) as producer:
            for _ in range(100):
                await producer.send("orders", b"x", timestamp_ms=ahead_ms)
        await connection.engine.offsets.commit("audit 2", [Commit("orders", 0, 0)])

    run(valkey, prepare)
    for line in (f"cluster config --set log.retention.ms={limit}", f"topic config orders --set retention.ms={limit}"):
        result = command(*line.split(), "--storage", valkey.url)
        assert ("add --yes" in result.err) == (result.code != 0) == asks
        assert ("deletes 0 of them at the next check, 100 more within" in result.err) == asks


def test_a_limit_for_the_cluster_reads_a_group_only_for_its_topics(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def prepare(connection: Connection) -> None:
        for index in range(10):
            await send_aged(connection, f"topic-{index}", [2], headers={})
            await connection.engine.offsets.commit(f"group{index}", [Commit(f"topic-{index}", 0, 0)])

    read_names: list[str] = []
    read = Lags.read

    async def note_names(lags: Lags, names: list[str], **options: Any) -> object:
        read_names.extend(names)
        return await read(lags, names, **options)

    run(valkey, prepare)
    monkeypatch.setattr(Lags, "read", note_names)
    result = command("cluster", "config", "--set", "log.retention.ms=1d", "--storage", valkey.url)
    assert len(parse_announced(result)) == 10
    assert read_names.count("group0") <= 4


def test_a_longer_limit_for_the_cluster_deletes_what_the_default_has_kept(valkey: Server) -> None:
    run(valkey, fill)
    storage = ["--storage", valkey.url]
    assert command("topic", "config", "orders", "--unset", "retention.ms", "--yes", *storage).code == 0
    for words in (["cluster", "config"], ["config"]):
        refused = command(*words, "--set", "log.retention.ms=30d", *storage)
        assert parse_announced(refused) == {"billing": 50}
        assert "add --yes" in refused.err
    assert command("cluster", "config", "--set", "log.retention.ms=30d", "--yes", *storage).code == 0
    assert run(valkey, count_missed)["billing"] == 50


def test_a_terminal_asks_also_through_the_port(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    run(valkey, fill)
    with WorkerProcess(valkey.url) as worker:
        words = ["--bootstrap-server", f"127.0.0.1:{worker.wait_ready()}", "topic", "config", "orders"]
        for answer in "ny":
            terminal = io.StringIO(f"{answer}\n")
            terminal.isatty = lambda: True  # type: ignore[method-assign]
            monkeypatch.setattr("sys.stdin", terminal)
            result = command(*words, "--set", "retention.ms=20d", "--set", "retention.bytes=1MB")
            assert parse_announced(result) == {"audit": 70, "billing": 50}
            assert "deletes unhandled records. Continue?" in result.out
            assert ("retention.bytes" in command(*words).out) == (answer == "y")


def test_open_dead_letters_count_also_for_a_limit_on_their_source(valkey: Server) -> None:
    async def prepare(connection: Connection) -> None:
        async with Admin(connection) as admin:
            await admin.create_topic("orders", 1)
            await admin.create_topic("orders.dlq", 1, configs={"retention.ms": "30d"})
        for group, ages in (("billing", [40, 40, 40]), ("mail", [10, 0])):
            headers = {"redbroker-attempt": b"1", "redbroker-origin": b"orders/0/1", "redbroker-group": group.encode()}
            await send_aged(connection, "orders.dlq", ages, headers)

    def announce(line: str) -> dict[str, int]:
        return parse_announced(command(*line.split(), "--storage", valkey.url))

    def count_left() -> int:
        run(valkey, lambda connection: connection.engine.janitor.trim())
        [row] = command("topic", "describe", "orders.dlq", "--format=json", "--storage", valkey.url).json["partitions"]
        return int(row["records"])

    run(valkey, prepare)
    assert command("dlq", "dismiss", "orders.dlq", "0:0", "--yes", "--storage", valkey.url).code == 0
    assert announce("topic delete orders.dlq") == {"billing": 2, "mail": 2}
    assert announce("topic config orders.dlq --set retention.ms=5d") == {"billing": 2, "mail": 1}
    assert announce("topic config orders.dlq --set retention.ms=60d --dry-run") == {}
    assert announce("topic config orders.dlq --unset retention.ms --dry-run") == {}
    assert count_left() == 4
    limited_request = ReportRequest("orders", (), allows=lambda permission, name: name == "orders")
    hidden_rows = run(valkey, lambda connection: load_overdue_letters(connection.engine, limited_request))
    assert hidden_rows == [{"topic": "", "group": None, "open": 0}]
    assert announce("topic config orders --set retention.ms=90d --yes") == {"billing": 2}
    assert count_left() == 2


def test_compaction_and_deletions_name_only_groups_that_are_behind(valkey: Server) -> None:
    async def prepare(connection: Connection) -> None:
        await fill(connection)
        engine = connection.engine
        await engine.offsets.commit("quick", [Commit("orders", 0, 300)])
        await engine.share_offsets.move("pool", {(await engine.topics.ensure("orders"), 0): 280})

    run(valkey, prepare)
    storage = ["--storage", valkey.url]
    compaction = command("topic", "config", "orders", "--set", "cleanup.policy=compact", *storage)
    backlogs = re.findall(r"Group (\w+) .*has (\d+) unhandled", compaction.err)
    assert backlogs == [("audit", "270"), ("billing", "250"), ("pool", "20")]
    assert "add --yes" in compaction.err
    deletion = command("group", "delete", "billing", "quick", "--dry-run", *storage)
    assert deletion.err == "warning: Group billing (service shop) has not handled 250 records of orders.\n"


@pytest.mark.parametrize(
    ("configs", "tolerance"),
    [
        ({"remote.storage.enable": "false", "remote.log.delete.on.disable": "true"}, 0),
        ({"retention.bytes": 10_000}, 30),
    ],
)
async def test_records_in_the_bucket_count(
    valkey: Server, tmp_path: Path, configs: dict[str, str], tolerance: int
) -> None:
    async with tiered_engine(valkey.url, tmp_path) as engine:
        topic = await copied_topic(engine, 100)
        await engine.offsets.commit("audit", [Commit(topic.name, 0, 10)])
        unset = ["local.retention.ms", "local.retention.bytes"]
        plan = await plan_config_change(OverRedis(engine, ADMIN_EXTENSIONS), topic.name, configs, unset)
        [announced] = re.findall(r"deletes (?:about )?(\d+)", " ".join(plan.warnings))
        topic = await engine.topics.configure(topic.name, configs, unset)
        await engine.janitor.trim()
        start, _, _ = await local_range(engine, topic)
    assert start > 10
    assert abs(int(announced) - (start - 10)) <= tolerance
