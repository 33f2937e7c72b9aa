"""Start offsets, end offsets, and offsets by time."""

import pytest

from redbroker import Connection
from redbroker.base.errors import ErrorCode
from redbroker.base.types import TopicPartition
from tests.support.errors import raises_code
from tests.support.reading import FIRST, append, orders, reader

SECOND = TopicPartition("orders", 1)


async def test_offsets_of_partitions_that_are_not_assigned(connection: Connection) -> None:
    topic = await orders(connection, b"a", b"b", partitions=2)
    await append(connection, topic, b"c")
    await connection.engine.log.trim([(topic, 0, 2)])
    async with reader(connection) as consumer:
        assert await consumer.beginning_offsets(FIRST, SECOND) == {FIRST: 2, SECOND: 0}
        assert await consumer.end_offsets(SECOND, FIRST) == {SECOND: 0, FIRST: 3}
        assert await consumer.offsets_for_times({FIRST: 0, SECOND: 0}) == {FIRST: 2, SECOND: None}
        assert await consumer.offsets_for_times({FIRST: 9_999}) == {FIRST: None}
        assert await consumer.end_offsets() == {}


@pytest.mark.parametrize(
    "partition",
    [
        TopicPartition("nothing", 0),
        TopicPartition("orders", 2),
        TopicPartition("orders", -1),
    ],
    ids=str,
)
async def test_a_missing_partition_raises(connection: Connection, partition: TopicPartition) -> None:
    await orders(connection, partitions=2)
    async with reader(connection) as consumer:
        for call in (consumer.end_offsets(FIRST, partition), consumer.offsets_for_times({partition: 0})):
            with raises_code(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, match=f"{partition} does not exist"):
                await call
