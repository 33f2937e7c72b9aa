"""The admin client: topics, consumer groups, the cluster. Errors are `KafkaError`s.

async with Admin("redis://localhost:6379") as admin:
    await admin.create_topic("orders", partitions=12, configs={"retention.ms": "86400000"})
    print(await admin.describe_group("billing"))
"""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Any, Unpack, cast
from uuid import UUID

from redbroker.admin import groups, topics
from redbroker.admin.cluster import RefusedError
from redbroker.admin.effects import effects
from redbroker.admin.lookups import find_topic
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.positions import Place, exact_offsets
from redbroker.admin.reports.groups import committed
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.config import ClientConfig
from redbroker.client.connection import Connection, configure_client
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.interface import on_redis
from redbroker.settings.kafka_configs.types import ConfigSource
from redbroker.settings.kafka_configs.values import ConfigValue

if TYPE_CHECKING:
    from redbroker.admin.remote.through_engine import ThroughEngine
    from redbroker.client.keywords import ConnectionSettings
    from redbroker.remote.engine import RemoteEngine

__all__ = [
    "Admin",
    "ClusterDescription",
    "GroupDescription",
    "GroupListing",
    "PartitionDescription",
    "TopicDescription",
]

log = logging.getLogger(__name__)


class AdminConfig(ClientConfig):
    """An admin client has only the settings of every client and of the storage."""


@dataclass(frozen=True, slots=True)
class PartitionDescription:
    """A partition: `start` is its log start offset, `end` its high watermark, `nbytes` its approximate size."""

    partition: int
    start: int
    end: int
    leader_epoch: int
    nbytes: int


@dataclass(frozen=True, slots=True)
class TopicDescription:
    """A topic, with the configs that are set on it."""

    name: str
    id: UUID
    partitions: tuple[PartitionDescription, ...]
    configs: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class GroupListing:
    """A group: `type` is classic, consumer, share or streams, `state` is Kafka's name, such as Stable or Empty."""

    name: str
    type: str
    state: str


@dataclass(frozen=True, slots=True)
class GroupDescription:
    """A group. `members` maps member ids to client ids; `lag_records` counts all partitions of the topics it reads."""

    name: str
    type: str
    state: str
    members: Mapping[str, str]
    offsets: Mapping[TopicPartition, OffsetAndMetadata]
    lag_records: int


@dataclass(frozen=True, slots=True)
class ClusterDescription:
    """The cluster: its id, its live workers (`host:port`), and risks in the configuration of Redis."""

    cluster_id: str
    workers: tuple[str, ...]
    risks: tuple[str, ...]


