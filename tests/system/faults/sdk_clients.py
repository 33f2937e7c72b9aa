"""The SDK as a client of a run: its idempotent producer, and its consumer with and without a group.

The checker applies its strictest rules: no record of the producer is lost, duplicated or out of order. A consumer
without a group skips nothing, and goes back only if records were lost.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Any

from redbroker import Consumer, Producer, RebalanceListener, TopicPartition
from redbroker.base.errors import KafkaError
from tests.system.faults.history import payload, value_of
from tests.system.faults.place import DELIVERY_S, IN_FLIGHT_MAX, RETRY_S, Place

OptionsOf = Callable[[str], dict[str, Any]]
"""Returns further arguments for the send of a value."""


async def sdk_writes(
    place: Place, key_of: Callable[[str], bytes] | None = None, options_of: OptionsOf = lambda _: {}
) -> None:
    """One producer for the whole run: it continues after a failed record."""
    waiting: set[asyncio.Task[None]] = set()

    async def one(value: str, partition: int) -> None:
        log = place.log(partition)
        key = key_of(value) if key_of else None
        try:
            sent = await producer.send(place.topic, payload(value), key=key, partition=partition, **options_of(value))
        except KafkaError as error:
            place.history.add("send", "info", log=log, values=[value], error=str(error))
        else:
            place.history.add("send", "ok", log=log, values=[value], offsets=[sent.offset])

    place.writes(acks=-1, idempotent=True)
    async with Producer(place.url, replicas=1, delivery_timeout_ms=int(DELIVERY_S * 1_000)) as producer:
        while not place.stop.is_set():
            for partition in range(place.partitions):
                if len(waiting) < IN_FLIGHT_MAX:
                    (value,) = place.next_values(partition)
                    task = asyncio.create_task(one(value, partition))
                    waiting.add(task)
                    task.add_done_callback(waiting.discard)
                await asyncio.sleep(1 / place.rate)
        await asyncio.gather(*waiting)


async def sdk_reads(place: Place) -> None:
    """Read every partition from the start, without a group."""
    place.reads()
    async with Consumer(storage=place.url, auto_offset_reset="earliest") as consumer:
        consumer.assign([TopicPartition(place.topic, each) for each in range(place.partitions)])
        await written_down(place, consumer)


class Jumps(RebalanceListener):
    """Writes to the history which partitions a member gets."""

    def __init__(self, place: Place) -> None:
        self.place = place

    async def on_assigned(self, partitions: Iterable[TopicPartition]) -> None:
        """Other members may have read these partitions meanwhile."""
        for each in partitions:
            self.place.history.add("jump", "info", log=self.place.log(each.partition), why="rebalance")


async def sdk_joins(place: Place) -> None:
    """A member of a group, which commits processed records."""

    group_id = f"{place.topic}-sdk"
    place.reads(group_id)
    settings: dict[str, Any] = {"auto_offset_reset": "earliest", "auto_commit_interval_ms": 500}
    async with Consumer(storage=place.url, group_id=group_id, **settings) as consumer:
        consumer.subscribe([place.topic], listener=Jumps(place))
        await written_down(place, consumer)


async def written_down(place: Place, consumer: Consumer) -> None:
    """Read until the run ends."""
    while not place.stop.is_set():
        try:
            found = await consumer.getmany(1_000, timeout_ms=100)
        except KafkaError as error:
            place.history.add("error", "info", error=repr(error))
            await asyncio.sleep(RETRY_S)
            continue
        records: dict[int, list[Any]] = defaultdict(list)
        for each in found:
            records[each.partition].append((each.offset, each.leader_epoch, value_of(each.value)))
        for partition, some in records.items():
            place.history.add("poll", "ok", log=place.log(partition), records=some)
