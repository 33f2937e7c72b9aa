"""Redis, or one master of a cluster, returns from a snapshot: each record has its effect, or that loss is reported."""

import asyncio
import contextlib
import itertools
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

from redbroker import Aborted, Admin, Connection, Producer, RedBroker, Retry
from redbroker.app.handlers.reader import RecordReader
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.producer.transactions import TransactionalSession
from redbroker.client.remote.log import RemoteLog
from redbroker.client.remote.transactions import RemoteTransactions
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.memory.storage import MemoryStorage
from tests.client.conftest import connection as connection
from tests.support.apps import instance_of
from tests.support.reading import FIRST, committed, orders
from tests.support.remote_engines import redirect
from tests.support.repetitions import in_long, long_seeds
from tests.support.snapshots import EVERYTHING, Snapshot, after_scripts
from tests.support.virtual_redis import VirtualRedis
from tests.support.waiting import until
from tests.system.test_handlers_after_truncation import read_all, send

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

RETRY = Retry(attempts=5, backoff_s=0.1)
SETTLED_S = 20
OPTIONS: dict[str, dict[str, Any]] = {
    "at least once": {},
    "retry": {"retry": RETRY},
    "exactly once": {"exactly_once": True},
    "exactly once, retry": {"exactly_once": True, "retry": RETRY},
}
MASTERS = {"input": "*{orders:0}*", "output": "*{invoices:0}*", "group": "*{g:billing}*"}
LOST_RECORDS = "has lost records that this process has sent"
LOST_COMMIT = "has lost the commit"
QUICK_RUNS = [("at least once", "input"), ("retry", "output"), ("exactly once", "output"), ("exactly once", "group")]
FURTHER_RUNS = [run for run in itertools.product(OPTIONS, MASTERS) if run not in QUICK_RUNS]


def billing(url: str, **options: Any) -> RedBroker:
    """Return an app that copies each order to `invoices`. With `retry`, the first call for some orders fails."""
    app = RedBroker(url)
    app.topic("invoices", value=str, partitions=1)
    seen = set()

    @app.topic("orders", value=str, partitions=1).subscribe(group="billing", to="invoices", **options)
    async def bill(order: str) -> str:
        await asyncio.sleep(0.002)
        if "retry" in options and order.endswith(("0", "2")) and order not in seen:
            seen.add(order)
            raise ConnectionError("the bank is away")
        return order

    return app


