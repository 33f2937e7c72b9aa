"""Finds out whether a job that has no result yet can still get one.

Not each job ends with a result. It can be cancelled or deleted, and workers with Kafka's clients store none. So who
waits for the result asks from time to time what has become of the job. This also works if the process that ended it, or
Redis, has stopped meanwhile.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.log import Read
from redbroker.jobs.origin import no_result
from redbroker.jobs.records import wants_result
from redbroker.wire.records import iter_records

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.engine.shares.delayed import Place

__all__ = ["AwaitedJob"]

GONE = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID})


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
                return no_result(self._place.id, self._queue, "unwanted")
            return no_result(self._place.id, self._queue, found)
        except KafkaError as error:
            if error.code not in GONE:
                raise
            return no_result(self._place.id, self._queue, "lost")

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
