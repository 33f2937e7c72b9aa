"""Selects the topics to copy, and copies what is no record.

    refresh   every REFRESH_S: find new topics and partitions, copy configs, committed offsets and deletions
    advance   at the same time: copy records (`copies.py`)
    finish    copy the rest, and let producers write here

Each process that runs these is a mirror. If there are several, the newest one copies a topic.
"""

from __future__ import annotations

import asyncio
import logging
import time
from base64 import urlsafe_b64decode
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError, UsageError, raised
from redbroker.base.folded_log import FoldedLog
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.metadata.mirrors import MirrorSigns
from redbroker.engine.metadata.topic import FINISHED
from redbroker.operations.mirror.config_copy import COPIED, ConfigCopy
from redbroker.operations.mirror.copies import CREATED_AGAIN, TAKEN, Copies
from redbroker.operations.mirror.group_copy import GroupCopy
from redbroker.operations.mirror.left import count_records_left
from redbroker.operations.mirror.partition_copy import PartitionCopy, copied_end
from redbroker.operations.wording import counted

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.log.log import Bounds
    from redbroker.engine.metadata.topic import Topic
    from redbroker.operations.mirror.source import Source


REFRESH_S = 10.0
BEHIND_S = 1.0
"""The same while old records are copied, so that the offsets of groups follow soon."""
RETRY_S = 1.0
STILL_S = 5.0
"""A mirror is finished when Kafka has got no record for this long."""
TAKE_OVER_S = 30.0
NAMES_MAX = 5
AT_ONCE = 500
TOPICS_AT_ONCE = 50

CONFIG = "mirror.source"
GONE = (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID)

log = logging.getLogger(__name__)


