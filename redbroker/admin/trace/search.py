"""Finds the records of a trace in all topics, newest first, in steps that each have a budget.

    search = await open_search(cluster, Query("order-1042"), may_read=cluster.is_readable)
    await search.step(Budget(seconds=2))
    search.found, search.progress    all that is known so far
    search.cursor                    lets `open_search` go on later, also in another process

There is no index, so all records are read. The partitions that a partitioner chooses for the key are preferred. The
others follow, because of headers, producers that choose partitions themselves, and topics that got more partitions.
"""

import asyncio
import heapq
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from math import inf
from typing import TYPE_CHECKING

from redbroker.admin.trace.cursor import FOUND_MAX, TOPIC_ID_CHARS, PartitionCursor, decode_cursor, encode_cursor
from redbroker.admin.trace.delayed_jobs import list_job_topics
from redbroker.admin.trace.key_partitions import list_key_partitions
from redbroker.admin.trace.partition_search import FOUND_BYTES_MAX, PartitionSearch, Window
from redbroker.admin.trace.query import FoundRecord, Matcher, Query
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.loads import limit_page_bytes

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.log.log import Bounds
    from redbroker.engine.metadata.topic import Topic

TOPICS_AT_ONCE = 16
WINDOWS_AT_ONCE = 4
"""The windows of one round. They hide the time of a round trip, but other clients wait while Redis reads them."""
FAIR_ROUND_EVERY = 5
"""Such a round prefers no partition, so that recent headers are found before the oldest keys of a huge topic."""
FAULTS_MAX = 20
INTERNAL_TOPIC_PREFIX = "__"


@dataclass(frozen=True)
class Budget:
    """When a step ends. It always reads one round of windows, so that each step gets further."""

    seconds: float = 2.0
    nbytes: int = 1 << 30


@dataclass(frozen=True)
class Progress:
    """How far a search has looked, in all its steps. It ignores the records that were appended after it began."""

    topic_count: int
    searched_count: int
    """Offsets, so it includes transaction markers and records that a compaction has removed."""
    unread_count: int
    searched_back_to_ms: int | None
    """All partitions are searched back to this time. None if one is not begun, or all are finished."""
    is_finished: bool
    """Whether all partitions are searched to their start. Otherwise, `Search.cursor` goes on."""
    has_searched_key_partitions: bool
    """Whether those are finished that a partitioner chooses for the key."""
    is_full: bool
    """Whether no more records fit. The cursor then leads to a next page, which has only the other records."""
    ends: Mapping[TopicPartition, int]
    """For each partition, the offset before which the search looks."""
    complete_topics: frozenset[str]
    """The topics of which `Search.found` has every match before `ends`."""
    unreadable_topics: tuple[str, ...]
    """The topics that the user may see, but not read."""
    faults: tuple[str, ...]
    """Sentences about records that could not be searched."""

    @property
    def is_blocked(self) -> bool:
        """Whether faults or missing permissions have kept the search from looking at any record."""
        return self.searched_count == 0 and bool(self.faults or self.unreadable_topics)


async def open_search(
    cluster: Cluster,
    query: Query,
    cursor: str | None = None,
    *,
    may_read: Callable[[str], bool],
    now_s: Callable[[], float] = time.monotonic,
) -> Search:
    """Begin a search in the topics that `may_read` accepts, or go on from the `cursor` of an earlier one.

    The records that were found before the cursor are read again. Raises `UsageError` if the cursor is wrong.
    """
    search = Search(cluster, query, now_s)
    await search.open(None if cursor is None else decode_cursor(query, cursor), may_read)
    return search


