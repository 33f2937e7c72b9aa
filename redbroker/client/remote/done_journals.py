"""Journals of done records, through a worker."""

from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.base.types import TopicPartition
    from redbroker.client.remote.brokers import Brokers


class RemoteDoneJournals:
    """It implements `ClientDoneJournals`. On Apache Kafka, each call raises UNSUPPORTED_VERSION."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers

    @property
    def is_supported(self) -> bool:
        return self._brokers.has_api("change_done_journal")

    async def append(self, group: str, partition: TopicPartition, name: str, index: int, entry: bytes) -> bool:
        response = await self._ask("change_done_journal", group, partition, name=name, index=index, entry=entry)
        return bool(response.is_stored)

    async def load(self, group: str, partition: TopicPartition, name: str, count: int) -> list[bytes]:
        response = await self._ask("load_done_journal", group, partition, name=name, entry_count=count)
        return [bytes(entry) for entry in response.entries]

    async def delete(self, group: str, partition: TopicPartition, name: str) -> None:
        await self._ask("change_done_journal", group, partition, name=name, index=0, entry=None)

    async def _ask(self, api_name: str, group: str, partition: TopicPartition, **fields: Any) -> Any:
        if not self.is_supported:
            raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, "The brokers store no journals of done records.")
        response = await self._brokers.ask(
            api_name, group_id=group, topic=partition.topic, partition=partition.partition, **fields
        )
        return self._brokers.check(response, (Permission.READ_GROUP, group), (Permission.READ_TOPIC, partition.topic))
