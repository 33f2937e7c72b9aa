"""What a worker knows about the job that it handles."""

from asyncio import CancelledError
from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Protocol

from redbroker.base.durations import Duration, to_ms
from redbroker.base.error_text import format_error
from redbroker.base.resent_header import remove_resent_header
from redbroker.client.serializers import JSON
from redbroker.client.types import ConsumerRecord
from redbroker.features.jobs.rules.records import RESERVED_HEADERS, read_job_id, read_sent_ms

if TYPE_CHECKING:
    from redbroker.features.jobs.app.sets.job_set import JobSet

__all__ = ["Job", "OnFailure", "TryAgain"]

PROGRESS_BYTES_MAX = 65_536


class StoredAttempt(Protocol):
    """The part of `Attempt` that a `Job` uses: it stores progress, and knows whether the job was cancelled."""

    is_cancelled: bool

    def report(self, progress: bytes) -> None: ...


def _never(error: Exception) -> bool:
    return False


class Job:
    """One attempt at one job. A job's function gets it if it has a parameter of this type.

    attempt    1 the first time. An attempt also counts if its process died, but not if an outage has ended it
    function   the name of the job's function; empty in a queue with `@queue.worker`
    record     the record in the queue's topic. Its key and value are bytes

        @emails.worker()
        async def send(mail: Email, job: Job) -> None:
            print(job.id, job.attempt, job.key, job.sent_at)
    """

    __slots__ = ("_db", "_expects_outage", "attempt", "followed", "function", "is_last_attempt", "record", "set")

    def __init__(
        self, record: ConsumerRecord, attempt: int, function: str = "", *, is_last_attempt: bool = False
    ) -> None:
        self.record = record
        self.attempt = attempt
        self.function = function
        self.is_last_attempt = is_last_attempt
        """Whether `retry` allows no attempt after this one. An exception that it does not retry ends a job earlier."""
        self.set: JobSet | None = None
        """The set whose member or final job this is, or None."""
        self.followed: StoredAttempt | None = None
        """Stores the progress of this attempt, and knows whether it was cancelled. None without `result=`."""
        self._expects_outage: Callable[[Exception], bool] = _never  # whether an error would use no attempt
        self._db: Any = None

    @property
    def db(self) -> Any:
        """The database transaction of a job with `inbox=`: a `Session`, an `AsyncSession`, or Django's connection.

        It commits when the function returns, and rolls back if it raises. Raises RuntimeError in other functions, in
        hooks, in `on_failure`, and if you call the function directly.
        """
        if self._db is None:
            raise RuntimeError(
                "No transaction is open. Fix: declare the function with inbox=, send it as a job, and use job.db in it."
            )
        return self._db

    @property
    def _topic(self) -> str:
        return self.record.topic

    @property
    def id(self) -> str:
        """The id of the job. It is the `SentJob.id` that `send` has returned, and the same in all attempts."""
        return read_job_id(self.record)

    @property
    def key(self) -> str | None:
        """The key that was passed to `send`, as a string; None without one."""
        return None if self.record.key is None else self.record.key.decode(errors="replace")

    @property
    def headers(self) -> Sequence[tuple[str, bytes | None]]:
        """The headers that were passed to `send`, in order."""
        headers = remove_resent_header(self.record.headers)
        return [(name, value) for name, value in headers if name not in RESERVED_HEADERS]

    @property
    def sent_at(self) -> datetime:
        """When the job was sent, or added to the outbox. For a job of a schedule, that is its scheduled time.

        It is the same in all attempts. A redrive sends the job anew.
        """
        return datetime.fromtimestamp(read_sent_ms(self.record) / 1000, UTC)

    @property
    def due_at(self) -> datetime:
        """When the job could first start: at the end of its `delay`, at its `at`, or else when it entered the queue."""
        return datetime.fromtimestamp(self.record.timestamp_ms / 1000, UTC)

    @property
    def created_at(self) -> datetime:
        """When the job was sent. It equals `sent_at`."""
        return self.sent_at

    def report_progress(self, progress: Any) -> None:
        """Report how far the job is, for `SentJob.status`. It never waits, and works in any thread.

            job.report_progress({"done": 3, "of": 10})

        Progress is only stored if the job was sent with `result=`. Raises ValueError if it cannot be converted to JSON,
        or has more than 64 KiB.
        """
        try:
            encoded = JSON.encode(progress) or b"null"
        except ValueError:
            raise ValueError(
                "Progress is not JSON. Fix: report a number, a string, or a dict with string keys."
            ) from None
        if len(encoded) > PROGRESS_BYTES_MAX:
            raise ValueError(f"Progress has {len(encoded):,} bytes. Fix: report at most {PROGRESS_BYTES_MAX:,}.")
        if self.followed is not None:
            self.followed.report(encoded)

    def raise_if_cancelled(self) -> None:
        """Raise `asyncio.CancelledError` if the job was cancelled with `SentJob.cancel`.

        Python cannot stop a thread, so a synchronous function that runs for long should call this regularly:

            for page in pages:
                job.raise_if_cancelled()
                render(page)
        """
        if self.followed is not None and self.followed.is_cancelled:
            raise CancelledError

    def __repr__(self) -> str:
        return f"<Job {self.id}, attempt {self.attempt}>"


OnFailure = Callable[[Job, Any, Exception], object]
"""The option `on_failure`. It gets a job, its arguments or its value, and its last error, and may be async."""


class TryAgain(Exception):
    """Raise it in a job's function to run the job again after `delay`, instead of the backoff of its `Retry`.

        raise TryAgain("30s")

    It uses up an attempt. After the last one, the job fails as with any other exception. Its error then names the
    cause, as in `raise TryAgain("30s") from error`.
    """

    _is_planned = True  # see `is_failure`

    def __init__(self, delay: Duration) -> None:
        self.delay_ms = to_ms("delay", delay)
        super().__init__(f"again in {self.delay_ms / 1000:g} s")

    def _note_last_attempt(self) -> None:
        """Replace the message, which promises another attempt, by one that names the cause."""
        message = "no attempt is left"
        cause = self.__cause__ if self.__suppress_context__ else self.__context__
        if cause is not None:
            message += f" after {format_error(cause)}"
        self.args = (message,)
