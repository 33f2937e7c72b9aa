"""A topic is deleted and created again while clients run: they continue with the new topic and skip no record."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker import Admin, Connection, Consumer, Producer, RedBroker, TopicPartition
from redbroker.app.testing.app_test import ManualClock, MemoryConnection
from redbroker.settings.config import Settings
from tests.support.waiting import until

OLD = 20
NEW = 100
"""The new log is longer than the old one at once, so that an old position exists in it."""


@pytest.fixture(params=["valkey", "memory"])
async def connection(request: pytest.FixtureRequest) -> AsyncIterator[Connection]:
    if request.param == "memory":
        async with MemoryConnection(ManualClock(), Settings()) as connection:
            yield connection
    else:
        async with Connection(request.getfixturevalue("valkey").unix_url) as connection:
            yield connection


async def recreated(admin: Admin, producer: Producer, read: set[bytes]) -> None:
    """Fill a topic. When all of it was read, replace it by a longer one, twice."""
    for round in range(3):
        sent = {f"{round}-{number}".encode() for number in range(OLD if round == 0 else NEW * round)}
        await asyncio.gather(*(producer.send("orders", value, partition=0) for value in sent))
        await until(lambda sent=sent: sent <= read)
        await admin.delete_topic("orders")
        await admin.create_topic("orders", partitions=1)


@pytest.mark.slow
@pytest.mark.parametrize("group", [None, "billing"])
@pytest.mark.parametrize("reset", ["earliest", "latest", "none"])
async def test_a_consumer_reads_all_of_the_new_topic(connection: Connection, group: str | None, reset: str) -> None:
    read: set[bytes] = set()

    async def reading(consumer: Consumer) -> None:
        async for record in consumer:
            read.add(record.value)

    async with Admin(connection) as admin, Producer(connection) as producer:
        await admin.create_topic("orders", partitions=1)
        settings: dict[str, Any] = {"group_id": group, "auto_offset_reset": reset, "auto_commit_interval_ms": 10}
        async with Consumer("orders", storage=connection, **settings) as consumer:
            await until(lambda: consumer.assignment())
            if reset == "none":
                await consumer.seek_to_beginning()
            else:
                await consumer.position(*consumer.assignment())
            task = asyncio.create_task(reading(consumer))
            await recreated(admin, producer, read)
            task.cancel()


async def test_partitions_assigned_after_a_subscription_continue_in_the_new_topic(connection: Connection) -> None:
    async with Admin(connection) as admin, Producer(connection) as producer:
        await admin.create_topic("orders", partitions=1)
        async with Consumer("orders", storage=connection, group_id="billing", auto_offset_reset="earliest") as consumer:
            await until(lambda: consumer.assignment())
            await consumer.unsubscribe()
            consumer.assign([TopicPartition("orders", 0)])
            for value in (b"old", b"new"):
                await producer.send("orders", value, partition=0)
                assert [each.value for each in await consumer.getmany(timeout_ms=10_000)] == [value]
                await admin.delete_topic("orders")
                await admin.create_topic("orders", partitions=1)


async def test_an_app_handles_all_of_the_new_topic(connection: Connection) -> None:
    app = RedBroker(connection)
    read = set[bytes]()

    @app.topic("orders", value=bytes, partitions=1).subscribe(group="billing")
    async def bill(order: bytes) -> None:
        read.add(order)

    async with app, Admin(connection) as admin, Producer(connection) as producer:
        await recreated(admin, producer, read)