class Mirror:
    """Copies the topics that match one of `patterns`, such as `orders` or `shop.*`."""

    def __init__(
        self,
        engine: Engine,
        source: Source,
        patterns: Sequence[str],
        on_copied: Callable[[int], object] = lambda count: None,
    ) -> None:
        """`on_copied` is called with the number of records that were just copied."""
        self._engine = engine
        self._source = source
        self._patterns = patterns
        self._signs = MirrorSigns(engine.storage, engine.settings.key_prefix)
        self._copies = Copies(source, self._reject, on_copied)
        self._configs = ConfigCopy(engine, source)
        self._groups = GroupCopy(engine)
        self._log = FoldedLog(log)
        self._rejected: dict[str, str] = {}  # topics that are not copied, and why
        self._taken: dict[str, tuple[bytes | None, float]] = {}  # those of other mirrors: last sign, and since when
        self._starts: dict[TopicPartition, int] = {}  # up to here, records are deleted
        self._ends: Mapping[TopicPartition, int] = {}  # in Kafka, at the last refresh
        self._found: Mapping[str, int] = {}  # topics in Kafka, with their partitions
        self._finishing = False
        self._late: dict[str, str] = {}  # records that finished topics have got in Kafka
        self._followed = False  # whether all records of the last refresh were copied until this one
        self.finished: set[str] = set()
        """Topics that were mirrors."""
        self._same: set[str] = set()  # those of them that were not created again in Kafka

    @property
    def topics(self) -> list[str]:
        """The mirrored topics."""
        return self._copies.topics

    async def run(self) -> None:
        """Copy until the task is cancelled. If Kafka cannot be reached, it retries."""
        async with self._ending(), asyncio.TaskGroup() as tasks:
            tasks.create_task(self._repeat(self._refresh_later))
            tasks.create_task(self._repeat(self._copies.advance))

    @asynccontextmanager
    async def _ending(self) -> AsyncIterator[None]:
        """At the end, let other mirrors continue at once."""
        try:
            yield
        finally:
            with suppress(KafkaError):
                await self._signs.delete(self.topics)

    async def _repeat(self, step: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                await step()
            except KafkaError as error:
                if not error.retriable:
                    raise
                self._log.add(error.code, logging.WARNING, "The mirror waits: %s", error.message)
                await asyncio.sleep(RETRY_S)

    async def _refresh_later(self) -> None:
        await self.refresh()
        await asyncio.sleep(REFRESH_S if self._followed else min(REFRESH_S, BEHIND_S))

    async def finish(self) -> None:
        """Copy until Kafka has no newer record, then let producers write to the topics here.

        If producers still write to Kafka, or a transaction is open there, this waits for them. Raises UsageError if
        some topics cannot be finished, after the others.
        """
        self._finishing = True
        async with self._ending():
            await self._copy_the_rest()
            await self._configs.update(self.topics, due=True)
            await self._trim(await self._source.load_start_offsets(self._copies.positions))
            log_ends = {at: raised(end) for at, end in (await self._log_ends()).items()}
            for error in await self._groups.store(await self._source.load_committed_offsets(), log_ends):
                if error.retriable:
                    raise error
                log.warning("%s", error.message)
            known = self._engine.topics.all()
            copied = [n for n in self._matching(known) if known[n].mirror_source.startswith(f"{self._source.servers} ")]
            ids = await self._source.load_topic_ids(set(copied) - self._found.keys())
            failed = {name: error for name, error in ids.items() if isinstance(error, KafkaError)}
            deleted = [name for name, error in failed.items() if error.code in GONE]
            if deleted:
                log.warning("Kafka has deleted %s, so no records can follow.", " ".join(deleted))
            for name in sorted({*self.topics, *deleted, *self.finished}):  # the last `finish` may have been killed
                await self._end(known[name])
        if groups := sorted(group for group, topics in self._groups.unmoved.items() if topics & self.finished):
            log.info("Let a mirror run until these groups have moved, too: %s.", ", ".join(groups))
        hidden = [f"Topic {name} is not finished: {failed[name].message}" for name in failed.keys() - set(deleted)]
        missing = [each for each in self._patterns if not any(fnmatchcase(n, each) for n in {*self._found, *failed})]
        problems = [*self._rejected.values(), *hidden]
        problems += [f"{self._source.servers} has no topic {each}" for each in missing]
        if problems:
            done = f". {counted(len(self.finished), 'other topic')} finished" if self.finished else ""
            raise UsageError(". ".join(problems) + done)

    async def _copy_the_rest(self) -> None:
        ends: Mapping[TopicPartition, int] = {}
        while True:
            await self.refresh()  # finds new partitions, and takes topics from other mirrors
            await self._copy_until(ends)
            partitions = self._copies.positions.keys()
            newest = await self._source.load_end_offsets(partitions)
            if newest == ends and newest.keys() == partitions and not self._left(newest) and not self._taken:
                return
            if grown := {at.topic for at, end in newest.items() if end > ends.get(at, end)}:
                names = " ".join(sorted(grown)[:NAMES_MAX])
                self._log.add(
                    "grown", logging.WARNING, "Kafka still gets records. fix: stop all producers of %s", names
                )
            ends = newest
            await self._copy_until(ends)
            await asyncio.sleep(STILL_S)

    async def _end(self, topic: Topic) -> None:
        """Let producers write to a topic, and no mirror any more."""
        if topic.mirror_source:
            await self._engine.topics.configure(topic.name, {CONFIG: FINISHED + topic.mirror_source}, [COPIED])
        for some in split_into_chunks(
            [PartitionCopy(self._engine, topic, n) for n in range(topic.partitions)], AT_ONCE
        ):
            await asyncio.gather(*(copy.end() for copy in some))
        self.finished.add(topic.name)

    async def _copy_until(self, ends: Mapping[TopicPartition, int]) -> None:
        """Copy all records before these offsets."""
        refresh_s = time.monotonic() + REFRESH_S
        before = self._copies.positions
        while left := self._left(ends):
            await self._copies.advance()
            if time.monotonic() > refresh_s:
                if self._copies.positions == before:
                    log.warning("%s waits for more records. Is a transaction open in Kafka?", left[0])
                await self.refresh()  # topics can be deleted meanwhile
                refresh_s = time.monotonic() + REFRESH_S
                before = self._copies.positions

    def _left(self, ends: Mapping[TopicPartition, int]) -> list[TopicPartition]:
        """The partitions that are not copied up to these offsets."""
        return [
            at
            for at, position in self._copies.positions.items()
            if at in self._copies.suspended or position < ends.get(at, 0)
        ]

    async def refresh(self) -> None:
        """Begin to mirror new topics and partitions, and copy what is no record."""
        topics = await self._source.list_topics()
        found = self._found = {name: topics[name] for name in self._matching(topics)}
        if not found:
            self._log.add(
                "none", logging.WARNING, "%s has no topic %s.", self._source.servers, " ".join(self._patterns)
            )
        self._end_copies()
        for name in await self._signs.renew(self.topics):
            self._reject(name, TAKEN)
        await self._take_over()
        ids = await self._source.load_topic_ids(found)
        await self._begin(sorted(found.keys() - self._rejected.keys() - self.finished), ids)
        known = self._engine.topics.all()
        self._same = {name for name in self.finished & known.keys() if known[name].mirrored_id == ids.get(name)}
        left = self._records_left()
        positions = self._copies.positions
        ends = {at: end for at, end in (await self._log_ends()).items() if not isinstance(end, KafkaError)}
        for at, position in positions.items():
            if ends.get(at, position) < position:  # Redis has lost records
                self._copies.suspend(at)
        await self._trim(await self._source.load_start_offsets(positions))
        for error in await self._groups.store(await self._source.load_committed_offsets(), ends):
            self._log.add(("group", error.code), logging.WARNING, "%s", error.message)
        await self._find_late()
        await self._configs.update(self.topics)
        followed = bool(self._ends) and not left
        self._ends = await self._source.load_end_offsets(positions)
        if followed and not self._followed and not self._finishing and self.topics:
            log.info("All records and offsets of %s are copied. New ones follow.", counted(len(self.topics), "topic"))
        elif left:
            self._log.add("left", logging.INFO, "%s left to copy.", counted(self._records_left(), "record"))
        self._followed = followed

    async def _trim(self, starts: Mapping[TopicPartition, int]) -> None:
        """Delete the records that Kafka has deleted since the last refresh."""
        topics = self._engine.topics.all()
        positions = self._copies.positions
        changed = {
            at: start
            for at, start in starts.items()
            if self._starts.get(at, 0) < start <= positions.get(at, -1) and at.topic in topics
        }
        results = await self._engine.log.trim(
            [(topics[at.topic], at.partition, start) for at, start in changed.items()]
        )
        for at, result in zip(changed, results, strict=True):
            if not isinstance(result, KafkaError):  # otherwise, the next refresh tries again
                self._starts[at] = changed[at]

    def _records_left(self) -> int:
        """How many of the offsets that Kafka had at the last refresh are not copied."""
        return sum(max(0, self._ends.get(at, 0) - max(0, position)) for at, position in self._copies.positions.items())

    async def _find_late(self) -> None:
        """Warn of records that Kafka has got after their topic was finished."""
        finished = {name: self._found[name] for name in self.finished & self._found.keys()}
        late = await count_records_left(self._engine, self._source, finished)
        for name, partitions in finished.items():
            places = [TopicPartition(name, number) for number in range(partitions)]
            if counts := [f"{late[at]} of {at}" for at in places if late.get(at)]:
                records = ", ".join(counts[:NAMES_MAX])
                if self._late.get(name) != records:
                    log.warning(
                        "Topic %s is finished, but Kafka has newer records: the last %s. fix: stop its producers there,"
                        " and send these records again.",
                        name,
                        records,
                    )
                self._late[name] = records

    async def _log_ends(self) -> dict[TopicPartition, int | KafkaError]:
        """Where the copied records end of all topics whose committed offsets are copied, too."""
        topics = self._engine.topics.all()
        known = [
            (topics[name], number)
            for name in {*self.topics, *self._same} & topics.keys()
            for number in range(topics[name].partitions)
        ]
        bounds = await self._engine.log.bounds(known, fail_fast=True)

        async def end(topic: Topic, number: int, found: Bounds | KafkaError) -> int | KafkaError:
            if isinstance(found, KafkaError) or topic.mirror_source:
                return found if isinstance(found, KafkaError) else found.log_end_offset
            return await copied_end(self._engine, topic, number, found.log_end_offset)

        ends = await asyncio.gather(*(end(*at, found) for at, found in zip(known, bounds, strict=True)))
        return {TopicPartition(topic.name, number): each for (topic, number), each in zip(known, ends, strict=True)}

    async def _take_over(self) -> None:
        """Continue the topics of other mirrors that have stopped. `finish` takes those of running ones, too."""
        now_s = time.monotonic()
        for name, sign in (await self._signs.read(sorted(self._taken))).items():  # a mirror that ends deletes its signs
            known, since_s = self._taken[name]
            if self._finishing or sign is None or (sign == known and now_s - since_s > TAKE_OVER_S):
                log.info("This mirror continues topic %s.", name)
                del self._taken[name], self._rejected[name]
            elif sign != known:
                self._taken[name] = sign, now_s

    def _matching(self, names: Iterable[str]) -> list[str]:
        """Those of these topics that are to be copied."""
        return [
            name
            for name in names
            if any(fnmatchcase(name, pattern) for pattern in self._patterns) and not name.startswith("__")
        ]

    # --- topics ----------------------------------------------------------------------------------------------------

    async def _begin(self, names: Sequence[str], ids: Mapping[str, str | KafkaError]) -> None:
        """Copy the partitions of these topics that are not copied yet.

        They begin together, because each beginning makes librdkafka assign all partitions again.
        """
        new: list[PartitionCopy] = []
        for some in split_into_chunks(names, TOPICS_AT_ONCE):
            results = await asyncio.gather(*(self._prepare(name, ids[name]) for name in some), return_exceptions=True)
            for name, result in zip(some, results, strict=True):
                if isinstance(result, list):
                    new += result
                elif not isinstance(result, KafkaError) or result.code is ErrorCode.NETWORK_EXCEPTION:
                    raise result
                elif result.retriable:
                    self._log.add(name, logging.WARNING, "Topic %s waits: %s", name, result.message)
                elif result.code is not ErrorCode.TOPIC_ALREADY_EXISTS:  # otherwise, another mirror was faster
                    self._reject(name, result.message.rstrip("."))
        await self._signs.claim({copy.at.topic for copy in new} - self._rejected.keys())
        for copy in new:
            if copy.at.topic not in self._rejected:  # since this call began
                self._copies.add(copy)

    async def _prepare(self, name: str, found_id: str | KafkaError) -> list[PartitionCopy]:
        """Create a topic, or its new partitions. Returns copies for those that have none yet."""
        count = self._found[name]
        topic_id = raised(found_id)
        source = f"{self._source.servers} {topic_id}"
        topic = await self._engine.topics.find(name)
        if topic is None:
            configs = await self._configs.first(name)
            topic = await self._engine.topics.create(name, count, {**configs, CONFIG: source})
            log.info("Topic %s is new, with %s.", name, counted(count, "partition"))
        elif topic.id == UUID(bytes=urlsafe_b64decode(topic_id + "==")):
            raise UsageError(f"{self._source.servers} is RedBroker itself, with the same storage")
        elif not topic.mirrored_id:
            self._reject(name, "it exists here and is no mirror. fix: if it is not needed, delete it and start again")
            return []
        elif not topic.mirror_source:
            self.finished.add(name)
            return []
        elif topic.mirrored_id != topic_id:
            self._reject(name, CREATED_AGAIN)
            return []
        elif topic.partitions < count:
            topic = await self._engine.topics.grow(name, count)
        new = [number for number in range(count) if TopicPartition(name, number) not in self._copies]
        return [PartitionCopy(self._engine, topic, number) for number in new]

    def _reject(self, name: str, reason: str) -> None:
        """Do not copy a topic any more."""
        if name not in self._rejected:
            self._rejected[name] = f"Topic {name} is not copied: {reason}"
            if reason is TAKEN:
                self._taken[name] = b"", 0.0
                self._log.add(TAKEN, logging.INFO, "%s.", self._rejected[name])
            else:
                log.warning("%s.", self._rejected[name])
        self._copies.forget(name)

    def _forget(self, name: str) -> None:
        """Stop to copy a topic, or to wait for another mirror of it."""
        self._copies.forget(name)
        self.finished.discard(name)
        if self._taken.pop(name, None):
            del self._rejected[name]

    def _end_copies(self) -> None:
        """Forget topics that were deleted in Kafka or here, or are finished."""
        topics = self._engine.topics.all()
        for name in {*self.topics, *self._taken, *self.finished}:
            topic = topics.get(name)
            if topic is None or not topic.mirrored_id:
                self._forget(name)
                self._reject(name, "it was deleted here. fix: start the mirror again, and it copies the topic again")
            elif topic.mirror_source:
                self.finished.discard(name)
                if name not in self._found:
                    self._forget(name)
                    log.warning("Topic %s does not exist in Kafka any more. Its records stay here.", name)
            elif name not in self.finished:
                self._forget(name)
                self.finished.add(name)
                log.info("Topic %s is finished.", name)
