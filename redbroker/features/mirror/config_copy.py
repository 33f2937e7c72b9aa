"""Copies the configs of topics, and later their changes."""

import asyncio
import json
import logging
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.settings.kafka_configs.tables import TOPIC_CONFIGS
from redbroker.settings.kafka_configs.values import parse_topic_config

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.features.mirror.source import Source


INTERVAL_S = 60.0
TOPICS_AT_ONCE = 50
CLUSTER_SPECIFIC_PREFIXES = (
    "min.insync.replicas",
    "remote.",
    "local.",
    "leader.replication.",
    "follower.replication.",
    "mirror.",
)
"""Beginnings of configs that are not copied, because they depend on the cluster."""

LAST_COPIED_CONFIG = "mirror.configs"
"""The topic config that keeps what was copied last, so that a new mirror finds changes."""

log = logging.getLogger(__name__)


class ConfigCopy:
    """Copies the configs of mirrored topics from Kafka. A config that was only changed in RedBroker is kept."""

    def __init__(self, engine: Engine, source: Source) -> None:
        self._engine = engine
        self._source = source
        self._next_update_s = 0.0

    async def load_initial(self, topic: str) -> dict[str, str]:
        """Return the configs with which the copy of a Kafka topic is created.

        They include `LAST_COPIED_CONFIG`, a JSON snapshot of the others. Later updates compare Kafka's configs with it
        to find what has changed there.
        """
        configs = await self._load_copyable(topic)
        return {**configs, LAST_COPIED_CONFIG: json.dumps(configs)}

    async def update(self, topics: Sequence[str], *, force: bool = False) -> None:
        """Apply the changes of configs in Kafka since the last copy. Without `force`, at most every `INTERVAL_S`."""
        if not force and time.monotonic() < self._next_update_s:
            return
        for chunk in split_into_chunks(topics, TOPICS_AT_ONCE):
            await asyncio.gather(*map(self._update_topic, chunk))
        self._next_update_s = time.monotonic() + INTERVAL_S

    async def _update_topic(self, name: str) -> None:
        """Set and remove the configs that Kafka has changed since the last copy. Only retriable errors are raised."""
        try:
            kafka_configs = await self._load_copyable(name)
            topic = self._engine.topics.get(name)
            if topic is None:  # it was just deleted here
                return
            last_copied = json.loads(topic.configs.get(LAST_COPIED_CONFIG, "{}"))
            if kafka_configs == last_copied:
                return
            put = {config: value for config, value in kafka_configs.items() if last_copied.get(config) != value}
            put[LAST_COPIED_CONFIG] = json.dumps(kafka_configs)
            unset = last_copied.keys() - kafka_configs.keys()
            await self._engine.topics.configure(name, put, unset)
        except KafkaError as error:
            if error.retriable:
                raise
            log.warning("The configs of topic %s are not copied: %s", name, error.message)

    async def _load_copyable(self, topic: str) -> dict[str, str]:
        """Return the configs of a Kafka topic that can be copied. An invalid value is logged and omitted."""
        kafka_configs = await self._source.load_configs(topic)
        configs = {}
        for name, value in kafka_configs.items():
            if name.startswith(CLUSTER_SPECIFIC_PREFIXES) or name not in TOPIC_CONFIGS:
                continue
            try:
                configs[name] = parse_topic_config(name, value)
            except KafkaError as error:
                log.warning("Topic %s gets another value: %s", topic, error.message)
        return configs
