"""Finds out whether a job that has no result yet can still get one.

Not each job ends with a result. It can be cancelled or deleted, and workers with Kafka's clients store none. So a
process that waits for the result asks from time to time what has become of the job. This also works if the process
that ended it, or Redis, has stopped meanwhile.
"""

from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.jobs.app.stores import get_queue_store
from redbroker.features.jobs.storage.origin import encode_no_result

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.engine.shares.delayed import RecordLocation

__all__ = ["AwaitedJob", "Gone"]

TOPIC_DELETED_CODES = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID})


class Gone(NamedTuple):
    """Why a job can no longer get a result."""

    reason: str
    """A key of `REASONS`, such as "cancelled"."""
    error: bytes
    """The encoded error that stands for its result."""


class AwaitedJob:
    """A job whose sender waits for the result.

    `is_new` is false if `send` stored nothing, because an earlier job has the same `unique` key. The sender then waits
    for that earlier job, which may have been sent without `result=`.
    """

    def __init__(self, sender: Sender, queue: str, location: RecordLocation, *, is_new: bool) -> None:
        self._sender = sender
        self._queue = queue
        self._location = location
        self._stores_result = is_new

    async def find_why_gone(self) -> Gone | None:
        """Return why no result can come any more, or None if one can. Raises KafkaError."""
        try:
            store = get_queue_store(self._sender, self._queue)
            # The reason is an empty string if a result can still come.
            reason = await store.find(*self._location, is_known=self._stores_result)
        except KafkaError as error:
            if error.code not in TOPIC_DELETED_CODES:
                raise
            reason = "lost"
        if reason:
            return Gone(reason, encode_no_result(self._location.id, self._queue, reason))
        self._stores_result = True  # the job has `result=`, so the next call need not check for it
        return None