class Admin:
    """Manages topics and groups, with the rules of the command and the console.

    A change that would damage data raises POLICY_VIOLATION; `force=True` makes it all the same. What a change does to
    jobs or streams is logged as a warning. `storage` and settings are as for a `Producer`. All methods:

        async with Admin("redis://localhost:6379") as admin:
            await admin.create_topic("orders", 6, {"retention.ms": "604800000"}, if_not_exists=True)
            await admin.add_partitions("orders", 12)
            await admin.alter_configs("orders", {"retention.bytes": "1000000000"})
            await admin.configs("orders")  # {"retention.bytes": …, "retention.ms": …}
            for partition in (await admin.describe_topic("orders")).partitions:
                print(partition.start, partition.end)
            await admin.trim({TopicPartition("orders", 0): "end"})  # deletes all present records
            await admin.list_topics(), await admin.list_groups(), await admin.describe_cluster()

            await admin.seek("billing", {TopicPartition("orders", 0): "start"})
            print((await admin.describe_group("billing")).lag_records, await admin.offsets("billing"))
            await admin.delete_group("billing")
            await admin.delete_topic("orders")

    With `kafka://`, results have only the topics, groups and configs that the login may see, and `risks` is empty.
    `force` cannot trim a compacted topic. With "end", a queue keeps its delayed jobs, and a warning says so.
    The offsets of a queue have no `leader_epoch`.
    On Apache Kafka, `nbytes` is -1, `lag_records` counts offsets instead of records, and `workers` are its brokers.
    """

    def __init__(
        self,
        storage: str | Connection | None = None,
        config: Mapping[str, Any] | None = None,
        **settings: Unpack[ConnectionSettings],
    ) -> None:
        self.config, self._connection, self._shared = configure_client(AdminConfig, storage, config, settings)
        self._stack: contextlib.AsyncExitStack | None = None

    async def __aenter__(self) -> Admin:
        if self._stack is not None:
            raise RuntimeError("This admin client is open already.")
        async with contextlib.AsyncExitStack() as stack:
            if not self._shared:
                await stack.enter_async_context(self._connection)
            _cluster_of(self._connection)  # it imports now, and raises if a shared connection is closed
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connection if it is the client's own."""
        stack = self._stack
        self._stack = None
        if stack is not None:
            await stack.aclose()

    # --- topics ------------------------------------------------------------------------------------------------

    async def create_topic(
        self,
        name: str,
        partitions: int | None = None,
        configs: Mapping[str, ConfigValue] | None = None,
        *,
        if_not_exists: bool = False,
        validate_only: bool = False,
    ) -> None:
        """Create a topic, by default with `num_partitions`. Clients can use it as soon as this returns.

        Raises TOPIC_ALREADY_EXISTS (unless `if_not_exists` is set), INVALID_TOPIC_EXCEPTION, INVALID_PARTITIONS or
        INVALID_CONFIG.
        """
        async with self._asking() as cluster:
            await topics.create_topic(
                cluster, name, partitions, configs or {}, if_not_exists=if_not_exists, dry_run=validate_only
            )

    async def delete_topic(self, name: str) -> None:
        """Delete a topic and its records. Raises UNKNOWN_TOPIC_OR_PARTITION if there is none."""
        async with self._asking() as cluster:
            await find_topic(cluster, name)
            with _logged(await effects(cluster, "delete topic", name)):
                await topics.delete_topic(cluster, name)

    async def list_topics(self) -> dict[str, int]:
        """All topics, with their numbers of partitions."""
        async with self._asking() as cluster:
            return {name: topic.partitions for name, topic in sorted(cluster.topics().items())}

    async def describe_topic(self, name: str) -> TopicDescription:
        """Offsets, sizes and configs. Raises UNKNOWN_TOPIC_OR_PARTITION, with a similar name if there is one."""
        async with self._asking() as cluster:
            topic = await find_topic(cluster, name)
            bounds = await topics.bounds_of(cluster, topic)
        partitions = tuple(
            PartitionDescription(number, each.log_start_offset, each.high_watermark, each.leader_epoch, each.nbytes)
            for number, each in enumerate(bounds)
        )
        return TopicDescription(topic.name, topic.id, partitions, dict(topic.configs))

    async def add_partitions(self, name: str, to: int, *, force: bool = False) -> None:
        """Raise the number of partitions to `to`. Afterwards, keys may go to other partitions than before.

        Raises INVALID_PARTITIONS if the topic has as many or more. It needs `force` if a stream application has state
        for the topic: that one cannot start until it is reset.
        """
        async with self._asking() as cluster:
            await find_topic(cluster, name)
            with _logged(await effects(cluster, "add partitions", name)):
                await topics.add_partitions(cluster, name, to, force=force)

    async def configs(self, name: str, *, defaults: bool = False) -> dict[str, str | None]:
        """The configs that are set on a topic or on all topics. With `defaults`, every config and its value."""
        async with self._asking() as cluster:
            topic = await find_topic(cluster, name)
            if isinstance(cluster, OverRedis) or cluster.engine.brokers.are_workers:
                found = [each[:3] for each in await topics.configs_of(cluster, topic, readable=False)]
            else:
                found = [(each.name, each.value, each.config_source) for each in await cluster.described_configs(name)]
        return {config: value for config, value, source in found if defaults or source != ConfigSource.DEFAULT}

    async def alter_configs(self, name: str, configs: Mapping[str, ConfigValue | None]) -> None:
        """Set configs of a topic; None resets one to its default. Raises INVALID_CONFIG, which names the wrong one."""
        put = {config: value for config, value in configs.items() if value is not None}
        unset = [config for config in configs if config not in put]
        async with self._asking() as cluster:
            after = await topics.alter_configs(cluster, name, put, unset, dry_run=True)
            with _logged(await effects(cluster, "configure", name, after=after)):
                await topics.alter_configs(cluster, name, put, unset)

    async def trim(self, offsets: Mapping[TopicPartition, Place], *, force: bool = False) -> dict[TopicPartition, int]:
        """Delete the records before an offset; "end" deletes all present records. Returns the log start offsets.

        Raises OFFSET_OUT_OF_RANGE for an offset outside of the log. A compacted topic needs `force`. With "end", a
        queue also loses its delayed jobs, but not its schedules.
        """
        async with self._asking() as cluster:
            before = await exact_offsets(cluster, _by_partition(offsets))
            emptied = _emptied(offsets)
            if not isinstance(cluster, OverRedis):
                for name in {at.topic for at in before}:
                    await cluster.require_trimmable(name)
            with _logged(await effects(cluster, "trim", "", before, emptied=emptied)):
                return await topics.trim(cluster, before, force=force, emptied=emptied)

    # --- groups ------------------------------------------------------------------------------------------------

    async def list_groups(self) -> list[GroupListing]:
        """All groups, also those that have only committed offsets."""
        async with self._asking() as cluster:
            return [GroupListing(each.name, each.type, each.state) for each in await cluster.groups()]

    async def describe_group(self, name: str) -> GroupDescription:
        """Members, committed offsets and lag. Raises GROUP_ID_NOT_FOUND, with a similar name if there is one."""
        async with self._asking() as cluster:
            seen = await groups.snapshot(cluster, name)
        members = {str(each["member"]): str(each["client"]) for each in seen["members"]}
        return GroupDescription(name, seen["type"], seen["state"], members, await self.offsets(name), seen["lag"])

    async def offsets(self, name: str) -> dict[TopicPartition, OffsetAndMetadata]:
        """The committed offsets of a group; of a queue, the first that are not finished. Empty for an unknown group."""
        async with self._asking() as cluster:
            if isinstance(cluster, OverRedis):
                found = await committed(cluster.engine, name, await cluster.engine.groups.get(name))
            else:
                found = await cluster.committed(name)
        return {at: OffsetAndMetadata(each.offset, each.metadata, each.leader_epoch) for at, each in found.items()}

    async def seek(
        self, name: str, offsets: Mapping[TopicPartition, Place], *, force: bool = False
    ) -> dict[TopicPartition, int]:
        """Set committed offsets of a group or a queue, and return them. Raises NON_EMPTY_GROUP if it has members.

        Each place is an offset in the log, "start" or "end". For a time, ask `Consumer.offsets_for_times`.
        A stream application needs `force`, and ignores these offsets: its own are stored with its state. With "end", a
        queue also loses its delayed jobs.
        """
        async with self._asking() as cluster:
            said = []
            with contextlib.suppress(KafkaError):  # `seek` raises the error that comes first
                to = await exact_offsets(cluster, _by_partition(offsets))
                said = await effects(cluster, "seek", name, to, emptied=_emptied(offsets))
            with _logged(said):
                return await groups.seek(cluster, name, _by_partition(offsets), force=force)

    async def delete_group(self, name: str, *, force: bool = False) -> None:
        """Delete a group and its committed offsets. Raises NON_EMPTY_GROUP or GROUP_ID_NOT_FOUND.

        A stream application needs `force`, and keeps its state. A queue then runs all jobs again that are in its topic.
        """
        async with self._asking() as cluster:
            with _logged(await effects(cluster, "delete group", name)):
                await groups.delete_groups(cluster, [name], force=force)

    # --- cluster -----------------------------------------------------------------------------------------------

    async def describe_cluster(self) -> ClusterDescription:
        """The cluster's id and live workers, and the risks that `redbroker doctor` reports."""
        if not isinstance(cluster := self._open, OverRedis):
            brokers = cluster.engine.brokers
            await brokers.metadata(topics=[])
            return ClusterDescription(brokers.cluster_id, tuple(dict.fromkeys(map(str, brokers.nodes.values()))), ())
        engine = cluster.engine
        await engine.workers.refresh()
        workers = tuple(f"{each.host}:{each.port}" for each in engine.workers.live())
        return ClusterDescription(engine.cluster_id, workers, tuple(map(str, engine.risks)))

    # --- inside ------------------------------------------------------------------------------------------------

    @property
    def _open(self) -> OverRedis | ThroughEngine:
        if self._stack is None:
            raise RuntimeError("This admin client is not open: use it inside `async with`.")
        return _cluster_of(self._connection)

    @contextlib.asynccontextmanager
    async def _asking(self) -> AsyncIterator[OverRedis | ThroughEngine]:
        """The cluster with its present topics. Errors get the words for programs, instead of those for commands."""
        cluster = self._open
        await cluster.reload_topics()
        try:
            yield cluster
        except RefusedError as error:
            raise KafkaError(ErrorCode.POLICY_VIOLATION, f"{error}. To do it all the same, pass force=True.") from None
        except KafkaError as error:
            if missing := re.fullmatch(r"there (is no .*?)(; `redbroker \w+ list`.*)?", error.message, re.DOTALL):
                raise KafkaError(error.code, f"There {missing[1]}{'.' if missing[2] else ''}") from None
            raise


def _cluster_of(connection: Connection) -> OverRedis | ThroughEngine:
    """A new one for each call, because it keeps the topics that it has read."""
    if not connection.engine.is_remote:
        return OverRedis(on_redis(connection.engine))
    from redbroker.admin.remote.on_kafka import OnKafka
    from redbroker.admin.remote.through_engine import ThroughEngine

    engine = cast("RemoteEngine", connection.engine)
    return ThroughEngine(engine) if engine.brokers.are_workers else OnKafka(engine)


@contextlib.contextmanager
def _logged(sentences: list[str]) -> Iterator[None]:
    """Log the effects of a change, unless it fails."""
    yield
    for each in sentences:
        log.warning("%s", each)


def _emptied(offsets: Mapping[TopicPartition, Place]) -> list[TopicPartition]:
    return [at for at, place in _by_partition(offsets).items() if place == "end"]


def _by_partition(offsets: Mapping[TopicPartition, Place]) -> dict[TopicPartition, Place]:
    """Keys can also be plain tuples, or the class of another library."""
    return {TopicPartition(*at): place for at, place in offsets.items()}
