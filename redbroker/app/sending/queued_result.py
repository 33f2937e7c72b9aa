"""A result for the topic `to` that the producer has accepted, and that may depend on an earlier one of its key."""

from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode
from redbroker.client.errors import DeliveryError

if TYPE_CHECKING:
    from redbroker.client.producer.delivery import Delivery
    from redbroker.client.producer.partition_queue import ProducerState


class QueuedResult(NamedTuple):
    """A result in a producer's queue. If the result before it fails, so does this one: see `Sender.queue_result`."""

    delivery: Delivery
    producer_state: ProducerState

    async def wait(self) -> bool:
        """Wait until it is stored, and return True. Raises `DeliveryError` if it is rejected.

        Return False if it must be sent again, because the result before it has failed, or its topic was deleted.
        """
        delivery = self.delivery
        predecessors = self.producer_state.predecessors
        try:
            await delivery
        except DeliveryError as error:
            predecessor = predecessors.get(delivery)
            has_failed_before = predecessor is not None and predecessor._has_failed()
            if has_failed_before or error.code is ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
                return False
            raise
        finally:
            self.forget()
        return True

    def forget(self) -> None:
        """Let the producer forget which result this one depends on, as soon as it is stored or has failed."""
        predecessors = self.producer_state.predecessors
        if self.delivery.done():
            predecessors.pop(self.delivery, None)
        else:
            self.delivery.add_done_callback(lambda delivery: predecessors.pop(delivery, None))
