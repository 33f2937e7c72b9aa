"""With `latest` and `by_duration`, each existing record is handled, or the log says that it is skipped."""

import asyncio
import itertools
import logging
import time

import pytest

from redbroker import Admin, Connection, RedBroker
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from tests.client.conftest import connection as connection
from tests.support.reading import FIRST, append, committed, orders, reader

pytestmark = [
    pytest.mark.virtual_time,
    pytest.mark.parametrize("policy", ["latest", "by_duration:PT1H"]),
]


async def run_group(connection: Connection, policy: str, kind: str = "handler", run_s: float | None = 2) -> list[bytes]:
    """Run a handler or a consumer of the group `g` for some time, and return the values that it has received."""
    values = list[bytes]()
    if kind == "consumer":
        async with reader(connection, "orders", group_id="g", auto_offset_reset=policy) as consumer:
            while records := await consumer.getmany(timeout_ms=2_000):
                values += [record.value for record in records]
        return values
    app = RedBroker(connection)

    @app.topic("orders", value=bytes).subscribe(group="g", auto_offset_reset=policy)
    async def handle(value: bytes) -> None:
        values.append(value)

    async with app:
        if run_s is not None:
            await asyncio.sleep(run_s)
    return values


def list_skips(caplog: pytest.LogCaptureFixture) -> list[tuple[str, str]]:
    return [(record.levelname, record.getMessage()) for record in caplog.records if " skips " in record.getMessage()]


@pytest.mark.parametrize("kind", ["handler", "consumer"])
async def test_a_new_group_says_how_many_records_it_skips(
    connection: Connection, caplog: pytest.LogCaptureFixture, policy: str, kind: str
) -> None:
    caplog.set_level(logging.INFO)
    topic = await orders(connection, b"deleted", b"old", b"old", partitions=2)
    await connection.engine.log.trim([(topic, 0, 1)])
    await append(connection, topic, b"recent", at_ms=int(time.time() * 1000))
    values = await run_group(connection, policy, kind)
    count = 3 - len(values)
    assert count == (3 if policy == "latest" else 2)
    [(level, message)] = list_skips(caplog)
    assert level == "INFO"
    assert f"{count} records of orders:0 (offsets 1 to {count})" in message


@pytest.mark.slow
@pytest.mark.parametrize(
    ("kind", "change"),
    [
        ("consumer", "added"),  # a handler skips nothing there
        *itertools.product(["handler", "consumer"], ["created_again", "partly_committed"]),
    ],
)
async def test_a_group_that_is_not_new_warns_and_names_the_way_back(
    connection: Connection, caplog: pytest.LogCaptureFixture, policy: str, kind: str, change: str
) -> None:
    caplog.set_level(logging.INFO)
    await orders(connection, partitions=2 if change == "partly_committed" else 1)
    async with Admin(connection) as admin:
        if change == "partly_committed":
            await connection.engine.offsets.commit("g", [Commit("orders", 0, 0)])
        else:
            await run_group(connection, policy, kind)
        if change == "added":
            await admin.add_partitions("orders", 2)
        elif change == "created_again":
            await admin.delete_topic("orders")
            await admin.create_topic("orders", 2)
        await append(connection, connection.engine.topics.all()["orders"], b"a", b"b", partition=1)
        assert await run_group(connection, policy, kind) == []
        [(level, message)] = list_skips(caplog)
        assert level == "WARNING"
        assert "2 records of orders:1 (offsets 0 to 1)" in message
        assert "`redbroker group seek g --topic orders:1 --to 0`" in message

        await admin.seek("g", {TopicPartition("orders", 1): 0})
    assert await run_group(connection, policy, kind) == [b"a", b"b"]
    assert len(list_skips(caplog)) == 1


@pytest.mark.parametrize("run_s", [None, 0, 0.001])
async def test_a_stop_right_after_the_start_commits_the_position(
    connection: Connection, policy: str, run_s: float | None
) -> None:
    topic = await orders(connection, b"old")
    await run_group(connection, policy, run_s=run_s)
    assert await committed(connection, "g") == {FIRST: 1}
    await append(connection, topic, b"meanwhile")
    assert await run_group(connection, policy) == [b"meanwhile"]


async def test_a_stop_does_not_wait_long_for_partitions_of_another_member(connection: Connection, policy: str) -> None:
    await orders(connection, partitions=2)
    hanging_member = ConsumerHeartbeat("ann", 0, rebalance_timeout_ms=60_000, topics=("orders",))
    await connection.engine.groups.consumer_heartbeat("g", hanging_member)
    now_s = asyncio.get_running_loop().time
    began_s = now_s()
    await run_group(connection, policy, run_s=0)
    assert now_s() - began_s < 2
