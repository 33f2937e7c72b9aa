"""The high watermark: consumers can read the records before it.

If a Redis master fails, records that its replicas do not have are lost. Consumers must not see these. So with replicas,
the high watermark moves only when as many of them have *confirmed* a record as acks=all requires. Without replicas, it
equals the log end offset, and this module costs nothing.

    acks=all   append.lua ── WAIT ──►  confirms the log end after the append
    acks=0, 1  SPUBLISH ──► confirm_soon ──► confirm_end.lua ── WAIT ──►  confirms the log end of one partition, and of
               all others to which this process has appended on the same master
               (only while a reader waits; one round at a time per Redis node)

One script returns log end and leader epoch, and writes. The WAIT after it covers this write, on the same connection. So
the high watermark is right for this epoch of this log, even if a failover follows.

Each worker determines the high watermark itself. The next append or confirmation stores it in Redis (`confirmed`).
Other workers use it from there, also when no replica is left.

If too few replicas are in sync, the high watermark stands still and readers wait, as in Kafka.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.background import stop
from redbroker.base.errors import KafkaError
from redbroker.base.timeouts import timeout
from redbroker.base.types import split_into_chunks
from redbroker.engine.log.partition import PARTITIONS_CACHED_MAX, LogEnd
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.log.partition import LogState, Partition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.storage import Address, Storage

WAIT_MS = 200
ROUND_S = 0.005
"""The shortest time between two rounds. After a pause, the first record is confirmed at once."""
BUSY_ROUND_S = 0.03
BUSY_CALLS_PER_S = 400
"""A round costs worker and master about as much as an append of eight batches. From this many appends per second on,
rounds become rarer, down to one in `BUSY_ROUND_S`.
"""
RETRY_S = 0.05
CONFIRMED_AT_ONCE = 1_000
STORE_S = 1.0
"""A high watermark that has not moved for one to two times this long is stored in Redis."""


class Round(NamedTuple):
    """A round at one Redis node: its start, the number of appends until then, and the shortest time to the next one."""

    started_s: float
    appends: int
    interval_s: float

    def next(self, now_s: float, appends: int) -> Round:
        """The round that starts now."""
        calls_per_s = (appends - self.appends) / max(now_s - self.started_s, ROUND_S)
        busy = max(1.0, calls_per_s / BUSY_CALLS_PER_S)
        return Round(now_s, appends, min(ROUND_S * busy, BUSY_ROUND_S))


NO_ROUND = Round(0.0, 0, 0.0)


class Watermark:
    """The high watermarks of all partitions, as one process knows them."""

    def __init__(self, storage: Storage, notifications: Notifications, copies: Callable[[Topic, int], int]) -> None:
        self._storage = storage
        self._notifications = notifications
        self._copies = copies
        self._script = script("confirm_end")
        self._by_channel: dict[bytes, Partition] = {}  # partitions with replicas that were read
        self._due: dict[Address, list[Partition]] = {}
        self._last_round: dict[Address, Round] = {}
        self._appends = 0  # appends that only a round can confirm
        self._rounds: dict[Address, asyncio.Task[None]] = {}
        self._moved: set[Partition] = set()  # since the last call of `_store`, or it failed for them
        self._unstored: set[Partition] = set()  # moved before that
        self._storing: asyncio.Task[None] | None = None
        self._closed = False
        notifications.gate = self._held_back

    async def close(self) -> None:
        """Stop all rounds, and store the last high watermarks. This takes at most `STORE_S` if a master hangs."""
        self._closed = True
        await stop(*self._rounds.values(), self._storing)
        with contextlib.suppress(TimeoutError):
            async with timeout(STORE_S):
                await self._store(self._unstored | self._moved)

    def replicas(self, partition: Partition) -> int:
        """How many replicas must have a record before consumers can read it."""
        return self._copies(partition.topic, partition.slot) - 1 or int(self._storage.keeps_in_sync)

    # --- where it is -------------------------------------------------------------------------------------------

    def limit(self, partition: Partition, state: LogState) -> LogState:
        """The state of a log as consumers see it: `high_watermark` and `written` end at the high watermark."""
        if not self.replicas(partition):
            partition.set_high_watermark(0, state.log_end_offset, state.written)
            return state
        if len(self._by_channel) >= PARTITIONS_CACHED_MAX:
            self._by_channel.clear()  # until the next read, notifications wake readers too early
        self._by_channel[partition.keys.tail] = partition
        if state.confirmed:
            offset, written = map(int, state.confirmed.split()[:2])
        else:  # no append since there are replicas
            offset = state.log_end_offset
            written = state.written
        if partition.watermark_epoch < state.leader_epoch:
            partition.log_end_offset = state.log_end_offset
            if partition.watermark_epoch and offset < partition.high_watermark <= state.epoch_start_offset:
                # All copies had these records, so the failover has kept them.
                offset = partition.high_watermark
                written = partition.written
                self._move(partition, state.leader_epoch, offset, written, stored=False)
            else:
                self._move(partition, state.leader_epoch, offset, written, stored=True)
        elif partition.watermark_epoch == state.leader_epoch:
            partition.log_end_offset = max(state.log_end_offset, partition.log_end_offset)
            if offset > partition.high_watermark:  # another process has moved it
                self._move(partition, state.leader_epoch, offset, written, stored=True)
            offset = partition.high_watermark
            written = partition.written
        if offset < state.log_end_offset and not partition.pending_calls:
            self.confirm_soon(partition)
        return state._replace(
            high_watermark=max(state.log_start_offset, min(offset, state.log_end_offset)),
            written=min(written, state.written),
        )

    def appended(self, partition: Partition, reply: list[Any], acked: int) -> None:
        """Evaluate the reply of an append that `acked` replicas have confirmed."""
        log_start_offset, epoch, end, written, replication_id = reply[:5]
        replicas = self.replicas(partition)
        if not replicas:
            self._notifications.announce(partition.keys.tail, end, written)
            partition.log_start_offset = log_start_offset
            partition.set_high_watermark(0, end, written)
        elif acked >= replicas:
            self._confirmed(partition, log_start_offset, epoch, end, written)
        else:
            last = partition.unconfirmed
            if last is None or (epoch, end) > (last.leader_epoch, last.log_end_offset):
                partition.unconfirmed = LogEnd(replication_id, log_start_offset, epoch, end, written)
            self._appends += 1
            if not partition.confirm_due and self._notifications.awaited(partition.keys.tail):
                self.confirm_soon(partition)

    def _confirmed(self, partition: Partition, log_start_offset: int, epoch: int, end: int, written: int) -> None:
        """Replicas have confirmed all records before `end`."""
        if (epoch, end) <= (partition.watermark_epoch, partition.high_watermark):
            return
        partition.log_end_offset = max(end, partition.log_end_offset)
        partition.log_start_offset = log_start_offset
        self._move(partition, epoch, end, written, stored=False)

    def _move(self, partition: Partition, epoch: int, offset: int, written: int, *, stored: bool) -> None:
        """Move the high watermark and wake waiting readers. Unless Redis has it, it will be stored there."""
        partition.set_high_watermark(epoch, offset, written, stored=stored)
        self._notifications.advance(partition.keys.tail, offset, written)
        if not stored:
            self._moved.add(partition)
            if self._storing is None and not self._closed:
                self._storing = asyncio.get_running_loop().create_task(self._store_all())

    def _held_back(self, channel: bytes, end: int, written: int) -> bool:
        """Whether the notification of an append must wait until replicas have confirmed the records."""
        partition = self._by_channel.get(channel)
        if partition is None or not self.replicas(partition):
            return False
        truncated = end < partition.announced_end
        partition.announced_end = end
        if truncated:  # readers must notice it
            return False
        if end > partition.high_watermark:
            partition.log_end_offset = max(end, partition.log_end_offset)
            if not partition.pending_calls:  # otherwise the reply of our own append decides
                self.confirm_soon(partition)
        return True

    # --- storing it ----------------------------------------------------------------------------------------------

    async def _store_all(self) -> None:
        """Store each high watermark when it has stopped moving; return when all are stored."""
        while self._unstored or self._moved:
            await self._store(self._unstored - self._moved)
            # only now: `close` stores both sets
            self._unstored = self._moved
            self._moved = set()
            await asyncio.sleep(STORE_S)
        self._storing = None

    async def _store(self, partitions: Iterable[Partition]) -> None:
        """Store these high watermarks. If Redis is unreachable, the next call tries again.

        An append may have sent one and failed, so the script checks which are new.
        """
        store_watermark = script("store_watermark")
        for some in split_into_chunks([each for each in partitions if each.watermark_epoch], CONFIRMED_AT_ONCE):
            calls = [
                self._storage.run(
                    store_watermark,
                    (each.keys.state, each.keys.epochs),
                    (each.topic.hex, self.replicas(each), *each.watermark()),
                    fail_fast=True,
                )
                for each in some
            ]
            results = await asyncio.gather(*calls, return_exceptions=True)
            self._moved.update(
                each for each, result in zip(some, results, strict=True) if isinstance(result, KafkaError)
            )

    # --- confirming the log end ----------------------------------------------------------------------------------

    async def confirm(self, partition: Partition) -> bool:
        """Let replicas confirm the current log end; False if they did not do so in time."""
        return await self._confirm(partition, self.replicas(partition)) is not None

    async def _confirm(self, partition: Partition, replicas: int) -> bytes | None:
        """Confirm the log end of a partition. Returns the replication id of the master, or None without success."""
        keys = partition.keys
        least = self._copies(partition.topic, partition.slot) - 1  # with voters, 0 if the master may be the only copy
        others = self._storage.non_replicas(partition.slot)
        args = (partition.topic.hex, replicas, least, others, *partition.watermark())
        try:
            reply, acked = await self._storage.run_acked(
                self._script, (keys.state, keys.epochs), args, replicas=least, timeout_ms=WAIT_MS
            )
        except KafkaError:
            return None
        if acked < replicas:
            return None
        log_start_offset, epoch, end, written, replication_id = reply
        self._confirmed(partition, log_start_offset, epoch, end, written)
        return bytes(replication_id)

    async def _confirm_all(self, partitions: Sequence[Partition]) -> list[Partition]:
        """Confirm these log ends with as few calls as possible; returns the partitions where that failed.

        If this process has appended the last known record of a log, it knows the log end and the master's replication
        id. Replicas receive all writes of a master in order. So if they confirm one partition, they have confirmed all
        earlier appends with the same replication id.
        """
        calls: list[tuple[int, list[tuple[Partition, LogEnd | None]]]] = []
        shared: dict[int, list[tuple[Partition, LogEnd | None]]] = {}
        for partition in partitions:
            end = partition.unconfirmed
            replicas = self.replicas(partition)
            if end is None or end.log_end_offset < partition.log_end_offset:
                calls.append((replicas, [(partition, None)]))
            else:
                shared.setdefault(replicas, []).append((partition, end))
        calls += shared.items()
        if len(calls) == 1:  # the usual case needs no task
            ids = [await self._confirm(calls[0][1][0][0], calls[0][0])]
        else:
            ids = await asyncio.gather(*(self._confirm(group[0][0], replicas) for replicas, group in calls))
        failed = []
        for replication_id, (_, group) in zip(ids, calls, strict=True):
            for place, (partition, end) in enumerate(group):
                if end is not None and end.replication_id == replication_id:
                    self._confirmed(partition, end.log_start_offset, end.leader_epoch, end.log_end_offset, end.written)
                elif replication_id is None or place:
                    failed.append(partition)
                    if replication_id is not None or not place:
                        partition.unconfirmed = None  # of another master, or of a deleted log: ask Redis next time
        return failed

    def confirm_pending(self, partition: Partition) -> None:
        """Confirm the log end soon, if the high watermark is behind it."""
        if partition.log_end_offset > partition.high_watermark and self.replicas(partition):
            self.confirm_soon(partition)

    def confirm_soon(self, partition: Partition) -> None:
        """Confirm the log end in the next round. While readers wait, it is tried until it succeeds."""
        if self._closed or partition.confirm_due:
            return
        partition.confirm_due = True
        address = self._storage.master_of(partition.keys.state)
        self._due.setdefault(address, []).append(partition)
        rounds = self._rounds.get(address)
        if rounds is None or rounds.done():
            self._rounds[address] = asyncio.get_running_loop().create_task(self._run_rounds(address))

    async def _run_rounds(self, address: Address) -> None:
        """Confirm the due partitions of one Redis node. Each round takes a few scripts and one WAIT."""
        clock = asyncio.get_running_loop().time
        while address in self._due:
            last = self._last_round.get(address, NO_ROUND)
            if (pause_s := last.started_s + last.interval_s - clock()) > 0:
                await asyncio.sleep(pause_s)  # more partitions may join this round
            due = self._due.pop(address)
            for partition in due:
                partition.confirm_due = False
            self._last_round[address] = last.next(clock(), self._appends)
            for later in due[CONFIRMED_AT_ONCE:]:
                self.confirm_soon(later)
            failed = await self._confirm_all(due[:CONFIRMED_AT_ONCE])
            retried = [partition for partition in failed if self._notifications.awaited(partition.keys.tail)]
            for partition in retried:
                self.confirm_soon(partition)
            if retried:
                await asyncio.sleep(RETRY_S)
        self._rounds.pop(address, None)
