"""The states and results of jobs, for any process: `JobParts.results`.

    note ─► begin ─► note, while it runs ─► store ─► Redis keeps the result for an hour ─► wait, read
      └── cancel ──┴── wait_for_cancel

All calls can be repeated. If a job has the id of a job of another queue, its state gets the key of `second_id`.

A call with a `delivery` changes nothing unless that is the current delivery of the job's own record: see deliveries.py.
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import TYPE_CHECKING, Any, Literal, NamedTuple

from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.folded_log import RateLimitedLog
from redbroker.engine.joined_calls import JoinedCalls
from redbroker.engine.loads import count_reply
from redbroker.engine.scripts import script
from redbroker.engine.slots import key_slot
from redbroker.features.jobs import LUA
from redbroker.features.jobs.rules.records import TTL_MS, digest
from redbroker.features.jobs.storage.keys import ResultKeys

if TYPE_CHECKING:
    from redbroker.engine.health.expiry import Expiry
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.storage import Argument, PendingReply, Storage
    from redbroker.features.jobs.rules.records import JobDelivery
    from redbroker.features.jobs.storage.deliveries import Deliveries
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

UNFINISHED_MS = 30 * 86_400_000
"""How long it keeps the state of a job that could start, but does not. Some jobs end without a result."""
CANCEL_CHECK_S = 5.0
"""How often `wait_for_cancel` asks without a notification."""
CHECK_S = 1.0
CHECK_S_MAX = 5.0
"""When `wait` first asks whether a result can still come. The interval then doubles, up to the maximum."""
RETRY_S = 0.2
BEGUN = 0
"""The reply of begin_job.lua for an attempt that may run."""
STORED = 1
"""The reply of store_result.lua if nothing is left to do."""
CANCELLED = 1
"""The reply of begin_job.lua and change_job.lua for a job that was cancelled."""
OTHER_QUEUE = -1
"""The reply of a script if the id is that of a job of another queue. Any producer can write it into a header."""
OTHER_JOB = -2
"""The reply of a script if a record has the id of a job of its own queue, but is not that job."""
COPY_WARNING = "%s stores no status or result, because its id %s belongs to another record."
MayRun = bool | Literal["copy"]
"""Whether an attempt may run. With "copy" it may, but stores nothing: its id belongs to another record."""
UNVERIFIED = 0
VERIFIED = 1
"""As `verified` of lib/job_delivery.lua: whether the caller has checked a delivery in its partition."""
ONLY_IF_OPEN = -1
"""As `UNVERIFIED`, and the script replies `NOT_OPEN` unless its queue has a state without a result under this id."""
NOT_OPEN = -3
NO_DELIVERY = ("", "", "", UNVERIFIED)
"""The arguments of lib/job_delivery.lua with which it checks nothing."""
LOCK_UNCHANGED = -1
"""As `lock_ms` of change_job.lua: do not change whether the job counts as running."""
LAST_CALL_S = 1.0
"""Time limit of a call that begins at the end of the wait."""
Description = tuple[str, bytes, int]
"""The arguments `job_id`, `sent` and `delay_ms` of `Results.register`."""
GetResult = Callable[[], Awaitable[bytes | None]]
"""A function that returns the result of a job, or None if there is none."""


def second_id(job_id: str, queue: str) -> str:
    """Return the id under which the state of a job is stored if a job of another queue already uses `job_id`."""
    return digest(f"queue {job_id} {queue}")


def parse_notified_result(message: bytes) -> bytes | None:
    """Return the result in a notification of a job, or None. Only a small, successful result is sent there."""
    if not message.startswith(b"="):
        return None
    return message.replace(b"\x01", b" ")  # store_result.lua sends spaces as the byte 1


def build_delivery_args(delivery: JobDelivery, *, only_if_open: bool) -> tuple[str, str, str, int]:
    """Return `record`, `digest`, `holder` and `verified` of lib/job_delivery.lua for an unverified delivery."""
    check = ONLY_IF_OPEN if only_if_open else UNVERIFIED
    return delivery.record_name, delivery.digest, f"{delivery.attempt} {delivery.member}", check


async def no_substitute() -> None:
    """Return None, which means for `Results.wait` that a result can still come."""


class NotOpenError(Exception):
    """A call with `only_if_open` has changed nothing: its queue has no state without a result under the job's id."""


