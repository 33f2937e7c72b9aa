"""The high watermark: consumers can read the records before it.

If a Redis master fails, records that its replicas do not have are lost. Consumers must not see these. So with replicas,
the high watermark moves only when as many of them have *confirmed* a record as acks=all requires. Without replicas, it
equals the log end offset, and this module costs nothing.

    acks=all   append.lua ── WAIT ──►  confirms the log end after the append
    acks=0, 1  SPUBLISH ──► confirm_soon ──► confirm_end.lua ── WAIT ──►  confirms the log end of one partition, and of
               all others to which this process has appended on the same master
               (only while a reader waits; one round at a time per Redis node)

One script returns log end and leader epoch, and writes. The WAIT after it covers this write, on the same connection. So
the high watermark is correct for this epoch of this log, even if a failover follows.

Each worker determines the high watermark itself. The next append or confirmation stores it in Redis (`confirmed`).
Other workers use it from there, also when no replica is left.

Hundreds of readers, such as broadcast handlers, would each ask the replicas for each record. So if a partition has
many, the writer shares its confirmation. A reader asks for its own only if that has not arrived after `PROMISE_S`:

    append.lua ─► "promised <topic id> <epoch> <end>" ── WAIT ──► announce_confirmed.lua ─► "confirmed" and the same

If too few replicas are in sync, the high watermark stands still and readers wait, as in Kafka.
"""

import asyncio
import contextlib
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError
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
PROMISE_S = 0.5
CONFIRMED_AT_ONCE = 1_000
STORE_S = 1.0
"""A high watermark that has not moved for one to two times this long is stored in Redis."""


class Round(NamedTuple):
    """One round of confirmations, in which the replicas of a Redis master are asked to confirm its log ends.

    `appends` is the total number of unconfirmed appends of this process when the round started. `interval_s` is the
    shortest time until the next round.
    """

    started_s: float
    appends: int
    interval_s: float

    def next(self, now_s: float, appends: int) -> Round:
        """Return the next round of confirmations, which starts at `now_s`. `appends` is a running total.

        The more appends per second there were since this round, the longer is the interval of the next one, so that
        confirmations take less time from a busy master.
        """
        calls_per_s = (appends - self.appends) / max(now_s - self.started_s, ROUND_S)
        interval_multiplier = max(1.0, calls_per_s / BUSY_CALLS_PER_S)
        return Round(now_s, appends, min(ROUND_S * interval_multiplier, BUSY_ROUND_S))


NO_ROUND = Round(0.0, 0, 0.0)


class Promise(NamedTuple):
    """A writer will publish the confirmation of a log up to `end_offset`. The `timer` ends the wait for that."""

    end_offset: int
    timer: asyncio.TimerHandle


class SharedConfirmation(NamedTuple):
    """Partitions that one call confirms. The call is made for the first one.

    Each has the log end after the last append of this process, or None if only Redis knows its end.
    """

    replicas: int
    members: list[tuple[Partition, LogEnd | None]]

    @property
    def first_partition(self) -> Partition:
        """The partition for which the call is made."""
        partition, _ = self.members[0]
        return partition


