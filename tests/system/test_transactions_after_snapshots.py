"""Redis returns from a snapshot during a transaction: it hides no later records, also if no consumer reads."""

import asyncio
import contextlib
from collections.abc import Callable
from typing import Any

import pytest

from redbroker import Aborted, Connection, Context, Fenced, Producer, RedBroker, Retry
from redbroker.client.consumer import lost_commits
from redbroker.client.remote.brokers import Brokers
from tests.client.conftest import connection as connection
from tests.support.apps import instance_of
from tests.support.reading import FIRST, orders
from tests.support.remote_engines import redirect
from tests.support.repetitions import in_long
from tests.support.snapshots import Snapshot, after_scripts
from tests.support.virtual_redis import VirtualRedis
from tests.system.test_handlers_after_truncation import read_all, send
from tests.system.test_services_after_snapshots import MASTERS, billing, count_invoices

pytestmark = pytest.mark.virtual_time

COORDINATOR = "*{x:*"
WATCHED_S = 25


def count_open(valkey: VirtualRedis, topic: str) -> int:
    """Return how many transactions are open in partition 0. A consumer would end them, so this asks the server."""
    return int(valkey.command("ZCARD", f"rb:{{{topic}:0}}:open"))


def before_request(monkeypatch: pytest.MonkeyPatch, api: str, actions: list[Callable[[], None] | None]) -> None:
    """Call one of `actions` before each of the next requests of an API. None does nothing."""
    ask = Brokers.ask

    async def act_and_ask(brokers: Brokers, name: str, /, *args: Any, **fields: Any) -> Any:
        if name == api and actions and (action := actions.pop(0)):
            action()
        return await ask(brokers, name, *args, **fields)

    monkeypatch.setattr(Brokers, "ask", act_and_ask)


@pytest.mark.slow
@pytest.mark.parametrize("script_count", [*range(2, 7), *in_long(*range(7, 14))])
async def test_a_write_that_arrives_after_the_loss_is_aborted_at_once(
    valkey: VirtualRedis, connection: Connection, script_count: int
) -> None:
    await orders(connection)
    async with billing(valkey.url, exactly_once=True):
        await send(connection, "early", 1)
        await asyncio.sleep(2)
        snapshot = Snapshot(valkey)
        await send(connection, "after the snapshot", 1)
        await asyncio.sleep(2)
        restored = after_scripts(valkey, script_count, snapshot.restore)
        await send(connection, "under way", 1)
        await restored.wait()
        await send(connection, "later", 2)
        await asyncio.sleep(3)
        assert count_open(valkey, "invoices") == 0
        await asyncio.sleep(WATCHED_S)
    assert set((await count_invoices(connection)).values()) == {1}


async def test_a_transaction_that_its_coordinator_has_lost_is_not_committed_in_part(
    valkey: VirtualRedis, connection: Connection
) -> None:
    await orders(connection)
    async with Producer(valkey.url) as producer:
        async with producer.transaction() as transaction:
            transaction.send("invoices", b"early", partition=0)
        await asyncio.sleep(1)
        snapshot = Snapshot(valkey, COORDINATOR)
        with pytest.raises(Aborted):
            async with producer.transaction() as transaction:
                await transaction.send("orders", b"first half")
                snapshot.restore()
                transaction.send("invoices", b"second half", partition=0)
        async with producer.transaction() as transaction:
            transaction.send("invoices", b"later", partition=0)
    assert count_open(valkey, "orders") == 0
    assert await read_all(connection, "orders") == []
    assert await read_all(connection, "invoices") == ["early", "later"]


@pytest.mark.parametrize("script_count", [1, 2, 3])
async def test_a_transaction_that_is_open_again_is_not_committed_in_part_by_a_later_one(
    valkey: VirtualRedis, connection: Connection, script_count: int
) -> None:
    await orders(connection)
    async with Producer(valkey.url) as producer:
        async with producer.transaction() as transaction:
            await transaction.send("orders", b"first half")
            await transaction.send("invoices", b"second half", partition=0)
            snapshot = Snapshot(valkey)
        await asyncio.sleep(1)
        with contextlib.suppress(Aborted):
            async with producer.transaction() as transaction:
                await transaction.send("invoices", b"lost", partition=0)
                restored = after_scripts(valkey, script_count, snapshot.restore)
        await restored.wait()
        await asyncio.sleep(1)
        with contextlib.suppress(Aborted):
            async with producer.transaction() as transaction:
                transaction.send("orders", b"fenced")
        async with producer.transaction() as transaction:
            transaction.send("invoices", b"later", partition=0)
    assert await read_all(connection, "orders") == []
    assert await read_all(connection, "invoices") == ["later"]


