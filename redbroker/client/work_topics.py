"""The configs and sizes of topics for retries, dead letters and other work. Apps and repairs create such topics."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from redbroker.client.consumer.config import ConsumerConfig
from redbroker.client.failure_headers import FAILURE_BYTES_MAX
from redbroker.settings.kafka_configs.values import ConfigValue

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic

NO_LIMIT = -1
WORK_TOPIC_CONFIGS: Mapping[str, ConfigValue] = {
    "cleanup.policy": "delete",
    "retention.ms": NO_LIMIT,
    "retention.bytes": NO_LIMIT,
}
"""The configs of a work topic: one with jobs or retries, or an internal topic of streams."""
BYTES_MAX = (1 << 31) - 1
READABLE_BYTES = int(ConsumerConfig.model_fields["batch_bytes_max"].default) + FAILURE_BYTES_MAX
"""The largest record that a consumer can read, plus the headers of a failure."""


class FailureTopic(NamedTuple):
    """What a retry or dead-letter topic needs: `configs`, and what follows from the topics whose records it stores."""

    sources: list[Topic]
    configs: Mapping[str, ConfigValue]

    @property
    def partitions(self) -> int:
        return max(source.partitions for source in self.sources)

    @property
    def record_bytes(self) -> int:
        """The size of the largest record that it may get."""
        source_bytes = max(source.max_message_bytes for source in self.sources)
        return min(BYTES_MAX, source_bytes + FAILURE_BYTES_MAX)
