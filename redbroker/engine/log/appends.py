"""Appends batches to partitions.

All batches that arrive for a partition in one iteration of the event loop share one script call. They share its fixed
cost: reading the state of the partition, checking the replication id, and announcing the new log end. No batch waits
longer than this iteration.

Calls are pipelined. During a failover, a call may fail and the next one succeed. The batches of the next one then come
out of order, although their producer sent them in order. They are sent again when all earlier calls have ended:

    713 ─► failed ─────► sent again ─► stored
    714 ─► out of order ─────────────────► sent again ─► stored

If an earlier batch finally fails, later ones get a retriable error and not OUT_OF_ORDER_SEQUENCE_NUMBER. After that
error, librdkafka begins a new epoch and sends again what may be stored already. The same applies for a while after a
worker has stopped, because that worker may still have sent the earlier batch to Redis.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.background import stop
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.keys import TransactionKeys
from redbroker.engine.log.partition import NO_WATERMARK, Partition
from redbroker.engine.log.recent import Recent, RecentRecords
from redbroker.engine.scripts import script
from redbroker.wire.records import PRODUCER_AT, Buffer, read_header

if TYPE_CHECKING:
    from redbroker.engine.log.watermark import Watermark
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Argument, PendingReply, Storage
    from redbroker.settings.config import Settings

REPLY_HEAD = 5
"""The fields in a reply of append.lua before the results."""
CALL_BATCHES_MAX = 64
CALL_BYTES_MAX = 4 * 1024 * 1024
PRODUCER_ID = slice(PRODUCER_AT, PRODUCER_AT + 8)
NO_PRODUCER = bytes([255] * 8)
ALL_STORED = {int}
"""The types of the results if all batches are stored."""
FAILED_S = 1.0
"""For this long after a call has failed, batches that follow its batches may arrive."""
WORKER_GONE_S = 30.0
"""For this long a client waits for a worker that hangs (request.timeout.ms), before it sends to another one."""
SEQUENCE_ERRORS = frozenset({b"OUT_OF_ORDER_SEQUENCE_NUMBER", b"UNKNOWN_PRODUCER_ID"})
"""The errors of a batch that may only have arrived before its predecessor."""
NOT_STORED = frozenset({ErrorCode.NOT_LEADER_OR_FOLLOWER, ErrorCode.NOT_ENOUGH_REPLICAS, ErrorCode.KAFKA_STORAGE_ERROR})
"""With these errors, a producer assumes that the batch was not stored."""


class Appended(NamedTuple):
    """The result of an append: the first offset of the batch, the log start offset, and its leader epoch."""

    base_offset: int
    log_start_offset: int
    leader_epoch: int
    duplicate: bool
    append_ms: int = -1
    """The timestamp that a broker has given the records, with LogAppendTime."""


class PendingBatches:
    """Batches that a producer has sent one after another, and their results. `done` gets this object at the end.

    Usually all are stored, and `offsets` has their first offsets. Otherwise `offsets` is empty: see `results`.
    """

    __slots__ = ("_done", "_left", "_results", "batches", "leader_epoch", "log_start_offset", "offsets")

    def __init__(self, batches: list[Buffer], done: Callable[[PendingBatches], object]) -> None:
        self.batches = batches
        self._done = done
        self._left = len(batches)
        self.offsets: list[int] = []
        self.log_start_offset = -1
        self.leader_epoch = -1
        self._results: list[Any] = []

    def results(self) -> list[Appended | KafkaError]:
        """The result of each batch."""
        if self.offsets:
            return [Appended(offset, self.log_start_offset, self.leader_epoch, False) for offset in self.offsets]
        return self._results

    def stored(self, offsets: list[int], log_start_offset: int, leader_epoch: int) -> None:
        """All batches are stored."""
        self.offsets = offsets
        self.log_start_offset = log_start_offset
        self.leader_epoch = leader_epoch
        self._left = 0
        self._end()

    def set_result(self, place: int, result: Appended | KafkaError) -> None:
        """Set the result of one batch."""
        self._results = self._results or [None] * len(self.batches)
        if self._results[place] is None:
            self._results[place] = result
            self._left -= 1
            if not self._left:
                self._end()

    def fail(self, error: KafkaError) -> None:
        """End all batches that have no result yet with this error."""
        for place in range(len(self.batches)) if self._left else ():
            self.set_result(place, error)

    def part(self, place: int) -> PendingBatches:
        """One batch, to be sent again."""
        return PendingBatches([self.batches[place]], lambda part: self.set_result(place, part.results()[0]))

    def _end(self) -> None:
        try:
            self._done(self)
        except Exception as error:  # it must not affect the batches of others
            what = {"message": "An error after an append", "exception": error}
            asyncio.get_running_loop().call_exception_handler(what)


class AppendCall:
    """Batches that share one script call. `once`: never send it twice. `transaction`: see `Append`."""

    __slots__ = ("copies", "count", "groups", "nbytes", "once", "partition", "sent_s", "timeout_ms", "transaction")

    def __init__(self, partition: Partition, copies: int, once: bool, transaction: bytes, timeout_ms: int = 0) -> None:
        self.partition = partition
        self.copies = copies
        self.once = once
        self.timeout_ms = timeout_ms
        self.transaction = transaction
        self.groups: list[PendingBatches] = []
        # of all batches
        self.count = 0
        self.nbytes = 0
        self.sent_s = 0.0  # first

    def add(self, group: PendingBatches) -> None:
        """Add batches at the end."""
        self.groups.append(group)
        self.count += len(group.batches)
        self.nbytes += sum(map(len, group.batches))

    def of(self, groups: list[PendingBatches]) -> AppendCall:
        """A call like this one with other batches."""
        call = AppendCall(self.partition, self.copies, self.once, self.transaction, self.timeout_ms)
        call.sent_s = self.sent_s
        for group in groups:
            call.add(group)
        return call

    def split(self) -> Iterator[AppendCall]:
        """Calls that are not too large for one script."""
        if self.count <= CALL_BATCHES_MAX and self.nbytes <= CALL_BYTES_MAX:
            yield self
            return
        part = self.of([])
        for group in self.groups:
            nbytes = sum(map(len, group.batches))
            if part.groups and (
                part.count + len(group.batches) > CALL_BATCHES_MAX or part.nbytes + nbytes > CALL_BYTES_MAX
            ):
                yield part
                part = self.of([])
            part.add(group)
        yield part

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
        reopen: Callable[[Partition], Awaitable[None]],
        settings: Settings,
        choice: Callable[[Topic, int], str],
    ) -> None:
        self._storage = storage
        self._watermark = watermark
        self._reopen = reopen
        self._settings = settings
        self._copies_acked = 1 if storage.keeps_in_sync else 2
        """From so many copies on, a call waits for replicas."""
        self._worker_gone_until_s = 0.0
        self._script = script("append")
        self._collected: dict[tuple[Partition, int, bool, bytes], AppendCall] = {}
        self._opening: dict[Partition, Opening] = {}
        self._early: dict[Partition, dict[int, AppendCall]] = {}  # by call number: batches that came out of order
        self._loop = asyncio.get_running_loop()
        self._clock = self._loop.time
        self.recent: RecentRecords | None = None
        """Where to keep stored batches for consumers."""
        self._choice = choice

    def submit(
        self, partition: Partition, group: PendingBatches, copies: int, timeout_ms: int, transaction: bytes = b""
    ) -> None:
        """Append batches. All have a producer id, or none has.

        Without one, they are sent to Redis only once, because a duplicate could not be detected.
        """
        if not self._collected:
            self._loop.call_soon(self._flush)
        # One key per producer keeps its order.
        key = (partition, copies, group.batches[0][PRODUCER_ID] == NO_PRODUCER, transaction)
        call = self._collected.get(key)
        if call is None:
            call = self._collected[key] = AppendCall(*key)
        call.add(group)
        if timeout_ms > call.timeout_ms:
            call.timeout_ms = timeout_ms

    async def append_due(self, partition: Partition, copies: int, timeout_ms: int) -> int:
        """Append the records of `delayed` that are due, and return their number. Raises KafkaError."""
        keys = partition.keys
        replicas = self._watermark.replicas(partition)
        watermark = partition.unstored_watermark() if replicas else NO_WATERMARK
        others = self._storage.non_replicas(partition.slot) if copies > 1 else b""
        reply, acked = await self._storage.run_acked(
            self._script,
            (
                keys.log,
                keys.state,
                keys.epochs,
                keys.producers,
                keys.times,
                keys.tail,
                *keys.transactional,
                keys.stable,
                keys.state,
                keys.delayed,
                keys.delayed_batches,
                keys.unique,
            ),  # `state` fills the place of `outcome`
            (partition.topic.hex, copies, others, *self._limits(), replicas, *watermark, 0, b""),
            replicas=copies - 1,
            timeout_ms=timeout_ms,
        )
        if len(reply) > REPLY_HEAD:
            self._watermark.appended(partition, reply, acked)
        return len(reply) - REPLY_HEAD

    def failed(self, partition: Partition) -> None:
        """An append to this partition has failed: batches that follow it may arrive now."""
        partition.last_failure = (partition.append_calls, self._clock())

    def worker_gone(self) -> None:
        """A worker has stopped or hangs, perhaps before this one started: it may still have sent earlier batches."""
        self._worker_gone_until_s = self._clock() + WORKER_GONE_S

    async def close(self) -> None:
        """End all appends that were not sent. The storage ends the others."""
        await stop(*(opening.task for opening in self._opening.values()))
        for calls in self._early.values():
            for call in calls.values():
                call.fail(closed())
        self._early.clear()

    def _limits(self) -> tuple[int, int]:
        """For how many seconds a partition remembers a producer, and how many of them."""
        return self._settings.producer_id_expiration_ms // 1000, self._settings.producers_max

    def _flush(self) -> None:
        collected = self._collected
        self._collected = {}
        for calls in collected.values():
            for call in calls.split():
                self._send(call)
        for slot in {call.partition.slot for call in collected.values()}:
            self._storage.flush(slot)

    def _send(self, call: AppendCall, *, opened: bool = False, early: int = 0) -> None:
        """Send a call, or send it again: after its log was `opened`, or as the `early` call of this number."""
        partition = call.partition
        copies = call.copies
        again = opened or early > 0
        if not again and partition in self._opening:
            self._opening[partition].queued.append(call)
            return
        # A producer that Redis does not know may begin with any sequence, but only if no earlier batch can follow.
        call.sent_s = call.sent_s or self._clock()
        alone = not self._may_follow_failed(call, early) and (early > 0 or not partition.pending_calls)
        number = early
        if not number:
            number = partition.append_calls = partition.append_calls + 1
            partition.pending_calls.add(number)
        keys = partition.keys
        replicas = self._watermark.replicas(partition)
        watermark = partition.unstored_watermark() if replicas else NO_WATERMARK
        others = self._storage.non_replicas(partition.slot) if copies > 1 else b""
        names: tuple[bytes, ...] = (keys.log, keys.state, keys.epochs, keys.producers, keys.times, keys.tail)
        if call.transaction:
            names = (*names, *keys.transactional, keys.stable)
            step, _, name = call.transaction.split(b" ", 2)
            if b":" in step:  # a marker that is sent together with its outcome
                names = (*names, TransactionKeys(self._settings.key_prefix, name.decode()).transaction)
        args: list[Argument] = [partition.topic.hex, copies, others, *self._limits(), replicas, *watermark]
        args += (int(alone), call.transaction)
        for group in call.groups:
            args += group.batches
        if copies >= self._copies_acked:
            reply = self._storage.run_acked(
                self._script, names, args, replicas=copies - 1, timeout_ms=call.timeout_ms, once=call.once
            )
        else:
            reply = self._storage.run(self._script, names, args, once=call.once)
        reply.add_done_callback(partial(self._ended, call, number, alone or early > 0, again))

    def _ended(self, call: AppendCall, number: int, final: bool, again: bool, reply: PendingReply) -> None:
        """A call has ended: set the results of its batches, or prepare to send them again."""
        partition = call.partition
        error = None if reply.cancelled() else reply.exception()
        if isinstance(error, KafkaError):
            if error.code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION and not again:
                self._open(call)
            else:
                self.failed(partition)
                if error.code is ErrorCode.NOT_ENOUGH_REPLICAS and "min.insync.replicas" in error.message:
                    error = KafkaError(error.code, error.message + self._choice(partition.topic, partition.slot))
                if error.code in NOT_STORED and reply.may_have_run:
                    unknown = f"{error.message.rstrip('.')}. An earlier attempt may have stored the batch."
                    error = KafkaError(ErrorCode.REQUEST_TIMED_OUT, unknown)
                call.fail(error)
        elif error is not None or reply.cancelled():
            self.failed(partition)
            call.fail(KafkaError(ErrorCode.UNKNOWN_SERVER_ERROR, f"The append failed: {error!r}."))
        else:
            result, acked = reply.result() if call.copies >= self._copies_acked else (reply.result(), 0)
            early = self._set_results(call, number, result, acked, final)
            if early and partition in self._opening:
                self._opening[partition].rejected.append(call.of(early))
            elif early:
                self._early.setdefault(partition, {})[number] = call.of(early)
                self._send_early(partition)
                return
        partition.pending_calls.discard(number)
        if partition in self._early:
            self._send_early(partition)
        if not partition.pending_calls:
            if partition.log_end_offset > partition.high_watermark:
                self._watermark.confirm_pending(partition)
            if partition in self._opening:
                self._opening[partition].idle.set()

    def _may_follow_failed(self, call: AppendCall, number: int) -> bool:
        """Whether a batch of a call, which has this number or none yet, may follow one that has failed.

        What counts is when it was sent: the reply may be late because Redis was unreachable.
        """
        newest, failed_s = call.partition.last_failure
        if not newest and not self._worker_gone_until_s:
            return False
        sent_s = call.sent_s
        return (
            0 < number <= newest or (newest > 0 and sent_s - failed_s < FAILED_S) or sent_s < self._worker_gone_until_s
        )

    def _set_results(
        self, call: AppendCall, number: int, reply: list[Any], acked: int, final: bool
    ) -> list[PendingBatches]:
        """Set the results of a call's batches. Returns those that came out of order, unless the reply is `final`."""
        partition = call.partition
        log_start_offset, epoch, _, _, _, *results = reply
        # If no batch was stored, the WAIT after the script has covered an older write, and `acked` means nothing.
        wrote = not all(isinstance(result, bytes) for result in results)
        self._watermark.appended(partition, reply, acked if wrote else 0)
        if epoch != partition.leader_epoch:
            partition.subscription = 0  # the next read must ask Redis
        if wrote and acked + 1 < call.copies:
            had = "Not all copies in sync" if self._storage.keeps_in_sync else f"{acked + 1} of {call.copies} copies"
            few = f"{had} had the batch in time (min.insync.replicas: {call.copies})"
            few += self._choice(partition.topic, partition.slot) or "."
            self.failed(partition)  # after a failover, the next batches may come without this one
            call.fail(KafkaError(ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, few))
            return []
        early: list[PendingBatches] = []
        all_stored = set(map(type, results)) == ALL_STORED
        begin = 0
        for group in call.groups:
            found = results[begin : begin + len(group.batches)]
            begin += len(found)
            if all_stored:
                group.stored(found, log_start_offset, epoch)
                continue
            for place, (batch, result) in enumerate(zip(group.batches, found, strict=True)):
                if isinstance(result, int):
                    self._keep(partition, epoch, result, [batch])
                    group.set_result(place, Appended(result, log_start_offset, epoch, False))
                elif isinstance(result, list):
                    group.set_result(place, Appended(result[0], log_start_offset, epoch, True))
                elif not final and result in SEQUENCE_ERRORS:
                    early.append(group.part(place))
                else:
                    group.set_result(place, self._rejection(call, number, batch, result))
        if all_stored:  # only now, because the producers wait for their responses
            self._keep(partition, epoch, results[0], [batch for group in call.groups for batch in group.batches])
        return early

    def _keep(self, partition: Partition, epoch: int, base_offset: int, batches: list[Buffer]) -> None:
        """Keep stored batches for consumers. Only a worker does."""
        if self.recent is None:
            return
        if partition.recent is None:
            partition.recent = Recent()
        self.recent.add(partition.recent, epoch, base_offset, batches)

    def _rejection(self, call: AppendCall, number: int, batch: Buffer, result: bytes) -> KafkaError:
        """The error of a batch that the script has not stored. `result` is its name."""
        partition = call.partition
        if result == b"UNKNOWN_PRODUCER_ID" or (result in SEQUENCE_ERRORS and self._may_follow_failed(call, number)):
            if self._clock() - call.sent_s > FAILED_S:
                self.failed(partition)  # its producer has sent more meanwhile
            missing = f"{partition.name}: the batch before this one has failed; send both again, in order."
            return KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, missing)
        header = read_header(batch)
        return KafkaError(
            ErrorCode[result.decode()],
            f"{partition.name}: producer {header.producer_id} epoch {header.producer_epoch}"
            f" sent sequence {header.base_sequence}.",
        )

    def _send_early(self, partition: Partition) -> None:
        """Send the batches of the oldest pending call again, if they came out of order."""
        calls = self._early[partition]
        oldest = min(partition.pending_calls)
        call = calls.pop(oldest, None)
        if not calls:
            del self._early[partition]
        if call is not None:
            self._send(call, early=oldest)

    def _open(self, call: AppendCall) -> None:
        """Create the log of a partition whose creator has failed before that, then send the call again.

        Until no earlier call is pending, other appends of the partition wait. A producer that the partition does not
        know may begin with any sequence: if its second batch came first, the first one could never be stored.
        """
        partition = call.partition
        opening = self._opening.get(partition)
        if opening is None:
            opening = self._opening[partition] = Opening()
            opening.task = asyncio.get_running_loop().create_task(self._create_log(partition, opening))
        opening.rejected.append(call)

    async def _create_log(self, partition: Partition, opening: Opening) -> None:
        failure: KafkaError | None = closed()
        try:
            try:
                await self._reopen(partition)
                failure = None
            except KafkaError as error:
                failure = error
                self.failed(partition)
            if partition.pending_calls:
                await opening.idle.wait()
        finally:
            del self._opening[partition]
            for call in (*opening.rejected, *opening.queued):
                if failure is None:
                    self._send(call, opened=True)
                else:
                    call.fail(failure)


def closed() -> KafkaError:
    """The error of an append that was not sent before the process stopped."""
    return KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "The storage was closed.")
