"""Notices that Redis has lost records, and reports that (health/losses.py).

A Redis that returns with older data does not know what it had. But others have seen it: each process remembers how far
each log reached in its leader epoch, and so does a commit. If that epoch now ends earlier, records were lost.

    read, append, fetched commit ─► the leader epoch has changed ─► in the background: where does the old one end?

A new leader epoch alone proves nothing: it also begins after a move of slots, and after a restart or failover that
has kept all records.

This is for operators: it covers anyone's records, and stores the losses in Redis for `doctor` and the console. So it
runs only in processes that are connected to Redis, and sends no request until it meets a new epoch. lost_writes.py
reports to a sender instead, about its own records, also if it is idle or uses `kafka://`.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING, Protocol

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.base.units import format_count
from redbroker.engine.health.losses import ENTRIES_MAX, Loss, Losses
from redbroker.engine.log.partition import PARTITIONS_CACHED_MAX, Partition, Sighting
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.engine.storage import Storage

log = logging.getLogger(__name__)

EPOCH_ZERO_S = 1_767_225_600
"""A leader epoch after a restart or failover is the number of seconds since this time (lua/lib/leader_epoch.lua)."""
VANISHED = -1
"""Instead of a leader epoch: the topic is gone, although it was not deleted."""
DELETED = (ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID)
AT_ONCE = 100
ATTEMPTS = 60
RETRY_S = 1.0
CLOSE_S = 1.0
COMMIT_EPOCHS_MAX = 16

Suspicion = tuple[Partition, Sighting]


class KnownEnd(Protocol):
    """The part of `EpochEnd` that this module uses. The offset is -1 if it is unknown."""

    @property
    def end_offset(self) -> int: ...


class LossWatch:
    """Compares what this process has seen of the logs with what they have after a restart or failover.

    `load_epoch_end` returns where a leader epoch of a partition ends.
    """

    def __init__(
        self,
        storage: Storage,
        losses: Losses,
        load_epoch_end: Callable[[Partition, int], Awaitable[KnownEnd]],
        now_s: Callable[[], float] = time.time,
    ) -> None:
        self._storage = storage
        self._losses = losses
        self._load_epoch_end = load_epoch_end
        self._now_s = now_s
        self._unchecked: dict[Suspicion, None] = {}  # an ordered set, so that a simulation can be repeated
        self._unstored: list[Loss] = []
        self._stored: deque[Loss] = deque(maxlen=ENTRIES_MAX)
        self._task: asyncio.Task[None] | None = None
        self._is_closed = False
        self.is_own_loss: Callable[[UUID, int, int, int], bool] = lambda topic_id, partition, epoch, offset: False
        """Returns whether a truncation takes records of this process. Then lost_writes.py logs it."""

    def note_end(self, partition: Partition, epoch: int, start_offset: int, end_offset: int) -> None:
        """Remember that the records up to `end_offset` were readable or acknowledged in this leader epoch.

        If the epoch has changed, what was seen before is checked in the background.
        """
        if epoch != partition.seen_epoch:
            self._suspect(partition, Sighting(partition.seen_epoch, partition.seen_start, partition.seen_end))
            for commit in partition.seen_commits.values():
                if partition.seen_epoch <= commit.epoch < epoch:  # those of earlier epochs were checked before
                    self._suspect(partition, commit)
            partition.seen_epoch = epoch
            partition.seen_end = end_offset
        elif end_offset > partition.seen_end:
            partition.seen_end = end_offset
        partition.seen_start = start_offset

    def note_commit(self, partition: Partition, epoch: int, offset: int, commit_ms: int) -> None:
        """Remember that a group has read up to `offset` in this leader epoch. If that is over, check the commit.

        A commit proves that the log once reached that offset. One in the epoch that this process has last seen is
        ignored. One in a newer epoch is checked later, when `note_end` sees that epoch end.
        """
        commits = partition.seen_commits
        known = commits.get(epoch)
        if epoch == partition.seen_epoch or (known is not None and known.end_offset >= offset):
            return
        if known is None and len(commits) >= COMMIT_EPOCHS_MAX:
            del commits[min(commits)]
        commits[epoch] = Sighting(epoch, start_offset=0, end_offset=offset, commit_ms=commit_ms)
        if epoch < partition.seen_epoch:
            self._suspect(partition, commits[epoch])

    def note_vanished(self, partitions: Iterable[Partition]) -> None:
        """Check these partitions, whose topic is gone because Redis has gone back to a time before its creation."""
        for partition in partitions:
            self._suspect(partition, Sighting(VANISHED, partition.seen_start, partition.seen_end))

    async def finish(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` until all that was noted is checked, and the losses are stored."""
        if self._task is not None:
            await asyncio.wait([self._task], timeout=timeout_s)

    async def close(self) -> None:
        """Finish the checks within `CLOSE_S`, and begin no others."""
        self._is_closed = True
        await cancel_and_wait(self._task)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                await self._check_and_store()

    # --- inside --------------------------------------------------------------------------------------------------

    def _suspect(self, partition: Partition, sighting: Sighting) -> None:
        """Let the background task check whether the records of a sighting still exist.

        A sighting is a run of offsets that a log is known to have had in one leader epoch.
        """
        has_records = sighting.end_offset > sighting.start_offset
        if self._is_closed or not has_records or len(self._unchecked) >= PARTITIONS_CACHED_MAX:
            return
        self._unchecked[partition, sighting] = None
        if self._task is None or self._task.done():
            self._task = start_own_task(self._run())

    async def _run(self) -> None:
        """Check and store until nothing is left. After `ATTEMPTS` failures, the rest waits for the next run."""
        backoff = Backoff(RETRY_S)
        while (self._unchecked or self._unstored) and backoff.failures < ATTEMPTS:
            if not await self._check_and_store():
                await backoff.sleep()

    async def _check_and_store(self) -> bool:
        """Check all suspicions once, and log and store the losses. Return False if a request must be repeated."""
        has_succeeded = True
        self._store_again({partition.name for partition, _ in self._unchecked})
        for chunk in split_into_chunks(list(self._unchecked), AT_ONCE):
            results = await asyncio.gather(*(self._check(suspicion) for suspicion in chunk))
            has_succeeded &= all(results)
        try:
            await self._losses.add(self._unstored)
        except KafkaError:
            return False
        self._stored.extend(self._unstored)
        self._unstored = []
        return has_succeeded

    def _store_again(self, names: set[TopicPartition]) -> None:
        """Queue the earlier losses of these partitions again: if Redis has gone back, it has lost their entries.

        They are partitions with a new leader epoch, or whose topic has vanished. The next `Losses.add` writes all of
        `_unstored`, also those that Redis still has.
        """
        stored = list(self._stored)
        self._stored.clear()
        for loss in stored:
            if (loss.topic, loss.partition) in names:
                self._unstored.append(loss)
            else:
                self._stored.append(loss)

    async def _check(self, suspicion: Suspicion) -> bool:
        """Check one suspicion, and log its loss. Return False if Redis has failed, and it must be checked again.

        A suspicion is a partition, and offsets that it had in an earlier leader epoch. If they include records of this
        process, `LostWrites` logs an error, so this logs only at DEBUG. The exception is a gap (missing records, but no
        offset is used again), which `LostWrites` cannot see.
        """
        partition, sighting = suspicion
        is_gap = False
        try:
            if sighting.epoch == VANISHED:
                loss = await self._find_vanished_log(partition, sighting)
            else:
                loss, is_gap = await self._find_missing_records(partition, sighting)
        except KafkaError as error:
            if error.retriable and error.code not in DELETED:
                return False
            loss = None
        del self._unchecked[suspicion]
        if loss is not None and len(self._unstored) < PARTITIONS_CACHED_MAX:
            self._unstored.append(loss)
            is_own_loss = self.is_own_loss(partition.topic.id, partition.name.partition, sighting.epoch, loss.offset)
            log.log(
                logging.DEBUG if is_own_loss and not is_gap else logging.WARNING,
                "%s: Redis has lost at least %s, from offset %d on. `redbroker doctor` shows all known losses.",
                partition.name,
                format_count(loss.records, "offset"),
                loss.offset,
            )
        return True

    async def _find_missing_records(self, partition: Partition, sighting: Sighting) -> tuple[Loss | None, bool]:
        """Return the loss if the records of a sighting's leader epoch end before those that were seen.

        Also return whether they leave a gap before the next epoch, which a truncation does not.

        The sighting has the offsets that were seen. A gap means that the log lacks entries before the stored end of the
        epoch, as after a failover during a move of slots.
        """
        epoch_end = await self._load_epoch_end(partition, sighting.epoch)
        end_offset = epoch_end.end_offset
        if end_offset < 0:
            return None, False
        keys = (partition.keys.log, partition.keys.state)
        args = (partition.topic.hex, sighting.epoch, end_offset)
        first_missing = await self._storage.run(script("first_missing"), keys, args, fail_fast=True)
        offset = min(first_missing, end_offset)
        if offset >= sighting.end_offset:
            return None, False
        return await self._build_loss(partition, sighting, offset, end_offset), offset < end_offset

    async def _build_loss(self, partition: Partition, sighting: Sighting, offset: int, end_offset: int) -> Loss | None:
        """Return the loss from `offset` on, in an epoch that ends at `end_offset`; None if it is unproved or known.

        The sighting has the offsets that were seen; its `commit_ms` is -1 unless they are known from a group's commit.
        The time of the loss is the start of the next leader epoch, whose number counts seconds.
        """
        key = partition.keys.epochs
        next_epochs = await self._storage.call(key, "ZRANGE", key, end_offset, end_offset, "BYSCORE")
        if not next_epochs:  # the epoch has not ended: a client has committed an offset that never existed
            return None
        time_ms = (EPOCH_ZERO_S + int(next_epochs[0])) * 1000
        # A later commit proves nothing. Some clients keep the epoch of their last record while they pass the
        # transaction markers of a newer one.
        if sighting.commit_ms >= time_ms:
            return None
        records = sighting.end_offset - max(offset, sighting.start_offset)
        loss = Loss(*partition.name, offset=offset, records=records, time_ms=time_ms)
        # A commit can stay for long, and each process that fetches it finds the same loss.
        if sighting.commit_ms >= 0 and await self._losses.has(loss):
            return None
        return loss

    async def _find_vanished_log(self, partition: Partition, sighting: Sighting) -> Loss | None:
        """Return the loss if the log is gone with its topic. In a cluster, it may have survived on another master."""
        key = partition.keys.state
        if await self._storage.call(key, "HGET", key, "id") == partition.topic.hex:
            return None
        records = sighting.end_offset - sighting.start_offset
        return Loss(*partition.name, offset=0, records=records, time_ms=int(self._now_s() * 1000))
