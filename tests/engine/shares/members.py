"""A member of a share group, for tests of the engine."""

import asyncio
import time
from collections.abc import Sequence
from typing import Any

from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.shares.reader import Delivery, ShareReader
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits, ShareRules
from redbroker.wire.records import Record, build_batch, iter_records
from tests.support.waiting import until

GROUP = "workers"
SETTINGS: dict[str, Any] = {"group_share_auto_offset_reset": "earliest"}
SHORT_LOCKS = {"group_share_record_lock_duration_ms": 1_000}
"""Only for members whose locks must end. On a busy machine, such a lock can end before the member acknowledges."""


def a_record(number: int) -> bytes:
    return build_batch([Record(0, 1000, None, b"%d" % number)])


class Member:
    """Reads partition 0 by default."""

    def __init__(
        self, engine: Engine, topic: Topic, name: str = "ann", partitions: Sequence[int] = (0,), **options: Any
    ) -> None:
        self.engine = engine
        self.topic = topic
        self.name = name
        self.partitions = [(topic, number) for number in partitions]
        self.settings = engine.settings
        self.reader = ShareReader(
            engine.shares,
            engine.log,
            GROUP,
            name,
            lambda: ShareRules.of(self.settings),
            engine.dead_letters.copy,
            **options,
        )

    async def read(self, most: int = 100, **options: Any) -> list[Any]:
        """The values that the member receives, or the error of a partition."""
        options = {"max_bytes": 1 << 20} | options
        self.deliveries = await self.reader.read(self.partitions, max_records=most, **options)
        return [value for each in self.deliveries for value in values(each)]

    async def say(self, kind: Any, first: int, last: int | None = None, delay_ms: int = 0) -> None:
        share = self.engine.shares.of(self.topic, 0, GROUP)
        said = Acknowledgement(kind, first, first if last is None else last, delay_ms)
        assert await share.acknowledge(self.name, ShareLimits.of(self.settings), [said]) == []

    async def next(self, timeout_s: float = 15.0) -> list[Any]:
        """What the member receives when there is something."""
        async with asyncio.timeout(timeout_s):
            while not (found := await self.read()):
                await self.reader.wait(self.partitions, timeout_s)
        return found


async def put(engine: Engine, topic: Topic, *numbers: int, partition: int = 0) -> None:
    """Append one batch whose values are these numbers."""
    records = [Record(index, 1000, None, b"%d" % number, []) for index, number in enumerate(numbers)]
    [result] = await engine.log.append([Append.of(topic, partition, build_batch(records))], acks=-1, timeout_ms=5000)
    assert not isinstance(result, KafkaError), result


async def collect(members: Sequence[Member], count: int) -> list[tuple[int, float]]:
    """Let members accept `count` records together, and return values and times. No other record may be left."""
    found: list[tuple[int, float]] = []

    async def work(member: Member) -> None:
        while True:
            received = [(value, time.monotonic()) for value in await member.next()]
            for each in member.deliveries[0].ranges:
                await member.say("accept", each.first_offset, each.last_offset)
            found.extend(received)

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(work(member)) for member in members]
        await until(lambda: len(found) >= count)
        for task in tasks:
            task.cancel()
    first = members[0]
    assert await first.read() == []
    assert (await first.engine.shares.of(first.topic, 0, GROUP).describe()).in_flight == 0
    return found


def values(delivery: Delivery | KafkaError) -> list[Any]:
    if isinstance(delivery, KafkaError):
        return [delivery.code]
    records = [
        (batch.base_offset + index, record.value)
        for batch in delivery.batches
        for index, record in enumerate(iter_records(batch.batch))
    ]
    return [
        value and int(value)
        for offset, value in records
        if any(each.first_offset <= offset <= each.last_offset for each in delivery.ranges)
    ]
