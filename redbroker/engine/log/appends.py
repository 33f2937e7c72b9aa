"""Appends batches to partitions.

All batches that arrive for a partition in one iteration of the event loop share one script call. They share its fixed
cost: reading the state of the partition, checking the replication id, and publishing the new log end. No batch waits
longer than this iteration.

If batches come one after another, there is nothing to share. So after a batch that was the only one from its arrival to
its reply, the next one is sent at once.

Calls are pipelined. During a failover, a call may fail and the next one succeed. The batches of the next one then come
out of order, although their producer sent them in order. They are sent again when all earlier calls have ended:

    713 ─► failed ─────► sent again ─► stored
    714 ─► out of order ─────────────────► sent again ─► stored

If an earlier batch finally fails, later ones get a retriable error and not OUT_OF_ORDER_SEQUENCE_NUMBER. After that
error, librdkafka begins a new epoch and sends again what may be stored already. The same applies for a while after a
worker has stopped, because that worker may still have sent the earlier batch to Redis.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.keys import TransactionKeys
from redbroker.engine.log.partition import NO_WATERMARK, Partition
from redbroker.engine.log.recent import Recent, RecentRecords
from redbroker.engine.scripts import script
from redbroker.wire.records import PRODUCER_AT, Buffer, read_header

if TYPE_CHECKING:
    from redbroker.engine.log.loss_watch import LossWatch
    from redbroker.engine.log.watermark import Watermark
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Argument, PendingReply, Storage
    from redbroker.settings.config import Settings

REPLY_HEAD_FIELDS = 6
"""The number of fields in a reply of append.lua before the results of the batches."""
CALL_BATCHES_MAX = 64
CALL_BYTES_MAX = 4 * 1024 * 1024
PRODUCER_ID = slice(PRODUCER_AT, PRODUCER_AT + 8)
NO_PRODUCER = bytes([255] * 8)
NOTE_TIME = b"note-time"
"""In place of a transaction, this lets append.lua remember when it has appended the batches."""
ALL_STORED = {int}
"""The types of the results if all batches are stored."""
ALL_REJECTED = {bytes}
FAILED_S = 1.0
"""For this long after a call has failed, batches that follow its batches may arrive."""
WORKER_GONE_S = 30.0
"""For this long a client waits for a worker that hangs (request.timeout.ms), before it sends to another one."""
SEQUENCE_ERRORS = frozenset({b"OUT_OF_ORDER_SEQUENCE_NUMBER", b"UNKNOWN_PRODUCER_ID"})
"""The errors of a batch that may only have arrived before its predecessor."""
NOT_STORED = frozenset({ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.NOT_ENOUGH_REPLICAS, ErrorCode.KAFKA_STORAGE_ERROR})
"""With these errors, a producer assumes that the batch was not stored."""

Follower = Callable[[Partition, Buffer, int | None], None]
"""Submits a command directly behind an append, so that both share a round trip. It must not raise.