async def count_invoices(connection: Connection) -> dict[str, int]:
    """Return how many invoices each order has that is in the log."""
    invoices = Counter(await read_all(connection, "invoices"))
    return {order: invoices[order] for order in await read_all(connection, "orders")}


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let processes take the server for a cluster, whose masters can lose their data one by one."""
    monkeypatch.setattr(MemoryStorage, "cluster", True)


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize(("options", "master"), [*QUICK_RUNS, *in_long(*FURTHER_RUNS)])
@pytest.mark.parametrize("later_count", [0, 9])
async def test_one_master_goes_back(
    valkey: VirtualRedis,
    connection: Connection,
    caplog: pytest.LogCaptureFixture,
    options: str,
    master: str,
    later_count: int,
) -> None:
    await orders(connection)
    async with billing(valkey.url, **OPTIONS[options]) as app:
        registry = CollectorRegistry()
        app.metrics(registry)
        await send(connection, "early", 2)
        await asyncio.sleep(2)
        snapshot = Snapshot(valkey, MASTERS[master])
        await send(connection, "after the snapshot", 4)
        await asyncio.sleep(2)
        snapshot.restore()
        await send(connection, "later", later_count)
        await asyncio.sleep(SETTLED_S)
        reruns = app.health()["subscriptions"][0]["reruns"]
        lost_writes = registry.get_sample_value("redbroker_client_write_losses_total", {"topic": "invoices"})
        assert (await committed(connection, "billing"))[FIRST] == len(await read_all(connection, "orders"))

    counts = await count_invoices(connection)
    missing = [order for order, count in counts.items() if not count]
    assert missing == ([f"after the snapshot {number}" for number in range(4)] if master == "output" else [])
    assert lost_writes == (master == "output")
    assert caplog.text.count(LOST_RECORDS) == (master == "output")
    assert bool(reruns["truncation"]) == (master == "input")
    assert reruns["lost_commit"] == caplog.text.count(LOST_COMMIT)
    if master != "group":
        assert LOST_COMMIT not in caplog.text
    if "exactly_once" in OPTIONS[options]:
        assert max(counts.values()) == 1
    elif max(counts.values()) > 1:
        assert master == "input" or LOST_COMMIT in caplog.text


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("later_count", [0, 1], ids=["idle", "the next commit comes before the next check"])
async def test_results_that_are_lost_with_their_commit_are_made_again(
    valkey: VirtualRedis, connection: Connection, later_count: int
) -> None:
    await orders(connection)
    async with billing(valkey.url, exactly_once=True):
        await send(connection, "early", 2)
        await asyncio.sleep(2)
        snapshots = [Snapshot(valkey, MASTERS[master]) for master in ("output", "group")]
        await send(connection, "after the snapshot", 4)
        await asyncio.sleep(2)
        for snapshot in snapshots:
            snapshot.restore()
        await send(connection, "later", later_count)
        await asyncio.sleep(SETTLED_S)
    assert set((await count_invoices(connection)).values()) == {1}


@pytest.mark.usefixtures("cluster")
async def test_a_member_that_joins_again_reports_the_commits_that_its_group_has_lost(
    valkey: VirtualRedis, connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    await orders(connection)
    snapshot = Snapshot(valkey, MASTERS["group"])
    async with billing(valkey.url, exactly_once=True) as app:
        await send(connection, "early", 2)
        await asyncio.sleep(2)
        snapshot.restore()
        await send(connection, "later", 1)
        await asyncio.sleep(SETTLED_S)
        assert (await count_invoices(connection))["early 0"] == 2
        assert app.health()["subscriptions"][0]["reruns"]["lost_commit"] == 1
    assert "orders:0: Redis has lost the commit of offset 2" in caplog.text


@pytest.mark.parametrize("script_count", [8, 12, 16, *in_long(*range(3, 8), 9, 10, 11, 13, 14, 15, *range(17, 26))])
async def test_a_snapshot_brings_back_a_transaction_that_has_ended(
    valkey: VirtualRedis, connection: Connection, script_count: int
) -> None:
    await orders(connection)
    async with billing(valkey.url, exactly_once=True, retry=RETRY):
        await send(connection, "early", 1)
        await asyncio.sleep(2)
        snapshot = Snapshot(valkey)
        after_scripts(valkey, script_count, snapshot.take)
        await send(connection, "order", 3)
        await asyncio.sleep(2)
        snapshot.restore()
        await asyncio.sleep(SETTLED_S)  # less than the timeout of a transaction
        assert set((await count_invoices(connection)).values()) == {1}


@pytest.mark.parametrize("seed", [9, *in_long(*long_seeds(10, 60))])
async def test_a_transaction_that_loses_a_part_while_it_is_open_is_reported(
    valkey: VirtualRedis, connection: Connection, caplog: pytest.LogCaptureFixture, seed: int
) -> None:
    chance = random.Random(seed)
    await orders(connection)
    async with billing(valkey.url, exactly_once=True, retry=RETRY):
        await send(connection, "early", 1)
        await asyncio.sleep(2)
        snapshot = Snapshot(valkey)
        taken_after = chance.randint(3, 25)
        after_scripts(valkey, taken_after, snapshot.take)
        restored = after_scripts(valkey, taken_after + chance.choice([1, 2, 3, 5, 8, 13, 40]), snapshot.restore)
        await send(connection, "order", 3)
        await restored.wait()
        await asyncio.sleep(SETTLED_S)
        counts = (await count_invoices(connection)).values()
    assert min(counts) == 1 or LOST_RECORDS in caplog.text
    assert max(counts) == 1 or LOST_COMMIT in caplog.text


async def assert_lost_order_has_no_invoice(valkey: VirtualRedis, pattern: str, restore_after_s: float) -> None:
    """Let Redis lose an order so long after its handler has returned, and check that only other orders are billed."""
    app = RedBroker(valkey.url)
    app.topic("invoices", value=str, partitions=1)
    source = app.topic("orders", value=str, partitions=1)

    @source.subscribe(group="billing", to="invoices", exactly_once=True)
    async def bill(order: str) -> str:
        if order == "lost":
            consumer.pause(FIRST)  # so that no fetch notices the loss before the transaction does
            await asyncio.sleep(2)
            asyncio.get_running_loop().call_later(restore_after_s, snapshot.restore)
        return order

    async with app, Connection(valkey.url) as connection:
        consumer = instance_of(app).handlers[0].consumer
        await source.send("kept")
        await asyncio.sleep(SETTLED_S)
        snapshot = Snapshot(valkey, pattern)
        await source.send("lost")
        await asyncio.sleep(SETTLED_S)
        assert await read_all(connection, "invoices") == ["kept"]
        assert app.health()["subscriptions"][0]["reruns"]["truncation"] == 1
        await source.send("new")
        await asyncio.sleep(SETTLED_S)
        assert await read_all(connection, "invoices") == ["kept", "new"]


@pytest.mark.parametrize("protocol", ["redis", "kafka"])
@pytest.mark.parametrize("pattern", [EVERYTHING, MASTERS["input"]], ids=["all", "input"])
async def test_a_transaction_does_not_store_the_result_of_a_record_that_was_just_lost(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, protocol: str, pattern: str
) -> None:
    if protocol == "kafka":
        redirect(monkeypatch, valkey, None)
    await assert_lost_order_has_no_invoice(valkey, pattern, restore_after_s=0)


async def test_a_transaction_waits_until_a_new_leader_says_what_it_has_kept(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After an election, Apache Kafka does not name the end of a log for a while."""
    redirect(monkeypatch, valkey, None)
    list_offsets = RemoteLog._list_offsets
    errors = [KafkaError(ErrorCode.OFFSET_NOT_AVAILABLE)]
    restore = Snapshot.restore

    async def fail_once(log: RemoteLog, *arguments: Any, **options: Any) -> list[Any]:
        return [errors.pop()] if errors else await list_offsets(log, *arguments, **options)

    def elect(snapshot: Snapshot) -> None:
        restore(snapshot)
        monkeypatch.setattr(RemoteLog, "_list_offsets", fail_once)

    monkeypatch.setattr(Snapshot, "restore", elect)
    await assert_lost_order_has_no_invoice(valkey, MASTERS["input"], restore_after_s=0)
    assert not errors


