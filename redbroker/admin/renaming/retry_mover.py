"""Moves the waiting retries of a group to its new name.

A retry is moved in two steps. Its copy is appended to the new group's retry topic, and then the old group commits the
offset after it. Each copy names the position that it came from. So after a kill between these steps, the next run finds
the copies, and does not append them again.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING

from redbroker.admin.group_positions import load_noted_positions
from redbroker.admin.groups import load_offsets
from redbroker.admin.lookups import find_topic
from redbroker.admin.records.reader import Reader
from redbroker.admin.renaming.retry_plan import RetryMove, load_unread_span
from redbroker.admin.topics import create_topic
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.client.failure_headers import HEADER_PREFIX
from redbroker.client.work_topics import READABLE_BYTES, WORK_TOPIC_CONFIGS
from redbroker.engine.rules.group_position import GroupPosition

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.letter_closers import LetterCloser
    from redbroker.admin.remote.producer import PortProducer
    from redbroker.client.producer.producer import Producer
    from redbroker.engine.metadata.topic import Topic
    from redbroker.wire.records import Record

CHUNK_SIZE = 1_000
GROUP_HEADER = HEADER_PREFIX + "group"
MOVED_HEADER = HEADER_PREFIX + "moved-from"
"""Has `id of the old retry topic/partition/offset`. The next failure removes it, as all headers with this prefix."""


class MoveLaterError(UsageError):
    """Another process moves the same retries, or some of them are in an open transaction."""


async def ensure_target(cluster: Cluster, old_topic: Topic, move: RetryMove) -> Topic:
    """Return the new group's retry topic. A missing one is created like the old one."""
    if await cluster.find_topic(move.target) is None:
        # The defaults are for a user who may not see the old configs.
        configs = {**WORK_TOPIC_CONFIGS, "max.message.bytes": READABLE_BYTES, **old_topic.configs}
        await create_topic(cluster, move.target, old_topic.partitions, configs, if_not_exists=True)
    return await find_topic(cluster, move.target)


