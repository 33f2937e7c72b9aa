"""Measures the first requests of a consumer in a new group: from its assignment until it knows its positions.

These are OffsetFetch and ListOffsets. A consumer that begins at the end misses the records that are sent in this time.
The client is aiokafka, because librdkafka's own timers would hide the time of the broker.
"""

import time
from statistics import median
from typing import Any

from aiokafka import AIOKafkaConsumer, ConsumerRebalanceListener, TopicPartition

from bench.clients import PARTITIONS, create_topic, run


class AssignmentClock(ConsumerRebalanceListener):
    """Notes when a consumer has got its partitions."""

    assigned_s: float

    def on_partitions_assigned(self, assigned: object) -> None:
        self.assigned_s = time.perf_counter()

    def on_partitions_revoked(self, revoked: object) -> None:
        """Do nothing: the group has no other member."""


async def time_new_consumer(bootstrap: str, topic: str, group: str) -> float:
    """Start a consumer, and return the milliseconds from its assignment until it has a position in each partition."""
    clock = AssignmentClock()
    consumer = AIOKafkaConsumer(
        bootstrap_servers=bootstrap,
        group_id=group,
        auto_offset_reset="latest",
        enable_auto_commit=False,
    )
    consumer.subscribe([topic], listener=clock)
    async with consumer:
        for number in range(PARTITIONS):
            await consumer.position(TopicPartition(topic, number))
        return (time.perf_counter() - clock.assigned_s) * 1e3


async def first_requests(bootstrap: str, topic: str, consumers: int) -> dict[str, Any]:
    """Create the topic, start one consumer after another, and return the median of their times."""
    create_topic(bootstrap, topic)
    times_ms = []
    for number in range(consumers):
        time_ms = await time_new_consumer(bootstrap, topic, group=f"{topic}-{number}")
        times_ms.append(time_ms)
    return {"p50_ms": median(times_ms)}


if __name__ == "__main__":
    run(first_requests)
