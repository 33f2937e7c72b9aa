"""A process with `exactly_once` reports its lost commits, also if it will not handle their partition again."""

import asyncio
from typing import Any

import pytest

from redbroker import Connection, RedBroker
from redbroker.app.handlers.commit import partition_notes
from redbroker.app.handlers.rebalances import Rebalances
from redbroker.client.consumer import lost_commits
from redbroker.engine.keys import GroupKeys
from redbroker.engine.memory.storage import MemoryStorage
from tests.client.conftest import connection as connection
from tests.support.reading import FIRST, append, committed, orders, reader
from tests.support.virtual_redis import VirtualRedis
from tests.support.waiting import until

pytestmark = [pytest.mark.virtual_time, pytest.mark.parametrize("is_lost", [True, False])]

KEYS = GroupKeys("rb", "billing")
REPORT = "has lost the commit of offset 1 in group 'billing'. Its records may be handled again"


def billing(connection: Connection, auto_offset_reset: str = "earliest") -> RedBroker:
    app = RedBroker(connection)
    app.topic("invoices", value=str, partitions=1)

    topic = app.topic("orders", value=str, partitions=2)

    @topic.subscribe(group="billing", to="invoices", exactly_once=True, auto_offset_reset=auto_offset_reset)
    async def bill(order: str) -> str:
        return order

    return app


async def bill_both_partitions(connection: Connection) -> None:
    topic = connection.engine.topics.get("orders")
    await append(connection, topic, b"first", partition=0)
    await append(connection, topic, b"second", partition=1)

    async def is_done() -> bool:
        offsets = await committed(connection, "billing")
        return list(offsets.values()) == [1, 1]

    await until(is_done)
    await asyncio.sleep(1)


async def delete(connection: Connection, *keys: bytes) -> None:
    await connection.engine.storage.call(keys[0], "DEL", *keys)


async def test_a_stop_reports_them(connection: Connection, caplog: pytest.LogCaptureFixture, is_lost: bool) -> None:
    await orders(connection, partitions=2)
    async with billing(connection):
        await bill_both_partitions(connection)
        if is_lost:
            await delete(connection, KEYS.offsets)
    assert caplog.text.count(REPORT) == (2 if is_lost else 0)


@pytest.mark.parametrize("auto_offset_reset", ["earliest", "latest"])
async def test_a_commit_of_offset_0_is_reported_only_if_records_can_be_skipped(
    connection: Connection, caplog: pytest.LogCaptureFixture, is_lost: bool, auto_offset_reset: str
) -> None:
    await orders(connection, partitions=2)
    async with reader(connection, "orders", group_id="billing", enable_auto_commit=False) as earlier:
        async with asyncio.timeout(60):
            while not earlier.assignment():
                await earlier.getmany(timeout_ms=100)
        await earlier.commit({FIRST: 0})
    async with billing(connection, auto_offset_reset=auto_offset_reset):
        await asyncio.sleep(lost_commits.CHECK_S)
        if is_lost:
            await delete(connection, KEYS.offsets)
        await asyncio.sleep(3 * lost_commits.CHECK_S)
    is_reported = "orders:0: Redis has lost the commit of offset 0" in caplog.text
    assert is_reported == (is_lost and auto_offset_reset == "latest")


async def test_those_of_a_partition_that_another_member_has_now_are_reported(
    connection: Connection, caplog: pytest.LogCaptureFixture, is_lost: bool
) -> None:
    await orders(connection, partitions=2)
    async with billing(connection):
        await bill_both_partitions(connection)
        async with reader(connection, "orders", group_id="billing", enable_auto_commit=False) as other:
            async with asyncio.timeout(60):
                while not other.assignment():
                    await other.getmany(timeout_ms=100)
            [partition] = other.assignment()
            if is_lost:
                await delete(connection, KEYS.offsets)
            await asyncio.sleep(3 * lost_commits.CHECK_S)
            assert caplog.text.count(f"{partition}: Redis {REPORT}") == int(is_lost)


@pytest.mark.parametrize("moment", ["before", "after"])
async def test_the_next_owner_does_not_hide_a_loss_around_the_last_commit(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_lost: bool, moment: str
) -> None:
    monkeypatch.setattr(MemoryStorage, "cluster", True)  # so the results outlive their commit
    url = VirtualRedis(monkeypatch).url
    on_revoked = Rebalances.on_revoked

    async def lose_commits(rebalances: Rebalances, partitions: Any) -> None:
        if is_lost and moment == "before":
            await delete(first, KEYS.offsets)
        await on_revoked(rebalances, partitions)
        if is_lost and moment == "after":
            await delete(first, KEYS.offsets)
        revoked.extend(partitions)

    revoked: list[Any] = []
    async with Connection(url) as first, Connection(url) as second:
        await orders(first, partitions=2)
        async with billing(first):
            await bill_both_partitions(first)
            with monkeypatch.context() as patch:
                patch.setattr(Rebalances, "on_revoked", lose_commits)
                async with billing(second):
                    await asyncio.sleep(3 * lost_commits.CHECK_S)
                    [moved] = revoked
                    patch.undo()
        async with reader(first, "invoices") as invoices:
            stored = await invoices.getmany(timeout_ms=1_000)
    assert len(stored) == (3 if is_lost and moment == "after" else 2)
    assert caplog.text.count(f"{moved}: Redis has lost the commit of offset 1") == int(is_lost)
    assert ("stored twice" in caplog.text) == (is_lost and moment == "after")


@pytest.mark.parametrize("has_journal", [False, True])
async def test_records_behind_a_waiting_key_are_not_handled_twice(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_lost: bool, has_journal: bool
) -> None:
    monkeypatch.setattr(MemoryStorage, "cluster", True)  # so the results outlive their commit
    if has_journal:
        monkeypatch.setattr(partition_notes, "SMALL_RECORDS_MAX", 0)
    url = VirtualRedis(monkeypatch).url
    billed: list[str] = []

    async def run_billing(connection: Connection, *new_orders: str, loses_commits: bool = False) -> None:
        app = RedBroker(connection)
        app.topic("invoices", key=str, value=str, partitions=1)
        topic = app.topic("orders", key=str, value=str, partitions=1)

        @topic.subscribe(group="billing", to="invoices", exactly_once=True)
        async def bill(order: str) -> str:
            if order == "waits":
                raise ValueError(order)
            billed.append(order)
            return order

        storage = connection.engine.storage
        async with app:
            for order in new_orders:
                snapshot = {key: await storage.call(key, "DUMP", key) for key in (KEYS.offsets, KEYS.done)}
                await topic.send(order, key=order)
                await asyncio.sleep(lost_commits.CHECK_S)
            if loses_commits:
                for key, value in snapshot.items():
                    if value is not None:
                        await storage.call(key, "RESTORE", key, 0, value, "REPLACE")
            await asyncio.sleep(2 * lost_commits.CHECK_S)

    async with Connection(url) as connection:
        await run_billing(connection, "waits", "first", "second", loses_commits=is_lost)
        await run_billing(connection)
    assert billed == ["first", "second"]
    assert caplog.text.count("has lost the commit of offset 3 ") == caplog.text.count("has lost") == int(is_lost)
