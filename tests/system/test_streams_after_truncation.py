"""After Redis or one of its masters has gone back, each record in the log has its effect in a stream, once.

The exception is reported: outputs that arrive although their commit is lost take the place of later ones.
"""

import asyncio
import itertools
import random
import re
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest

from redbroker import Connection, RedBroker
from redbroker.features.streams.run.batch_size import BatchSize
from redbroker.features.streams.run.outputs.delivery import Delivery
from redbroker.features.streams.storage.stored_task import Changes, StoredTask
from tests.client.conftest import connection as connection
from tests.support.reading import FIRST, orders
from tests.support.repetitions import seeds
from tests.support.snapshots import EVERYTHING, Snapshot, after_scripts
from tests.support.transactions import begun
from tests.support.truncation import start_epoch
from tests.support.virtual_redis import VirtualRedis
from tests.system.test_handlers_after_truncation import read_all, send

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

INPUT = "*{orders:0}*"
OUTPUT = "*{invoices:0}*"
TASKS = "*{s:billing:*"
SETTLED_S = 15


def billing(url: str, *, repartitions: bool = False, **settings: Any) -> RedBroker:
    """Return an app whose stream copies each order to `invoices`."""
    app = RedBroker(url, application_id="billing", session_timeout_ms=6_000, **settings)
    app.topic("invoices", key=str, value=str, partitions=1)
    stream = app.stream("orders", key=str, value=str).select_key(lambda key, value: value)
    if repartitions:
        stream = stream.repartition()
    stream.to("invoices")
    return app


async def run_for_a_while(app: RedBroker) -> None:
    async with app:
        await asyncio.sleep(3)


async def assert_one_invoice_each(connection: Connection, log_text: str = "") -> None:
    """Check that each order has one invoice. Only as many may be missing as `log_text` reports as not stored."""
    invoices = Counter(await read_all(connection, "invoices"))
    reported_count = sum(map(int, re.findall(r"The next (\d+) outputs count as their repetitions", log_text)))
    stored_orders = await read_all(connection, "orders")
    missing = [order for order in stored_orders if not invoices[order]]
    assert len(missing) <= reported_count, missing
    assert [order for order in stored_orders if invoices[order] > 1] == []


@pytest.mark.parametrize("lost", [EVERYTHING, INPUT], ids=["everything", "input"])
@pytest.mark.parametrize("repartitions", [False, True], ids=["direct", "repartitioned"])
@pytest.mark.parametrize("seed", seeds(quick=1, total=8))
async def test_random_snapshots_and_deploys(
    valkey: VirtualRedis,
    connection: Connection,
    caplog: pytest.LogCaptureFixture,
    lost: str,
    repartitions: bool,
    seed: int,
) -> None:
    chance = random.Random(seed)
    names = (f"round {number}" for number in itertools.count())
    await orders(connection)

    async def send_some() -> None:
        await send(connection, next(names), chance.randint(0, 6))
        await asyncio.sleep(chance.choice([0, 0.01, 1.5]))

    for _ in range(2):
        async with billing(valkey.url, repartitions=repartitions):
            await asyncio.sleep(SETTLED_S)  # a snapshot can have a member whose session must expire
            for _ in range(2):
                await send_some()
                snapshot = Snapshot(valkey, lost)
                restored = after_scripts(valkey, chance.randint(1, 20), snapshot.restore)
                await send_some()
                await restored.wait()
                await send_some()
            await asyncio.sleep(SETTLED_S)
            await assert_one_invoice_each(connection, caplog.text)
            snapshot = Snapshot(valkey, lost)
            await send_some()
        snapshot.restore()
        await send_some()
    async with billing(valkey.url, repartitions=repartitions):
        await asyncio.sleep(SETTLED_S)
    await assert_one_invoice_each(connection, caplog.text)


async def test_an_idle_task_makes_the_results_again_that_redis_has_lost(
    valkey: VirtualRedis, connection: Connection
) -> None:
    await orders(connection)
    async with billing(valkey.url):
        await asyncio.sleep(2)
        snapshot = Snapshot(valkey)
        after_scripts(valkey, 1, snapshot.take)
        await send(connection, "in the snapshot", 1)
        await asyncio.sleep(2)
        snapshot.restore()
        assert (await read_all(connection, "orders"), await read_all(connection, "invoices")) == (
            ["in the snapshot 0"],
            [],
        )
        await asyncio.sleep(SETTLED_S)
        await assert_one_invoice_each(connection)


def surround_next_delivery(
    monkeypatch: pytest.MonkeyPatch, before: Callable[[], object], after: Callable[[], object], delay_s: float = 0
) -> None:
    """Delay the next outputs of a task, and call functions just before and after they are appended."""
    append = Delivery._append

    async def append_once(delivery: Delivery, batches: Any) -> Any:
        monkeypatch.setattr(Delivery, "_append", append)
        await asyncio.sleep(delay_s)
        before()
        errors = await append(delivery, batches)
        after()
        return errors

    monkeypatch.setattr(Delivery, "_append", append_once)


