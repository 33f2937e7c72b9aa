"""Copies the configs of topics, and later their changes."""

from __future__ import annotations

import asyncio
import json
import logging
import time
from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.settings.kafka_configs.tables import TOPIC_CONFIGS
from redbroker.settings.kafka_configs.values import parse_config

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.operations.mirror.source import Source


INTERVAL_S = 60.0
AT_ONCE = 50
OF_THE_CLUSTER = (
    "min.insync.replicas",
    "remote.",
    "local.",
    "leader.replication.",
    "follower.replication.",
    "mirror.",
)
"""Beginnings of configs that are not copied, because they depend on the cluster."""

COPIED = "mirror.configs"
"""The topic config that keeps what was copied last, so that a new mirror finds changes."""

log = logging.getLogger(__name__)


class ConfigCopy:
    """The configs of all mirrored topics. Those that were only changed here stay as they are."""

    def __init__(self, engine: Engine, source: Source) -> None:
        self._engine = engine
        self._source = source
        self._due_s = 0.0

    async def first(self, topic: str) -> dict[str, str]:
        """The configs for a new copy of a topic."""
        configs = await self._read(topic)
        return {**configs, COPIED: json.dumps(configs)}

    async def _update(self, topic: str) -> None:
        try:
            configs = await self._read(topic)
            copy = self._engine.topics.get(topic)
            before = json.loads(copy.configs.get(COPIED, "{}")) if copy else configs  # else it was just deleted here
            if configs != before:
                changed = {name: value for name, value in configs.items() if before.get(name) != value}
                changed[COPIED] = json.dumps(configs)
                await self._engine.topics.configure(topic, changed, before.keys() - configs.keys())
        except KafkaError as error:
            if error.retriable:
                raise
            log.warning("The configs of topic %s are not copied: %s", topic, error.message)

    async def _read(self, topic: str) -> dict[str, str]:
        configs = {}
        for name, value in (await self._source.configs(topic)).items():
            if name.startswith(OF_THE_CLUSTER) or name not in TOPIC_CONFIGS:
                continue
            try:
                configs[name] = parse_config(name, value)
            except KafkaError as error:
                log.warning("Topic %s gets another value: %s", topic, error.message)
        return configs

    async def update(self, topics: Sequence[str], *, due: bool = False) -> None:
        """Change what was changed in Kafka since the last call, at most every `INTERVAL_S` unless it is `due`."""
        if not due and time.monotonic() < self._due_s:
            return
        for some in split_into_chunks(topics, AT_ONCE):
            await asyncio.gather(*map(self._update, some))
        self._due_s = time.monotonic() + INTERVAL_S
