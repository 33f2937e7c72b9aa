"""Finds out whether a job that has no result yet can still get one.

Not each job ends with a result. It can be cancelled or deleted, and workers with Kafka's clients store none. So who
waits for the result asks from time to time what has become of the job. This also works if the process that ended it, or
Redis, has stopped meanwhile.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbroker.app.jobs.job import wants_result
from redbroker.app.jobs.job_results import encode_error
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.log import Read
from redbroker.wire.records import iter_records

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.engine.shares.delayed import Place


GONE = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID})
REASONS = {
    "cancelled": "was cancelled.",
    "deleted": "has no result: it was deleted, by the retention of its topic or by a command.",
    "finished": (
        "has ended, but has no result. Results are kept for an hour. Workers with Kafka's clients store none, and"
        " `redbroker group reset` skips jobs."
    ),
    "unknown": (
        "has no result, and does not wait any more: it was cancelled, deleted, or has ended more than an hour ago."
    ),
    "lost": "has no result: its topic was deleted, or Redis has lost its data.",
    "unwanted": (
        "was there already, with the same unique text, and stores no result. Fix: send it with result=True, too."
    ),
}


class AwaitedJob:
    """A job whose sender waits for the result.

    `is_new`: it was sent for this. Otherwise it was there already, and perhaps stores no result.
    """

    def __init__(self, app: Sender, queue: str, place: Place, *, is_new: bool) -> None:
        self._app, self._queue, self._place, self._is_known = app, queue, place, is_new

    async def instead(self) -> bytes | None:
        """The error to return instead of a result; None if a result can still come. Raises KafkaError."""
        try:
            found, offset = await self._app.engine.delayed.find(self._place, self._queue)
            if found in ("waiting", "unfinished"):
                if self._is_known or await self._stores_result(offset):
                    self._is_known = True
                    return None
                return encode_error(text(self._place.id, self._queue, "unwanted"))
            return encode_error(text(self._place.id, self._queue, found))
        except KafkaError as error:
            if error.code not in GONE:
                raise
            return lost(self._place.id, self._queue)

    async def _stores_result(self, offset: int) -> bool:
        """Whether the worker will store a result. Jobs with a unique text have a batch of their own."""
        if offset < 0:
            batch = await self._app.engine.delayed.waiting_batch(self._place)
        else:
            read = Read(self._place.topic, self._place.number, offset, 1)
            [result] = await self._app.engine.log.read([read], max_bytes=1)
            if isinstance(result, KafkaError):
                raise result
            batch = result.batches[0].batch if result.batches else None
        return batch is None or any(map(wants_result, iter_records(batch)))  # None: it has just ended or moved


def cancelled(id: str, queue: str) -> bytes:
    """What the sender of a cancelled job receives."""
    return encode_error(text(id, queue, "cancelled"))


def lost(id: str, queue: str) -> bytes:
    """What the sender of a job receives whose topic is gone."""
    return encode_error(text(id, queue, "lost"))


def text(id: str, queue: str, found: str) -> str:
    """Why a job has no result."""
    return f"Job {id} of queue {queue} {REASONS[found]}"
