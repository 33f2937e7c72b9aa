"""The admin client: topics, consumer groups, the cluster. Results are read from Redis. Errors are `KafkaError`s.

async with Admin("redis://localhost:6379") as admin:
    await admin.create_topic("orders", partitions=12, configs={"retention.ms": "86400000"})
    print(await admin.describe_group("billing"))
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Unpack
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError, did_you_mean
from redbroker.base.types import TopicPartition
from redbroker.client.config import ClientConfig
from redbroker.client.connection import Connection, configure_client
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.audit.changes import places, record_trim
from redbroker.settings.kafka_configs.types import ConfigSource
from redbroker.settings.kafka_configs.values import ConfigValue, describe_topic, static_configs, without_units

if TYPE_CHECKING:
    from redbroker.client.keywords import ConnectionSettings
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

__all__ = [
    "Admin", "ClusterDescription", "GroupDescription", "GroupListing", "PartitionDescription", "TopicDescription",
]  # fmt: skip

Place = Literal["start", "end"] | int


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
    """Manages topics and groups.

    `storage` and settings are as for a `Producer`. All methods:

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
    """

    def __init__(
        self,
        storage: str | Connection | None = None,
        config: Mapping[str, Any] | None = None,
        **settings: Unpack[ConnectionSettings],
    ) -> None:
        self.config, self._connection, self._shared = configure_client(AdminConfig, storage, config, settings)
        self._stack: contextlib.AsyncExitStack | None = None
        self._engine: Engine | None = None

    async def __aenter__(self) -> Admin:
        if self._stack is not None:
            raise RuntimeError("This admin client is open already.")
        async with contextlib.AsyncExitStack() as stack:
            if not self._shared:
                await stack.enter_async_context(self._connection)
            self._engine = self._connection.engine
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connection if it is the client's own."""
        stack, self._stack, self._engine = self._stack, None, None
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
        try:
            await self._open.topics.create(name, partitions, without_units(configs or {}), validate_only=validate_only)
        except KafkaError as error:
            if not (if_not_exists and error.code is ErrorCode.TOPIC_ALREADY_EXISTS):
                raise

    async def delete_topic(self, name: str) -> None:
        """Delete a topic and its records. Raises UNKNOWN_TOPIC_OR_PARTITION if there is none."""
        await self._topic(name)
        await self._open.topics.delete(name)

    async def list_topics(self) -> dict[str, int]:
        """All topics, with their numbers of partitions."""
        await self._open.topics.reload()
        return {name: topic.partitions for name, topic in sorted(self._open.topics.all().items())}

    async def describe_topic(self, name: str) -> TopicDescription:
        """Offsets, sizes and configs. Raises UNKNOWN_TOPIC_OR_PARTITION, with a similar name if there is one."""
        topic = await self._topic(name)
        bounds = _raised(await self._open.log.bounds([(topic, number) for number in range(topic.partitions)]))
        partitions = tuple(
            PartitionDescription(number, each.log_start_offset, each.high_watermark, each.leader_epoch, each.nbytes)
            for number, each in enumerate(bounds)
        )
        return TopicDescription(topic.name, topic.id, partitions, dict(topic.configs))

    async def add_partitions(self, name: str, to: int) -> None:
        """Raise the number of partitions to `to`. Afterwards, keys may go to other partitions than before.

        Raises INVALID_PARTITIONS if the topic has as many or more.
        """
        await self._topic(name)
        await self._open.topics.grow(name, to)

    async def configs(self, name: str, *, defaults: bool = False) -> dict[str, str | None]:
        """The configs that are set on a topic or on all topics. With `defaults`, every config and its value."""
        topic = await self._topic(name)
        described = describe_topic(
            topic.configs, self._open.topics.configs.broker, static_configs(self._connection.settings)
        )
        return {each.name: each.value for each in described if defaults or each.source != ConfigSource.DEFAULT}

    async def alter_configs(self, name: str, configs: Mapping[str, ConfigValue | None]) -> None:
        """Set configs of a topic; None resets one to its default. Raises INVALID_CONFIG, which names the wrong one."""
        await self._topic(name)
        put = without_units({config: value for config, value in configs.items() if value is not None})
        await self._open.topics.configure(name, put, [config for config, value in configs.items() if value is None])

    async def trim(self, offsets: Mapping[TopicPartition, Place]) -> dict[TopicPartition, int]:
        """Delete the records before an offset; "end" deletes all present records. Returns the log start offsets.

        Raises OFFSET_OUT_OF_RANGE for an offset outside of the log.
        """
        wants = []
        for partition, before in offsets.items():
            topic = await self._topic(*partition)
            wants.append((topic, partition.partition, await self._place(topic, partition.partition, before)))
        starts = dict(zip(offsets, await self._open.log.trim(wants), strict=True))
        await record_trim(self._open.changes, starts)
        return dict(zip(offsets, _raised(starts.values()), strict=True))

    # --- groups ------------------------------------------------------------------------------------------------

    async def list_groups(self) -> list[GroupListing]:
        """All groups, also those that have only committed offsets."""
        listed = await self._open.groups.list()
        return [GroupListing(each.name, each.type, each.state) for each in listed]

    async def describe_group(self, name: str) -> GroupDescription:
        """Members, committed offsets and lag. Raises GROUP_ID_NOT_FOUND, with a similar name if there is one."""

        [(group, partitions)] = _raised(await self._open.lags.read([name]))
        if group is None:
            raise await self._no_group(name)
        members = {str(each.id): str(each.client_id) for each in group.members.values()}
        lag = sum(each.records for each in _raised(partitions.values()))
        return GroupDescription(name, group.type, group.state, members, await self.offsets(name), lag)

    async def offsets(self, name: str) -> dict[TopicPartition, OffsetAndMetadata]:
        """The committed offsets of a group. Empty for an unknown group."""
        fetched = await self._open.offsets.fetch(name)
        return {key: OffsetAndMetadata(each.offset, each.metadata, each.leader_epoch) for key, each in fetched.items()}

    async def seek(self, name: str, offsets: Mapping[TopicPartition, Place]) -> dict[TopicPartition, int]:
        """Set committed offsets of a group, and return them. Raises NON_EMPTY_GROUP if it has members."""
        from redbroker.engine.groups.maintenance import require_empty
        from redbroker.engine.groups.offsets import Commit

        await require_empty(self._open.groups, self._open.settings, name)
        moved = {}
        for partition, to in offsets.items():
            topic = await self._topic(*partition)
            moved[partition] = await self._place(topic, partition.partition, to)
        commits = [Commit(partition.topic, partition.partition, to) for partition, to in moved.items()]
        async with self._open.changes.recording("move offsets", group=name, offsets=places(moved)):
            _raised(await self._open.offsets.commit(name, commits))
        return moved

    async def delete_group(self, name: str) -> None:
        """Delete a group and its committed offsets. Raises NON_EMPTY_GROUP or GROUP_ID_NOT_FOUND."""
        from redbroker.engine.groups.maintenance import require_empty

        await require_empty(self._open.groups, self._open.settings, name)
        async with self._open.changes.recording("delete group", group=name):
            _raised(await self._open.groups.delete([name]))

    # --- cluster -----------------------------------------------------------------------------------------------

    async def describe_cluster(self) -> ClusterDescription:
        """The cluster's id and live workers, and the risks that `redbroker doctor` reports."""
        engine = self._open
        await engine.workers.refresh()
        workers = tuple(f"{each.host}:{each.port}" for each in engine.workers.live())
        return ClusterDescription(engine.cluster_id, workers, tuple(map(str, engine.risks)))

    # --- inside ------------------------------------------------------------------------------------------------

    @property
    def _open(self) -> Engine:
        if self._engine is None:
            raise RuntimeError("This admin client is not open: use it inside `async with`.")
        return self._engine

    async def _topic(self, name: str, partition: int = 0) -> Topic:
        """The present state of a topic. Raises UNKNOWN_TOPIC_OR_PARTITION if it lacks the partition."""
        topics = self._open.topics
        await topics.reload()
        topic = topics.get(name)
        if topic is None:
            raise KafkaError(
                ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"There is no topic {name}{did_you_mean(name, topics.all())}"
            )
        if not 0 <= partition < topic.partitions:
            raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, topic.partition_error(partition))
        return topic

    async def _place(self, topic: Topic, partition: int, place: Place) -> int:
        """The offset of a place in a log. Raises OFFSET_OUT_OF_RANGE outside of the log."""
        [bounds] = _raised(await self._open.log.bounds([(topic, partition)]))
        if place == "start":
            return int(bounds.log_start_offset)
        if place == "end":
            return int(bounds.high_watermark)
        if not (isinstance(place, int) and bounds.log_start_offset <= place <= bounds.high_watermark):
            raise KafkaError(
                ErrorCode.OFFSET_OUT_OF_RANGE,
                f"{topic.name}:{partition} has offsets {bounds.log_start_offset} to"
                f" {bounds.high_watermark}, not {place}.",
            )
        return place

    async def _no_group(self, name: str) -> KafkaError:
        names = [each.name for each in await self._open.groups.list()]
        return KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, f"There is no group {name}{did_you_mean(name, names)}")


def _raised(values: Iterable[Any]) -> list[Any]:
    """The values as a list. Raises the first error among them."""
    values = list(values)
    for value in values:
        if isinstance(value, KafkaError):
            raise value
    return values
