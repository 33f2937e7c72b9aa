"""Witnesses, through a worker. See `engine/log/witnesses.py`."""

from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.witnesses import UNKNOWN
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.client.remote.brokers import Brokers
    from redbroker.engine.metadata.topic import Topic


class RemoteWitnesses:
    """It implements `Witnesses`. A broker without them remembers no topic, and all its numbers are `UNKNOWN`."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers

    @property
    def is_supported(self) -> bool:
        return self._brokers.has_api("witness")

    async def load_cluster_id(self) -> str:
        response = await self._ask(topic="")
        return self._brokers.cluster_id if response is None else str(response.cluster_id)

    async def witness_topic(self, name: str, topic_id: UUID) -> bool:
        """Raises UNSUPPORTED_VERSION if the broker has no witnesses, because False would prove a loss."""
        response = await self._ask(topic=name, topic_id=topic_id)
        if response is None:
            raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, "The broker has no witnesses.")
        return bool(response.number)

    async def witness_partition(self, topic: Topic, partition: int, epoch: int, writer: int, number: int) -> int:
        response = await self._ask(
            topic=topic.name, topic_id=topic.id, partition=partition, leader_epoch=epoch, writer=writer, number=number
        )
        return UNKNOWN if response is None else int(response.number)

    async def _ask(self, topic: str, **fields: Any) -> Any:
        """Return the response, or None if the broker lacks the API. During an update, only some may have it."""
        if not self.is_supported:
            return None
        try:
            response = await self._brokers.ask("witness", topic=topic, **fields)
        except KafkaError as error:
            if error.code is ErrorCode.UNSUPPORTED_VERSION:
                return None
            raise
        return self._brokers.check(response, (Permission.WRITE_TOPIC, topic))
