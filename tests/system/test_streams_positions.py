"""Where streams continue to read: after a restart, a failover that loses records, and retention."""

from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker import Connection, Consumer, OffsetAndMetadata, Producer, RedBroker, TopicPartition
from tests.support.apps import instance_of
from tests.support.servers import Server
from tests.support.truncation import save_log, truncate_log
from tests.support.waiting import until

pytestmark = pytest.mark.slow


IN = TopicPartition("in", 0)


@pytest.fixture
async def connection(valkey: Server) -> AsyncIterator[Connection]:
    async with Connection(valkey.url) as opened:
        await opened.engine.topics.create("in", 1)
        await opened.engine.topics.create("out", 1)
        yield opened


async def send(connection: Connection, *values: str) -> None:
    async with Producer(connection) as producer:
        for value in values:
            await producer.send("in", value.encode(), partition=0)


async def run(connection: Connection, **settings: Any) -> list[str]:
    """Run an app that copies a topic until it has read everything. Returns all copies."""
    app = RedBroker(connection, application_id="copy", **settings)
    app.topic("out", key=bytes, value=bytes)
    app.stream("in", key=bytes, value=bytes).to("out")
    async with app:
        streams: Any = instance_of(app).streams
        await until(streams.is_settled)
    async with Consumer(storage=connection, auto_offset_reset="earliest") as consumer:
        consumer.assign([TopicPartition("out", 0)])
        end = (await consumer.end_offsets())[TopicPartition("out", 0)]
        found: list[str] = []
        while len(found) < end:
            found += [record.value.decode() for record in await consumer.getmany()]
        return found


async def test_after_a_failover_that_lost_records_the_new_ones_are_read(connection: Connection) -> None:
    storage: Any = connection.engine.storage
    await send(connection, "1", "2")
    await save_log(storage, IN)
    await send(connection, "3", "4", "5")
    assert await run(connection) == ["1", "2", "3", "4", "5"]
    await truncate_log(storage, IN)
    await send(connection, "6", "7")  # at the offsets of 3 and 4
    assert await run(connection) == ["1", "2", "3", "4", "5", "6", "7"]


async def test_records_that_retention_has_deleted_are_left_out(
    connection: Connection, caplog: pytest.LogCaptureFixture
) -> None:
    assert await run(connection) == []
    await send(connection, "1")
    assert await run(connection) == ["1"]
    await send(connection, "2", "3", "4")
    topic = connection.engine.topics.get("in")
    assert topic is not None
    assert await connection.engine.log.trim([(topic, 0, 3)]) == [3]
    assert await run(connection) == ["1", "4"]
    assert "any records from its position 1 to 2 were deleted" in caplog.text


async def test_the_first_position_is_stored(connection: Connection) -> None:
    """With `latest`, a restart does not skip what was sent meanwhile."""
    await send(connection, "1")
    assert await run(connection, auto_offset_reset="latest") == []
    await send(connection, "2")
    assert await run(connection, auto_offset_reset="latest") == ["2"]


async def test_what_the_group_has_committed_does_not_matter(connection: Connection) -> None:
    await send(connection, "1", "2")
    async with Consumer(storage=connection, group_id="copy", enable_auto_commit=False) as consumer:
        consumer.assign([IN])
        await consumer.commit({IN: OffsetAndMetadata(2)})
    assert await run(connection) == ["1", "2"]


async def test_aborted_transactions_are_not_processed(connection: Connection) -> None:
    async with Producer(connection, transactional_id="t") as producer:
        for number in range(6):
            try:
                async with producer.transaction() as transaction:
                    await transaction.send("in", b"%d" % number, partition=0)
                    if number % 2:
                        raise ValueError
            except ValueError:
                pass
    assert await run(connection) == ["0", "2", "4"]


async def test_a_topic_that_was_created_again_is_read_from_its_start(connection: Connection) -> None:
    await send(connection, "1", "2", "3")
    assert await run(connection) == ["1", "2", "3"]
    await connection.engine.topics.delete("in")
    await connection.engine.topics.create("in", 1)
    await send(connection, "4", "5")
    assert await run(connection) == ["1", "2", "3", "4", "5"]
    await connection.engine.topics.delete("in")
    await connection.engine.topics.create("in", 1)
    await send(connection, *"6789abc")
    assert await run(connection) == list("123456789abc")
