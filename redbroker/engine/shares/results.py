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
from redbroker.engine.loads import loaded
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
"""When `wait` first asks whether a result can still come. Then each time is twice as long."""
RETRY_S = 0.2
OTHER_QUEUE = -1
"""The reply of a script if the id is that of a job of another queue. Any producer can write it into a header."""
LAST_CALL_S = 1.0
"""Time limit of a call that begins at the end of the wait."""
Ask = Callable[[], Awaitable[bytes | None]]


def digest(text: str) -> str:
    """An id that no sender creates."""
    return hashlib.sha256(text.encode()).hexdigest()


def second_id(job_id: str, queue: str) -> str:
    """The id for the state of a job, if a job of another queue has `job_id`."""
    return digest(f"queue {job_id} {queue}")


async def nothing() -> None:
    """The default of `wait`: a result can always come."""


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
        """Store what the sender knows of a job that can start in `delay_ms`."""
        words = -1, UNFINISHED_MS + delay_ms
        await self._change(job_id, queue, topic, "change_job", lambda id: (*words, self._held(id), "sent", sent))

    async def begin(
        self, job_id: str, queue: str, attempt: int, *, lock_ms: int, keep_ms: int, if_cancelled: bytes
    ) -> bool:
        """An attempt begins. Returns False if the job was cancelled; then `if_cancelled` is its result."""
        words = attempt, lock_ms, UNFINISHED_MS, keep_ms, if_cancelled
        return not await self._change(job_id, queue, "", "begin_job", lambda id: (*words, self._held(id)))

    async def note(
        self, job_id: str, queue: str = "", *, lock_ms: int = -1, delay_ms: int = 0, **fields: str | bytes
    ) -> bool:
        """Store fields of a job that can start in `delay_ms`. Returns whether it should be cancelled.

        `lock_ms`: from now on, it counts as running for so long.
        """
        words = (lock_ms, UNFINISHED_MS + delay_ms)
        rest = [*chain(*fields.items())]
        return bool(await self._change(job_id, queue, "", "change_job", lambda id: (*words, self._held(id), *rest)))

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
        """Store a result. A later one replaces it, but no error replaces a success. An empty one keeps any."""
        words = value, keep_ms, int(cancelled)
        await self._change(job_id, queue, topic, "store_result", lambda id: (*words, self._held(id, keep_ms)))

    async def cancel(self, job_id: str, if_cancelled: bytes, *, topic: str = "", queue: str = "") -> bool:
        """Cancel a job, or notify the process that runs it. Returns False if it is unknown, or has a result."""
        return bool(await self._change(job_id, queue, topic, "cancel_job", lambda _: (if_cancelled,)))

    async def reopen(self, job_id: str, failed: StoredJob, sent: bytes, *, topic: str) -> None:
        """The dead letter of a job was sent again, after `failed` was read."""
        await self._write(job_id, topic, "reopen_job", failed.until, sent, UNFINISHED_MS, self._held(job_id))

    async def read(self, job_id: str, *, brief: bool = False, queue: str = "") -> StoredJob | None:
        """All that is stored of a job. With `brief`, its value and progress are empty if it has them.

        If it is a job of another `queue`, only the name of that is loaded.
        """
        now_ms, *words = loaded(await self._storage.run(script("read_job"), (self._key(job_id),), (int(brief), queue)))
        if not words:
            return None
        field = dict(zip(words[::2], words[1::2], strict=True)).get
        error = field(b"error")
        return StoredJob(
            now_ms,
            field(b"value"),
            field(b"queue", b"").decode(),
            field(b"sent"),
            int(field(b"attempt", 0)),
            int(field(b"until", 0)) > now_ms,
            field(b"progress"),
            error and error.decode(errors="replace"),
            field(b"cancel") is not None,
            field(b"until", b""),
        )

    async def value_bytes(self, job_id: str) -> int:
        """The size of the result of a job."""
        return int(await self._storage.run(script("result_bytes"), (self._key(job_id),), ()))

    async def queue_of(self, job_id: str) -> str | None:
        """The queue of a job. It is empty if that is not stored, and None if nothing is."""
        key = self._key(job_id)
        if queue := await self._storage.call(key, "HGET", key, "queue"):
            return str(queue.decode())
        return None if (job := await self.read(job_id, brief=True)) is None else job.queue

    async def wait_for_cancel(self, job_id: str, queue: str) -> None:
        """Return when a job should be cancelled. While Redis is unreachable, the wait continues."""
        key = self._key(job_id)
        while True:
            self._notifications.watch(key)
            counter = self._notifications.counter(key)
            with contextlib.suppress(KafkaError):
                owner, cancel = await self._storage.call(key, "HMGET", key, "queue", "cancel")
                if owner not in (None, queue.encode()):
                    key = self._key(second_id(job_id, queue))
                    counter = 0
                elif cancel:
                    return
            await self._notifications.wait({key: counter}, 1, CANCEL_CHECK_S)

    async def wait(self, job_id: str, timeout_s: float, instead: Ask = nothing) -> bytes | None:
        """The result of a job, or None after `timeout_s`.

        `instead` is asked now and then, and at the end. If no result can come any more, it returns what this returns.
        While Redis is unreachable, the wait continues. Raises KafkaError if it is still unreachable at the end.
        """
        key = self._key(job_id)
        announced = None

        def receive(text: bytes) -> None:
            nonlocal announced
            if text.startswith(b"="):
                announced = text.replace(b"\x01", b" ")

        async def read() -> bytes | None:
            return announced or await self._storage.call(key, "HGET", key, "value") or announced

        with self._notifications.reading(key, receive):
            return await self._wait(key, timeout_s, read, instead)

    async def _wait(self, key: bytes, timeout_s: float, read: Ask, instead: Ask) -> bytes | None:
        now_s = asyncio.get_running_loop().time
        end_s = now_s() + timeout_s
        pause_s = CHECK_S
        check_s = now_s() + pause_s
        while True:
            counter = self._notifications.counter(key)
            found = None
            try:
                async with timeout(max(LAST_CALL_S, end_s - now_s())):
                    found = await read()
                    if found is None and now_s() >= min(check_s, end_s):
                        pause_s = min(2 * pause_s, CHECK_S_MAX)
                        check_s = now_s() + pause_s
                        if (other := await instead()) is not None:
                            found = await read() or other  # it may have been stored meanwhile
            except TimeoutError:
                return None
            except KafkaError as error:
                if not error.retriable or now_s() >= end_s:
                    raise
                await asyncio.sleep(RETRY_S)
            if found is not None or (left_s := end_s - now_s()) <= 0:
                return found
            await self._notifications.wait({key: counter}, 1, min(left_s, max(0.0, check_s - now_s())))

    async def _change(
        self, job_id: str, queue: str, topic: str, operation: str, words: Callable[[str], Sequence[Argument]]
    ) -> Any:
        """Run a script that compares the queue. `words` returns its other arguments for an id."""
        if (reply := await self._write(job_id, topic, operation, queue, *words(job_id))) != OTHER_QUEUE:
            return reply
        second = second_id(job_id, queue)
        return await self._write(second, topic, operation, queue, *words(second))

    async def _write(self, job_id: str, topic: str, operation: str, *args: Argument) -> Any:
        key = self._key(job_id)
        if not topic:
            return await self._storage.run(script(operation), (key,), args)
        found = self._find_topic(topic)
        slot = key_slot(key)
        replicas = self._durability.copies(found, slot) - 1
        reply, acked = await self._storage.run_acked(
            script(operation), (key,), args, replicas=replicas, timeout_ms=self._timeout_ms
        )
        if acked < replicas:
            few = (
                f"only {acked} of {replicas} replicas confirmed it in time{self._durability.choice(found, slot) or '.'}"
            )
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, f"Job {job_id}: the change is stored, but {few}")
        return reply

    def _held(self, job_id: str, keep_ms: int = UNFINISHED_MS) -> int:
        return self._expiry.holds(self._key(job_id), keep_ms)

    def _key(self, job_id: str) -> bytes:
        return ResultKeys(self._prefix, job_id).result
