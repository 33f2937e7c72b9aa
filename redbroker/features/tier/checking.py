"""Compares what Redis knows about the bucket with what is there. `redbroker tier check` shows the result.

Redis can come back from an old backup, and the bucket cannot. So an object that Redis does not know can be the only
copy of its records. It is deleted only if the log certainly has these records in other objects (tier_unneeded.lua).

Meanwhile, workers copy records and delete objects. So Redis is read before and after the bucket.
"""

import asyncio
import logging
import random
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence, Set
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.periodic import keep_running
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.keys import MetaKeys, PartitionKeys
from redbroker.engine.scripts import script
from redbroker.features.tier import LUA
from redbroker.features.tier.bucket import MissingObject
from redbroker.features.tier.log_object import HEAD_BYTES, DamagedObject, check_blocks
from redbroker.features.tier.objects import LogObject, format_partition_path, format_topics_path
from redbroker.features.tier.parts import PART_BLOCKS
from redbroker.features.tier.reading import load_head
from redbroker.features.tier.restoring import add_names, adopt_rewritten, parse_names

if TYPE_CHECKING:
    from redbroker.engine.log.partition import OwnPartitions, Partition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.storage import Storage
    from redbroker.features.tier.bucket import Bucket
    from redbroker.features.tier.stats import TierStats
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
        """Return the key that sorts problems by topic, partition, offset and name."""
        return self.topic, self.partition or 0, self.first_offset or 0, self.name


@dataclass(slots=True)
class CheckResult:
    """What was compared, and what is wrong."""

    partitions: int = 0
    objects: int = 0
    nbytes: int = 0
    problems: list[Problem] = field(default_factory=list)