class RetryMover:
    """Moves the records that the group `old` has not read in the closer's topic to `target`, for the group `new`.

    `producer` is not open yet. `commit` stores positions of the old group.
    """

    def __init__(
        self,
        closer: LetterCloser,
        producer: Producer | PortProducer,
        target: Topic,
        *,
        old: str,
        new: str,
        commit: Callable[[Mapping[TopicPartition, GroupPosition]], Awaitable[None]],
    ) -> None:
        self._closer = closer
        self._producer = producer
        self._store_positions = commit
        self._cluster = closer.cluster
        self._topic = closer.topic
        self._target = target
        self._old = old
        self._new = new
        self._noted_positions: dict[TopicPartition, GroupPosition] = {}

    async def run(self, deadline_s: float = math.inf) -> int:
        """Move the records, and return their number. Stop when the clock of the event loop has passed `deadline_s`."""
        await self._renew_lease()
        try:
            async with self._producer:
                return await self._move_records(deadline_s)
        finally:
            with suppress(KafkaError):  # the lease expires by itself
                await self._closer.lease(release=True)

    async def _renew_lease(self) -> None:
        if wait_ms := await self._closer.lease():
            raise MoveLaterError(
                f"Another process moves the retries of {self._topic.name}; fix: wait until it ends."
                f" If it was killed, repeat this in {wait_ms / 1_000:.0f} s."
            )

    async def _move_records(self, deadline_s: float) -> int:
        """Copy the old group's unfinished retries to the new group's topic, commit them as read, and count them.

        Those that an interrupted run has copied are not appended again. Raises `MoveLaterError` if an open transaction
        has kept some from being read.
        """
        starts, ends = await load_unread_span(self._cluster, self._topic, await load_offsets(self._cluster, self._old))
        self._noted_positions = await load_noted_positions(self._cluster, self._old)
        copied_positions = await self._find_copied_positions(starts)
        reader = Reader(self._cluster, self._topic, dict(starts), ends)
        moved_count = 0
        while not reader.is_done:
            for chunk in split_into_chunks(await reader.read_records(), CHUNK_SIZE):
                moved_count += await self._move_chunk(chunk, copied_positions)
                if asyncio.get_running_loop().time() > deadline_s:
                    return moved_count
        # This also passes the transaction markers after the last record, which would count as waiting retries.
        await self._commit({partition: end for partition, end in ends.items() if end > starts[partition]})
        if reader.unstable_count:
            raise MoveLaterError(
                f"Some retries of {self._topic.name} are not moved, because a transaction is open there; fix: repeat"
                " this when `redbroker transaction list` no longer shows it."
            )
        return moved_count

    async def _find_copied_positions(self, starts: Mapping[int, int]) -> set[tuple[int, int]]:
        """Return the (partition, offset) of the retries from `starts` on that an interrupted run has copied already.

        Each copy in the new group's topic names its old position in a header. The result is at most one chunk.
        """
        prefix = f"{self._topic.id.hex}/".encode()
        reader = Reader(self._cluster, self._target, *await load_unread_span(self._cluster, self._target, offsets={}))
        positions = set()
        while not reader.is_done:
            await self._renew_lease()
            for _, record in await reader.read_records():
                header = bytes(dict(record.headers).get(MOVED_HEADER) or b"")
                numbers = header.removeprefix(prefix).split(b"/")
                is_valid = len(numbers) == 2 and all(word.isdigit() and len(word) < 20 for word in numbers)
                if not (header.startswith(prefix) and is_valid):
                    continue
                partition, offset = map(int, numbers)
                if offset >= starts.get(partition, math.inf):
                    positions.add((partition, offset))
        return positions

    async def _move_chunk(self, chunk: Sequence[tuple[int, Record]], copied_positions: set[tuple[int, int]]) -> int:
        """Append the missing copies of these (partition, record), commit them as read, and return their number."""
        await self._renew_lease()
        own_records = [
            (partition, record)
            for partition, record in chunk
            if self._is_of_old_group(record) and not self._is_done(partition, record)
        ]
        sends = [
            self._send_copy(partition, record)
            for partition, record in own_records
            if (partition, record.offset) not in copied_positions
        ]
        for result in await asyncio.gather(*sends, return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
        if own_records:
            # Unless it is stored as resent, a trace would take a moved retry for one that the old group has handled.
            await self._closer.mark_resent([(partition, record.offset) for partition, record in own_records])
        await self._commit({partition: record.offset + 1 for partition, record in chunk})
        return len(own_records)

    def _is_done(self, partition: int, record: Record) -> bool:
        """Return whether the old group has handled a retry while an earlier one waited."""
        position = self._noted_positions.get(TopicPartition(self._topic.name, partition))
        return position is not None and position.is_done(record.offset, record.key)

    def _is_of_old_group(self, record: Record) -> bool:
        """Return whether the old group would handle a record. Groups can share a retry topic named `topic.group`."""
        group = bytes(dict(record.headers).get(GROUP_HEADER) or b"")
        return group in (b"", self._old.encode(errors="replace"))

    async def _send_copy(self, partition: int, record: Record) -> None:
        """Append a retry for the new group. Its other headers keep its origin, its attempts and its due time."""
        headers = [(name, value) for name, value in record.headers if name not in (GROUP_HEADER, MOVED_HEADER)]
        headers.append((GROUP_HEADER, self._new.encode()))
        headers.append((MOVED_HEADER, f"{self._topic.id.hex}/{partition}/{record.offset}".encode()))
        # The retries of a partition are due in the order of their offsets, so they stay together.
        target_partition = partition % self._target.partitions
        await self._producer.send(
            self._target.name, record.value, key=record.key, headers=headers, partition=target_partition
        )

    async def _commit(self, offsets: Mapping[int, int]) -> None:
        """Commit these offsets for the old group. What it has finished after them stays stored as finished."""
        positions = {}
        for partition, offset in offsets.items():
            key = TopicPartition(self._topic.name, partition)
            positions[key] = self._noted_positions.get(key, GroupPosition(offset)).advance_to(offset)
        if positions:
            await self._store_positions(positions)