class StoredJob(NamedTuple):
    """The state of a job in Redis, when the clock of Redis showed `now_ms`. keys.py describes the fields.

    `value` is the result: it begins with `=` after a success, and with `!` after a failure. `sent` is what the sender
    has stored about the job. `cancel` says that its cancellation was requested.
    """

    now_ms: int
    value: bytes | None
    queue: str
    sent: bytes | None
    attempt: int
    is_running: bool
    progress: bytes | None
    error: str | None
    cancel: bool
    until: bytes
    """When the lock of the last attempt ends, in ms. It is 0 if the process has ended that attempt without a result."""

    @property
    def has_failed(self) -> bool:
        """Whether the result of the job is an error, which begins with `!`, and the job was not cancelled."""
        return (self.value or b"").startswith(b"!") and not self.cancel

    @property
    def has_ended(self) -> bool:
        """Whether the job has a result, or was cancelled while it is not running, so that no attempt will follow."""
        return self.value is not None or (self.cancel and not self.is_running)


@dataclass(slots=True)
class Change:
    """A call of the script `operation`, which changes the state of a job.

    The script gets `args`, then its argument `held`, and then `fields`. It keeps the state for at least `keep_ms`, and
    stores `data_bytes` of the user's data. With a `topic`, the call waits for as many copies as acks=all does there.
    """

    operation: str
    args: Sequence[Argument]
    topic: str = ""
    fields: Sequence[Argument] = ()
    keep_ms: int = UNFINISHED_MS
    data_bytes: int = 0
    only_if_open: bool = False


