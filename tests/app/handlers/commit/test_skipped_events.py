"""What a group has skipped is not forgotten when its partition goes to another member."""

import asyncio
from dataclasses import dataclass
from typing import Literal

import pytest

from redbroker import Connection, RedBroker
from redbroker.engine.rules.skipped_events import parse_ledger
from tests.support.reading import append, committed, orders
from tests.support.waiting import until

pytestmark = pytest.mark.slow

VIEWED = b'{"type": "viewed"}'


@dataclass
class Paid:
    type: Literal["paid"] = "paid"


def build_member(connection: Connection) -> RedBroker:
    app = RedBroker(connection, heartbeat_interval_ms=100)

    @app.topic("orders", value=Paid).group("g", drain_s=0.1).on(Paid)
    async def hang(event: Paid) -> None:
        await asyncio.Event().wait()

    return app


def read_health(app: RedBroker, name: str) -> int:
    return int(app.health()["subscriptions"][0][name])


async def test_a_partition_that_comes_back_keeps_what_the_other_member_has_skipped(connection: Connection) -> None:
    """Its next record is deleted meanwhile, so the first member commits a new position without reading a record."""
    topic = await orders(connection, partitions=2)

    async def send_to_both(value: bytes) -> None:
        for partition in (0, 1):
            await append(connection, topic, value, partition=partition)

    await send_to_both(VIEWED)
    async with build_member(connection) as first:
        await until(lambda: read_health(first, "unhandled") == 2)
        async with build_member(connection) as second:
            await until(lambda: read_health(first, "partitions") == read_health(second, "partitions") == 1)
            await send_to_both(VIEWED)
            await until(lambda: (read_health(first, "unhandled"), read_health(second, "unhandled")) == (3, 1))
            await send_to_both(b'{"type": "paid"}')
            await until(lambda: read_health(first, "in_flight") == read_health(second, "in_flight") == 1)
            await connection.engine.log.trim([(topic, 0, 3), (topic, 1, 3)])
        async with asyncio.timeout(10):
            while 3 not in (await committed(connection, "g")).values():  # noqa: ASYNC110
                await asyncio.sleep(0.05)
    commits = await connection.engine.offsets.fetch("g")
    ledgers = [parse_ledger(commit.metadata) for commit in commits.values()]
    assert [skipped.skipped_count for ledger in ledgers for skipped in ledger.ranges] == [2, 2]