class Search:
    """A search through all topics. `open_search` creates one."""

    def __init__(self, cluster: Cluster, query: Query, now_s: Callable[[], float]) -> None:
        self.query = query
        self._cluster = cluster
        self._now_s = now_s
        self._matcher = Matcher(query)
        self._partitions: list[PartitionSearch] = []
        self._unreadable_topics: list[str] = []
        self._found: list[FoundRecord] = []
        self._found_count = 0  # also the records of earlier steps that cannot be read again
        self._held_bytes = 0
        self._faults: list[str] = []
        self._round_count = 0

    # --- results ---------------------------------------------------------------------------------------------------

    @property
    def found(self) -> list[FoundRecord]:
        """The records that all steps have found, oldest first."""
        return sorted(
            self._found, key=lambda found: (found.record.timestamp, found.topic, found.partition, found.record.offset)
        )

    @property
    def can_step(self) -> bool:
        """Whether another step would get further. If not, the search is finished or full, or the rest has failed."""
        return not self._is_full and bool(self._list_readable())

    @property
    def cursor(self) -> str | None:
        """The string with which `open_search` goes on, or None if the search is finished."""
        if all(partition.is_finished for partition in self._partitions):
            return None
        cursors = [partition.cursor for partition in self._partitions]
        # The next page begins without the records of this one, so that it has room for others.
        if self._is_full:
            cursors = [
                replace(cursor, found_offsets=[], has_earlier_page=True) if cursor.found_offsets else cursor
                for cursor in cursors
            ]
        return encode_cursor(self.query, cursors)

    @property
    def progress(self) -> Progress:
        """How far all steps have looked."""
        cursors = [partition.cursor for partition in self._partitions]
        unfinished = [partition for partition in self._partitions if not partition.is_finished]
        reached_ms = max(map(_get_reached_ms, unfinished), default=inf)
        topics = {cursor.topic for cursor in cursors}
        incomplete_topics = {partition.cursor.topic for partition in unfinished}
        incomplete_topics |= {cursor.topic for cursor in cursors if cursor.has_damaged_batch or cursor.has_earlier_page}
        faults = [partition.failure for partition in unfinished if partition.failure] + self._faults
        if len(faults) > FAULTS_MAX:
            faults[FAULTS_MAX:] = [f"There are {len(faults) - FAULTS_MAX:,} more such problems."]
        return Progress(
            topic_count=len(topics),
            searched_count=sum(cursor.end - cursor.position for cursor in cursors),
            unread_count=sum(partition.unread_count for partition in unfinished),
            searched_back_to_ms=None if reached_ms == inf else int(reached_ms),
            is_finished=not unfinished,
            has_searched_key_partitions=not any(partition.expects_key for partition in unfinished),
            is_full=self._is_full and bool(unfinished),
            ends={TopicPartition(cursor.topic, cursor.partition): max(0, cursor.end) for cursor in cursors},
            complete_topics=frozenset(topics - incomplete_topics),
            unreadable_topics=tuple(self._unreadable_topics),
            faults=tuple(faults),
        )

    @property
    def _is_full(self) -> bool:
        return self._found_count >= FOUND_MAX or self._held_bytes >= FOUND_BYTES_MAX

    # --- opening ---------------------------------------------------------------------------------------------------

    async def open(self, cursors: list[PartitionCursor] | None, may_read: Callable[[str], bool]) -> None:
        """Load the topics and their bounds, and the records that `cursors` has found. None begins a new search."""
        await self._cluster.reload_topics()
        await self._load_job_topics()
        topics = []
        for name, topic in sorted(self._cluster.get_topics().items()):
            if name.startswith(INTERNAL_TOPIC_PREFIX) or not self._cluster.caller.sees_topic(name):
                continue
            if may_read(name):
                topics.append(topic)
            else:
                self._unreadable_topics.append(name)
        if cursors is None:
            cursors = [
                # `set_bounds` replaces each -1 with the end of the log.
                PartitionCursor(topic.name, _shorten_id(topic), partition, position=-1, end=-1)
                for topic in topics
                for partition in range(topic.partitions)
            ]
        by_partition = {(cursor.topic, cursor.topic_id, cursor.partition): cursor for cursor in cursors}
        for chunk in split_into_chunks(topics, TOPICS_AT_ONCE):
            opened = await asyncio.gather(*(self._open_topic(topic, by_partition) for topic in chunk))
            for partitions in opened:
                self._partitions += partitions
        with_found = [partition for partition in self._partitions if partition.cursor.found_offsets]
        self._found_count = sum(len(partition.cursor.found_offsets) for partition in with_found)
        for some_partitions in split_into_chunks(with_found, WINDOWS_AT_ONCE):
            await asyncio.gather(*map(self._restore_found, some_partitions))

    async def _load_job_topics(self) -> None:
        """Let the matcher know which topics belong to queues. If that fails, it becomes a fault."""
        try:
            self._matcher = Matcher(self.query, await list_job_topics(self._cluster))
        except KafkaError as error:
            if not self.query.in_values:
                self._faults.append(f"The arguments of jobs are not searched: {error.message}")

    async def _open_topic(
        self, topic: Topic, cursors: Mapping[tuple[str, str, int], PartitionCursor]
    ) -> list[PartitionSearch]:
        """Return a search for each partition of a topic that has a cursor. The others are newer than the search."""
        key_partitions = list_key_partitions(self._matcher.likely_keys, topic.partitions)
        partitions = []
        for number in range(topic.partitions):
            if cursor := cursors.get((topic.name, _shorten_id(topic), number)):
                expects_key = number in key_partitions
                partitions.append(PartitionSearch(self._cluster, topic, cursor, self._matcher, expects_key=expects_key))
        all_bounds: list[Bounds | KafkaError]
        try:
            numbers = [partition.cursor.partition for partition in partitions]
            all_bounds = await self._cluster.load_bounds(topic, numbers, fail_fast=True)
        except KafkaError as error:
            all_bounds = [error] * len(partitions)
        for partition, bounds in zip(partitions, all_bounds, strict=True):
            if isinstance(bounds, KafkaError):
                _note_failure(partition, bounds)
            else:
                partition.set_bounds(bounds)
                self._faults += _describe_gaps(partition.cursor)
        return partitions

    async def _restore_found(self, partition: PartitionSearch) -> None:
        """Read the records again that earlier steps have found in a partition."""
        if partition.failure or self._held_bytes >= FOUND_BYTES_MAX:
            return
        try:
            window = await partition.read_found_again()
        except KafkaError as error:
            _note_failure(partition, error)
            return
        self._found += window.matches
        self._held_bytes += window.held_bytes

    # --- steps -----------------------------------------------------------------------------------------------------

    async def step(self, budget: Budget) -> None:
        """Search on until the budget is used up, or `can_step` is false. A partition that fails becomes a fault."""
        deadline_s = self._now_s() + budget.seconds
        bytes_left = limit_page_bytes(budget.nbytes)
        while not self._is_full and (partitions := self._choose_round()):
            bytes_left -= sum(await asyncio.gather(*map(self._advance, partitions)))
            if bytes_left <= 0 or self._now_s() >= deadline_s:
                return

    def _list_readable(self) -> list[PartitionSearch]:
        return [partition for partition in self._partitions if partition.unread_count and not partition.failure]

    def _choose_round(self) -> list[PartitionSearch]:
        """Return the partitions to read next: those whose unread records are the newest, and may have the key."""
        self._round_count += 1
        partitions = self._list_readable()
        # Now and then a round prefers no partition, because a header can match in any of them.
        if self._round_count % FAIR_ROUND_EVERY:
            partitions = [partition for partition in partitions if partition.expects_key] or partitions
        return heapq.nlargest(WINDOWS_AT_ONCE, partitions, key=_get_reached_ms)

    async def _advance(self, partition: PartitionSearch) -> int:
        """Search the next window of a partition, and return how many bytes were read for it."""
        bytes_before = partition.read_bytes
        try:
            window = await partition.read_previous_window()
        except KafkaError as error:
            _note_failure(partition, error)
        else:
            if not self._is_full:
                self._accept(partition.cursor, window)
        return partition.read_bytes - bytes_before

    def _accept(self, cursor: PartitionCursor, window: Window) -> None:
        """Take the newest matches of a window, as many as fit, and move the cursor past them."""
        window.keep_newest(FOUND_MAX - self._found_count, FOUND_BYTES_MAX - self._held_bytes)
        self._found += window.matches
        self._held_bytes += window.held_bytes
        self._found_count += len(window.matches)
        self._faults += window.faults
        cursor.found_offsets += [found.record.offset for found in window.matches]
        cursor.position = window.start
        if window.faults:
            cursor.has_damaged_batch = True
        if window.oldest_ms is not None:
            cursor.reached_ms = window.oldest_ms


def _get_reached_ms(partition: PartitionSearch) -> float:
    """Return the time back to which a partition is searched, or infinity if it is not begun."""
    return inf if partition.cursor.reached_ms is None else partition.cursor.reached_ms


def _describe_gaps(cursor: PartitionCursor) -> list[str]:
    """Return sentences about the records of a partition that no later step will search."""
    name = f"{cursor.topic}:{cursor.partition}"
    sentences = []
    if cursor.has_damaged_batch:
        sentences.append(f"An earlier step could not search a part of {name}.")
    if cursor.has_open_transaction:
        sentences.append(
            f"{name} had an open transaction when this trace began, "
            f"so its records from offset {cursor.end} on are not searched."
        )
    return sentences


def _note_failure(partition: PartitionSearch, error: KafkaError) -> None:
    partition.failure = f"{partition.cursor.topic}:{partition.cursor.partition} cannot be read: {error.message}"


def _shorten_id(topic: Topic) -> str:
    return topic.id.hex[:TOPIC_ID_CHARS]