@pytest.mark.parametrize("script_count", range(3))
@pytest.mark.parametrize("earlier_count", [0, 1], ids=["first", "later"])
async def test_outputs_are_sent_again_after_a_snapshot_from_between_their_commit_and_their_delivery(
    valkey: VirtualRedis, connection: Connection, monkeypatch: pytest.MonkeyPatch, earlier_count: int, script_count: int
) -> None:
    await orders(connection)
    async with billing(valkey.url):
        await send(connection, "earlier", earlier_count)
        await asyncio.sleep(2)
        snapshot = Snapshot(valkey)
        surround_next_delivery(
            monkeypatch, snapshot.take, lambda: after_scripts(valkey, script_count, snapshot.restore)
        )
        await send(connection, "in the outbox", 1)
        await asyncio.sleep(SETTLED_S)
        await assert_one_invoice_each(connection)


async def test_outputs_that_were_sent_again_are_not_reported_as_lost(
    valkey: VirtualRedis, connection: Connection, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await orders(connection, b"kept")
    async with billing(valkey.url):
        await asyncio.sleep(2)
        snapshot = Snapshot(valkey, OUTPUT)
        surround_next_delivery(monkeypatch, snapshot.take, snapshot.restore)
        await send(connection, "in the outbox", 1)
        await asyncio.sleep(SETTLED_S)
        await assert_one_invoice_each(connection)
    assert "gone for good" not in caplog.text
    assert await connection.engine.log.losses.read()  # records of other producers may have followed them


@pytest.mark.parametrize("lost", [EVERYTHING, OUTPUT], ids=["everything", "output"])
@pytest.mark.parametrize("earlier_count", [0, 1], ids=["first", "later"])
async def test_the_outputs_of_the_next_commit_do_not_overtake_lost_ones(
    valkey: VirtualRedis, connection: Connection, monkeypatch: pytest.MonkeyPatch, earlier_count: int, lost: str
) -> None:
    await orders(connection)
    async with billing(valkey.url):
        await send(connection, "earlier", earlier_count)
        await asyncio.sleep(2)
        snapshot = Snapshot(valkey, lost)
        surround_next_delivery(monkeypatch, snapshot.take, snapshot.restore, delay_s=1)
        monkeypatch.setattr(BatchSize, "max_records", property(lambda _: 1, lambda *_: None), raising=False)
        await send(connection, "one in each commit", 4)
        await asyncio.sleep(SETTLED_S)
    assert await read_all(connection, "invoices") == await read_all(connection, "orders")


@pytest.mark.parametrize("is_lost", [False, True])
async def test_a_busy_task_checks_a_partition_without_new_outputs_and_no_commit_waits_for_that(
    valkey: VirtualRedis, connection: Connection, monkeypatch: pytest.MonkeyPatch, is_lost: bool
) -> None:
    outbox_sizes = []
    checks = []
    commit = StoredTask.commit

    async def watch_commit(task: StoredTask, changes: Changes, check: Any) -> None:
        outbox_sizes.append(valkey.command("LLEN", task.keys.outbox))
        if "RPUSH" in changes.script_args:
            checks.append(check)
        await commit(task, changes, check)

    monkeypatch.setattr(StoredTask, "commit", watch_commit)
    monkeypatch.setattr(BatchSize, "max_records", property(lambda _: 1, lambda *_: None), raising=False)
    await orders(connection, b"rare", *[b"usual"] * 20)
    app = RedBroker(valkey.url, application_id="billing", num_partitions=1)
    rare, usual = app.stream("orders", value=str).branch(lambda value: value == "rare")
    rare.to("invoices")
    usual.to("others")
    if is_lost:
        snapshot = Snapshot(valkey, OUTPUT)
        surround_next_delivery(monkeypatch, snapshot.take, snapshot.restore)
    async with app:
        await asyncio.sleep(SETTLED_S)
    assert await read_all(connection, "invoices") == ["rare"]
    assert await read_all(connection, "others") == ["usual"] * 20
    assert set(checks) == {None}
    assert max(outbox_sizes) < 10


async def test_the_outputs_of_a_lost_commit_do_not_overtake_the_first_ones(
    valkey: VirtualRedis, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders(connection)
    async with billing(valkey.url):
        await asyncio.sleep(2)
        snapshot = Snapshot(valkey)
        for name, action in [("in the outbox", snapshot.take), ("lost", snapshot.restore)]:
            surround_next_delivery(monkeypatch, action, lambda: None)
            await send(connection, name, 1)
            await asyncio.sleep(SETTLED_S)
    assert await read_all(connection, "invoices") == ["in the outbox 0"]


async def test_records_that_are_sent_again_to_an_internal_topic_count_once(
    valkey: VirtualRedis, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = StoredTask.commit

    async def restore_before_reader_commits(task: StoredTask, changes: Changes, check: Any) -> None:
        if "out invoices 0" in changes.script_args:
            monkeypatch.setattr(StoredTask, "commit", commit)
            snapshot.restore()
        await commit(task, changes, check)

    await orders(connection, b"earlier")
    async with billing(valkey.url, repartitions=True):
        await asyncio.sleep(2)
        snapshot = Snapshot(valkey)
        surround_next_delivery(monkeypatch, snapshot.take, lambda: None)
        monkeypatch.setattr(StoredTask, "commit", restore_before_reader_commits)
        await send(connection, "in the outbox", 1)
        await asyncio.sleep(SETTLED_S)
    assert await read_all(connection, "invoices") == ["earlier", "in the outbox 0"]


@pytest.mark.parametrize("has_committed", [False, True], ids=["before the reader's commit", "after it"])
async def test_if_only_an_internal_topic_goes_back_its_records_count_once_or_an_error_says_otherwise(
    valkey: VirtualRedis,
    connection: Connection,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    has_committed: bool,
) -> None:
    append = Delivery._append

    async def append_and_lose(delivery: Delivery, batches: Any) -> Any:
        monkeypatch.setattr(Delivery, "_append", append)
        [partition] = batches
        snapshot = Snapshot(valkey, f"*{{{partition}}}*")
        errors = await append(delivery, batches)
        if has_committed:
            await asyncio.sleep(2)
        snapshot.restore()
        return errors

    await orders(connection, b"earlier")
    async with billing(valkey.url, repartitions=True):
        await asyncio.sleep(2)
        monkeypatch.setattr(Delivery, "_append", append_and_lose)
        await send(connection, "in the outbox", 1)
        await asyncio.sleep(SETTLED_S)
    invoices = await read_all(connection, "invoices")
    assert invoices == ["earlier"] + ["in the outbox 0"] * (2 if has_committed else 1)
    assert ("can count twice" in caplog.text) == has_committed


@pytest.mark.parametrize("forgets_producer", [False, True])
async def test_outputs_that_a_restart_has_kept_are_not_sent_again(
    valkey: VirtualRedis,
    connection: Connection,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    forgets_producer: bool,
) -> None:
    def restart_soon() -> None:
        if forgets_producer:
            [key] = valkey.command("KEYS", f"{OUTPUT}producers")
            valkey.command("DEL", key)
        after_scripts(valkey, 1, Snapshot(valkey).restore)

    await orders(connection)
    async with billing(valkey.url):
        await asyncio.sleep(2)
        surround_next_delivery(monkeypatch, lambda: None, restart_soon)
        await send(connection, "kept", 1)
        await asyncio.sleep(SETTLED_S)
    await assert_one_invoice_each(connection)
    assert not caplog.text


async def test_a_start_at_the_end_goes_back_to_a_truncation(valkey: VirtualRedis, connection: Connection) -> None:
    await orders(connection)
    snapshot = Snapshot(valkey, INPUT)
    await send(connection, "lost", 3)
    await run_for_a_while(billing(valkey.url, auto_offset_reset="latest"))
    snapshot.restore()
    await send(connection, "new", 5)
    await run_for_a_while(billing(valkey.url, auto_offset_reset="latest"))
    await assert_one_invoice_each(connection)


async def test_only_a_real_truncation_is_reported_and_only_once(
    valkey: VirtualRedis, connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    topic = await orders(connection, b"kept")
    await start_epoch(connection.engine.storage, FIRST)
    transaction = await begun(connection)
    await transaction.write(topic, 0, b"aborted")
    await transaction.end(commit=False)
    await run_for_a_while(billing(valkey.url))
    snapshot = Snapshot(valkey, INPUT)
    await send(connection, "lost", 2)
    await run_for_a_while(billing(valkey.url))
    assert "truncated" not in caplog.text
    snapshot.restore()
    for _ in range(2):
        await run_for_a_while(billing(valkey.url))
    assert caplog.text.count("truncated") == 1


async def test_records_that_are_deleted_before_the_first_is_processed_are_reported_once(
    valkey: VirtualRedis, connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    topic = await orders(connection)
    await run_for_a_while(billing(valkey.url))
    await send(connection, "deleted", 2)
    await connection.engine.log.trim([(topic, 0, 2)])
    for _ in range(2):
        await run_for_a_while(billing(valkey.url))
    assert caplog.text.count("any records from its position 0 to 1 were deleted") == 1


@pytest.mark.parametrize(
    ("masters", "report"),
    [
        ([INPUT, TASKS], "invoices:0 has 2 outputs of a stream task whose commits Redis has lost"),
        ([OUTPUT], "invoices:0 has lost records that this process has sent"),
    ],
)
async def test_a_loss_that_cannot_be_repaired_is_reported(
    valkey: VirtualRedis, connection: Connection, caplog: pytest.LogCaptureFixture, masters: list[str], report: str
) -> None:
    await orders(connection, b"kept")
    async with billing(valkey.url):
        await asyncio.sleep(2)
        snapshots = [Snapshot(valkey, master) for master in masters]
        await send(connection, "after the snapshot", 2)
        await asyncio.sleep(2)
        for snapshot in snapshots:
            snapshot.restore()
        await send(connection, "new", 1)
        await asyncio.sleep(SETTLED_S)
    assert caplog.text.count(report) == 1
