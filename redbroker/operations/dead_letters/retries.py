"""Finds the records that wait for their next attempt in retry topics."""

from __future__ import annotations

import asyncio
import re
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.admin.counts import records_between
from redbroker.admin.over_redis import OverRedis
from redbroker.app.retries import history_of
from redbroker.base.errors import raised
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.client.types import ConsumerRecord
from redbroker.engine.groups.lag import first_unread
from redbroker.operations.records.nearest import nearest_record

if TYPE_CHECKING:
    from redbroker.app.retries import History
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

RETRY_TOPIC = re.compile(r".+\.retry-[0-9]+")
TOPICS_AT_ONCE = 50


class Waiting(NamedTuple):
    """The records that wait in one retry topic."""

    topic: str
    origin: str
    """The topic that the newest one came from."""
    group: str
    records: int
    next_ms: int
    """When the next one is due. In the past, if no process handles them."""
    last_ms: int
    members: int
    """Members of the group. Without any, the records wait until an app of the group starts."""


async def waiting_retries(engine: Engine) -> list[Waiting]:
    """The retry topics with unread records, sorted by name."""
    topics = [topic for name, topic in sorted(engine.topics.all().items()) if RETRY_TOPIC.fullmatch(name)]
    found: list[Waiting | None] = []
    for some in split_into_chunks(topics, TOPICS_AT_ONCE):
        found += await asyncio.gather(*(_waiting(engine, topic) for topic in some))
    return [each for each in found if each]


async def _waiting(engine: Engine, topic: Topic) -> Waiting | None:
    numbers = range(topic.partitions)
    bounds = [raised(each) for each in await engine.log.bounds([(topic, number) for number in numbers])]
    ends = {
        number: log.high_watermark for number, log in enumerate(bounds) if log.high_watermark > log.log_start_offset
    }
    newest = [each for number, end in ends.items() if (each := await _history(engine, topic, number, end - 1, -1))]
    if not newest:
        return None
    group = newest[0].group
    committed = await engine.offsets.fetch(group, [TopicPartition(topic.name, number) for number in numbers])
    firsts = {at.partition: first_unread(offset, bounds[at.partition]) for at, offset in committed.items()}
    until = {number: bounds[number].high_watermark for number in firsts}
    count = sum((await records_between(OverRedis(engine), topic, firsts, until)).values())
    if not count:
        return None
    unread = [number for number, first in firsts.items() if first < bounds[number].high_watermark]
    oldest = [each for number in unread if (each := await _history(engine, topic, number, firsts[number], 1))]
    next_ms = min(each.due_ms for each in oldest or newest)
    last_ms = max(each.due_ms for each in newest)
    members = await engine.groups.get(group)
    return Waiting(topic.name, newest[0].topic, group, count, next_ms, last_ms, len(members.members) if members else 0)


async def _history(engine: Engine, topic: Topic, partition: int, offset: int, step: Literal[1, -1]) -> History | None:
    """The history of the record at an offset, or of the next one. None if it cannot be read."""
    record = await nearest_record(OverRedis(engine), topic, partition, offset, step)
    return history_of(ConsumerRecord(topic.name, partition, *record)) if record else None