@pytest.mark.parametrize("slow_writes", [["append"], ["commit_offsets"], ["append", "commit_offsets"]], ids=" ".join)
async def test_a_write_that_arrives_after_a_loss_does_not_store_the_result_of_a_lost_record(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, slow_writes: list[str]
) -> None:
    """With Kafka's protocol, such a write opens the transaction again."""
    redirect(monkeypatch, valkey, None)

    def delay(write: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def write_later(*arguments: Any, **options: Any) -> Any:
            await asyncio.sleep(1)
            return await write(*arguments, **options)

        return write_later

    for name in slow_writes:
        monkeypatch.setattr(RemoteTransactions, name, delay(getattr(RemoteTransactions, name)))
    await assert_lost_order_has_no_invoice(valkey, EVERYTHING, restore_after_s=0.5)


@pytest.mark.parametrize("protocol", ["redis", "kafka"])
async def test_a_stop_reports_records_that_were_just_lost(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, protocol: str
) -> None:
    if protocol == "kafka":
        redirect(monkeypatch, valkey, None)
    app = RedBroker(valkey.url)
    invoices = app.topic("invoices", value=str, partitions=1)
    async with app:
        await invoices.send("kept")
        snapshot = Snapshot(valkey)
        await invoices.send("lost")
        snapshot.restore()
    assert LOST_RECORDS in caplog.text and "the offsets 1 to 1" in caplog.text


@pytest.mark.parametrize("response_s", [0, 60])
async def test_a_stop_says_if_its_last_check_gets_no_response(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, response_s: int
) -> None:
    caplog.set_level("INFO", logger="redbroker")
    redirect(monkeypatch, valkey, None)
    epoch_end = RemoteLog.epoch_end

    async def respond_later(*arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(response_s)
        return await epoch_end(*arguments, **options)

    monkeypatch.setattr(RemoteLog, "epoch_end", respond_later)
    app = RedBroker(valkey.url)
    invoices = app.topic("invoices", value=str, partitions=1)
    async with app:
        await invoices.send("sent")
    assert ("stops without knowing" in caplog.text) == bool(response_s)


@pytest.mark.parametrize("later_count", [0, 3], ids=["the log is shorter", "its offsets are used again"])
async def test_lost_records_are_reported_with_kafkas_protocol(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, later_count: int
) -> None:
    redirect(monkeypatch, valkey, None)
    app = RedBroker(valkey.url)
    invoices = app.topic("invoices", value=str, partitions=1)
    async with app:
        await invoices.send("kept")
        Snapshot(valkey, MASTERS["output"]).restore()  # a new leader epoch, without a loss
        await invoices.send("kept")
        await asyncio.sleep(SETTLED_S + 1)
        assert LOST_RECORDS not in caplog.text
        snapshot = Snapshot(valkey, MASTERS["output"])
        await invoices.send("lost")
        snapshot.restore()
        for _ in range(later_count):
            await invoices.send("new")
        await asyncio.sleep(2 * SETTLED_S)
    assert caplog.text.count(LOST_RECORDS) == 1
    assert "the offsets 2 to 2" in caplog.text


async def test_a_loss_is_reported_with_kafkas_protocol_if_others_have_filled_the_log_again(
    valkey: VirtualRedis, connection: Connection, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    await orders(connection, b"kept")
    redirect(monkeypatch, valkey, None)
    app = RedBroker(valkey.url)
    source = app.topic("orders", value=str, partitions=1)
    async with app:
        snapshot = Snapshot(valkey, MASTERS["input"])
        await source.send("lost after a check")
        await asyncio.sleep(SETTLED_S + 1)
        await source.send("lost before a check")
        snapshot.restore()
        await send(connection, "foreign", 3)
        await asyncio.sleep(SETTLED_S)
    assert caplog.text.count(LOST_RECORDS) == 1
    assert "the offsets 1 to " in caplog.text


@pytest.mark.parametrize("options", ["exactly once", *in_long("at least once")])
async def test_results_are_made_again_with_kafkas_protocol(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, options: str
) -> None:
    redirect(monkeypatch, valkey, None)
    async with Connection(valkey.url) as connection:
        await orders(connection)
        async with billing(valkey.url, **OPTIONS[options]):
            await send(connection, "early", 1)
            await asyncio.sleep(2)
            snapshots = [Snapshot(valkey, pattern) for pattern in (MASTERS["output"], MASTERS["group"], "*{x:*")]
            await send(connection, "after the snapshot", 3)
            await asyncio.sleep(2)
            for snapshot in snapshots:
                snapshot.restore()
            await asyncio.sleep(SETTLED_S)
        assert set((await count_invoices(connection)).values()) == {1}


async def test_a_truncation_is_reported_by_one_process_only(
    valkey: VirtualRedis, connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    await orders(connection, b"kept")
    snapshot = Snapshot(valkey, MASTERS["input"])
    await send(connection, "lost", 2)
    for start in range(3):
        async with billing(valkey.url):
            await asyncio.sleep(2)
        if start == 0:
            snapshot.restore()
    assert caplog.text.count("truncated") == 1


async def test_the_commit_of_a_reset_keeps_the_counted_deliveries(
    valkey: VirtualRedis, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await orders(connection, b"deleted", b"kills its process")
    await connection.engine.offsets.commit("billing", [Commit("orders", 0, 0, metadata="open 1:2")])
    await connection.engine.log.trim([(topic, 0, 1)])
    poll = RecordReader._poll

    async def is_reset_committed() -> bool:
        return await committed(connection, "billing") != {FIRST: 0}

    async def poll_after_the_commit(reader: RecordReader) -> Any:
        await until(is_reset_committed)
        return await poll(reader)

    monkeypatch.setattr(RecordReader, "_poll", poll_after_the_commit)
    async with billing(valkey.url, dlq="dead", delivery_limit=2):
        await asyncio.sleep(2)
    assert await read_all(connection, "dead") == ["kills its process"]


async def test_a_position_from_latest_is_stored_before_the_first_handler_runs(connection: Connection) -> None:
    await orders(connection, b"old")
    app = RedBroker(connection)
    stored = []

    @app.topic("orders", value=str).subscribe(group="billing", auto_offset_reset="latest")
    async def bill(order: str) -> None:
        stored.append(await committed(connection, "billing"))

    async with app:
        consumer = instance_of(app).handlers[0].consumer
        await until(lambda: consumer.polled_to(FIRST) == 1)
        await send(connection, "new", 1)
        await until(lambda: stored)
    assert stored == [{FIRST: 1}]


@pytest.mark.parametrize("protocol", ["redis", "kafka"])
@pytest.mark.parametrize("next_commit", ["a record without a result", "a stop"])
async def test_a_commit_without_results_does_not_hide_a_lost_transaction(
    valkey: VirtualRedis,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    protocol: str,
    next_commit: str,
) -> None:
    if protocol == "kafka":
        redirect(monkeypatch, valkey, None)
    app = RedBroker(valkey.url)
    app.topic("invoices", value=str, partitions=1)
    source = app.topic("orders", value=str, partitions=1)
    is_restored = asyncio.Event()

    @source.subscribe(group="billing", to="invoices", exactly_once=True, dlq="dead")
    async def bill(order: str) -> str | None:
        if order.startswith("free"):
            await is_restored.wait()
            return None
        await asyncio.sleep(0.5)
        return order

    async with Connection(valkey.url) as connection:
        async with app:
            await source.send("early")
            await asyncio.sleep(2)
            snapshot = take_snapshot_before_next_commit(valkey, monkeypatch)
            await source.send("paid")
            if next_commit != "a stop":
                await source.send("free")
            await asyncio.sleep(2)
            assert await read_all(connection, "invoices") == ["early", "paid"]
            snapshot.restore()
            is_restored.set()
            await asyncio.sleep(0 if next_commit == "a stop" else SETTLED_S)
        async with app:
            await asyncio.sleep(5 * SETTLED_S)
        assert await read_all(connection, "invoices") == ["early", "paid"]
    assert LOST_COMMIT in caplog.text


def take_snapshot_before_next_commit(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, pattern: str = EVERYTHING
) -> Snapshot:
    """Return a snapshot that is taken when the next transaction has stored everything, and is still open."""
    snapshot = Snapshot(valkey, pattern)
    commit = TransactionalSession._commit

    async def take_and_commit(session: TransactionalSession) -> None:
        monkeypatch.setattr(TransactionalSession, "_commit", commit)
        snapshot.take()
        await commit(session)

    monkeypatch.setattr(TransactionalSession, "_commit", take_and_commit)
    return snapshot


@pytest.mark.parametrize("protocol", ["redis", "kafka"])
async def test_a_member_continues_if_the_partition_of_its_transaction_is_lost(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, protocol: str
) -> None:
    if protocol == "kafka":
        redirect(monkeypatch, valkey, None)
    app = RedBroker(valkey.url)
    app.topic("invoices", value=str, partitions=1)
    source = app.topic("orders", value=str, partitions=1)
    calls = []

    @source.subscribe(group="billing", to="invoices", exactly_once=True)
    async def bill(order: str) -> str:
        calls.append(order)
        if order == "lost":
            snapshot.restore()
        return order

    async with app, Connection(valkey.url) as connection, Admin(valkey.url) as admin:
        await source.send("early")
        await asyncio.sleep(2)
        snapshot = Snapshot(valkey)
        await admin.add_partitions("orders", 2)
        await asyncio.sleep(SETTLED_S)
        async with Producer(valkey.url) as producer:
            await producer.send("orders", b"lost", partition=1)
        await asyncio.sleep(SETTLED_S)
        async with Producer(valkey.url) as producer:
            await producer.send("orders", b"later", partition=0)
        await asyncio.sleep(SETTLED_S)
        assert calls == ["early", "lost", "later"]
        assert await read_all(connection, "invoices") == ["early", "later"]


@pytest.mark.parametrize("protocol", ["redis", "kafka"])
@pytest.mark.parametrize("is_marker_lost", [True, False])
@pytest.mark.parametrize("later_count", [0, 2])
@pytest.mark.parametrize("restore_after_s", [0, SETTLED_S])
async def test_a_committed_transaction_is_reported_if_its_marker_is_lost(
    valkey: VirtualRedis,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    protocol: str,
    is_marker_lost: bool,
    later_count: int,
    restore_after_s: int,
) -> None:
    if protocol == "kafka":
        redirect(monkeypatch, valkey, None)
    async with Connection(valkey.url) as connection, Producer(valkey.url) as producer:
        await orders(connection)

        async def commit(value: bytes) -> None:
            with contextlib.suppress(Aborted):  # the first one after the loss
                async with producer.transaction() as transaction:
                    transaction.send("orders", value)

        await commit(b"early")
        snapshot = take_snapshot_before_next_commit(valkey, monkeypatch)
        await commit(b"last")
        await asyncio.sleep(1)
        if not is_marker_lost:
            snapshot.take()
        await asyncio.sleep(restore_after_s)
        snapshot.restore()
        for _ in range(later_count):
            await commit(b"later")
        await asyncio.sleep(5 * SETTLED_S)  # more than the timeout of a transaction
        assert ("last" not in await read_all(connection, "orders")) == is_marker_lost
    assert caplog.text.count(LOST_RECORDS) == is_marker_lost
    assert ("the offsets 2 to 2" in caplog.text) == is_marker_lost
