"""Selects the topics to copy, and copies everything but their records.

    refresh   every REFRESH_S: find new topics and partitions, copy configs, committed offsets and deletions
    advance   at the same time: copy records (`copies.py`)
    finish    copy the rest, and let producers write here

Each process that runs these is a mirror. If there are several, the newest one copies a topic. A running
mirror keeps renewing a heartbeat (`MirrorSigns`) for each of its topics, so the others see when they must take over.
"""

import asyncio
import logging
import time
from base64 import b64decode
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING, NamedTuple
from uuid import UUID

from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError, UsageError, value_or_raise
from redbroker.base.folded_log import RateLimitedLog
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.base.units import AtMost, format_count
from redbroker.engine.metadata.topic import FINISHED
from redbroker.features.mirror.config_copy import LAST_COPIED_CONFIG, ConfigCopy
from redbroker.features.mirror.group_copy import GroupCopy
from redbroker.features.mirror.heartbeats import MirrorSigns
from redbroker.features.mirror.left import count_records_left
from redbroker.features.mirror.partition_copy import PartitionCopy, find_copied_end
from redbroker.features.mirror.record_copy import CREATED_AGAIN, Copies

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.log.log import Bounds
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.mirror.source import Source


REFRESH_S = 10.0
REFRESH_WHILE_BEHIND_S = 1.0
"""The interval of refreshes while old records are copied, so that the offsets of groups follow soon."""
RETRY_S = 1.0
STILL_S = 5.0
"""A mirror is finished when Kafka has got no record for this long."""
TAKE_OVER_S = 30.0
"""Another mirror has stopped if it has not renewed its heartbeat for this long."""
NAMES_MAX = 5
"""A log message names at most so many topics or partitions."""
PARTITIONS_AT_ONCE = 500
TOPICS_AT_ONCE = 50

SOURCE_CONFIG = "mirror.source"
DELETED_TOPIC_ERRORS = (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID)

log = logging.getLogger(__name__)


class _OtherMirror(NamedTuple):
    """The last heartbeat of another mirror process that copies a topic, and when this process first read it."""

    heartbeat: bytes | None
    since_s: float


