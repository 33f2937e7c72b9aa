"""What a worker knows about the job that it handles."""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Sequence
from datetime import UTC, datetime
from typing import Any, Protocol

from redbroker.base.durations import Duration, in_ms
from redbroker.client.serializers import JSON
from redbroker.client.types import ConsumerRecord
from redbroker.engine.shares.results import TTL_MS
from redbroker.jobs.records import HEADERS, id_of

__all__ = ["Job", "TryAgain", "result_keep_ms"]

PROGRESS_BYTES_MAX = 65_536


class Followed(Protocol):
    """The part of `Attempt` that a job uses."""

    is_cancelled: bool

    def report(self, progress: bytes) -> None: ...


class Job:
    """One attempt at one job. A job's function gets it if it has a parameter of this type.

    attempt    1 the first time. An attempt also counts if its process died
    function   its name in a queue with functions; otherwise empty
    record     the record in the queue's topic, as bytes

        @emails.worker()
        async def send(mail: Email, job: Job) -> None:
            print(job.id, job.attempt, job.key, job.sent_at)
    """

    __slots__ = ("attempt", "followed", "function", "record")

    def __init__(self, record: ConsumerRecord, attempt: int, function: str = "") -> None:
        self.record = record
        self.attempt = attempt
        self.function = function
        self.followed: Followed | None = None

    @property
    def id(self) -> str:
        """The id that `send` has returned."""
        return id_of(self.record)

    @property
    def key(self) -> str | None:
        """The key that was passed to `send`."""
        return None if self.record.key is None else self.record.key.decode(errors="replace")

    @property
    def headers(self) -> Sequence[tuple[str, bytes | None]]:
        """The headers that were passed to `send`, in order."""
        return [each for each in self.record.headers if each[0] not in HEADERS]

    @property
    def sent_at(self) -> datetime:
        """When the job was sent."""
        return datetime.fromtimestamp(self.record.timestamp_ms / 1000, UTC)

    def report_progress(self, progress: Any) -> None:
        """Store a small value of JSON for `status`, if the job has `result=`. It never waits, and works in any thread.

        job.report_progress({"done": 3, "of": 10})
        """
        try:
            encoded = JSON.encode(progress) or b"null"
        except ValueError:
            raise ValueError("Progress is not JSON. Fix: report a number, a text, or a dict with text keys.") from None
        if len(encoded) > PROGRESS_BYTES_MAX:
            raise ValueError(f"Progress has {len(encoded):,} bytes. Fix: report at most {PROGRESS_BYTES_MAX:,}.")
        if self.followed is not None:
            self.followed.report(encoded)

    def raise_if_cancelled(self) -> None:
        """End a plain function if its job was cancelled. Python cannot stop its thread."""
        if self.followed is not None and self.followed.is_cancelled:
            raise CancelledError

    def __repr__(self) -> str:
        return f"<Job {self.id}, attempt {self.attempt}>"


class TryAgain(Exception):
    """A job's function raises it to run the job again after `delay`, if the job has attempts left.

    raise TryAgain("30s")
    """

    def __init__(self, delay: Duration) -> None:
        self.delay_ms = in_ms("delay", delay)
        super().__init__(f"again in {self.delay_ms / 1000:g} s")


def result_keep_ms(result: bool | Duration) -> int:
    """How long a result is stored by the argument `result`. 1 is True, as in earlier versions."""
    return TTL_MS if result == 1 else in_ms("result", result, least_ms=1_000)