class RedisView(NamedTuple):
    """What Redis knows about a partition in the bucket.

    `objects` make up its log, by name. `transient_names` are of objects that are being written, or will be deleted.
    """

    log_start_offset: int
    local_start_offset: int
    copied_end_offset: int
    objects: dict[str, LogObject]
    transient_names: set[str]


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
        """Prepare a check.

        With `read`, the bytes of all objects are read and checked, too. With `delete`, workers delete the objects that
        are not needed, a day later. With `copy_again`, they copy records again whose object is missing or damaged.
        `progress` is called with the number of objects that were just checked.
        """
        self._storage = storage
        self._prefix = settings.key_prefix
        self._topics = topics
        self._bucket = bucket
        self._cluster_id = cluster_id
        self._reads_objects = read
        self._deletes_unneeded = delete
        self._copies_again = copy_again
        self._report_progress = progress
        self._read_slots = asyncio.Semaphore(OBJECTS_AT_ONCE)

    async def run(self, topics: Sequence[Topic] = ()) -> CheckResult:
        """Check these topics, or the whole bucket."""
        checked = CheckResult()
        if not topics:
            object_counts = await self._count_objects_by_topic()
            await self._topics.reload()
            topics = [topic for topic in self._topics.all().values() if topic.tiered or topic.id.hex in object_counts]
            checked.problems += await self._find_unknown_topics(object_counts)
        partitions: list[tuple[Topic, int]] = []
        for topic in topics:
            partitions += [(topic, index) for index in range(topic.partitions)]
        for chunk in split_into_chunks(partitions, PARTITIONS_AT_ONCE):
            results = await asyncio.gather(*(self.check(topic, index) for topic, index in chunk))
            for result in results:
                checked.partitions += result.partitions
                checked.objects += result.objects
                checked.nbytes += result.nbytes
                checked.problems += result.problems
        checked.problems.sort(key=Problem.order)
        return checked

    async def watch(self, own_partitions: OwnPartitions, stats: TierStats) -> None:
        """Check random tiered partitions that this worker leads, each about once a day. Log losses. Never returns."""

        async def wait_and_check() -> None:
            tiered = await own_partitions(lambda topic: topic.tiered)
            interval_s = DAY_S / max(1, len(tiered))
            await asyncio.sleep(min(max(interval_s, PAUSE_S_MIN), PAUSE_S_MAX))
            if tiered:
                await self.watch_one(random.choice(tiered), stats)

        await keep_running("The check of the bucket", wait_and_check)

    async def watch_one(self, partition: Partition, stats: TierStats) -> None:
        """Check a partition, and log what is lost."""
        try:
            checked = await self.check(partition.topic, partition.name.partition)
        except KafkaError as error:
            log.debug("%s could not be compared with the bucket: %s", partition.name, error)
            return
        losses = [problem for problem in checked.problems if problem.kind in LOSSES]
        if losses:
            first = losses[0].first_offset
            last = losses[0].last_offset
            message = f"{partition.name}: the bucket lacks records, for example with the offsets {first} to {last}"
            stats.note_failure("check", message)
            log.error("%s. fix: `redbroker tier check %s` shows all of them.", message, partition.name.topic)

    async def _count_objects_by_topic(self) -> Counter[str]:
        """Return the number of objects in the bucket by topic id."""
        object_counts: Counter[str] = Counter()
        prefix = format_topics_path(self._cluster_id)
        async for page in self._bucket.list(prefix):
            object_counts.update(path.removeprefix(prefix).partition("/")[0] for path, _ in page)
        return object_counts

    async def _find_unknown_topics(self, object_counts: Counter[str]) -> list[Problem]:
        """Return a problem for each topic id in the bucket that Redis knows neither as existing nor as deleted."""
        waste_entries = await self._load_names(MetaKeys(self._prefix).waste)  # workers will delete the objects of these
        deleted_ids = {entry.partition(" ")[0] for entry in waste_entries}
        existing_ids = {topic.id.hex for topic in self._topics.all().values()}
        unknown_ids = object_counts.keys() - existing_ids - deleted_ids
        return [
            Problem("unknown topic", topic_id, reason=f"{object_counts[topic_id]} objects") for topic_id in unknown_ids
        ]

    async def check(self, topic: Topic, partition_index: int) -> CheckResult:
        """Compare the objects of one partition with what Redis knows. Restore names that Redis has lost.

        Redis is read before and after the listing of the bucket, because workers copy and delete meanwhile. The result
        is empty if the partition has no log.
        """
        keys = PartitionKeys(self._prefix, TopicPartition(topic.name, partition_index))
        folder = format_partition_path(self._cluster_id, topic.id, partition_index)
        before = await self._load_redis_view(topic, keys)
        sizes_by_path = await self._bucket.list_sizes(folder)
        sizes = {path.removeprefix(folder): size for path, size in sizes_by_path.items()}
        # A gap means that Redis may have evicted names of objects. Store them again from the listing.
        if before is not None and any(find_gaps(before, before)):
            await add_names(self._storage, keys, topic.id, parse_names(list(sizes)))
            before = await self._load_redis_view(topic, keys)
        if before is not None:
            unlisted = [log_object for name, log_object in before.objects.items() if name not in sizes]
            await adopt_rewritten(self._storage, keys, topic.id, unlisted, parse_names(list(sizes)))
        after = await self._load_redis_view(topic, keys)
        if before is None or after is None:
            return CheckResult()
        problems = list(find_gaps(before, after))
        problems += await self._confirm_absence(folder, list(find_unlisted_objects(before, after, sizes.keys())))
        if self._reads_objects:
            listed_objects = [log_object for name, log_object in after.objects.items() if name in sizes]
            for chunk in split_into_chunks(listed_objects, PAGE):
                damages = await asyncio.gather(
                    *(self._find_damage(topic, partition_index, log_object) for log_object in chunk)
                )
                problems += [damage for damage in damages if damage]
        else:
            self._report_progress(len(sizes))
        if self._copies_again and problems:
            problems = await self._copy_again(topic, keys, problems)
        known_names = {*before.objects, *after.objects, *before.transient_names, *after.transient_names}
        unknown_names = sorted(sizes.keys() - known_names)
        problems += await self._classify_unknown_objects(topic, keys, unknown_names, is_log_complete=not problems)
        problems = [problem._replace(topic=topic.name, partition=partition_index) for problem in problems]
        return CheckResult(partitions=1, objects=len(sizes), nbytes=sum(sizes.values()), problems=problems)

    async def _confirm_absence(self, folder: str, unlisted: Sequence[Problem]) -> list[Problem]:
        """Try to read each object that the listing of the bucket lacked. Return the problems of those that are gone."""
        confirmed = []
        for chunk in split_into_chunks(unlisted, PAGE):
            results = await asyncio.gather(*(self._exists(folder + problem.name) for problem in chunk))
            confirmed += [problem for problem, exists in zip(chunk, results, strict=True) if not exists]
        return confirmed

    async def _exists(self, path: str) -> bool:
        """Return whether an object can be read. Some file systems list new files late, but can read them."""
        async with self._read_slots:
            try:
                await self._bucket.get(path, 0, 1)
            except MissingObject:
                return False
        return True

    async def _classify_unknown_objects(
        self, topic: Topic, keys: PartitionKeys, names: Sequence[str], *, is_log_complete: bool
    ) -> list[Problem]:
        """Return a problem for each object that Redis does not know: `unneeded` if it can be deleted, else `unknown`.

        If the log is not complete, each is `unknown`, because it may help to restore the log. With the option `delete`,
        unneeded objects are scheduled for deletion.
        """
        problems = []
        for chunk in split_into_chunks(names, PAGE):
            unneeded_flags = [0] * len(chunk)
            if is_log_complete:
                unneeded_flags = await self._storage.run(
                    script("tier_unneeded", LUA),
                    (keys.log, keys.state, keys.epochs, *keys.tier),
                    (topic.hex, int(self._deletes_unneeded), *chunk),
                )
            for name, is_unneeded in zip(chunk, unneeded_flags, strict=True):
                kind: Kind = "unneeded" if is_unneeded else "unknown"
                if log_object := LogObject.read(name):
                    problems.append(_build_problem(kind, log_object.first_offset, log_object.last_offset, name=name))
                else:
                    problems.append(_build_problem(kind, first_offset=None, last_offset=None, name=name))
        return problems

    async def _copy_again(self, topic: Topic, keys: PartitionKeys, problems: Iterable[Problem]) -> list[Problem]:
        """Let workers copy records again, from the first missing or damaged object whose records Redis still has.

        Return the problems in order. From that object on, their reason says that the records will be copied again.
        """
        updated = []
        is_scheduled = False
        for problem in sorted(problems, key=Problem.order):
            if problem.name and not is_scheduled:  # a problem without a name is a gap, not an object
                is_scheduled = await self._storage.run(
                    script("tier_copy_again", LUA), (keys.state, *keys.tier), (topic.hex, problem.name)
                )
            if is_scheduled:
                problem = problem._replace(reason=f"{problem.reason} (will be copied again)".strip())
            updated.append(problem)
        return updated

    async def _load_redis_view(self, topic: Topic, keys: PartitionKeys) -> RedisView | None:
        """Return what Redis knows about a partition now. None if the topic was just deleted, or the log is not open."""
        fields = ("id", "first", "start", "tiered", "copying")
        topic_id, first, start, copied, copying = await self._storage.call(keys.state, "HMGET", keys.state, *fields)
        if topic_id != topic.hex:
            return None
        names = await self._load_names(keys.objects)
        transient_names = set(await self._load_names(keys.waste))
        objects = {}
        for name in reversed(names):
            if log_object := LogObject.read(name):
                objects[name] = log_object
        if copying:
            transient_names.add(copying.decode())
        return RedisView(
            # `start` is the first offset in Redis. `first` is set only if the log begins earlier, in the bucket.
            log_start_offset=int(first or start),
            local_start_offset=int(start),
            copied_end_offset=int(copied or 0),
            objects=objects,
            transient_names=transient_names,
        )

    async def _load_names(self, key: bytes) -> list[str]:
        """Return all members of a sorted set, in reverse order.

        The pages are read from the end because workers remove members at the beginning meanwhile, which would shift the
        ranks.
        """
        names: list[str] = []
        while page := await self._storage.call(key, "ZRANGE", key, len(names), len(names) + PAGE - 1, "REV"):
            names += [name.decode() for name in page]
        return names

    async def _find_damage(self, topic: Topic, partition_index: int, log_object: LogObject) -> Problem | None:
        """Read an object and check all its bytes. Return a problem if it is damaged; None if it is intact or gone."""
        path = format_partition_path(self._cluster_id, topic.id, partition_index) + str(log_object)
        async with self._read_slots:
            try:
                head, _ = await load_head(self._bucket.get, path, HEAD_BYTES)
                actual = head.topic_id, head.partition, head.leader_epoch, head.next_offset
                expected = topic.id, partition_index, log_object.leader_epoch, log_object.last_offset + 1
                # DeleteRecords may have deleted the first records of the first batch.
                if actual != expected or head.blocks[0].first_offset > log_object.first_offset:
                    raise DamagedObject("it has other records than its name says")
                for blocks in split_into_chunks(head.blocks, PART_BLOCKS):
                    check_blocks(blocks, await self._bucket.get(path, blocks[0].position, blocks[-1].end))
            except DamagedObject as error:
                return _build_problem(
                    "damaged",
                    log_object.first_offset,
                    log_object.last_offset,
                    name=str(log_object),
                    reason=error.reason,
                )
            except MissingObject:  # deleted meanwhile
                return None
            finally:
                self._report_progress(1)
        return None


