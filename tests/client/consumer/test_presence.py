"""Consumers on a real server, whose connection for presence ends while their others go on."""

import asyncio
import time

import pytest

from redbroker import Connection, Consumer
from redbroker.client.consumer import presence
from redbroker.engine import pauses
from redbroker.engine.keys import GroupKeys
from tests.support.servers import Server
from tests.support.waiting import until

KEY = GroupKeys("rb", "billing").presence


def is_watched(server: Server, consumer: Consumer) -> bool:
    assert consumer.membership is not None
    return bool(server.command("HEXISTS", KEY, consumer.membership.member_id))


async def test_a_static_member_is_not_watched_and_a_closed_one_leaves_nothing(valkey: Server) -> None:
    async with Connection(valkey.url) as connection:
        await connection.engine.topics.ensure("orders", partitions=2)
        async with Consumer("orders", storage=connection, group_id="billing", group_instance_id="one") as static:
            await until(static.assignment)
            async with Consumer("orders", storage=connection, group_id="billing") as dynamic:
                await until(lambda: dynamic.assignment() and is_watched(valkey, dynamic))
                assert not is_watched(valkey, static)
    assert not valkey.command("EXISTS", KEY)


async def test_a_member_confirms_its_session_after_its_event_loop_was_blocked(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It cannot know yet whether it has lost its connection meanwhile."""
    monkeypatch.setattr(presence, "UNSURE_S", 0.3)
    monkeypatch.setattr(pauses, "LONG_S", 0.3)
    async with Connection(valkey.url) as connection:
        await connection.engine.topics.ensure("orders", partitions=1)
        async with Consumer("orders", storage=connection, group_id="billing") as consumer:
            await until(lambda: consumer.assignment() and is_watched(valkey, consumer))
            await asyncio.sleep(0.05)
            membership = consumer.membership
            assert membership is not None
            time.sleep(0.35)  # noqa: ASYNC251
            assert membership.is_session_overdue
            await membership.confirm_session()
            assert consumer.assignment()


async def test_a_lone_member_polls_for_nothing(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(presence, "CHECK_S", 0.01)
    monkeypatch.setattr("redbroker.engine.redis.routing.presence.RENEW_S", 0)  # a probe would leave no trace
    async with Connection(valkey.url) as connection:
        await connection.engine.topics.ensure("orders", partitions=1)
        async with Consumer("orders", storage=connection, group_id="billing") as consumer:
            await until(lambda: consumer.assignment() and is_watched(valkey, consumer))
            entries = set()  # each check stores its time
            for _ in range(10):
                entries.add(tuple(valkey.command("HVALS", KEY)))
                await asyncio.sleep(0.02)
            assert len(entries) <= 2