async def test_an_idle_producer_ends_a_transaction_whose_marker_is_lost(
    valkey: VirtualRedis, connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    await orders(connection)
    async with Producer(valkey.url) as producer:
        async with producer.transaction() as transaction:
            await transaction.send("orders", b"tea")
            snapshot = Snapshot(valkey, MASTERS["input"])
        await asyncio.sleep(2 * WATCHED_S)
        snapshot.restore()
        assert count_open(valkey, "orders") == 1
        await asyncio.sleep(WATCHED_S)
        assert count_open(valkey, "orders") == 0
    assert caplog.text.count("Redis has lost the marker") == 1
    assert await read_all(connection, "orders") == ["tea"]


async def test_a_long_transaction_stays_open(valkey: VirtualRedis, connection: Connection) -> None:
    await orders(connection)
    async with Producer(valkey.url) as producer, producer.transaction() as transaction:
        await transaction.send("orders", b"tea")
        await asyncio.sleep(2 * WATCHED_S)
    assert await read_all(connection, "orders") == ["tea"]


@pytest.mark.slow
@pytest.mark.parametrize("script_count", [0, 4, 6, *in_long(1, 2, 3, 5, *range(7, 16))])
async def test_a_member_is_not_fenced_by_a_loss_with_kafkas_protocol(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, script_count: int
) -> None:
    redirect(monkeypatch, valkey, None)
    async with Connection(valkey.url) as connection:
        await orders(connection)
        async with billing(valkey.url, exactly_once=True) as app:
            await send(connection, "early", 1)
            await asyncio.sleep(2)
            snapshot = Snapshot(valkey)
            for number in range(4):
                await send(connection, f"after the snapshot {number}", 1)
                await asyncio.sleep(1)
            restored = after_scripts(valkey, script_count, snapshot.restore)
            await send(connection, "under way", 1)
            await restored.wait()
            await send(connection, "later", 2)
            await asyncio.sleep(WATCHED_S)
            assert app.health()["subscriptions"][0]["reruns"]["restart"] == 0
            assert count_open(valkey, "invoices") == 0
        assert set((await count_invoices(connection)).values()) == {1}
    assert "Another producer" not in caplog.text
    assert "its producer begins again" in caplog.text


async def test_a_shared_id_is_still_fenced_with_kafkas_protocol(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    redirect(monkeypatch, valkey, None)
    async with (
        Connection(valkey.url) as connection,
        Producer(valkey.url, transactional_id="shop") as earlier,
        Producer(valkey.url, transactional_id="shop") as later,
    ):
        await orders(connection)
        for producer in (earlier, later):
            async with producer.transaction() as transaction:
                transaction.send("orders", b"tea")
        with pytest.raises(Fenced):
            async with earlier.transaction() as transaction:
                transaction.send("orders", b"coffee")


@pytest.mark.slow
@pytest.mark.parametrize("script_count", [0, 4, *in_long(2, 6, 8)])
async def test_a_repeated_transaction_hides_no_lost_commit_with_kafkas_protocol(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, script_count: int
) -> None:
    redirect(monkeypatch, valkey, None)
    async with Connection(valkey.url) as connection:
        await orders(connection)
        async with billing(valkey.url, exactly_once=True):
            await send(connection, "early", 1)
            await asyncio.sleep(2)
            snapshots = [Snapshot(valkey, pattern) for pattern in (MASTERS["output"], MASTERS["group"], COORDINATOR)]
            await send(connection, "after the snapshot", 3)
            await asyncio.sleep(1)

            def restore() -> None:
                for snapshot in snapshots:
                    snapshot.restore()

            restored = after_scripts(valkey, script_count, restore)
            await send(connection, "under way", 1)
            await restored.wait()
            await send(connection, "later", 1)
            await asyncio.sleep(WATCHED_S)
        assert set((await count_invoices(connection)).values()) == {1}


async def test_a_transaction_for_one_partition_hides_no_lost_commit_of_another_with_kafkas_protocol(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    redirect(monkeypatch, valkey, None)
    monkeypatch.setattr(lost_commits, "CHECK_S", 20)  # both transactions come before the first regular check
    app = RedBroker(valkey.url)
    app.topic("invoices", value=str, partitions=1)
    topic = app.topic("orders", value=str, partitions=2)

    @topic.subscribe(group="billing", to="invoices", exactly_once=True)
    async def bill(order: str) -> str:
        return order

    async def order(name: str, partition: int) -> None:
        await topic.send(name, partition=partition)
        await asyncio.sleep(2)

    async with Connection(valkey.url) as connection:
        async with app:
            await order("early", partition=0)
            await order("early, too", partition=1)
            snapshots = [Snapshot(valkey, pattern) for pattern in (MASTERS["output"], MASTERS["group"], COORDINATOR)]
            await order("after the snapshot", partition=0)
            for snapshot in snapshots:
                snapshot.restore()
            await order("repeated", partition=1)
            await order("later", partition=0)
            await asyncio.sleep(WATCHED_S)
        invoices = await read_all(connection, "invoices")
    assert sorted(invoices) == ["after the snapshot", "early", "early, too", "later", "repeated"]


async def test_results_whose_marker_is_lost_are_made_again_with_kafkas_protocol(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    redirect(monkeypatch, valkey, None)
    async with Connection(valkey.url) as connection:
        await orders(connection)
        async with billing(valkey.url, exactly_once=True) as app:
            await send(connection, "early", 1)
            await asyncio.sleep(2)
            snapshot = Snapshot(valkey)
            before_request(monkeypatch, "end_txn", [snapshot.take])
            await send(connection, "without a marker", 1)
            await asyncio.sleep(1)
            snapshot.restore()
            assert count_open(valkey, "invoices") == 1
            await send(connection, "later", 1)
            await asyncio.sleep(WATCHED_S)
            assert app.health()["subscriptions"][0]["reruns"]["lost_commit"] == 1
        assert await read_all(connection, "invoices") == ["early 0", "without a marker 0", "later 0"]
    assert "Results that are left may be stored twice" in caplog.text


async def test_only_the_commit_is_repeated_if_its_results_are_committed_with_kafkas_protocol(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    redirect(monkeypatch, valkey, None)
    async with Connection(valkey.url) as connection:
        await orders(connection)
        async with billing(valkey.url, exactly_once=True):
            await send(connection, "early", 1)
            await asyncio.sleep(2)
            snapshot = Snapshot(valkey, MASTERS["group"])
            await send(connection, "after the snapshot", 1)
            await asyncio.sleep(1)
            snapshot.restore()
            await asyncio.sleep(WATCHED_S)
        assert await read_all(connection, "invoices") == ["early 0", "after the snapshot 0"]
    assert "so it is repeated" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize("is_remote", [False, True], ids=["redis", "kafka"])
@pytest.mark.parametrize("topic_name", ["invoices", "dead"])
async def test_a_retry_that_is_lost_while_it_runs_has_no_result(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, is_remote: bool, topic_name: str
) -> None:
    if is_remote:
        redirect(monkeypatch, valkey, None)
    app = RedBroker(valkey.url)
    app.topic("invoices", value=str, partitions=1)
    topic = app.topic("orders", value=str, partitions=1)
    snapshots = []

    @topic.subscribe(
        group="billing",
        to="invoices",
        exactly_once=True,
        retry=Retry(attempts=2, backoff_s=0.1, keep_order=False),
        dlq="dead",
    )
    async def bill(order: str, context: Context) -> str:
        await asyncio.sleep(1)
        if context.attempt == 1:
            snapshots.append(Snapshot(valkey))
            raise ConnectionError("the bank is away")
        if len(snapshots) == 1:
            snapshots[0].restore()
        if topic_name == "dead":
            raise ConnectionError("the bank is still away")
        return order

    async with Connection(valkey.url) as connection:
        async with app:
            await topic.send("tea")
            await asyncio.sleep(WATCHED_S)
        assert len(snapshots) == 2
        assert await read_all(connection, topic_name) == ["tea"]


async def test_a_lost_record_has_no_result_although_no_transaction_has_failed(
    valkey: VirtualRedis, connection: Connection
) -> None:
    await orders(connection)
    app = RedBroker(valkey.url)
    app.topic("invoices", value=str, partitions=1)

    @app.topic("orders", value=str, partitions=1).subscribe(group="billing", to="invoices", exactly_once=True)
    async def bill(order: str) -> str:
        if order == "lost 0":
            instance_of(app).handlers[0].consumer.pause(FIRST)  # as for a full partition: no fetch notices the loss
            await asyncio.sleep(1)
            snapshot.restore()
        return order

    async with app:
        await send(connection, "early", 1)
        await asyncio.sleep(2)
        snapshot = Snapshot(valkey, MASTERS["input"])
        await send(connection, "lost", 1)
        await asyncio.sleep(2)
        await send(connection, "later", 1)
        await asyncio.sleep(2)
        assert app.health()["subscriptions"][0]["reruns"]["truncation"] == 1
    assert await read_all(connection, "invoices") == ["early 0", "later 0"]


async def test_a_second_loss_does_not_fence_a_member_that_begins_again_with_kafkas_protocol(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    redirect(monkeypatch, valkey, None)
    async with Connection(valkey.url) as connection:
        await orders(connection)
        async with billing(valkey.url, exactly_once=True) as app:
            await send(connection, "early", 1)
            await asyncio.sleep(2)
            snapshot = Snapshot(valkey, COORDINATOR)
            for number in range(6):
                await send(connection, f"after the snapshot {number}", 1)
                await asyncio.sleep(1)
            snapshot.restore()
            # The first request is fenced, and the next two raise the epoch.
            before_request(monkeypatch, "init_producer_id", [None, None, None, snapshot.restore])
            await send(connection, "later", 1)
            await asyncio.sleep(WATCHED_S)
            assert app.health()["subscriptions"][0]["reruns"]["restart"] == 0
        assert set((await count_invoices(connection)).values()) == {1}
    assert "Another producer" not in caplog.text
    assert caplog.text.count("its producer begins again") == 2


async def test_a_commit_that_is_lost_at_a_revocation_does_not_fail_the_subscription(
    valkey: VirtualRedis, connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    await orders(connection)
    async with billing(valkey.url, exactly_once=True) as app:
        await send(connection, "early", 1)
        await asyncio.sleep(2)
        snapshot = Snapshot(valkey, MASTERS["group"])
        await send(connection, "after the snapshot", 1)
        await asyncio.sleep(1)
        runner = instance_of(app).handlers[0]
        snapshot.restore()
        runner.commits.partitions[FIRST].note_sending()  # as after a failed commit, so there is one to repeat
        await runner.rebalances.on_revoked([FIRST])
    assert "the last commit has failed, so records may be handled again: FENCED_MEMBER_EPOCH" in caplog.text


async def test_lost_results_of_an_earlier_member_are_made_again_with_kafkas_protocol(
    valkey: VirtualRedis, monkeypatch: pytest.MonkeyPatch
) -> None:
    redirect(monkeypatch, valkey, None)
    async with Connection(valkey.url) as connection:
        await orders(connection)
        async with billing(valkey.url, exactly_once=True):
            await send(connection, "early", 1)
            await asyncio.sleep(2)
            snapshots = [Snapshot(valkey, pattern) for pattern in (MASTERS["output"], "*{g:billing}:offsets")]
            await send(connection, "after the snapshot", 1)
            await asyncio.sleep(2)
        async with billing(valkey.url, exactly_once=True):
            await asyncio.sleep(2)
            for snapshot in snapshots:
                snapshot.restore()
            await asyncio.sleep(WATCHED_S)
        assert await read_all(connection, "invoices") == ["early 0", "after the snapshot 0"]
