"""A delayed job that a handler with `exactly_once` has sent. `result_buffer.py` stores it."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.client.consumer.rejected_records import REJECTIONS
from redbroker.client.errors import DeliveryError

if TYPE_CHECKING:
    from redbroker.client.producer.transactions import EncodedRecord

StoreJob = Callable[[], Awaitable[Any]]


class DelayedJob(NamedTuple):
    """A job that waits in Redis for its time, outside of the log.

    `store` writes the job to Redis, and is safe to call more than once.
    """

    record: EncodedRecord
    store: StoreJob

    async def try_to_store(self) -> DeliveryError | None:
        """Store the job, and return None. If it is rejected, return that error. Other errors are raised."""
        try:
            await self.store()
        except DeliveryError as error:
            if error.code not in REJECTIONS:
                raise
            return error
        return None
