"""Delayed events, through a worker. They have an API of their own, so no other broker can append one early."""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.remote.brokers import INT32_MAX
from redbroker.client.remote.leaders import PartitionApi
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.client.remote.leaders import Leaders
    from redbroker.engine.log.delayed_events import DelayedEvent
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.rules.producer_epoch import ProducerEpoch

PRODUCE_DELAYED = PartitionApi(
    "produce_delayed",
    Permission.WRITE_TOPIC,
    topics=("topic_data", "responses"),
    partitions=("partition_data", "partition_responses"),
    number=("index", "index"),
)


class RemoteDelayedEvents:
    """It implements `ClientDelayedEvents`."""

    def __init__(self, leaders: Leaders) -> None:
        self._leaders = leaders

    async def store(
        self,
        topic: Topic,
        partition: int,
        events: Sequence[DelayedEvent],
        *,
        sender: int,
        number: int,
        acks: int,
        timeout_ms: int,
        transaction: tuple[str, ProducerEpoch] | None = None,
        is_kept_by_caller: bool = False,
    ) -> None:
        """Send uncompressed events to the leader of their partition. Raises UNSUPPORTED_VERSION on Apache Kafka.

        The worker keeps them until they are due. `sender` and `number` identify this call, so that a repetition stores
        nothing twice. `transaction` has the transactional id and the producer, if the events belong to one.
        The request has no field for `is_kept_by_caller`, so the worker watches all events.
        """
        if reason := self.find_missing_support(topic.name):
            raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, reason)
        partition_fields = {
            "sender": sender,
            "number": number,
            "events": [
                {"due_ms": event.due_ms, "delay_ms": event.delay_ms, "batch_bytes": len(event.batch)}
                for event in events
            ],
            "records": [event.batch for event in events],
        }
        transaction_fields: dict[str, Any] = {}
        name = ""
        if transaction is not None:
            name, producer = transaction
            transaction_fields = {
                "transactional_id": name,
                "producer_id": producer.id,
                "producer_epoch": producer.epoch,
            }
        [result], _ = await self._leaders.ask_leader(
            self._leaders.topics.get_leader(topic, partition),
            PRODUCE_DELAYED,
            [(topic, partition, partition_fields)],
            (Permission.WRITE_TRANSACTIONAL_ID, name),
            connection_name="produce",
            acks=acks,
            timeout_ms=min(timeout_ms, INT32_MAX),
            **transaction_fields,
        )
        if isinstance(result, KafkaError):
            raise result

    def find_missing_support(self, topic: str) -> str | None:
        """Return why a delayed event for this topic would be refused, or None if the brokers have the API."""
        if self._leaders.brokers.has_api("produce_delayed"):
            return None
        return (
            f"A delayed event (delay=, at=) for {topic} was not sent, because Apache Kafka has none. Fix: connect to"
            " RedBroker's workers or to Redis"
        )
