"""The states and results of jobs, for any process: `engine.results`.

    note ─► begin ─► note, while it runs ─► store ─► Redis keeps the result for an hour ─► wait, read
      └── cancel ──┴── wait_for_cancel

All calls can be repeated. If a job has the id of a job of another queue, its state gets the key of `second_id`.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
from collections.abc import Awaitable, Callable, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.timeouts import timeout
from redbroker.engine.keys import ResultKeys
from redbroker.engine.loads import count_reply
from redbroker.engine.scripts import script
from redbroker.engine.slots import key_slot

if TYPE_CHECKING:
    from redbroker.engine.health.expiry import Expiry
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.storage import Argument, Storage
    from redbroker.settings.config import Settings

TTL_MS = 3_600_000
"""How long Redis keeps a result, unless its sender chooses a time."""
UNFINISHED_MS = 30 * 86_400_000
"""How long it keeps the state of a job that could start, but does not. Some jobs end without a result."""
CANCEL_CHECK_S = 5.0
"""How often `wait_for_cancel` asks without a notification."""
CHECK_S = 1.0
CHECK_S_MAX = 5.0
"""When `wait` first asks whether a result can still come. The interval then doubles, up to the maximum."""
RETRY_S = 0.2
OTHER_QUEUE = -1
"""The reply of a script if the id is that of a job of another queue. Any producer can write it into a header."""
LOCK_UNCHANGED = -1
"""As `lock_ms` of change_job.lua: do not change whether the job counts as running."""
LAST_CALL_S = 1.0
"""Time limit of a call that begins at the end of the wait."""
GetResult = Callable[[], Awaitable[bytes | None]]
"""A function that returns the result of a job, or None if there is none."""


def digest(string: str) -> str:
    """Hash a string to an id that no sender creates: its SHA-256 in hex."""
    return hashlib.sha256(string.encode()).hexdigest()


def second_id(job_id: str, queue: str) -> str:
    """Return the id for the state of a job, if a job of another queue has `job_id`."""
    return digest(f"queue {job_id} {queue}")


async def no_substitute() -> None:
    """Return None, which means for `Results.wait` that a result can still come."""


class StoredJob(NamedTuple):
    """What Redis has of a job at its time `now_ms`; keys.py describes the fields."""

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
    """The end of the lock of the last attempt. 0: its process has ended it itself, without a result."""

    @property
    def has_failed(self) -> bool:
        """Whether it has an error as its result, and was not cancelled."""
        return (self.value or b"").startswith(b"!") and not self.cancel

    @property
    def has_ended(self) -> bool:
        """Whether it has a result, or will get that of a cancellation without another attempt."""
        return self.value is not None or (self.cancel and not self.is_running)


class Results:
    """Stores states and results, and waits for them.

    What a failover must not undo is as durable as the job: it waits for the copies of its `topic`, or for none if
    that is empty. `find_topic` returns a topic by its name.
    """

    def __init__(
        self,
        storage: Storage,
        notifications: Notifications,
        settings: Settings,
        durability: Durability,
        find_topic: Callable[[str], Topic | None],
        expiry: Expiry,
    ) -> None:
        self._storage = storage
        self._notifications = notifications
        self._prefix = settings.key_prefix
        self._durability = durability
        self._find_topic = find_topic
        self._timeout_ms = settings.storage_timeout_ms
        self._expiry = expiry

    async def register(self, job_id: str, queue: str, sent: bytes, delay_ms: int, *, topic: str) -> None:
        """Store `sent`, what the sender knows of a job that can start in `delay_ms`."""
        ttl_ms = UNFINISHED_MS + delay_ms
        await self._change(
            job_id,
            queue,
            "change_job",
            lambda id: (LOCK_UNCHANGED, ttl_ms, self._hold_argument(id), "sent", sent),
            topic=topic,
        )

    async def begin(
        self, job_id: str, queue: str, attempt: int, *, lock_ms: int, keep_ms: int, if_cancelled: bytes
    ) -> bool:
        """Record that an attempt begins. Return False if the job was cancelled; then `if_cancelled` is its result."""
        args = attempt, lock_ms, UNFINISHED_MS, keep_ms, if_cancelled
        is_cancelled = await self._change(job_id, queue, "begin_job", lambda id: (*args, self._hold_argument(id)))
        return not is_cancelled

    async def note(
        self, job_id: str, queue: str = "", *, lock_ms: int = LOCK_UNCHANGED, delay_ms: int = 0, **fields: str | bytes
    ) -> bool:
        """Store fields of a job that can start in `delay_ms`. Returns whether it should be cancelled.

        `lock_ms`: from now on, it counts as running for so long.
        """
        ttl_ms = UNFINISHED_MS + delay_ms
        names_and_values = list(chain.from_iterable(fields.items()))
        should_cancel = await self._change(
            job_id, queue, "change_job", lambda id: (lock_ms, ttl_ms, self._hold_argument(id), *names_and_values)
        )
        return bool(should_cancel)

    async def store(
        self,
        job_id: str,
        value: bytes,
        keep_ms: int = TTL_MS,
        *,
        cancelled: bool = False,
        topic: str = "",
        queue: str = "",
    ) -> None:
        """Store a result. A later one replaces it, but no error replaces a success. An empty `value` replaces none."""
        args = value, keep_ms, int(cancelled)
        await self._change(
            job_id, queue, "store_result", lambda id: (*args, self._hold_argument(id, keep_ms)), topic=topic
        )

    async def cancel(self, job_id: str, if_cancelled: bytes, *, topic: str = "", queue: str = "") -> bool:
        """Cancel a job, or notify the process that runs it. Returns False if it is unknown, or has a result."""
        return bool(await self._change(job_id, queue, "cancel_job", lambda _: (if_cancelled,), topic=topic))

    async def reopen(self, job_id: str, failed: StoredJob, sent: bytes, *, topic: str) -> None:
        """Reopen a failed job, because its dead letter was sent again. `failed` is its state as read before that."""
        args = failed.until, sent, UNFINISHED_MS, self._hold_argument(job_id)
        await self._write(job_id, topic, "reopen_job", *args)

    async def read(self, job_id: str, *, brief: bool = False, queue: str = "") -> StoredJob | None:
        """Load all that is stored of a job, or return None if nothing is.

        With `brief`, its value and progress are empty if it has them. If it belongs to another queue than `queue`, only
        the name of its queue is loaded.
        """
        reply = await self._storage.run(script("read_job"), (self._job_key(job_id),), (int(brief), queue))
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
        return int(await self._storage.run(script("result_bytes"), (self._job_key(job_id),), ()))

    async def find_queue(self, job_id: str) -> str | None:
        """Return the queue of a job. It is empty if that is not stored, and None if nothing is."""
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
            await self._notifications.wait({key: counter}, 1, CANCEL_CHECK_S)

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
            if message.startswith(b"="):  # the notification contains the result
                notified_result = message.replace(b"\x01", b" ")

        async def read() -> bytes | None:
            """Return the result from a notification, or else from Redis. One can arrive during that call."""
            return notified_result or await self._storage.call(key, "HGET", key, "value") or notified_result

        with self._notifications.reading(key, receive):
            return await self._wait(key, timeout_s, read, instead)

    async def _wait(self, key: bytes, timeout_s: float, read: GetResult, instead: GetResult) -> bytes | None:
        """Call `read` after each notification on `key`, until it returns a result or `timeout_s` has passed.

        At growing intervals and at the end, also call `instead`, and return its substitute if it has one.
        """
        now_s = asyncio.get_running_loop().time
        end_s = now_s() + timeout_s
        check_interval_s = CHECK_S
        next_check_s = now_s() + check_interval_s
        while True:
            counter = self._notifications.get_counter(key)
            result = None
            try:
                async with timeout(max(LAST_CALL_S, end_s - now_s())):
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
                await asyncio.sleep(RETRY_S)
            if result is not None:
                return result
            left_s = end_s - now_s()
            if left_s <= 0:
                return None
            until_check_s = max(0.0, next_check_s - now_s())
            await self._notifications.wait({key: counter}, 1, min(left_s, until_check_s))

    async def _change(
        self,
        job_id: str,
        queue: str,
        operation: str,
        build_args: Callable[[str], Sequence[Argument]],
        *,
        topic: str = "",
    ) -> Any:
        """Run a script on the state of a job, and return its reply. With a `topic`, wait for the copies of that.

        If the id belongs to a job of another queue, the script runs again with `second_id`. `build_args` returns the
        arguments after the queue, for either id.
        """
        reply = await self._write(job_id, topic, operation, queue, *build_args(job_id))
        if reply != OTHER_QUEUE:
            return reply
        other_id = second_id(job_id, queue)
        return await self._write(other_id, topic, operation, queue, *build_args(other_id))

    async def _write(self, job_id: str, topic: str, operation: str, *args: Argument) -> Any:
        """Run a script on the key of a job. Unless `topic` is empty, wait for as many copies as that topic requires.

        Raises REQUEST_TIMED_OUT if the change is stored, but too few replicas have confirmed it.
        """
        key = self._job_key(job_id)
        if not topic:
            return await self._storage.run(script(operation), (key,), args)
        job_topic = self._find_topic(topic)
        slot = key_slot(key)
        replicas = self._durability.required_copies(job_topic, slot) - 1
        reply, acked = await self._storage.run_acked(
            script(operation), (key,), args, replicas=replicas, timeout_ms=self._timeout_ms
        )
        if acked < replicas:
            advice = self._durability.format_copies_advice(job_topic, slot) or "."
            problem = f"only {acked} of {replicas} replicas confirmed it in time{advice}"
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, f"Job {job_id}: the change is stored, but {problem}")
        return reply

    def _hold_argument(self, job_id: str, keep_ms: int = UNFINISHED_MS) -> int:
        """Return the scripts' argument `held`, for a job that must be kept for at least `keep_ms`.

        It is 1 if Redis could evict a key with an expiry. Then this also registers the key with `Expiry`, which looks
        after it instead.
        """
        return self._expiry.track_expiry(self._job_key(job_id), keep_ms)

    def _job_key(self, job_id: str) -> bytes:
        return ResultKeys(self._prefix, job_id).result
