"""Compares what Redis knows about the bucket with what is there. `redbroker tier check` shows the result.

Redis can come back from an old backup, and the bucket cannot. So an object that Redis does not know can be the only
copy of its records. It is deleted only if the log certainly has these records in other objects (tier_unneeded.lua).

Meanwhile, workers copy records and delete objects. So Redis is read before and after the bucket.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence, Set
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.keys import MetaKeys, PartitionKeys
from redbroker.engine.scripts import script
from redbroker.engine.tier.bucket import MissingObject
from redbroker.engine.tier.objects import LogObject, partition_path, topics_path
from redbroker.engine.tier.parts import PART_BLOCKS
from redbroker.engine.tier.reading import load_head
from redbroker.engine.tier.restoring import add_names, parse_names
from redbroker.wire.log_object import HEAD_BYTES, DamagedObject, check_blocks

if TYPE_CHECKING:
    from redbroker.engine.log.partition import OwnPartitions, Partition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.storage import Storage
    from redbroker.engine.tier.bucket import Bucket
    from redbroker.engine.tier.stats import TierStats
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

PARTITIONS_AT_ONCE = 8
OBJECTS_AT_ONCE = 4
PAGE = 1_000
DAY_S = 86_400.0
PAUSE_S_MIN = 5.0
PAUSE_S_MAX = 3_600.0
"""Between two partitions that a worker checks by itself."""

Kind = Literal["lost", "missing", "damaged", "unneeded", "unknown", "unknown topic"]
LOSSES = ("lost", "missing", "damaged")
"""The kinds that mean lost records, now or soon."""


class Problem(NamedTuple):
    """Something that is wrong.

    lost            records that are neither in Redis nor in the bucket
    missing         an object that the bucket should have. Redis still has its records, so they can be copied again
    damaged         an object with wrong bytes
    unneeded        an object that can be deleted
    unknown         an object that Redis does not know. It can be the only copy of its records
    unknown topic   the same for all objects of a topic; `topic` is its id

    The offsets are inclusive. `name` is that of the object.
    """

    kind: Kind
    topic: str
    partition: int | None = None
    first_offset: int | None = None
    last_offset: int | None = None
    name: str = ""
    reason: str = ""

    def order(self) -> tuple[str, int, int, str]:
        """The key to sort problems by place."""
        return self.topic, self.partition or 0, self.first_offset or 0, self.name


@dataclass(slots=True)
class Checked:
    """What was compared, and what is wrong."""

    partitions: int = 0
    objects: int = 0
    nbytes: int = 0
    problems: list[Problem] = field(default_factory=list)


class Known(NamedTuple):
    """What Redis knows about a partition in the bucket. `others` are being written, or will be deleted."""

    log_start_offset: int
    local_start_offset: int
    copied_end_offset: int
    objects: dict[str, LogObject]
    others: set[str]


class Checking:
    """Checks the bucket of a cluster."""

    def __init__(
        self,
        storage: Storage,
        settings: Settings,
        topics: Topics,
        bucket: Bucket,
        cluster_id: str,
        *,
        read: bool = False,
        delete: bool = False,
        copy_again: bool = False,
        progress: Callable[[int], None] = lambda _: None,
    ) -> None:
        """What workers are to do then: `delete` the objects that are not needed, a day later, and `copy_again` records
        whose object is missing or damaged.

        `read`: also read all objects. `progress` is called with the number of objects that were just checked.
        """
        self._storage = storage
        self._prefix = settings.key_prefix
        self._topics = topics
        self._bucket = bucket
        self._cluster_id = cluster_id
        self._read = read
        self._delete = delete
        self._copies_again = copy_again
        self._progress = progress
        self._reads = asyncio.Semaphore(OBJECTS_AT_ONCE)

    async def run(self, topics: Sequence[Topic] = ()) -> Checked:
        """Check these topics, or the whole bucket."""
        checked = Checked()
        if not topics:
            in_bucket = await self._topics_in_bucket()
            await self._topics.reload()
            topics = [each for each in self._topics.all().values() if each.tiered or each.id.hex in in_bucket]
            checked.problems += await self._unknown_topics(in_bucket)
        wanted = [(topic, number) for topic in topics for number in range(topic.partitions)]
        for some in split_into_chunks(wanted, PARTITIONS_AT_ONCE):
            for found in await asyncio.gather(*(self.check(*each) for each in some)):
                checked.partitions += found.partitions
                checked.objects += found.objects
                checked.nbytes += found.nbytes
                checked.problems += found.problems
        checked.problems.sort(key=Problem.order)
        return checked

    async def watch(self, own_partitions: OwnPartitions, stats: TierStats) -> None:
        """Check one partition after the other, each about once a day. Log what is lost. Never returns."""
        while True:
            tiered = await own_partitions(lambda topic: topic.tiered)
            await asyncio.sleep(min(max(DAY_S / max(1, len(tiered)), PAUSE_S_MIN), PAUSE_S_MAX))
            if tiered:
                await self.watch_one(random.choice(tiered), stats)

    async def watch_one(self, partition: Partition, stats: TierStats) -> None:
        """Check a partition, and log what is lost."""
        try:
            found = (await self.check(partition.topic, partition.name.partition)).problems
        except KafkaError as error:
            log.debug("%s could not be compared with the bucket: %s", partition.name, error)
            return
        if losses := [each for each in found if each.kind in LOSSES]:
            first = losses[0].first_offset
            last = losses[0].last_offset
            sentence = f"{partition.name}: the bucket lacks records, for example with the offsets {first} to {last}"
            stats.failed("check", sentence)
            log.error("%s. fix: `redbroker tier check %s` shows all of them.", sentence, partition.name.topic)

    async def _topics_in_bucket(self) -> Counter[str]:
        """The number of objects by topic id."""
        found: Counter[str] = Counter()
        prefix = topics_path(self._cluster_id)
        async for page in self._bucket.list(prefix):
            found.update(path.removeprefix(prefix).partition("/")[0] for path, _ in page)
        return found

    async def _unknown_topics(self, in_bucket: Counter[str]) -> list[Problem]:
        """The topics that Redis does not know. Workers delete the objects of those in `waste`."""
        deleted = {entry.partition(" ")[0] for entry in await self._names(MetaKeys(self._prefix).waste)}
        known = {each.id.hex for each in self._topics.all().values()}
        return [
            Problem("unknown topic", topic_id, reason=f"{in_bucket[topic_id]} objects")
            for topic_id in in_bucket.keys() - known - deleted
        ]

    async def check(self, topic: Topic, number: int) -> Checked:
        """Check one partition."""
        keys = PartitionKeys(self._prefix, TopicPartition(topic.name, number))
        folder = partition_path(self._cluster_id, topic.id, number)
        before = await self._known(topic, keys)
        listed = {path.removeprefix(folder): size async for page in self._bucket.list(folder) for path, size in page}
        if before is not None and any(lost(before, before)):
            await add_names(self._storage, keys, topic.id, parse_names([*listed]))
            before = await self._known(topic, keys)
        after = await self._known(topic, keys)
        if before is None or after is None:
            return Checked()
        problems = [*lost(before, after)]
        for missing in split_into_chunks([*absent(before, after, listed.keys())], PAGE):
            exist = await asyncio.gather(*(self._exists(folder + each.name) for each in missing))
            problems += [each for each, exists in zip(missing, exist, strict=True) if not exists]
        if self._read:
            present = [each for name, each in after.objects.items() if name in listed]
            for some in split_into_chunks(present, PAGE):
                problems += filter(None, await asyncio.gather(*(self._damage(topic, number, each) for each in some)))
        else:
            self._progress(len(listed))
        if self._copies_again and problems:
            problems = [each async for each in self._copy_again(topic, keys, problems)]
        unknown = listed.keys() - before.objects.keys() - after.objects.keys() - before.others - after.others
        problems += await self._unnamed(topic, keys, sorted(unknown), complete=not problems)
        problems = [each._replace(topic=topic.name, partition=number) for each in problems]
        return Checked(1, len(listed), sum(listed.values()), problems)

    async def _exists(self, path: str) -> bool:
        """Some file systems list new files late, but can read them."""
        async with self._reads:
            try:
                await self._bucket.get(path, 0, 1)
            except MissingObject:
                return False
        return True

    async def _unnamed(
        self, topic: Topic, keys: PartitionKeys, names: Sequence[str], *, complete: bool
    ) -> list[Problem]:
        """Objects that Redis does not know. If the log is not `complete`, they may help to restore it."""
        found = []
        for some in split_into_chunks(names, PAGE):
            unneeded = [0] * len(some)
            if complete:
                unneeded = await self._storage.run(
                    script("tier_unneeded"),
                    (keys.log, keys.state, keys.epochs, *keys.tier),
                    (topic.hex, int(self._delete), *some),
                )
            for name, each in zip(some, unneeded, strict=True):
                first, last, *_ = LogObject.read(name) or (None, None)
                found.append(Problem("unneeded" if each else "unknown", "", 0, first, last, name))
        return found

    async def _copy_again(
        self, topic: Topic, keys: PartitionKeys, problems: Iterable[Problem]
    ) -> AsyncIterator[Problem]:
        """Let workers copy the records of missing and damaged objects again, as far as Redis has them."""
        done = 0
        for each in sorted(problems, key=Problem.order):
            if each.name and not done:
                done = await self._storage.run(
                    script("tier_copy_again"), (keys.state, *keys.tier), (topic.hex, each.name)
                )
            yield each._replace(reason=f"{each.reason} (will be copied again)".strip()) if done else each

    async def _known(self, topic: Topic, keys: PartitionKeys) -> Known | None:
        """What Redis knows now. None if the topic was just deleted, or the partition is not open yet."""
        fields = ("id", "first", "start", "tiered", "copying")
        topic_id, first, start, copied, copying = await self._storage.call(keys.state, "HMGET", keys.state, *fields)
        if topic_id != topic.hex:
            return None
        names = await self._names(keys.objects)
        others = set(await self._names(keys.waste))
        objects = {name: each for name in reversed(names) if (each := LogObject.read(name))}
        if copying:
            others.add(copying.decode())
        return Known(int(first or start), int(start), int(copied or 0), objects, others)

    async def _names(self, key: bytes) -> list[str]:
        """All names in a sorted set, the last ones first: meanwhile, others are removed at its beginning."""
        names: list[str] = []
        while page := await self._storage.call(key, "ZRANGE", key, len(names), len(names) + PAGE - 1, "REV"):
            names += [name.decode() for name in page]
        return names

    async def _damage(self, topic: Topic, number: int, named: LogObject) -> Problem | None:
        """Read an object, and check all its bytes."""
        path = partition_path(self._cluster_id, topic.id, number) + str(named)
        async with self._reads:
            try:
                head, _ = await load_head(self._bucket.get, path, HEAD_BYTES)
                found = head.topic_id, head.partition, head.leader_epoch, head.next_offset
                named_so = topic.id, number, named.leader_epoch, named.last_offset + 1
                # DeleteRecords may have deleted the first records of the first batch.
                if found != named_so or head.blocks[0].first_offset > named.first_offset:
                    raise DamagedObject("it has other records than its name says")
                for blocks in split_into_chunks(head.blocks, PART_BLOCKS):
                    check_blocks(blocks, await self._bucket.get(path, blocks[0].position, blocks[-1].end))
            except DamagedObject as error:
                return Problem("damaged", "", 0, named.first_offset, named.last_offset, str(named), error.reason)
            except MissingObject:  # deleted meanwhile
                return None
            finally:
                self._progress(1)
        return None


def lost(before: Known, after: Known) -> Iterator[Problem]:
    """The offsets that should be in the bucket, but Redis names no object with them."""
    offset = after.log_start_offset
    for each in before.objects.values():
        if each.first_offset > offset:
            yield Problem("lost", "", 0, offset, each.first_offset - 1, reason="Redis names no object with them")
        offset = max(offset, each.last_offset + 1)
    if offset < before.copied_end_offset:
        yield Problem("lost", "", 0, offset, before.copied_end_offset - 1, reason="Redis names no object with them")


def absent(before: Known, after: Known, listed: Set[str]) -> Iterator[Problem]:
    """The objects that the bucket should have."""
    for name in before.objects.keys() & after.objects.keys() - listed:
        each = after.objects[name]
        if each.first_offset < after.local_start_offset:
            last = min(each.last_offset, after.local_start_offset - 1)
            yield Problem("lost", "", 0, each.first_offset, last, name, "the bucket does not have the object")
        else:
            yield Problem("missing", "", 0, each.first_offset, each.last_offset, name)
