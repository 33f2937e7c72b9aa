"""Finds out whether a job that has no result yet can still get one.

Not each job ends with a result. It can be cancelled or deleted, and workers with Kafka's clients store none. So who
waits for the result asks from time to time what has become of the job. This also works if the process that ended it, or
Redis, has stopped meanwhile.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from redbroker.app.jobs.stores import store_of
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.jobs.origin import no_result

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
        self._app = app
        self._queue = queue
        self._place = place
        self._is_known = is_new

    async def instead(self) -> bytes | None:
        """The error to return instead of a result; None if a result can still come. Raises KafkaError."""
        try:
            reason = await store_of(self._app, self._queue).find(*self._place, is_known=self._is_known)
        except KafkaError as error:
            if error.code not in GONE:
                raise
            reason = "lost"
        self._is_known |= not reason
        return no_result(self._place.id, self._queue, reason) if reason else None