It gets the partition, the first batch, and the `replicas` of `Storage.run_acked`, or None if the append has used `run`.
Only with the same method does its command go over the same connection.
"""


class Appended(NamedTuple):
    """The result of an append: the first offset of the batch, the log start offset, and its leader epoch."""

    base_offset: int
    log_start_offset: int
    leader_epoch: int
    duplicate: bool
    append_ms: int = -1
    """The timestamp that a broker has given the records, with LogAppendTime."""


class PendingBatches:
    """Batches that a producer has sent one after another, and their results.

    The callback `done` is called with this object when every batch has a result. In the usual case all batches are
    stored, and `offsets` has the first offset of each. In any other case `offsets` is empty. `results` works in both
    cases.
    """

    __slots__ = ("_done", "_missing_results", "_results", "batches", "leader_epoch", "log_start_offset", "offsets")

    def __init__(self, batches: list[Buffer], done: Callable[[PendingBatches], object]) -> None:
        self.batches = batches
        self._done = done
        self._missing_results = len(batches)
        self.offsets: list[int] = []
        self.log_start_offset = -1
        self.leader_epoch = -1
        self._results: list[Any] = []

    def results(self) -> list[Appended | KafkaError]:
        """Return the result of each batch."""
        if self.offsets:
            return [
                Appended(offset, self.log_start_offset, self.leader_epoch, duplicate=False) for offset in self.offsets
            ]
        return self._results

    def first_result(self) -> Appended | KafkaError:
        """Return the result of the first batch."""
        if self.offsets:
            return Appended(self.offsets[0], self.log_start_offset, self.leader_epoch, False)  # no duplicate
        return self.results()[0]

    def set_all_stored(self, offsets: list[int], log_start_offset: int, leader_epoch: int) -> None:
        """Record that all batches are stored, with these first offsets, and call `done`."""
        self.offsets = offsets
        self.log_start_offset = log_start_offset
        self.leader_epoch = leader_epoch
        self._missing_results = 0
        self._call_done()

    def set_result(self, index: int, result: Appended | KafkaError) -> None:
        """Set the result of one batch, unless it has one already. Call the `done` callback once all have one."""
        if not self._results:
            self._results = [None] * len(self.batches)
        if self._results[index] is None:
            self._results[index] = result
            self._missing_results -= 1
            if not self._missing_results:
                self._call_done()

    def fail(self, error: KafkaError) -> None:
        """End all batches that have no result yet with this error."""
        if not self._missing_results:
            return
        for index in range(len(self.batches)):
            self.set_result(index, error)

    def single_batch(self, index: int) -> PendingBatches:
        """Return a new group with only the batch at `index`, so that it can be sent again.

        When the new group has its result, that result is also set for the batch in this group.
        """
        return PendingBatches([self.batches[index]], lambda retried: self.set_result(index, retried.first_result()))

    def _call_done(self) -> None:
        """Call the `done` callback. An exception from it goes to the exception handler of the event loop."""
        try:
            self._done(self)
        except Exception as error:  # it must not affect the batches of others
            context = {"message": "An error after an append", "exception": error}
            asyncio.get_running_loop().call_exception_handler(context)


class AppendCall:
    """Batches that share one script call.

    `copies` is how many copies of the log must have them, or 0 if the producer waits only for the master. With `once`,
    the call is never sent twice. `transaction` is the argument of append.lua for batches in a transaction,
    `NOTE_TIME`, or empty.
    """

    __slots__ = ("batches", "copies", "groups", "once", "partition", "sent_s", "timeout_ms", "transaction")

    def __init__(
        self,
        partition: Partition,
        copies: int,
        once: bool,
        transaction: bytes,
        groups: list[PendingBatches],
        timeout_ms: int,
    ) -> None:
        self.partition = partition
        self.copies = copies
        self.once = once
        self.timeout_ms = timeout_ms
        self.transaction = transaction
        self.groups = groups
        self.batches: list[Buffer] = []  # of all groups
        for group in groups:
            self.batches += group.batches
        self.sent_s = 0.0  # when the call was first sent; 0.0 before that

    def with_groups(self, groups: list[PendingBatches]) -> AppendCall:
        """Return a copy of this call that has other batches."""
        call = AppendCall(self.partition, self.copies, self.once, self.transaction, groups, self.timeout_ms)
        call.sent_s = self.sent_s
        return call

    def split(self) -> Iterator[AppendCall]:
        """Yield calls that are not too large for one script. A group of batches is never split."""
        if len(self.batches) <= CALL_BATCHES_MAX and sum(map(len, self.batches)) <= CALL_BYTES_MAX:
            yield self
            return
        groups: list[PendingBatches] = []
        batch_count = 0
        nbytes = 0
        for group in self.groups:
            group_bytes = sum(map(len, group.batches))
            too_many = batch_count + len(group.batches) > CALL_BATCHES_MAX
            too_large = nbytes + group_bytes > CALL_BYTES_MAX
            if groups and (too_many or too_large):
                yield self.with_groups(groups)
                groups = []
                batch_count = 0
                nbytes = 0
            groups.append(group)
            batch_count += len(group.batches)
            nbytes += group_bytes
        yield self.with_groups(groups)

    def fail(self, error: KafkaError) -> None:
        """End all batches that have no result yet with this error."""
        for group in self.groups:
            group.fail(error)


class Opening:
    """A partition whose log is being created, and the calls that wait for it."""

    __slots__ = ("idle", "queued", "rejected", "task")

    def __init__(self) -> None:
        self.rejected: list[AppendCall] = []  # sent before the log existed
        self.queued: list[AppendCall] = []  # not sent yet
        self.idle = asyncio.Event()  # no call is pending
        self.task: asyncio.Task[None] | None = None


class Appends:
    """Collects the batches of one iteration of the event loop, sends them, and returns each its own result."""

    def __init__(
        self,
        storage: Storage,
        watermark: Watermark,
        loss_watch: LossWatch,
        reopen: Callable[[Partition], Awaitable[None]],
        settings: Settings,
        durability_advice: Callable[[Topic, int], str],
    ) -> None:
        self._storage = storage
        self._watermark = watermark
        self._loss_watch = loss_watch
        self._reopen = reopen
        self._settings = settings
        self._waiting_copies_min = 1 if storage.keeps_in_sync else 2
        """A call that needs at least this many copies waits for replicas."""
        self._worker_gone_until_s = 0.0
        self._script = script("append")
        self._collected: dict[tuple[Partition, int, bool, bytes], AppendCall] = {}
        self._pending_call_count = 0  # of all partitions
        self._submit_count = 0  # since no call was pending or collected
        self._is_quiet = False  # whether the last batches were alone, and have their results
        self._opening: dict[Partition, Opening] = {}
        self._out_of_order: dict[Partition, dict[int, AppendCall]] = {}  # to be sent again, by call number
        self._loop = asyncio.get_running_loop()
        self._clock = self._loop.time
        self.recent: RecentRecords | None = None
        """Where to keep stored batches for consumers."""
        self.followers: dict[str, Follower] = {}
        self._durability_advice = durability_advice

    def submit(
        self, partition: Partition, group: PendingBatches, copies: int, timeout_ms: int, transaction: bytes = b""
    ) -> None:
        """Append batches in the next iteration of the event loop, or at once if they will probably stay alone.

        `copies` is how many copies of the log must have the batches, or 0 to wait only for the master.

        Either all batches of the group have a producer id, or none has. Batches without one are sent to Redis only
        once, because a duplicate could not be detected.

        `_is_quiet` says that the previous group was the only one from its arrival to its reply. `transaction` is the
        argument of append.lua for batches in a transaction, `NOTE_TIME`, or empty.
        """
        once = group.batches[0][PRODUCER_ID] == NO_PRODUCER
        self._submit_count += 1
        if self._is_quiet:
            self._is_quiet = False
            if not transaction:  # its batches share a write with its other commands
                self._send(AppendCall(partition, copies, once, transaction, [group], timeout_ms), is_alone=True)
                return
        if not self._collected:
            self._loop.call_soon(self._flush)
        # All batches of a producer have the same key, which keeps their order.
        key = (partition, copies, once, transaction)
        call = self._collected.get(key)
        if call is None:
            self._collected[key] = AppendCall(partition, copies, once, transaction, [group], timeout_ms)
            return
        call.groups.append(group)
        call.batches += group.batches
        if timeout_ms > call.timeout_ms:
            call.timeout_ms = timeout_ms

    async def append_due(self, partition: Partition, copies: int, timeout_ms: int, held: bytes | None) -> int:
        """Append the delayed records that are due, and return their number. Raises KafkaError.

        `held` is the key with the unfinished records of the caller's share group, if it has one. The script postpones a
        record whose predecessor with the same unique key is still among them.
        """
        keys = partition.keys
        unused_outcome_key = keys.state  # the script finds its keys by position
        script_keys: tuple[bytes, ...] = (
            *partition.append_keys,
            *keys.transactional,
            keys.stable,
            unused_outcome_key,
            keys.delayed,
            keys.delayed_batches,
            keys.unique,
        )
        if held is not None:
            script_keys = (*script_keys, held)
        args = self._build_arguments(partition, copies, any_sequence=False, transaction=b"")
        reply, acked = await self._storage.run_acked(
            self._script, script_keys, args, replicas=copies - 1, timeout_ms=timeout_ms
        )
        appended_count = len(reply) - REPLY_HEAD_FIELDS
        if appended_count > 0:
            self._watermark.handle_append(partition, reply, acked)
        return appended_count

    def note_failure(self, partition: Partition) -> None:
        """Remember that an append to this partition has failed just now.

        Batches that follow the failed ones may still arrive. They then get a retriable error instead of a sequence
        error.
        """
        partition.last_failure = (partition.append_calls, self._clock())

    def note_worker_gone(self) -> None:
        """Note that another worker has stopped or hangs, perhaps before this worker started.

        A producer may have sent its earlier batches to that worker, and they may still reach Redis after the later ones
        that it sends to this worker. So for `WORKER_GONE_S`, sequence errors are returned as retriable errors.
        """
        self._worker_gone_until_s = self._clock() + WORKER_GONE_S

    async def close(self) -> None:
        """Fail all appends that wait in this process. Those that were sent to Redis end when the storage closes."""
        await cancel_and_wait(*(opening.task for opening in self._opening.values()))
        for calls in self._out_of_order.values():
            for call in calls.values():
                call.fail(build_closed_error())
        self._out_of_order.clear()

    def _build_keys(self, call: AppendCall) -> tuple[bytes, ...]:
        """Return the keys that append.lua needs for this call."""
        keys = call.partition.keys
        script_keys: tuple[bytes, ...] = call.partition.append_keys
        if call.transaction and call.transaction != NOTE_TIME:
            script_keys = (*script_keys, *keys.transactional, keys.stable)
            step, _, transactional_id = call.transaction.split(b" ", 2)
            # "commit:<token>" or "abort:<token>": the script writes this marker only if the outcome of the transaction
            # is stored, so it needs the key of the transaction, too.
            if b":" in step:
                outcome_key = TransactionKeys(self._settings.key_prefix, transactional_id.decode()).transaction
                script_keys = (*script_keys, outcome_key)
        return script_keys

    def _build_arguments(
        self, partition: Partition, copies: int, *, any_sequence: bool, transaction: bytes
    ) -> list[Argument]:
        """Return the arguments of append.lua that come before the batches.

        If this process knows a high watermark that Redis has not stored yet, it is included, and later calls do not
        include it again. With `any_sequence`, a producer that the partition does not know may begin with any sequence
        number.
        """
        replicas = self._watermark.count_required_replicas(partition)
        watermark_epoch, watermark = partition.take_unstored_watermark() if replicas else NO_WATERMARK
        non_replicas = self._storage.non_replicas(partition.slot) if copies > 1 else b""
        producer_expiration_s = self._settings.producer_id_expiration_ms // 1000
        return [
            partition.topic.hex,
            copies,
            non_replicas,
            producer_expiration_s,
            self._settings.producers_max,
            replicas,
            watermark_epoch,
            watermark,
            1 if any_sequence else 0,
            transaction,
        ]

    def _flush(self) -> None:
        """Send all batches that were collected in the last iteration of the event loop."""
        collected = self._collected
        self._collected = {}
        for calls in collected.values():
            for call in calls.split():
                self._send(call)
        for slot in {call.partition.slot for call in collected.values()}:
            self._storage.flush(slot)

    def _send(
        self, call: AppendCall, *, is_alone: bool = False, opened: bool = False, retried_number: int | None = None
    ) -> None:
        """Send a call to Redis, or queue it while the log of its partition is being created.

        `is_alone` is True if no other call is expected in this iteration of the event loop.
        `opened` is True if the call was queued while the log was being created, and is sent now.

        Each call to a partition gets a number. `retried_number` is set if Redis has rejected these batches as out of
        order: they are sent again under the number of their first call, which is still pending.
        """
        partition = call.partition
        is_retry = retried_number is not None
        has_waited = opened or is_retry
        if not has_waited and partition in self._opening:
            self._opening[partition].queued.append(call)
            return
        if not call.sent_s:
            call.sent_s = self._clock()
        # A producer that Redis does not know may begin with any sequence, but only if no earlier batch can follow.
        is_oldest = is_retry or not partition.pending_calls
        any_sequence = is_oldest and not self._may_follow_failed(call, retried_number)
        if retried_number is None:
            partition.append_calls += 1
            call_number = partition.append_calls
            partition.pending_calls.add(call_number)
            self._pending_call_count += 1
        else:
            call_number = retried_number
        args = self._build_arguments(partition, call.copies, any_sequence=any_sequence, transaction=call.transaction)
        keys = self._build_keys(call) if call.transaction else partition.append_keys
        args += call.batches
        # In both cases no earlier call is pending, so sending the batches again would not cure a sequence error.
        is_final = any_sequence or is_retry
        handle_reply = partial(self._handle_reply, call, call_number, is_final, has_waited)
        # A function that submits another command directly behind this append, so that both share a round trip.
        follower = self.followers.pop(partition.topic.name, None) if self.followers else None
        replicas = None
        if call.copies >= self._waiting_copies_min:
            replicas = call.copies - 1
            reply = self._storage.run_acked(
                self._script, keys, args, replicas=replicas, timeout_ms=call.timeout_ms, once=call.once
            )
            reply.add_done_callback(handle_reply)
        elif is_alone:
            is_followed = follower is not None
            self._storage.run(self._script, keys, args, once=call.once, on_done=handle_reply, is_followed=is_followed)
        else:
            reply = self._storage.run(self._script, keys, args, once=call.once)
            reply.add_done_callback(handle_reply)
        if follower is not None:
            follower(partition, call.batches[0], replicas)
            if is_alone:
                self._storage.flush(partition.slot)

    def _handle_reply(
        self, call: AppendCall, call_number: int, is_final: bool, has_waited: bool, reply: PendingReply
    ) -> None:
        """Set the results of the batches of a call that has ended, or prepare to send them again.

        With `is_final`, batches that are out of order fail instead of being sent again. `has_waited` is True for a
        retry, and for a call that has waited for the creation of the log. If such a call finds the log missing, it
        fails. Any other call creates the log and is sent again.
        """
        partition = call.partition
        error = None if reply.cancelled() else reply.exception()
        if isinstance(error, KafkaError):
            if error.code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION and not has_waited:
                self._retry_after_creating_log(call)
            else:
                self.note_failure(partition)
                call.fail(self._explain_error(partition, error, may_have_run=reply.may_have_run))
        elif error is not None or reply.cancelled():
            self.note_failure(partition)
            call.fail(KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR, f"The append failed: {error!r}."))
        else:
            if call.copies >= self._waiting_copies_min:
                script_reply, acked = reply.result()
            else:
                script_reply = reply.result()
                acked = 0
            out_of_order = self._set_results(call, call_number, script_reply, acked, is_final)
            if out_of_order and partition in self._opening:
                self._opening[partition].rejected.append(call.with_groups(out_of_order))
            elif out_of_order:
                self._out_of_order.setdefault(partition, {})[call_number] = call.with_groups(out_of_order)
                self._resend_out_of_order(partition)
                return  # the call stays pending until its retry has ended
        self._finish_call(partition, call_number)

    def _finish_call(self, partition: Partition, call_number: int) -> None:
        """Remove a call from the pending calls of its partition, and start the work that had to wait for it.

        That is the retry of batches that came out of order. After the last pending call, it is also the confirmation of
        the log end by replicas, and the calls that were queued while the log was being created.
        """
        partition.pending_calls.discard(call_number)
        self._pending_call_count -= 1
        if not self._pending_call_count and not self._collected:
            # Nothing is under way now. If only one group came since that was last so, the next one is sent at once.
            self._is_quiet = self._submit_count == 1
            self._submit_count = 0
        if partition in self._out_of_order:
            self._resend_out_of_order(partition)
        if not partition.pending_calls:
            if partition.log_end_offset > partition.high_watermark:
                self._watermark.confirm_pending(partition)
            if partition in self._opening:
                self._opening[partition].idle.set()

    def _explain_error(self, partition: Partition, error: KafkaError, *, may_have_run: bool) -> KafkaError:
        """Return the error of a failed call as the producer must see it.

        If an earlier attempt `may_have_run` in Redis, the error must not claim that the batch was not stored.
        """
        is_refused_by_redis = "NOREPLICAS" in error.message  # for its min-replicas-to-write, which no topic can change
        if error.code is ErrorCode.NOT_ENOUGH_REPLICAS and not is_refused_by_redis:
            error = KafkaError(error.code, error.message + self._durability_advice(partition.topic, partition.slot))
        if error.code in NOT_STORED and may_have_run:
            message = f"{error.message.rstrip('.')}. An earlier attempt may have stored the batch."
            error = KafkaError(ErrorCode.REQUEST_TIMED_OUT, message)
        return error

    def _may_follow_failed(self, call: AppendCall, call_number: int | None) -> bool:
        """Return whether a batch of this call may be the successor of a batch that has failed.

        This is the case if the call was sent before the last failure of the partition, within `FAILED_S` after it, or
        soon after another worker has stopped. The time of sending counts and not that of the reply, which may be late
        because Redis was unreachable. `call_number` is None if the call has no number yet.
        """
        if call.sent_s < self._worker_gone_until_s:
            return True
        newest_call_at_failure, failed_s = call.partition.last_failure
        if not newest_call_at_failure:  # no call has failed so far
            return False
        sent_before_failure = call_number is not None and call_number <= newest_call_at_failure
        return sent_before_failure or call.sent_s - failed_s < FAILED_S

    def _set_results(
        self, call: AppendCall, call_number: int, reply: list[Any], acked: int, is_final: bool
    ) -> list[PendingBatches]:
        """Set the results of a call's batches from the reply of append.lua, and return those that must be sent again.

        These are the batches that came out of order, unless the reply `is_final`. `acked` is the number of replicas
        that have confirmed the write: if they are too few, all batches fail.
        """
        partition = call.partition
        # A result is the first offset of a batch, a list with that offset for a duplicate, or the name of an error.
        results = reply[REPLY_HEAD_FIELDS:]
        log_start_offset, epoch, end_offset = reply[:3]
        result_types = set(map(type, results))
        # If no batch was stored, the WAIT after the script has covered an older write, and `acked` means nothing.
        wrote = result_types != ALL_REJECTED
        self._watermark.handle_append(partition, reply, acked if wrote else 0)
        if epoch != partition.leader_epoch:
            partition.subscription = 0  # marks the cached state as outdated, so the next read asks Redis
        if wrote and acked + 1 < call.copies:
            error = self._build_too_few_copies_error(call, acked)
            self.note_failure(partition)  # after a failover, the next batches may come without this one
            call.fail(error)
            return []
        if wrote:
            self._loss_watch.note_end(partition, epoch, log_start_offset, end_offset)
        if result_types != ALL_STORED:
            return self._set_mixed_results(call, call_number, reply, is_final)
        start = 0
        for group in call.groups:
            end = start + len(group.batches)
            group.set_all_stored(results[start:end], log_start_offset, epoch)
            start = end
        self._keep_recent(partition, epoch, results[0], call.batches)  # last, so that it does not delay the responses
        return []

    def _set_mixed_results(
        self, call: AppendCall, call_number: int, reply: list[Any], is_final: bool
    ) -> list[PendingBatches]:
        """Set the results of a call that has duplicates or rejected batches. Return those that must be sent again."""
        log_start_offset, epoch = reply[:2]
        results = iter(reply[REPLY_HEAD_FIELDS:])
        out_of_order: list[PendingBatches] = []
        for group in call.groups:
            for index, batch in enumerate(group.batches):
                result = next(results)
                if isinstance(result, int):
                    self._keep_recent(call.partition, epoch, result, [batch])
                    group.set_result(index, Appended(result, log_start_offset, epoch, duplicate=False))
                elif isinstance(result, list):
                    group.set_result(index, Appended(result[0], log_start_offset, epoch, duplicate=True))
                elif not is_final and result in SEQUENCE_ERRORS:
                    out_of_order.append(group.single_batch(index))
                else:
                    group.set_result(index, self._handle_rejection(call, call_number, batch, result))
        return out_of_order

    def _build_too_few_copies_error(self, call: AppendCall, acked: int) -> KafkaError:
        """Return the error for batches that the master has stored, but only `acked` replicas have confirmed."""
        copies = "Not all copies in sync" if self._storage.keeps_in_sync else f"{acked + 1} of {call.copies} copies"
        message = f"{copies} had the batch in time (min.insync.replicas: {call.copies})"
        message += self._durability_advice(call.partition.topic, call.partition.slot) or "."
        return KafkaError(ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, message)

    def _keep_recent(self, partition: Partition, epoch: int, base_offset: int, batches: list[Buffer]) -> None:
        """Keep stored batches in memory for consumers, if this process does that. Only a worker does."""
        if self.recent is None:
            return
        if partition.recent is None:
            partition.recent = Recent()
        self.recent.add(partition.recent, epoch, base_offset, batches)

    def _handle_rejection(self, call: AppendCall, call_number: int, batch: Buffer, error_name: bytes) -> KafkaError:
        """Return the error for a batch that the script has rejected with `error_name`.

        If the batch before it may have failed, the error is a retriable one, so that the producer sends both again.

        So is UNKNOWN_PRODUCER_ID: the script returns it only if the call has not allowed a new producer to begin with
        any sequence, because an earlier batch could still follow.
        """
        partition = call.partition
        follows_failed = error_name in SEQUENCE_ERRORS and self._may_follow_failed(call, call_number)
        if error_name == b"UNKNOWN_PRODUCER_ID" or follows_failed:
            if self._clock() - call.sent_s > FAILED_S:
                # The reply is late, and the producer has sent more batches meanwhile. They get this error, too.
                self.note_failure(partition)
            message = f"{partition.name}: the batch before this one has failed; send both again, in order."
            return KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, message)
        header = read_header(batch)
        return KafkaError(
            ErrorCode[error_name.decode()],
            f"{partition.name}: producer {header.producer_id} epoch {header.producer_epoch}"
            f" sent sequence {header.base_sequence}.",
        )

    def _resend_out_of_order(self, partition: Partition) -> None:
        """Send the batches of the oldest pending call again, if they came out of order.

        Only the oldest call is retried, because a batch can be stored only after all earlier calls have ended.
        """
        calls = self._out_of_order[partition]
        oldest = min(partition.pending_calls)
        call = calls.pop(oldest, None)
        if not calls:
            del self._out_of_order[partition]
        if call is not None:
            self._send(call, retried_number=oldest)

    def _retry_after_creating_log(self, call: AppendCall) -> None:
        """Begin to create the missing log of a partition in a task, which then sends the call again.

        A log is missing if, for example, the process that created the topic failed before it had created all logs.

        Other appends to the partition are queued until no earlier call is pending, so that they keep their order. This
        matters because a new producer may begin with any sequence: if its second batch were stored first, its first one
        could never be stored.
        """
        partition = call.partition
        opening = self._opening.get(partition)
        if opening is None:
            opening = Opening()
            self._opening[partition] = opening
            opening.task = start_own_task(self._create_log(partition, opening))
        opening.rejected.append(call)

    async def _create_log(self, partition: Partition, opening: Opening) -> None:
        """Create the log of a partition, wait for its pending calls, and send the calls that have waited.

        If the log cannot be created, or this task is cancelled before that, the waiting calls fail.
        """
        # This error remains if the task is cancelled before the log exists.
        failure: KafkaError | None = build_closed_error()
        try:
            try:
                await self._reopen(partition)
                failure = None
            except KafkaError as error:
                failure = error
                self.note_failure(partition)
            if partition.pending_calls:
                await opening.idle.wait()
        finally:
            del self._opening[partition]
            for call in (*opening.rejected, *opening.queued):
                if failure is None:
                    self._send(call, opened=True)
                else:
                    call.fail(failure)


def build_closed_error() -> KafkaError:
    """Return the error of an append that was not sent before the process stopped."""
    return KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "The storage was closed.")