class Mirror:
    """Copies the topics that match one of `patterns`, such as `orders` or `shop.*`."""

    def __init__(
        self,
        engine: Engine,
        source: Source,
        patterns: Sequence[str],
        on_copied: Callable[[int], object] = lambda count: None,
    ) -> None:
        """Prepare a mirror. `on_copied` is called with the number of records that were just copied."""
        self._engine = engine
        self._source = source
        self._patterns = patterns
        self._heartbeats = MirrorSigns(engine.storage, engine.settings.key_prefix)
        self._copies = Copies(source, self._reject, self._leave_to_other_mirror, on_copied)
        self._configs = ConfigCopy(engine, source)
        self._groups = GroupCopy(engine)
        self._log = RateLimitedLog(log)
        self._kafka_topics: Mapping[str, int] = {}  # the matching ones, with their numbers of partitions
        self._kafka_ends: Mapping[TopicPartition, int] = {}  # at the last refresh
        self._trimmed_before: dict[TopicPartition, int] = {}  # records before these offsets are deleted here
        self._rejections: dict[str, str] = {}  # topics that are not copied, with a sentence that says why
        self._other_mirrors: dict[str, _OtherMirror] = {}  # topics that are rejected because another mirror has them
        self._is_finishing = False
        self._has_caught_up = False  # whether the copies had reached `_kafka_ends` when the last refresh began
        self.finished: set[str] = set()
        """Topics that were mirrors, and that producers can write to now."""
        self._finished_with_same_id: set[str] = set()  # those that were not created again in Kafka
        self._late_warnings: dict[str, str] = {}  # what was last logged about a finished topic's new records in Kafka

    @property
    def topics(self) -> list[str]:
        """The mirrored topics."""
        return self._copies.topics

    # --- run -------------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Copy until the task is cancelled. If Kafka cannot be reached, it retries."""
        async with self._release_topics_at_end(), asyncio.TaskGroup() as tasks:
            tasks.create_task(self._repeat(self._refresh_and_sleep))
            tasks.create_task(self._repeat(self._copies.advance))

    @asynccontextmanager
    async def _release_topics_at_end(self) -> AsyncIterator[None]:
        """Delete this mirror's heartbeats when the block ends, so that other mirrors take over its topics at once."""
        try:
            yield
        finally:
            with suppress(KafkaError):
                await self._heartbeats.delete(self.topics)

    async def _repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        """Await `step` again and again. A retriable error is logged and causes a delay; any other is raised."""
        backoff = Backoff(RETRY_S)
        while True:
            try:
                await step()
            except KafkaError as error:
                if not error.retriable:
                    raise
                self._log.add(error.code, logging.WARNING, "The mirror waits: %s", error.message)
                await backoff.sleep()

    async def _refresh_and_sleep(self) -> None:
        await self.refresh()
        interval_s = REFRESH_S if self._has_caught_up else min(REFRESH_S, REFRESH_WHILE_BEHIND_S)
        await asyncio.sleep(interval_s)

    # --- finish ----------------------------------------------------------------------------------------------------

    async def finish(self) -> None:
        """Copy until Kafka has no newer record, then let producers write to the topics here.

        If producers still write to Kafka, or a transaction is open there, this waits for them. If some topics cannot be
        finished, the others are finished first, and then `UsageError` is raised.
        """
        self._is_finishing = True
        async with self._release_topics_at_end():
            await self._copy_until_kafka_is_still()
            await self._configs.update(self.topics, force=True)
            await self._trim(await self._source.load_start_offsets(self._copies.positions))
            await self._copy_last_offsets()
            topics = self._engine.topics.all()
            errors = await self._ask_for_unlisted_topics(topics)
            deleted = [name for name, error in errors.items() if error.code in DELETED_TOPIC_ERRORS]
            if deleted:
                log.warning("Kafka has deleted %s, so no records can follow.", " ".join(deleted))
            # Finished topics are included, because the last `finish` may have been killed before it was done with them.
            for name in sorted({*self.topics, *deleted, *self.finished}):
                await self._finish_topic(topics[name])
        unmoved_groups = [group for group, names in self._groups.unmoved_topics.items() if names & self.finished]
        if unmoved_groups:
            log.info("Let a mirror run until these groups have moved, too: %s.", ", ".join(sorted(unmoved_groups)))
        self._raise_if_unfinished(errors)

    async def _copy_until_kafka_is_still(self) -> None:
        """Copy until Kafka's end offsets have not moved for `STILL_S`, and this mirror has all records before them."""
        ends: Mapping[TopicPartition, int] = {}
        while True:
            await self.refresh()  # finds new partitions, and takes topics from other mirrors
            await self._copy_until(ends)
            partitions = self._copies.positions.keys()
            new_ends = await self._source.load_end_offsets(partitions)
            # A partition without a leader is missing from `new_ends`, and could have more records.
            is_still = new_ends == ends and new_ends.keys() == partitions
            has_all_records = not self._list_behind(new_ends) and not self._other_mirrors
            if is_still and has_all_records:
                return
            grown_topics = {partition.topic for partition, end in new_ends.items() if end > ends.get(partition, end)}
            if grown_topics:
                names = " ".join(sorted(grown_topics)[:NAMES_MAX])
                self._log.add(
                    "grown", logging.WARNING, "Kafka still gets records. fix: stop all producers of %s", names
                )
            ends = new_ends
            await self._copy_until(ends)
            await asyncio.sleep(STILL_S)

    async def _copy_until(self, ends: Mapping[TopicPartition, int]) -> None:
        """Copy all records before these offsets. Every `REFRESH_S`, refresh, and warn if no record was copied."""
        next_refresh_s = time.monotonic() + REFRESH_S
        positions_at_refresh = self._copies.positions
        while behind := self._list_behind(ends):
            await self._copies.advance()
            if time.monotonic() > next_refresh_s:
                if self._copies.positions == positions_at_refresh:
                    log.warning("%s waits for more records. Is a transaction open in Kafka?", behind[0])
                await self.refresh()  # topics can be deleted meanwhile
                next_refresh_s = time.monotonic() + REFRESH_S
                positions_at_refresh = self._copies.positions

    def _list_behind(self, ends: Mapping[TopicPartition, int]) -> list[TopicPartition]:
        """Return the partitions that are not copied up to these offsets, or that wait to be resumed after an error."""
        return [
            partition
            for partition, position in self._copies.positions.items()
            if partition in self._copies.suspended or position < ends.get(partition, 0)
        ]

    async def _copy_last_offsets(self) -> None:
        """Copy the committed offsets of all groups. Raise if a log cannot be read, or an error is retriable."""
        results = await self._load_copied_ends()
        log_ends = {partition: value_or_raise(result) for partition, result in results.items()}
        offsets_by_group = await self._source.load_committed_offsets()
        for error in await self._groups.store(offsets_by_group, log_ends):
            if error.retriable:
                raise error
            log.warning("%s", error.message)

    async def _ask_for_unlisted_topics(self, topics: Mapping[str, Topic]) -> dict[str, KafkaError]:
        """Ask Kafka about those of these topics that are mirrored from it, but that it no longer lists.

        Return the error of each. It shows whether Kafka has deleted the topic, or only hides it from this user.
        """
        source_prefix = f"{self._source.servers} "
        mirrored = {
            name for name in self._select_matching(topics) if topics[name].mirror_source.startswith(source_prefix)
        }
        results = await self._source.load_topic_ids(mirrored - self._kafka_topics.keys())
        return {name: result for name, result in results.items() if isinstance(result, KafkaError)}

    async def _finish_topic(self, topic: Topic) -> None:
        """End the mirroring of a topic: let producers write to it, and fence all mirrors."""
        if topic.mirror_source:  # it is empty if an earlier call has already changed the configs
            put = {SOURCE_CONFIG: FINISHED + topic.mirror_source}
            await self._engine.topics.configure(topic.name, put, unset=[LAST_COPIED_CONFIG])
        copies = [PartitionCopy(self._engine, topic, partition) for partition in range(topic.partitions)]
        for chunk in split_into_chunks(copies, PARTITIONS_AT_ONCE):
            await asyncio.gather(*(copy.fence_all_mirrors() for copy in chunk))
        self.finished.add(topic.name)

    def _raise_if_unfinished(self, unlisted_errors: Mapping[str, KafkaError]) -> None:
        """Raise one `UsageError` that lists everything that `finish` could not finish, if there is anything.

        These are topics that cannot be copied, topics that Kafka hides from this user, and patterns that match no
        topic. `unlisted_errors` has Kafka's error for each mirrored topic that it no longer lists.
        """
        problems = list(self._rejections.values())
        for name, error in unlisted_errors.items():
            if error.code not in DELETED_TOPIC_ERRORS:
                problems.append(f"Topic {name} is not finished: {error.message}")
        names = {*self._kafka_topics, *unlisted_errors}
        for pattern in self._patterns:
            has_match = any(fnmatchcase(name, pattern) for name in names)
            if not has_match:
                problems.append(f"{self._source.servers} has no topic {pattern}")
        if not problems:
            return
        if self.finished:
            problems.append(f"{format_count(len(self.finished), 'other topic')} finished")
        raise UsageError(". ".join(problems))

    # --- refresh ---------------------------------------------------------------------------------------------------

    async def refresh(self) -> None:
        """Begin to mirror new topics and partitions, and copy deletions, committed offsets and configs."""
        await self._refresh_topics()
        was_behind = self._count_uncopied_offsets() > 0
        positions = self._copies.positions
        results = await self._load_copied_ends()
        log_ends = {partition: result for partition, result in results.items() if not isinstance(result, KafkaError)}
        for partition, position in positions.items():
            # A log that ends before what was copied has lost records in Redis. Suspending it copies them again.
            if log_ends.get(partition, position) < position:
                self._copies.suspend(partition)
        await self._trim(await self._source.load_start_offsets(positions))
        offsets_by_group = await self._source.load_committed_offsets()
        for error in await self._groups.store(offsets_by_group, log_ends):
            self._log.add(("group", error.code), logging.WARNING, "%s", error.message)
        await self._warn_of_late_records()
        await self._configs.update(self.topics)

        # Log the progress, compared with Kafka's end offsets at the previous refresh. The first refresh has none.
        has_caught_up = bool(self._kafka_ends) and not was_behind
        self._kafka_ends = await self._source.load_end_offsets(positions)
        has_just_caught_up = has_caught_up and not self._has_caught_up
        if has_just_caught_up and not self._is_finishing and self.topics:
            topics_phrase = format_count(len(self.topics), "topic")
            log.info("All records and offsets of %s are copied. New ones follow.", topics_phrase)
        elif was_behind:
            records_phrase = format_count(AtMost(self._count_uncopied_offsets()), "record")
            self._log.add("left", logging.INFO, "%s left to copy.", records_phrase)
        self._has_caught_up = has_caught_up

    async def _refresh_topics(self) -> None:
        """Update which topics this mirror copies, after comparing Kafka's topics with those here and other mirrors."""
        partition_counts = await self._source.list_topics()
        kafka_topics = {name: partition_counts[name] for name in self._select_matching(partition_counts)}
        self._kafka_topics = kafka_topics
        if not kafka_topics:
            patterns = " ".join(self._patterns)
            self._log.add("none", logging.WARNING, "%s has no topic %s.", self._source.servers, patterns)
        self._drop_ended_topics()
        taken_topics = await self._heartbeats.renew(self.topics)
        for name in taken_topics:
            self._leave_to_other_mirror(name)
        await self._take_over()
        kafka_ids = await self._source.load_topic_ids(kafka_topics)
        active_names = kafka_topics.keys() - self._rejections.keys() - self.finished
        await self._begin_copies(sorted(active_names), kafka_ids)
        topics = self._engine.topics.all()
        self._finished_with_same_id = {
            name for name in self.finished & topics.keys() if topics[name].mirrored_id == kafka_ids.get(name)
        }

    async def _trim(self, kafka_starts: Mapping[TopicPartition, int]) -> None:
        """Delete the records that Kafka has deleted since the last refresh, once the copy has got that far."""
        topics = self._engine.topics.all()
        positions = self._copies.positions
        new_starts = {}
        for partition, start in kafka_starts.items():
            if partition not in positions or partition.topic not in topics:
                continue
            is_new_start = start > self._trimmed_before.get(partition, 0)
            is_copied_up_to_start = start <= positions[partition]
            if is_new_start and is_copied_up_to_start:
                new_starts[partition] = start
        targets = [(topics[name], partition, start) for (name, partition), start in new_starts.items()]
        results = await self._engine.log.trim(targets)
        for (partition, start), result in zip(new_starts.items(), results, strict=True):
            if not isinstance(result, KafkaError):  # otherwise, the next refresh tries again
                self._trimmed_before[partition] = start

    def _count_uncopied_offsets(self) -> int:
        """Count the offsets that Kafka had at the last refresh, and that are not copied yet."""
        count = 0
        for partition, position in self._copies.positions.items():
            copied_end = max(0, position)  # the position is -1 until the copy has begun
            count += max(0, self._kafka_ends.get(partition, 0) - copied_end)
        return count

    async def _warn_of_late_records(self) -> None:
        """Warn if Kafka has received records for a topic after its mirroring was finished. No mirror copies those.

        A topic's warning is only repeated when its numbers change.
        """
        partition_counts = {name: self._kafka_topics[name] for name in self.finished & self._kafka_topics.keys()}
        late_counts = await count_records_left(self._engine, self._source, partition_counts)
        for name, partition_count in partition_counts.items():
            partitions = [TopicPartition(name, partition) for partition in range(partition_count)]
            phrases = [
                f"{format_count(late_counts[partition] or 0, 'offset')} of {partition}"
                for partition in partitions
                if late_counts.get(partition)
            ]
            if not phrases:
                continue
            description = ", ".join(phrases[:NAMES_MAX])
            if self._late_warnings.get(name) != description:
                log.warning(
                    "Topic %s is finished, but Kafka has newer records: the last %s. fix: stop its producers there,"
                    " and send these records again.",
                    name,
                    description,
                )
            self._late_warnings[name] = description

    async def _load_copied_ends(self) -> dict[TopicPartition, int | KafkaError]:
        """Return where the copied records end here, or the error, in each partition whose group offsets are copied.

        These are the partitions of mirrored topics, and of finished ones that were not created again in Kafka.
        """
        topics = self._engine.topics.all()
        names = {*self.topics, *self._finished_with_same_id} & topics.keys()
        partitions = [(topics[name], partition) for name in names for partition in range(topics[name].partitions)]
        results = await self._engine.log.bounds(partitions, fail_fast=True)

        async def find_end(topic: Topic, partition: int, bounds: Bounds | KafkaError) -> int | KafkaError:
            if isinstance(bounds, KafkaError):
                return bounds
            if topic.mirror_source:  # it is not finished, so all its records are copied ones
                return bounds.log_end_offset
            return await find_copied_end(self._engine, topic, partition, bounds.log_end_offset)

        calls = [
            find_end(topic, partition, bounds) for (topic, partition), bounds in zip(partitions, results, strict=True)
        ]
        ends = await asyncio.gather(*calls)
        keys = [TopicPartition(topic.name, partition) for topic, partition in partitions]
        return dict(zip(keys, ends, strict=True))

    # --- topics ----------------------------------------------------------------------------------------------------

    async def _take_over(self) -> None:
        """Let this mirror copy topics that it has left to another mirror process, if that one has stopped.

        A mirror has stopped if its heartbeat is deleted, or has not changed for `TAKE_OVER_S`. During `finish`, topics
        are also taken from mirrors that still run.
        """
        now_s = time.monotonic()
        heartbeats = await self._heartbeats.read(sorted(self._other_mirrors))
        for name, heartbeat in heartbeats.items():
            last_seen = self._other_mirrors[name]
            has_ended = heartbeat is None  # a mirror that ends deletes its heartbeats
            is_silent = heartbeat == last_seen.heartbeat and now_s - last_seen.since_s > TAKE_OVER_S
            if self._is_finishing or has_ended or is_silent:
                log.info("This mirror continues topic %s.", name)
                del self._other_mirrors[name]
                del self._rejections[name]
            elif heartbeat != last_seen.heartbeat:
                self._other_mirrors[name] = _OtherMirror(heartbeat, since_s=now_s)

    def _select_matching(self, names: Iterable[str]) -> list[str]:
        """Return the topic names that match a pattern, except internal ones, which begin with `__`."""
        return [name for name in names if self._matches_pattern(name) and not name.startswith("__")]

    def _matches_pattern(self, name: str) -> bool:
        return any(fnmatchcase(name, pattern) for pattern in self._patterns)

    async def _begin_copies(self, names: Sequence[str], kafka_ids: Mapping[str, str | KafkaError]) -> None:
        """Begin to copy the partitions of these topics that are not copied yet, and store heartbeats for their topics.

        All partitions are added together, because each addition makes librdkafka assign all partitions again. A topic
        that fails waits for the next refresh, or is given up if no retry can help. If Kafka cannot be reached, that
        error is raised.
        """
        new_copies: list[PartitionCopy] = []
        for chunk in split_into_chunks(names, TOPICS_AT_ONCE):
            calls = [self._prepare_topic(name, kafka_ids[name]) for name in chunk]
            results = await asyncio.gather(*calls, return_exceptions=True)
            for name, result in zip(chunk, results, strict=True):
                if isinstance(result, list):
                    new_copies += result
                elif not isinstance(result, KafkaError) or result.code is ErrorCode.NETWORK_EXCEPTION:
                    raise result
                elif result.retriable:
                    self._log.add(name, logging.WARNING, "Topic %s waits: %s", name, result.message)
                elif result.code is not ErrorCode.TOPIC_ALREADY_EXISTS:  # otherwise, another mirror was faster
                    self._reject(name, result.message.rstrip("."))
        new_topics = {copy.topic_partition.topic for copy in new_copies}
        await self._heartbeats.claim(new_topics - self._rejections.keys())
        for copy in new_copies:
            if copy.topic_partition.topic not in self._rejections:  # it may have been rejected since this call began
                self._copies.add(copy)

    async def _prepare_topic(self, name: str, kafka_id_or_error: str | KafkaError) -> list[PartitionCopy]:
        """Create a Kafka topic here, or its new partitions. Return a copy for each partition that has none yet.

        Return an empty list if the mirroring of the topic is finished. Also do so if the topic here is not a copy of
        this Kafka topic: then it is rejected, so later refreshes skip it. Raises `UsageError` if the source is this
        cluster itself.
        """
        partition_count = self._kafka_topics[name]
        kafka_id = value_or_raise(kafka_id_or_error)
        topic = await self._engine.topics.find(name)
        if topic is None:
            configs = await self._configs.load_initial(name)
            configs[SOURCE_CONFIG] = f"{self._source.servers} {kafka_id}"
            topic = await self._engine.topics.create(name, partition_count, configs)
            log.info("Topic %s is new, with %s.", name, format_count(partition_count, "partition"))
        elif topic.id == UUID(bytes=b64decode(kafka_id + "==", validate=True)):
            raise UsageError(f"{self._source.servers} is RedBroker itself, with the same storage")
        elif not topic.mirrored_id:
            self._reject(name, "it exists here and is no mirror. fix: if it is not needed, delete it and start again")
            return []
        elif not topic.mirror_source:  # it was a mirror, and is finished
            self.finished.add(name)
            return []
        elif topic.mirrored_id != kafka_id:
            self._reject(name, CREATED_AGAIN)
            return []
        elif topic.partitions < partition_count:
            topic = await self._engine.topics.grow(name, partition_count)
        return [
            PartitionCopy(self._engine, topic, partition)
            for partition in range(partition_count)
            if TopicPartition(name, partition) not in self._copies
        ]

    def _reject(self, name: str, reason: str) -> None:
        """Stop copying a topic, and log the reason once. Later refreshes skip the topic."""
        if name not in self._rejections:
            self._rejections[name] = f"Topic {name} is not copied: {reason}"
            log.warning("%s.", self._rejections[name])
        self._copies.forget(name)

    def _leave_to_other_mirror(self, name: str) -> None:
        """Stop copying a topic that another mirror has taken, and watch its heartbeat, to take over when it stops."""
        if name not in self._rejections:
            self._rejections[name] = f"Topic {name} is not copied: another mirror copies it now"
            self._other_mirrors[name] = _OtherMirror(heartbeat=b"", since_s=0.0)  # no heartbeat was read yet
            self._log.add("taken", logging.INFO, "%s.", self._rejections[name])
        self._copies.forget(name)

    def _forget(self, name: str) -> None:
        """Stop copying a topic, or waiting for another mirror of it, and do not count it as finished."""
        self._copies.forget(name)
        self.finished.discard(name)
        if self._other_mirrors.pop(name, None):
            del self._rejections[name]

    def _drop_ended_topics(self) -> None:
        """Stop copying topics that were deleted in Kafka or here, or that another process has finished."""
        topics = self._engine.topics.all()
        for name in {*self.topics, *self._other_mirrors, *self.finished}:
            topic = topics.get(name)
            if topic is None or not topic.mirrored_id:  # it was deleted here, and perhaps created as an ordinary topic
                self._forget(name)
                self._reject(name, "it was deleted here. fix: start the mirror again, and it copies the topic again")
            elif topic.mirror_source:  # it is still a mirror, or is one again
                self.finished.discard(name)
                if name not in self._kafka_topics:
                    self._forget(name)
                    log.warning("Topic %s does not exist in Kafka any more. Its records stay here.", name)
            elif name not in self.finished:  # another process has just finished it
                self._forget(name)
                self.finished.add(name)
                log.info("Topic %s is finished.", name)
