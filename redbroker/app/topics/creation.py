"""Creates the topics of an app: those it declares or subscribes to, and their retry and dead-letter topics.

The dead-letter topic of a group without `dlq=` is created only for its first dead letter. Until then, nothing asks the
cluster for it, so a service needs no permission for it.

An existing topic is not changed. If it differs from its declaration, `differences.py` warns. Only
topics for the app's own work get configs that they lack: see `own_topics.py`.
"""

import asyncio
import contextlib
import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, cast

from redbroker.app.topics.declared import DeclaredTopic, Subscriber, TopicReader
from redbroker.app.topics.differences import warn_if_configs_differ, warn_if_partitions_differ
from redbroker.app.topics.durability import ensure_as_durable
from redbroker.app.topics.own_topics import add_missing_configs, add_missing_work_configs, build_dead_letter_configs
from redbroker.base.command_lines import format_command
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.work_topics import READABLE_BYTES, WORK_TOPIC_CONFIGS, FailureTopic
from redbroker.engine.metadata.topic import HIDDEN_CONFIGS
from redbroker.settings.kafka_configs.values import ConfigValue

if TYPE_CHECKING:
    from redbroker.client.remote.brokers import Brokers
    from redbroker.client.remote.engine import RemoteEngine
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic


log = logging.getLogger(__name__)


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
        self._readers = [*subscriptions, *queues]
        self._subscriptions = subscriptions
        self._queues = queues
        self._fallback_names: dict[str, str] = {}  # of retry topics, if there is no permission for the usual name
        for subscription in subscriptions:
            self._fallback_names.update(subscription.fallback_retry_topics)
        self._prepared: dict[str, Subscriber] = {}  # the groups' own dead-letter topics that were needed so far
        self._writable_names: set[str] = set()  # the dead-letter topics for which the permission Write is checked
        self._creation_lock = asyncio.Lock()

    async def create(self) -> None:
        """Create the missing topics.

        If this login lacks the permission to create one, that topic may belong to another team, which has yet to create
        it. Then create all declared topics that this login may, and raise UNKNOWN_TOPIC_OR_PARTITION. That error is
        retriable, so the start of the app waits for the topic.
        """
        try:
            await self._create_all()
        except KafkaError as error:
            if error.code is not ErrorCode.TOPIC_AUTHORIZATION_FAILED:
                raise
            dead_letter_topics = {reader.dlq for reader in self._readers}
            for name in sorted(self._declared.keys() - dead_letter_topics):  # the other team may wait for these
                declared = self._declared[name]
                with contextlib.suppress(KafkaError):
                    await self._engine.topics.ensure(name, declared.new_partitions, declared.configs)
            if error.kind != "may_not_create_topic":  # no other missing permission is worth waiting for
                raise
            message = f"A topic does not exist. If it is that of another team, they must create it. {error.message}"
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, message) from None

    async def _create_all(self) -> None:
        """Create all missing topics, warn of existing ones that differ, and add the configs that work topics lack.

        Dead-letter topics that the app reads itself come last, because their size depends on other topics.
        """
        topics = self._engine.topics
        await topics.reload()
        dead_letter_topics = {reader.dlq for reader in self._readers}
        await self._create_for_readers(
            [reader for reader in self._readers if reader.topic.name not in dead_letter_topics]
        )
        await self._create_for_readers([reader for reader in self._readers if reader.topic.name in dead_letter_topics])
        for name, declared in self._declared.items():
            topic = await topics.ensure(name, declared.new_partitions, declared.configs)
            warn_if_partitions_differ(declared, topic)
            # Do not warn of configs that are only the defaults of a stream's table, or that are those of a queue.
            if declared._has_declared_configs and not any(reader.has_work_in(name) for reader in self._queues):
                warn_if_configs_differ(declared, topic)
        for name, topic in list(topics.all().items()):
            if any(reader.has_work_in(name) for reader in self._readers):
                await add_missing_work_configs(topics, topic)

    def choose_dead_letter_topic(self, subscription: Subscriber) -> str:
        """Return the name of the topic for the dead letters of a subscription. It may not exist yet."""
        *usual_names, last_name = subscription.dead_letter_topics
        return next((name for name in usual_names if not self._is_taken(name)), last_name)

    def _is_taken(self, name: str) -> bool:
        """Return whether a group cannot keep its dead letters under this name, because it serves something else."""
        topics = self._engine.topics.all()  # `get` would ask the brokers for the topic from now on
        if name in topics:
            return topics[name].compacted  # it would keep only the last one of each key
        return name.replace(".", "_") in (other.replace(".", "_") for other in topics)  # these cannot both exist

    async def prepare_dead_letter_topic(self, subscription: Subscriber) -> str:
        """Return the name of the topic for a dead letter of a subscription. Create it if it is the group's own.

        Raises KafkaError if that fails, or if this login may not write to it.
        """
        async with self._creation_lock:
            name = self.choose_dead_letter_topic(subscription)
            is_ready = name in self._prepared and name in self._engine.topics.all()
            if not (subscription.dlq or is_ready):  # the start has created a named one
                await self._create_dead_letter_topic(name, subscription)
                self._prepared[name] = subscription
            if name not in self._writable_names:
                # With `exactly_once`, only the transaction would find this out, after the record has counted as dead.
                if not await self._engine.topics.may_write(name):
                    from redbroker.security.permissions import Permission  # only a process with a login needs it

                    raise self._get_brokers().make_permission_error(Permission.WRITE_TOPIC, name)
                self._writable_names.add(name)
        return name

    async def _create_dead_letter_topic(self, name: str, subscription: Subscriber) -> None:
        """Create a group's own dead-letter topic, for the records of all its topics. Raises KafkaError."""
        topics = self._engine.topics
        declared = subscription.topic
        source = await topics.ensure(declared.name, declared.new_partitions, declared.configs)
        sharing_names = [other.topic.name for other in self._subscriptions if name in other.dead_letter_topics]
        sources = [source, *filter(None, map(topics.get, sharing_names))]
        needs = FailureTopic(sources, build_dead_letter_configs(source))
        try:
            await self._create_failure_topic(name, needs)
        except KafkaError as error:
            if error.code is ErrorCode.TOPIC_AUTHORIZATION_FAILED:  # it names only the first of several permissions
                raise self._explain_missing_permissions(name) from None
            raise

    def _explain_missing_permissions(self, name: str) -> KafkaError:
        """Return the error for a login that may not create or write to a topic, with one command that grants both."""
        principal = self._get_brokers().principal
        options = ["-o", "create", "-o", "write", "--topic", name]
        command = format_command("acl add", principal.removeprefix("User:"), options=options)
        return KafkaError(
            ErrorCode.TOPIC_AUTHORIZATION_FAILED,
            f"{principal} needs the permissions Create Topic and Write Topic. Unless an ACL denies them, an"
            f" administrator can add them: {command}",
        )

    def _get_brokers(self) -> Brokers:
        """Return the connections to the Kafka port. Call it after a missing permission, which only that port has."""
        return cast("RemoteEngine", self._engine).brokers

    async def create_again(self, name: str) -> None:
        """Create a topic of this app that was deleted, as declared. Errors are ignored."""
        with contextlib.suppress(KafkaError):  # the producer tries it again and reports the error
            await self._create_if_missing(name)

    async def find_or_create(self, name: str) -> Topic | None:
        """Return a topic for the app's producer. Create a missing one, or return None if that is forbidden.

        A topic of this app is created as declared. If that fails, the error is raised, so it never gets the defaults.
        """
        await self._create_if_missing(name)
        return await self._engine.topics.auto_create(name)

    async def _create_if_missing(self, name: str) -> None:
        """Create a topic as declared if it is one of this app, is missing, and may be created. Raises KafkaError."""
        topics = self._engine.topics
        if name in self._prepared:
            await self.prepare_dead_letter_topic(self._prepared[name])
            return
        belongs_to_app = name in self._declared or any(
            name in (reader.dlq, reader.topic.name, *reader.retry_topics, *self._fallback_names.values())
            for reader in self._readers
        )
        if not belongs_to_app or topics.forbids_creation:
            return
        async with self._creation_lock:
            if topics.get(name) is not None:
                return
            try:
                await self._create_all()
            except KafkaError:  # the error may be that of another topic
                if topics.get(name) is not None:
                    return
                # Create it alone, unless it needs the sizes of other topics, as those for failed records do.
                declared = self._declared.get(name)
                if declared is None or any(name == reader.dlq for reader in self._readers):
                    raise
                await topics.ensure(name, declared.new_partitions, declared.configs)

    async def _create_for_readers(self, readers: list[TopicReader]) -> None:
        """Create the topics of subscriptions and queues, with their retry and dead-letter topics.

        A retry or dead-letter topic has as many partitions and copies as any topic whose records it stores.
        """
        failure_topics: dict[str, FailureTopic] = {}
        for reader in readers:
            declared = reader.topic
            source = await self._engine.topics.ensure(declared.name, declared.new_partitions, declared.configs)
            names = list(reader.retry_topics)
            if reader.dlq:
                names.append(reader.dlq)
            for name in names:
                other_sources = failure_topics[name].sources if name in failure_topics else []
                configs = build_dead_letter_configs(source) if name == reader.dlq else WORK_TOPIC_CONFIGS
                failure_topics[name] = FailureTopic([*other_sources, source], configs)
        for name, needs in failure_topics.items():
            await self._create_failure_topic(name, needs)

    async def _create_failure_topic(self, name: str, needs: FailureTopic) -> None:
        """Create a retry or dead-letter topic, or add the configs that it lacks.

        If the app also declares this topic, the declared partitions and configs override `needs`. A retry topic gets
        its fallback name if that topic exists already, or if this login may not write to the usual one.
        It accepts every record that a consumer can read, because a record that arrived compressed may be far larger
        than the max.message.bytes of its topic. Log a warning if the topic has a limit that is too low.
        """
        topics = self._engine.topics
        partitions = needs.partitions
        default_configs = {**needs.configs, "max.message.bytes": max(needs.record_bytes, READABLE_BYTES)}
        declared_configs: Mapping[str, ConfigValue] = {}
        if declared := self._declared.get(name):
            partitions = declared.partitions or partitions
            declared_configs = declared.configs
        fallback_name = self._fallback_names.get(name)
        if fallback_name is not None and (fallback_name in topics.all() or not await topics.may_write(name)):
            name = fallback_name
        configs = {**default_configs, **declared_configs}
        topic = await ensure_as_durable(topics, name, partitions, configs, sources=needs.sources)
        required_configs = {config: configs[config] for config in default_configs}
        topic = await add_missing_configs(topics, topic, required_configs)
        if topic.max_message_bytes < needs.record_bytes and topic.defaults is not HIDDEN_CONFIGS:
            log.warning(
                "Topic %s accepts records of up to %d bytes, but a failed record may be larger: set its"
                " max.message.bytes to %d.",
                name,
                topic.max_message_bytes,
                needs.record_bytes,
            )