class Results:
    """Stores the states and results of jobs, and waits for them.

    Changes that a failover must not undo take the `topic` of the job, and wait for as many copies as acks=all does
    there. With an empty `topic`, they wait for no replica. `find_topic` returns a topic by its name.
    """

    def __init__(
        self,
        storage: Storage,
        notifications: Notifications,
        settings: Settings,
        durability: Durability,
        find_topic: Callable[[str], Topic | None],
        expiry: Expiry,
        deliveries: Deliveries,
    ) -> None:
        self._storage = storage
        self._calls = JoinedCalls(storage, share_slots=False, folder=LUA)
        self._notifications = notifications
        self._prefix = settings.key_prefix
        self._durability = durability
        self._find_topic = find_topic
        self._timeout_ms = settings.storage_timeout_ms
        self._expiry = expiry
        self._deliveries = deliveries
        self._copies_log = RateLimitedLog(log)
        self._was_rejected = False

    @property
    def can_register_appended(self) -> bool:
        """Whether Redis accepts `register_appended`, whose keys are in two slots. A server can become a cluster."""
        return self._calls.mixes_slots and not self._was_rejected

    async def register(self, job_id: str, queue: str, sent: bytes, delay_ms: int, *, topic: str) -> None:
        """Store the state of a new job that can start in `delay_ms`. `sent` is the sender's description of it."""
        args = LOCK_UNCHANGED, delay_ms, UNFINISHED_MS, 0
        change = Change("change_job", args, topic, fields=("sent", sent), data_bytes=len(sent))
        await self._change(job_id, queue, NO_DELIVERY, change)

    async def register_new(self, queue: str, descriptions: Sequence[Description], *, topic: str) -> list[Description]:
        """Register many jobs, at a fraction of the cost of `register`. Return those that need `register` after all.

        These are the jobs that have a description already, whose id belongs to another queue, or whose state too few
        replicas have confirmed.
        """
        await self._storage.idleness.wake()
        job_topic = self._find_topic(topic) if topic else None
        calls = []
        for job_id, sent, delay_ms in descriptions:
            key = self._job_key(job_id)
            args = queue, sent, delay_ms + UNFINISHED_MS, self._expiry.track_expiry(key, UNFINISHED_MS)
            if topic:
                slot = key_slot(key) if self._storage.cluster else 0
                replicas = self._durability.required_copies(job_topic, slot) - 1
                call = self._calls.run_acked(
                    "register_job", (key,), args, replicas=replicas, timeout_ms=self._timeout_ms
                )
            else:
                replicas = 0
                call = self._calls.run("register_job", (key,), args)
            calls.append((call, replicas))
        others = []
        try:
            for description, (call, replicas) in zip(descriptions, calls, strict=True):
                reply = await call
                is_stored, acked = reply if topic else (reply, 0)
                if not is_stored or acked < replicas:
                    others.append(description)
        finally:
            for call, _ in calls:
                call.cancel()  # after an error, the remaining ones are not awaited
        return others

    def register_appended(
        self, job_id: str, queue: str, sent: bytes, *, partition: Partition, identity: Argument, replicas: int | None
    ) -> PendingReply:
        """Register a job whose append was just submitted. register_appended.lua describes the arguments and the reply.

        With `replicas`, the call waits for them, and its result is that of `Storage.run_acked`.
        """
        key = self._job_key(job_id)
        keys = key, partition.keys.producers
        args = queue, sent, identity, UNFINISHED_MS, self._expiry.track_expiry(key, UNFINISHED_MS)
        lua_script = script("register_appended", LUA)
        if replicas is None:
            return self._storage.run(lua_script, keys, args)
        return self._storage.run_acked(lua_script, keys, args, replicas=replicas, timeout_ms=self._timeout_ms)

    def note_rejection(self, reply: asyncio.Future[Any]) -> None:
        """Clear `can_register_appended` if such a call has failed for good. A proxy may reject it in its own words."""
        error = None if reply.cancelled() else reply.exception()
        if isinstance(error, KafkaError) and not error.retriable:
            self._was_rejected = True

    async def has_any_state(self, job_ids: Sequence[str]) -> bool:
        """Return whether a state is stored under any of these ids."""
        keys = [self._job_key(job_id) for job_id in job_ids]
        return any(await asyncio.gather(*(self._storage.call(key, "EXISTS", key) for key in keys)))

    async def begin(
        self,
        job_id: str,
        queue: str,
        attempt: int,
        *,
        lock_ms: int,
        keep_ms: int,
        if_cancelled: bytes,
        delivery: JobDelivery | None = None,
        only_if_open: bool = False,
    ) -> MayRun:
        """Record that an attempt of a job begins, and counts as running for `lock_ms`.

        Return False if the job was cancelled. Then `if_cancelled` is stored as its result, for `keep_ms`. Only a call
        with a `delivery` can return "copy", or use `only_if_open`, which can raise NotOpenError.

        Only a cancelled job waits for replicas. The caller acknowledges it without running it, so if a failover lost
        the cancellation, it would end without any outcome.
        """
        # A cancellation must not expire while it waits for replicas, so `keep_ms` applies only after that.
        args = attempt, lock_ms, UNFINISHED_MS, UNFINISHED_MS, if_cancelled
        if delivery is not None and not delivery.is_overdue:
            # This runs for each job, so the usual case bypasses `_change_for`. Others repeat the call there.
            key = self._job_key(job_id)
            held = self._expiry.track_expiry(key, UNFINISHED_MS)
            script_args = queue, *build_delivery_args(delivery, only_if_open=only_if_open), *args, held
            if await self._calls.run("begin_job", (key,), script_args) == BEGUN:
                return True
        reply = await self._change_for(delivery, job_id, queue, Change("begin_job", args, only_if_open=only_if_open))
        if reply == CANCELLED:
            await self.confirm_cancellation(job_id, queue, topic=queue if delivery is None else delivery.topic)
            args = attempt, lock_ms, UNFINISHED_MS, keep_ms, if_cancelled
            change = Change("begin_job", args, only_if_open=only_if_open)
            reply = await self._change_for(delivery, job_id, queue, change)
        if reply == OTHER_JOB:
            return "copy"
        return not reply

    async def confirm_cancellation(self, job_id: str, queue: str, *, topic: str) -> None:
        """Wait until as many copies have the cancellation of a job as acks=all requires in `topic`.

        Raises REQUEST_TIMED_OUT, which is retriable, if too few have it, or if it is lost.
        """
        args = LOCK_UNCHANGED, 0, UNFINISHED_MS, 0  # this only writes the queue again, because WAIT covers only writes
        reply = await self._change(job_id, queue, NO_DELIVERY, Change("change_job", args, topic))
        if reply != CANCELLED:
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, f"Job {job_id}: Redis has lost its cancellation. Try again.")

    async def note(
        self,
        job_id: str,
        queue: str = "",
        *,
        lock_ms: int = LOCK_UNCHANGED,
        delay_ms: int = 0,
        is_failing: bool = False,
        delivery: JobDelivery | None = None,
        **fields: str | bytes,
    ) -> bool:
        """Store `fields` in the state of a job, and return whether its cancellation was requested.

        With `lock_ms`, the job counts as running for that long from now on. `delay_ms` is the time until the job can
        start; its state is kept that much longer.

        `is_failing` says that the dead letter of `delivery` follows, unless this returns True. From now on, the job
        cannot be cancelled. If the delivery has lost its lock, this raises INVALID_RECORD_STATE.
        """
        args = lock_ms, delay_ms, UNFINISHED_MS, int(is_failing)
        names_and_values = list(chain.from_iterable(fields.items()))
        change = Change("change_job", args, fields=names_and_values, data_bytes=sum(map(len, fields.values())))
        reply = await self._change_for(delivery, job_id, queue, change, requires_lock=is_failing)
        return reply > 0

    async def store(
        self,
        job_id: str,
        value: bytes,
        keep_ms: int = TTL_MS,
        *,
        cancelled: bool = False,
        topic: str = "",
        queue: str = "",
        delivery: JobDelivery | None = None,
        if_cancelled: bytes = b"",
        only_if_open: bool = False,
    ) -> None:
        """Store `value` as the result of a job, for `keep_ms`.

        It replaces an earlier result, with two exceptions: an error never replaces a success, and an empty `value`
        never replaces anything. With a `topic`, wait for as many copies as acks=all does there.

        A `delivery` replaces no result. If the job has ended as cancelled, it stores `if_cancelled` instead of `value`.
        Only a call with a `delivery` can use `only_if_open`, which can raise NotOpenError.
        """
        args = value, keep_ms, int(cancelled), if_cancelled
        if delivery is not None and not delivery.is_overdue and topic:
            # This runs for each job, so the usual case bypasses `_change_for`. Others repeat the call there.
            key = self._job_key(job_id)
            held = self._expiry.track_expiry(key, keep_ms)
            script_args = queue, *build_delivery_args(delivery, only_if_open=only_if_open), *args, held
            replicas = self._count_required_replicas(topic, key)
            reply, acked = await self._calls.run_acked(
                "store_result",
                (key,),
                script_args,
                replicas=replicas,
                timeout_ms=self._timeout_ms,
                data_bytes=len(value),
            )
            if acked < replicas:
                raise self._build_unconfirmed_error(job_id, topic, acked, replicas)
            if reply == STORED:
                return
        change = Change("store_result", args, topic, keep_ms=keep_ms, data_bytes=len(value), only_if_open=only_if_open)
        await self._change_for(delivery, job_id, queue, change)

    async def cancel(self, job_id: str, if_cancelled: bytes, *, topic: str = "", queue: str = "") -> bool:
        """Cancel a job, or notify the process that runs it. Return False if the job is unknown, or has ended.

        `if_cancelled` is the value to store as the result of the cancelled job.
        """
        args = if_cancelled, UNFINISHED_MS
        is_cancelled = await self._change(job_id, queue, (), Change("cancel_job", args, topic))
        return bool(is_cancelled)

    async def reopen(self, job_id: str, failed: StoredJob, sent: bytes, *, topic: str) -> None:
        """Reopen a failed job, because its dead letter was sent again. `failed` is its state as read before that."""
        args = failed.until, sent, UNFINISHED_MS
        await self._write(job_id, (), Change("reopen_job", args, topic, data_bytes=len(sent)))

    async def read(self, job_id: str, *, brief: bool = False, queue: str = "") -> StoredJob | None:
        """Load all that is stored of a job, or return None if nothing is.

        With `brief`, the result and the progress are not transferred: each is b"" if the job has one, and None if not.
        If `queue` is given and the job belongs to another queue, only the name of that queue is loaded.
        """
        await self._storage.idleness.wake()
        reply = await self._storage.run(script("read_job", LUA), (self._job_key(job_id),), (int(brief), queue))
        now_ms, *names_and_values = count_reply(reply)
        if not names_and_values:
            return None
        fields = dict(zip(names_and_values[::2], names_and_values[1::2], strict=True))
        error = fields.get(b"error")
        if error:
            error = error.decode(errors="replace")
        return StoredJob(
            now_ms=now_ms,
            value=fields.get(b"value"),
            queue=fields.get(b"queue", b"").decode(),
            sent=fields.get(b"sent"),
            attempt=int(fields.get(b"attempt", 0)),
            is_running=int(fields.get(b"until", 0)) > now_ms,
            progress=fields.get(b"progress"),
            error=error,
            cancel=fields.get(b"cancel") is not None,
            until=fields.get(b"until", b""),
        )

    async def measure_value(self, job_id: str) -> int:
        """Return the size of the result of a job."""
        return int(await self._storage.run(script("result_bytes", LUA), (self._job_key(job_id),), ()))

    async def find_queue(self, job_id: str) -> str | None:
        """Return the queue of a job: an empty string if its state does not name one, and None if the job is unknown."""
        key = self._job_key(job_id)
        if queue := await self._storage.call(key, "HGET", key, "queue"):
            return str(queue.decode())
        job = await self.read(job_id, brief=True)
        return None if job is None else job.queue

    async def wait_for_cancel(self, job_id: str, queue: str) -> None:
        """Wait until a job should be cancelled. While Redis is unreachable, the wait continues."""
        key = self._job_key(job_id)
        while True:
            self._notifications.watch(key)
            counter = self._notifications.get_counter(key)
            with contextlib.suppress(KafkaError):
                stored_queue, should_cancel = await self._storage.call(key, "HMGET", key, "queue", "cancel")
                if stored_queue not in (None, queue.encode()):  # a job of another queue has this id
                    key = self._job_key(second_id(job_id, queue))
                    counter = 0
                elif should_cancel:
                    return
            await self._notifications.wait({key: counter}, required_growth=1, timeout_s=CANCEL_CHECK_S)

    async def wait(self, job_id: str, timeout_s: float, instead: GetResult = no_substitute) -> bytes | None:
        """Wait for the result of a job and return it, or None after `timeout_s`.

        `instead` is called now and then, and at the end. It returns None while a result can still come, and otherwise a
        substitute, which is returned here. While Redis is unreachable, the wait continues. Raises KafkaError if it is
        still unreachable at the end.
        """
        key = self._job_key(job_id)
        notified_result = None

        def receive(message: bytes) -> None:
            nonlocal notified_result
            notified_result = parse_notified_result(message) or notified_result

        async def read() -> bytes | None:
            """Return the result from a notification or from Redis. A notification can also arrive during HGET."""
            return notified_result or await self._storage.call(key, "HGET", key, "value") or notified_result

        with self._storage.idleness.staying_awake(), self._notifications.reading(key, receive):
            return await self._wait(key, timeout_s, read, instead)

    async def _wait(self, key: bytes, timeout_s: float, read: GetResult, instead: GetResult) -> bytes | None:
        """Call `read` after each notification on `key`, until it returns a result or `timeout_s` has passed.

        Some jobs end without a result. So at growing intervals and at the end, this also calls `instead`, which returns
        a substitute if no result can come any more. Return the result, the substitute, or None at the timeout.
        """
        now_s = asyncio.get_running_loop().time
        end_s = now_s() + timeout_s
        check_interval_s = CHECK_S
        next_check_s = now_s() + check_interval_s
        backoff = Backoff(RETRY_S)
        while True:
            counter = self._notifications.get_counter(key)
            result = None
            try:
                async with asyncio.timeout(max(LAST_CALL_S, end_s - now_s())):
                    result = await read()
                    if result is None and now_s() >= min(next_check_s, end_s):
                        check_interval_s = min(2 * check_interval_s, CHECK_S_MAX)
                        next_check_s = now_s() + check_interval_s
                        substitute = await instead()
                        if substitute is not None:
                            result = await read() or substitute  # it may have been stored meanwhile
            except TimeoutError:
                return None
            except KafkaError as error:
                if not error.retriable or now_s() >= end_s:
                    raise
                await backoff.sleep()
            if result is not None:
                return result
            left_s = end_s - now_s()
            if left_s <= 0:
                return None
            until_check_s = max(0.0, next_check_s - now_s())
            await self._notifications.wait({key: counter}, required_growth=1, timeout_s=min(left_s, until_check_s))

    async def _change_for(
        self, delivery: JobDelivery | None, job_id: str, queue: str, change: Change, *, requires_lock: bool = False
    ) -> int:
        """Run a script on the state of a job as `_change` does, unless `delivery` may not change that state.

        Return the script's reply. If it has changed nothing, return 1 if the delivery's job is cancelled, `OTHER_JOB`
        if its id belongs to another record, and else 0.

        With `requires_lock`, raise INVALID_RECORD_STATE if the delivery has lost its lock.
        """
        if delivery is None:
            return int(await self._change(job_id, queue, NO_DELIVERY, change))
        if delivery.is_overdue and not await self._has_lock(delivery, queue, change, is_required=requires_lock):
            job = await self.read(job_id, brief=True, queue=queue)
            return int(job is not None and job.cancel)
        delivery_args = build_delivery_args(delivery, only_if_open=change.only_if_open)
        reply = await self._change(job_id, queue, delivery_args, change)
        if reply == NOT_OPEN:
            raise NotOpenError
        if isinstance(reply, list):  # the state alone does not decide
            record, sent, is_cancelled = reply
            if not await self._has_lock(delivery, queue, change, is_required=requires_lock):
                return int(is_cancelled)
            if not await self._deliveries.is_of_job(delivery, job_id, queue, record=record, sent=sent):
                self._warn_of_copy(delivery, job_id)
                return 1 if is_cancelled else OTHER_JOB
            reply = await self._change(job_id, queue, (*delivery_args[:-1], VERIFIED), change)
        if reply == OTHER_JOB:
            self._warn_of_copy(delivery, job_id)
        return int(reply)

    async def _has_lock(self, delivery: JobDelivery, queue: str, change: Change, *, is_required: bool) -> bool:
        """Return whether a delivery still has its lock. With `is_required`, raise INVALID_RECORD_STATE if not."""
        is_result = change.operation == "store_result"  # the acknowledgement follows, so no other attempt stores one
        has_lock = await self._deliveries.has_lock(delivery, queue, or_later_lock=is_result)
        if is_required and not has_lock:
            raise KafkaError(ErrorCode.INVALID_RECORD_STATE, "The lock of the job has ended.")
        return has_lock

    def _warn_of_copy(self, delivery: JobDelivery, job_id: str) -> None:
        self._copies_log.add("copy", logging.WARNING, COPY_WARNING, delivery.record_name, job_id)

    async def _change(self, job_id: str, queue: str, delivery_args: Sequence[Argument], change: Change) -> Any:
        """Run a script on the state of a job, and return its reply. Its first arguments are the queue and the delivery.

        If a job of another queue already uses `job_id`, the script runs again with the `second_id` of this job.
        """
        first_args = queue, *delivery_args
        reply = await self._write(job_id, first_args, change)
        if reply != OTHER_QUEUE:
            return reply
        return await self._write(second_id(job_id, queue), first_args, change)

    async def _write(self, job_id: str, first_args: Sequence[Argument], change: Change) -> Any:
        """Run a script on the key of a job, with `first_args` before the arguments of `change`. Return its reply.

        Raises REQUEST_TIMED_OUT if the change is stored, but too few replicas have confirmed it.
        """
        await self._storage.idleness.wake()
        key = self._job_key(job_id)
        held = self._expiry.track_expiry(key, change.keep_ms)
        args = *first_args, *change.args, held, *change.fields
        if not change.topic:
            return await self._calls.run(change.operation, (key,), args, data_bytes=change.data_bytes)
        replicas = self._count_required_replicas(change.topic, key)
        reply, acked = await self._calls.run_acked(
            change.operation, (key,), args, replicas=replicas, timeout_ms=self._timeout_ms, data_bytes=change.data_bytes
        )
        if acked < replicas:
            raise self._build_unconfirmed_error(job_id, change.topic, acked, replicas)
        return reply

    def _count_required_replicas(self, topic: str, key: bytes) -> int:
        """Return for how many replicas a change of `key` waits, by the rule for acks=all in `topic`."""
        slot = key_slot(key) if self._storage.cluster else 0
        return self._durability.required_copies(self._find_topic(topic), slot) - 1

    def _build_unconfirmed_error(self, job_id: str, topic: str, acked: int, replicas: int) -> KafkaError:
        """Return the error for a change that only `acked` of the required `replicas` have confirmed."""
        slot = key_slot(self._job_key(job_id))
        advice = self._durability.format_copies_advice(self._find_topic(topic), slot) or "."
        problem = f"only {acked} of {replicas} replicas confirmed it in time{advice}"
        return KafkaError(ErrorCode.REQUEST_TIMED_OUT, f"Job {job_id}: the change is stored, but {problem}")

    def _job_key(self, job_id: str) -> bytes:
        return ResultKeys(self._prefix, job_id).result
