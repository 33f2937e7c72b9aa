"""Redis returns from a snapshot during a transaction: it hides no later records, also if no consumer reads."""

from __future__ import annotations

import asyncio

import pytest

from redbroker import Aborted, Fenced, Producer, RedBroker
from redbroker.client.connection import Connection
from redbroker.client.consumer import lost_commits
from tests.client.conftest import connection as connection
from tests.support.reading import orders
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