class Watermark:
    """The high watermarks of all partitions, as one process knows them."""

    def __init__(self, storage: Storage, notifications: Notifications, copies: Callable[[Topic, int], int]) -> None:
        self._storage = storage
        self._notifications = notifications
        self._count_copies = copies
        self._script = script("confirm_end")
        self._by_channel: dict[bytes, Partition] = {}  # partitions with replicas that were read
        self._scheduled: dict[Address, list[Partition]] = {}
        self._last_round: dict[Address, Round] = {}
        self._unconfirmed_appends = 0  # appends that only a round can confirm
        self._round_tasks: dict[Address, asyncio.Task[None]] = {}
        self._promises: dict[Partition, Promise] = {}
        self._moved: set[Partition] = set()  # since the last call of `_store`, or it failed for them
        self._unstored: set[Partition] = set()  # moved before that
        self._store_task: asyncio.Task[None] | None = None
        self._closed = False
        notifications.gate = self._hold_back_notification
        notifications.on_confirmation = self._follow_writer

    async def close(self) -> None:
        """Stop confirming, and store the last high watermarks in Redis. This gives up after `STORE_S`."""
        self._closed = True
        await cancel_and_wait(*self._round_tasks.values(), self._store_task)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STORE_S):
                await self._store(self._unstored | self._moved)

    def count_required_replicas(self, partition: Partition) -> int:
        """Return how many replicas must have a record before consumers can read it.

        This is usually the number of copies that acks=all waits for, minus the master. But if voters keep a list of the
        in-sync copies (`keeps_in_sync`), it is at least 1, because those copies must confirm each record even if
        acks=all needs no replica.
        """
        replicas = self._count_copies(partition.topic, partition.slot) - 1
        if replicas == 0 and self._storage.keeps_in_sync:
            return 1
        return replicas

    def forget(self, partition: Partition) -> None:
        """Stop following the notifications of a deleted partition, unless a new topic with its name has them now."""
        if self._by_channel.get(partition.keys.tail) is partition:
            del self._by_channel[partition.keys.tail]

    # --- where it is -------------------------------------------------------------------------------------------

    def limit_state(self, partition: Partition, state: LogState) -> LogState:
        """Return the state of a log as consumers see it: `high_watermark` and `written` end at the high watermark.

        This also updates the high watermark of the partition, from the one in Redis. If it is behind the log end, a
        confirmation is scheduled.
        """
        if not self.count_required_replicas(partition):
            partition.set_high_watermark(epoch=0, offset=state.log_end_offset, written=state.written)
            return state
        if len(self._by_channel) >= PARTITIONS_CACHED_MAX:
            self._by_channel.clear()  # until the next read, notifications wake readers too early
        self._by_channel[partition.keys.tail] = partition
        offset, written = self._merge_with_stored(partition, state)
        if offset < state.log_end_offset and not partition.pending_calls:
            self.confirm_soon(partition)
        high_watermark = max(state.log_start_offset, min(offset, state.log_end_offset))
        return state._replace(high_watermark=high_watermark, written=min(written, state.written))

    def _merge_with_stored(self, partition: Partition, state: LogState) -> tuple[int, int]:
        """Update the high watermark that this process knows from the one that Redis has stored, `state.confirmed`.

        Return the offset that applies to `state`, and the bytes written up to there. A state from an older leader epoch
        changes nothing.

        `partition.watermark_epoch` is the leader epoch of the known high watermark, or 0 before the first one.
        """
        if state.confirmed:
            offset, written = map(int, state.confirmed.split()[:2])
        else:  # nothing was appended since the log has replicas, so all of it counts as confirmed
            offset = state.log_end_offset
            written = state.written
        if partition.watermark_epoch < state.leader_epoch:  # the first read, or the first one after a failover
            partition.log_end_offset = state.log_end_offset
            if partition.watermark_epoch and offset < partition.high_watermark <= state.epoch_start_offset:
                # This process knows a later high watermark than Redis, from before the new epoch. It is still valid:
                # all copies had these records, so the failover has kept them.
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
        return offset, written

    def handle_append(self, partition: Partition, reply: list[Any], acked: int) -> None:
        """Move the high watermark after an append, if `acked` replicas are enough. `reply` is that of append.lua.

        Otherwise remember the new log end as unconfirmed, and schedule a confirmation if readers wait.
        """
        log_start_offset, epoch, end_offset, written, replication_id, is_promised = reply[:6]
        replicas = self.count_required_replicas(partition)
        if not replicas:
            self._notifications.notify_locally(partition.keys.tail, end_offset, written)
            partition.log_start_offset = log_start_offset
            partition.set_high_watermark(epoch=0, offset=end_offset, written=written)
        elif acked >= replicas:
            self._accept_confirmed_end(partition, log_start_offset, epoch, end_offset, written)
            if is_promised:
                self._publish_confirmation(partition, epoch, end_offset, written)
        else:
            previous = partition.unconfirmed
            if previous is None or (epoch, end_offset) > (previous.leader_epoch, previous.log_end_offset):
                partition.unconfirmed = LogEnd(replication_id, log_start_offset, epoch, end_offset, written)
            self._unconfirmed_appends += 1
            if not partition.confirmation_scheduled and self._notifications.is_awaited(partition.keys.tail):
                self.confirm_soon(partition)

    def _accept_confirmed_end(
        self, partition: Partition, log_start_offset: int, epoch: int, end_offset: int, written: int
    ) -> None:
        """Move the high watermark to `end_offset`, which replicas have confirmed, unless it is there or later."""
        if (epoch, end_offset) <= (partition.watermark_epoch, partition.high_watermark):
            return
        partition.log_end_offset = max(end_offset, partition.log_end_offset)
        partition.log_start_offset = log_start_offset
        self._move(partition, epoch, end_offset, written, stored=False)

    def _move(self, partition: Partition, epoch: int, offset: int, written: int, *, stored: bool) -> None:
        """Move the high watermark, and wake waiting readers.

        `written` is the number of bytes ever appended up to `offset`. With `stored=False`, Redis does not have this
        high watermark yet, and a background task stores it later.
        """
        partition.set_high_watermark(epoch, offset, written, stored=stored)
        self._notifications.advance(partition.keys.tail, offset, written)
        if not stored:
            self._moved.add(partition)
            if self._store_task is None and not self._closed:
                self._store_task = start_own_task(self._store_all())

    def _hold_back_notification(self, channel: bytes, end_offset: int, written: int) -> bool:
        """Return whether the notification of an append must be held back, because the partition has replicas.

        Its readers are then woken when the high watermark moves, and a confirmation is scheduled if that is needed.
        """
        partition = self._by_channel.get(channel)
        if partition is None or not self.count_required_replicas(partition):
            return False
        truncated = end_offset < partition.notified_end_offset
        partition.notified_end_offset = end_offset
        if truncated:  # the log has lost records: wake its readers at once, so that they notice
            return False
        if end_offset > partition.high_watermark:
            partition.log_end_offset = max(end_offset, partition.log_end_offset)
            if not partition.pending_calls:  # otherwise the reply of our own append decides
                self.confirm_soon(partition)
        return True

    # --- sharing it with many readers ----------------------------------------------------------------------------

    def _publish_confirmation(self, partition: Partition, epoch: int, end_offset: int, written: int) -> None:
        """Publish a log end that replicas have confirmed. A failure only costs the readers `PROMISE_S`."""
        args = (partition.topic.hex, epoch, end_offset, written)
        reply = self._storage.run(script("announce_confirmed"), (partition.keys.tail,), args, fail_fast=True)
        reply.add_done_callback(lambda call: call.cancelled() or call.exception())  # so that asyncio logs no error

    def _follow_writer(self, channel: bytes, words: list[bytes]) -> None:
        """Wait for the confirmation that a writer has promised, or move the high watermark to the one that it sends."""
        kind, topic_id, *numbers = words
        epoch, end_offset, written = map(int, numbers)
        partition = self._by_channel.get(channel)
        if partition is None or (topic_id, epoch) != (partition.topic.hex, partition.watermark_epoch):
            return  # a new log or leader epoch is left to this process's own calls, which also notice lost records
        if kind == b"promised":
            self._await_promise(partition, end_offset)
            return
        if end_offset > partition.high_watermark:
            partition.log_end_offset = max(end_offset, partition.log_end_offset)
            self._move(partition, epoch, end_offset, written, stored=True)  # the writer stores it
        promise = self._promises.get(partition)
        if promise is not None and promise.end_offset <= end_offset:
            self._stop_waiting(partition)

    def _await_promise(self, partition: Partition, end_offset: int) -> None:
        """Leave the confirmation up to `end_offset` to its writer. Further promises do not prolong a wait."""
        if promise := self._promises.get(partition):
            timer = promise.timer
        else:
            timer = asyncio.get_running_loop().call_later(PROMISE_S, self._stop_waiting, partition)
        self._promises[partition] = Promise(end_offset, timer)

    def _stop_waiting(self, partition: Partition) -> None:
        """Forget the promise for a partition, and ask the replicas for what is still not confirmed."""
        self._promises.pop(partition).timer.cancel()
        self.confirm_pending(partition)

    def _is_promised(self, partition: Partition) -> bool:
        """Return whether a writer is about to publish the confirmation of the known log end."""
        promise = self._promises.get(partition)
        return promise is not None and promise.end_offset >= partition.log_end_offset

    # --- storing it ----------------------------------------------------------------------------------------------

    async def _store_all(self) -> None:
        """Store each high watermark when it has stopped moving; return when all are stored.

        `_moved` has the partitions whose high watermark has moved in the current interval of `STORE_S`, and `_unstored`
        those of the interval before. A partition that is only in `_unstored` has stopped moving.
        """
        while self._unstored or self._moved:
            await self._store(self._unstored - self._moved)
            # The sets change only after the call: if it is cancelled, `close` stores both.
            self._unstored = self._moved
            self._moved = set()
            await asyncio.sleep(STORE_S)
        self._store_task = None

    async def _store(self, partitions: Iterable[Partition]) -> None:
        """Store the high watermarks of these partitions in Redis. Those that fail are marked for the next call.

        An append may have sent a high watermark along and then failed. So this process cannot know which ones Redis
        has: it sends all, and the script stores those that are new.
        """
        store_watermark = script("store_watermark")
        confirmed_partitions = [partition for partition in partitions if partition.watermark_epoch]
        for chunk in split_into_chunks(confirmed_partitions, CONFIRMED_AT_ONCE):
            calls = []
            for partition in chunk:
                keys = (partition.keys.state, partition.keys.epochs)
                args = (partition.topic.hex, self.count_required_replicas(partition), *partition.pack_watermark())
                calls.append(self._storage.run(store_watermark, keys, args, fail_fast=True))
            results = await asyncio.gather(*calls, return_exceptions=True)
            for partition, result in zip(chunk, results, strict=True):
                if isinstance(result, KafkaError):
                    self._moved.add(partition)

    # --- confirming the log end ----------------------------------------------------------------------------------

    async def confirm(self, partition: Partition) -> bool:
        """Let replicas confirm the current log end; False if they did not do so in time."""
        return await self._confirm(partition, self.count_required_replicas(partition)) is not None

    async def _confirm(self, partition: Partition, replicas: int) -> bytes | None:
        """Let `replicas` confirm the log end of a partition, and move its high watermark there.

        Return the replication id of the master, or None if the call failed or too few replicas have confirmed in time.
        """
        keys = partition.keys
        # This can be 0 although `replicas` is 1: if voters keep the list of in-sync copies, the master may be alone.
        replicas_min = self._count_copies(partition.topic, partition.slot) - 1
        non_replicas = self._storage.non_replicas(partition.slot)
        args = (partition.topic.hex, replicas, replicas_min, non_replicas, *partition.pack_watermark())
        try:
            reply, acked = await self._storage.run_acked(
                self._script, (keys.state, keys.epochs), args, replicas=replicas_min, timeout_ms=WAIT_MS
            )
        except KafkaError:
            return None
        if acked < replicas:
            return None
        log_start_offset, epoch, end_offset, written, replication_id = reply
        self._accept_confirmed_end(partition, log_start_offset, epoch, end_offset, written)
        return bytes(replication_id)

    async def _confirm_all(self, partitions: Sequence[Partition]) -> list[Partition]:
        """Let replicas confirm the log ends of these partitions, in few calls. Return the partitions that failed.

        If this process has appended the last known record of a log, it knows the log end and the master's replication
        id. Replicas receive all writes of a master in order. So if they confirm one partition, they have confirmed all
        earlier appends with the same replication id.
        """
        confirmations = self._group_confirmations(partitions)
        calls = [self._confirm(confirmation.first_partition, confirmation.replicas) for confirmation in confirmations]
        if len(calls) == 1:  # the usual case needs no task
            replication_ids = [await calls[0]]
        else:
            replication_ids = await asyncio.gather(*calls)
        failed = []
        for confirmation, replication_id in zip(confirmations, replication_ids, strict=True):
            failed += self._apply_confirmation(confirmation, replication_id)
        return failed

    def _group_confirmations(self, partitions: Sequence[Partition]) -> list[SharedConfirmation]:
        """Group partitions so that one call to the replicas can confirm the log ends of a whole group.

        Partitions can share a call if they need the same number of replicas, and if this process has appended their
        last known record, so that it knows their log ends. Every other partition is a group of its own.
        """
        confirmations = []
        by_replicas: dict[int, list[tuple[Partition, LogEnd | None]]] = {}
        for partition in partitions:
            end = partition.unconfirmed
            replicas = self.count_required_replicas(partition)
            if end is None or end.log_end_offset < partition.log_end_offset:
                confirmations.append(SharedConfirmation(replicas, [(partition, None)]))
            else:
                by_replicas.setdefault(replicas, []).append((partition, end))
        for replicas, members in by_replicas.items():
            confirmations.append(SharedConfirmation(replicas, members))
        return confirmations

    def _apply_confirmation(self, confirmation: SharedConfirmation, replication_id: bytes | None) -> list[Partition]:
        """Move the high watermarks of the partitions that a call has confirmed, and return the others.

        The call was made for the first partition of the group. `replication_id` is that of the master whose replicas
        have confirmed it, or None if the call failed. Replicas receive the writes of a master in order, so the call
        also confirms the log ends that the same master has stored for the other partitions.
        """
        if replication_id is None:
            confirmation.first_partition.unconfirmed = None  # its log may be deleted: ask Redis for its end next time
            return [partition for partition, _ in confirmation.members]
        failed = []
        for index, (partition, end) in enumerate(confirmation.members):
            if end is not None and end.replication_id == replication_id:
                self._accept_confirmed_end(
                    partition, end.log_start_offset, end.leader_epoch, end.log_end_offset, end.written
                )
            elif index == 0:
                pass  # the call itself has read the log end of the first partition, and moved its high watermark
            else:  # another master has stored this log end, so the call does not confirm it
                partition.unconfirmed = None  # ask Redis for its end next time
                failed.append(partition)
        return failed

    def confirm_pending(self, partition: Partition) -> None:
        """Confirm the log end soon, if the high watermark is behind it."""
        if partition.log_end_offset > partition.high_watermark and self.count_required_replicas(partition):
            self.confirm_soon(partition)

    def confirm_soon(self, partition: Partition) -> None:
        """Schedule a partition for the next round in which the replicas of its master confirm log ends.

        This starts the task for that master if none runs. A failed confirmation is repeated while readers wait.
        """
        if self._closed or partition.confirmation_scheduled:
            return
        partition.confirmation_scheduled = True
        address = self._storage.master_of(partition.keys.state)
        self._scheduled.setdefault(address, []).append(partition)
        task = self._round_tasks.get(address)
        if task is None or task.done():
            self._round_tasks[address] = start_own_task(self._run_rounds(address))

    async def _run_rounds(self, address: Address) -> None:
        """Confirm the scheduled partitions of one Redis node, in rounds, until none is left.

        Each round takes a few scripts and one WAIT. A partition that fails is tried again while readers wait for it.
        """
        clock = asyncio.get_running_loop().time
        backoff = Backoff(RETRY_S)
        while address in self._scheduled:
            last_round = self._last_round.get(address, NO_ROUND)
            delay_s = last_round.started_s + last_round.interval_s - clock()
            if delay_s > 0:
                await asyncio.sleep(delay_s)  # more partitions may join this round
            partitions = self._scheduled.pop(address)
            for partition in partitions:
                partition.confirmation_scheduled = False
            partitions = [partition for partition in partitions if not self._is_promised(partition)]
            self._last_round[address] = last_round.next(clock(), self._unconfirmed_appends)
            for postponed in partitions[CONFIRMED_AT_ONCE:]:
                self.confirm_soon(postponed)
            failed = await self._confirm_all(partitions[:CONFIRMED_AT_ONCE])
            retried = [partition for partition in failed if self._notifications.is_awaited(partition.keys.tail)]
            for partition in retried:
                self.confirm_soon(partition)
            if retried:
                await backoff.sleep()
        self._round_tasks.pop(address, None)
