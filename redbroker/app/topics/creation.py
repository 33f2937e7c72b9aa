"""Creates the topics of an app: those it declares or subscribes to, and their retry and dead-letter topics.

An existing topic is not changed. If it differs from its declaration, a warning names the command that changes it. Only
topics for the app's own work get configs that they lack: see `own_topics.py`.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.app.retries import FAILURE_BYTES_MAX
from redbroker.app.topics.declared import DeclaredTopic, Subscriber, TopicReader
from redbroker.app.topics.own_topics import FOR_WORK, complete, complete_for_work, for_dead_letters
from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.engine.metadata.topic import HIDDEN_CONFIGS
from redbroker.settings.kafka_configs.values import ConfigValue, parse_configs

if TYPE_CHECKING:
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic


log = logging.getLogger(logger_name(__name__))

BYTES_MAX = (1 << 31) - 1
READABLE_BYTES = int(ConsumerConfig.model_fields["batch_bytes_max"].default) + FAILURE_BYTES_MAX
"""The largest record that a consumer can read, plus the headers of a failure."""


class AppTopics:
    """Creates the topics of a running app."""

    def __init__(
        self,
        engine: ClientEngine,
        declared: Mapping[str, DeclaredTopic],
        subscriptions: Sequence[Subscriber],
        queues: Sequence[TopicReader],
    ) -> None:
        self._engine = engine
        self._declared = declared
        self._users = [*subscriptions, *queues]
        self._queues = queues
        self._spare = {name: spare for each in subscriptions for name, spare in each.spare_retry_topics().items()}
        self._creating = asyncio.Lock()

    async def create(self) -> None:
        """Create the missing topics. One that another team must create is a retriable error."""
        try:
            await self._create()
        except KafkaError as error:
            if error.code is not ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                raise
            for name in sorted(self._declared.keys() - {each.dlq for each in self._users}):  # that team may wait, too
                with contextlib.suppress(KafkaError):
                    await self._engine.topics.ensure(
                        name, self._declared[name].new_partitions, self._declared[name].configs
                    )
            if "right Create" not in error.message:
                raise
            message = f"A topic does not exist. If it is that of another team, they must create it. {error.message}"
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, message) from None

    async def _create(self) -> None:
        """Subscribed dead-letter topics come last, because their size depends on others."""
        topics = self._engine.topics
        await topics.reload()
        dead = {each.dlq for each in self._users}
        await self._create_for([each for each in self._users if each.topic.name not in dead])
        await self._create_for([each for each in self._users if each.topic.name in dead])
        for name, declared in self._declared.items():
            found = await topics.ensure(name, declared.new_partitions, declared.configs)
            _compare_partitions(declared, found)
            if not any(each.has_work_in(name) for each in self._queues):
                _compare_configs(declared, found)
        for name, found in list(topics.all().items()):
            if any(each.has_work_in(name) for each in self._users):
                await complete_for_work(topics, found)

    async def create_again(self, name: str) -> None:
        """Create a topic of this app that was deleted, as declared. The producer would create it with the defaults."""
        topics = self._engine.topics
        ours = name in self._declared or any(
            name in (each.dlq, each.topic.name, *each.retry_topics, *self._spare.values()) for each in self._users
        )
        if not ours or topics.forbids_creation:
            return
        async with self._creating:
            if topics.get(name) is None:
                with contextlib.suppress(KafkaError):  # the producer tries it again and reports the error
                    await self.create()

    async def _create_for(self, users: list[TopicReader]) -> None:
        """Create the topics of subscriptions and queues, with their retry and dead-letter topics.

        A retry or dead-letter topic has as many partitions as the largest topic whose records it stores. It accepts
        every record that a consumer can read, because a record that arrived compressed may be far larger than the
        max.message.bytes of its topic.
        """
        topics = self._engine.topics
        needed: dict[str, tuple[int, int]] = {}  # partitions, and bytes of the largest record
        own: dict[str, Mapping[str, ConfigValue]] = {}
        for each in users:
            source = await topics.ensure(each.topic.name, each.topic.new_partitions, each.topic.configs)
            size = source.partitions, min(BYTES_MAX, source.max_message_bytes + FAILURE_BYTES_MAX)
            for name in (*each.retry_topics, *((each.dlq,) if each.dlq else ())):
                needed[name] = max(size[0], needed.get(name, size)[0]), max(size[1], needed.get(name, size)[1])
                own[name] = for_dead_letters(source) if name == each.dlq else FOR_WORK
        for name, (partitions, nbytes) in needed.items():
            configs = {**own[name], "max.message.bytes": max(nbytes, READABLE_BYTES)}
            more = dict[str, ConfigValue]()
            if declared := self._declared.get(name):
                partitions = declared.partitions or partitions
                more = dict(declared.configs)
            if name in self._spare and (self._spare[name] in topics.all() or not await topics.may_write(name)):
                name = self._spare[name]
            made = await topics.ensure(name, partitions, {**configs, **more})
            made = await complete(topics, made, {config: more.get(config, value) for config, value in configs.items()})
            if made.max_message_bytes < nbytes and made.defaults is not HIDDEN_CONFIGS:
                log.warning(
                    "Topic %s accepts records of up to %d bytes, but a failed record may be larger: set its"
                    " max.message.bytes to %d.",
                    name,
                    made.max_message_bytes,
                    nbytes,
                )


def _compare_partitions(declared: DeclaredTopic, found: Topic) -> None:
    """Warn if an existing topic has not as many partitions as it is declared with."""
    name = found.name
    wanted = declared.partitions or found.partitions
    if wanted != found.partitions:
        log.warning(
            "Topic %s has %d partitions, but the app declares partitions=%d. An existing topic is not changed. Fix: %s",
            name,
            found.partitions,
            wanted,
            f"redbroker topic add-partitions {name} --to {wanted}"
            if wanted > found.partitions
            else f"declare partitions={found.partitions}, because partitions cannot be removed",
        )


def _compare_configs(declared: DeclaredTopic, found: Topic) -> None:
    """Warn if an existing topic lacks declared configs."""
    name = found.name
    configs = declared.configs
    with contextlib.suppress(KafkaError):  # show an invalid one as it was declared
        configs = parse_configs(configs)
    different = [f"{key}={value}" for key, value in configs.items() if found.configs.get(key) != value]
    if different and found.defaults is not HIDDEN_CONFIGS:
        log.warning(
            "Topic %s exists without the declared %s. An existing topic is not changed."
            " Fix: redbroker topic config %s --set %s",
            name,
            ", ".join(different),
            name,
            " --set ".join(different),
        )