def _build_problem(
    kind: Kind, first_offset: int | None, last_offset: int | None, *, name: str = "", reason: str = ""
) -> Problem:
    """Return a problem without its topic and partition. `Checking.check` adds these at its end."""
    return Problem(
        kind, topic="", partition=0, first_offset=first_offset, last_offset=last_offset, name=name, reason=reason
    )


def find_gaps(before: RedisView, after: RedisView) -> Iterator[Problem]:
    """Yield a problem for each range of offsets that should be in the bucket, but for which Redis names no object.

    `before` and `after` are what Redis knew before and after the bucket was listed.
    """
    reason = "Redis names no object with them"
    offset = after.log_start_offset
    for log_object in before.objects.values():
        if log_object.first_offset > offset:
            yield _build_problem("lost", offset, log_object.first_offset - 1, reason=reason)
        offset = max(offset, log_object.last_offset + 1)
    if offset < before.copied_end_offset:
        yield _build_problem("lost", offset, before.copied_end_offset - 1, reason=reason)


def find_unlisted_objects(before: RedisView, after: RedisView, listed_names: Set[str]) -> Iterator[Problem]:
    """Yield a problem for each object that Redis named before and after the bucket was listed, but that is not listed.

    It is `lost` if some of its records have left Redis, and otherwise `missing`.
    """
    expected_names = before.objects.keys() & after.objects.keys()
    for name in expected_names - listed_names:
        log_object = after.objects[name]
        if log_object.first_offset < after.local_start_offset:
            last_lost_offset = min(log_object.last_offset, after.local_start_offset - 1)
            reason = "the bucket does not have the object"
            yield _build_problem("lost", log_object.first_offset, last_lost_offset, name=name, reason=reason)
        else:
            yield _build_problem("missing", log_object.first_offset, log_object.last_offset, name=name)
