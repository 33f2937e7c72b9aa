"""The admin client: topics, consumer groups, the cluster. Errors are `KafkaError`s.

async with Admin("redis://localhost:6379") as admin:
    await admin.create_topic("orders", partitions=12, configs={"retention.ms": "86400000"})
    print(await admin.describe_group("billing"))
"""

import contextlib
import logging
import re
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import dataclass
from types import TracebackType
from typing import TYPE_CHECKING, Any, ClassVar, Self, Unpack, cast
from uuid import UUID

from redbroker.admin import groups, topics
from redbroker.admin.catching_up import wait_until_caught_up
from redbroker.admin.cluster import RefusedError
from redbroker.admin.config_effects import describe_config_change
from redbroker.admin.effects import describe_effects
from redbroker.admin.erasure.request import Erasure, encode_key
from redbroker.admin.extensions import AdminExtensions
from redbroker.admin.history import describe_seek
from redbroker.admin.lookups import find_topic
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.positions import Place, Position, resolve_exact_offsets
from redbroker.admin.reports.groups import load_committed_offsets
from redbroker.base.arguments import check_whole_number
from redbroker.base.command_lines import continue_message
from redbroker.base.durations import Duration, parse_wait_s
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.secret import hide_locals
from redbroker.base.types import TopicPartition
from redbroker.client.config import ClientConfig, warn_once
from redbroker.client.connection import Connection, configure_client
from redbroker.client.keywords import ConnectionSettings
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.interface import require_redis
from redbroker.engine.startup import preload_reading
from redbroker.settings.kafka_configs.types import ConfigSource
from redbroker.settings.kafka_configs.values import ConfigValue, check_topic_config

if TYPE_CHECKING:
    from redbroker.admin.remote.through_engine import ThroughEngine
    from redbroker.client.remote.engine import RemoteEngine

__all__ = [
    "Admin",
    "ClusterDescription",
    "Erasure",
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
    """Manages topics and groups. Users get its subclass `redbroker.Admin`, whose docstring explains it."""

    _extensions: ClassVar[AdminExtensions]
    """What it needs of features. The subclass sets it."""
    _connection_class: ClassVar[type[Connection] | None] = None
    """What it creates if it gets no `Connection` to share. Without one, it can only share."""

    @hide_locals
    def __init__(
        self,
        storage: str | Connection | None = None,
        config: Mapping[str, Any] | None = None,
        **settings: Unpack[ConnectionSettings],
    ) -> None:
        self.config, self._connection, self._shared = configure_client(
            AdminConfig, self._connection_class, storage, config, settings
        )
        self._stack: contextlib.AsyncExitStack | None = None

    async def __aenter__(self) -> Self:
        if self._stack is not None:
            raise RuntimeError("This admin client is open already.")
        preload_reading()
        async with contextlib.AsyncExitStack() as stack:
            if self._shared:
                await self._connection._wait_until_shareable()
            else:
                await stack.enter_async_context(self._connection)
            # Called only to do its slow imports now, and to raise if a shared connection is closed.
            make_cluster(self._connection, self._extensions)
            self._connection.engine.watch_timeouts()  # or it could show dead members for ever
            self._stack = stack.pop_all()
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close this client, and its connection unless that is shared. It may be called twice."""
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
        """Create a topic, by default with `num_partitions` partitions. Clients can use it as soon as this returns.

        With `validate_only`, the arguments are checked and nothing is created. Raises `KafkaError` with
        TOPIC_ALREADY_EXISTS (unless `if_not_exists` is set), INVALID_TOPIC_EXCEPTION, INVALID_PARTITIONS or
        INVALID_CONFIG.

            await admin.create_topic("orders", 6, {"retention.ms": "604800000"}, if_not_exists=True)
        """
        if partitions is not None:
            partitions = check_whole_number("partitions", partitions)
        async with self._use_cluster() as cluster:
            await topics.create_topic(
                cluster, name, partitions, configs or {}, if_not_exists=if_not_exists, dry_run=validate_only
            )

    async def delete_topic(self, name: str) -> None:
        """Delete a topic and its records. Raises `KafkaError` with UNKNOWN_TOPIC_OR_PARTITION if it does not exist."""
        async with self._use_cluster() as cluster:
            await find_topic(cluster, name)
            warnings = await describe_effects(cluster, "delete topic", name)
            with _log_on_success(warnings):
                await topics.delete_topic(cluster, name)

    async def list_topics(self) -> dict[str, int]:
        """Return the number of partitions of each topic, sorted by name: `{"orders": 6}`."""
        async with self._use_cluster() as cluster:
            return {name: topic.partitions for name, topic in sorted(cluster.get_topics().items())}

    async def describe_topic(self, name: str) -> TopicDescription:
        """Return the id and configs of a topic, and the offsets and size of each partition.

        Raises `KafkaError` with UNKNOWN_TOPIC_OR_PARTITION if it does not exist. The message suggests a similar name if
        there is one.

            for partition in (await admin.describe_topic("orders")).partitions:
                print(partition.start, partition.end)
        """
        async with self._use_cluster() as cluster:
            topic = await find_topic(cluster, name)
            all_bounds = await topics.load_all_bounds(cluster, topic)
        partitions = tuple(
            PartitionDescription(
                partition=index,
                start=bounds.log_start_offset,
                end=bounds.high_watermark,
                leader_epoch=bounds.leader_epoch,
                nbytes=bounds.nbytes,
            )
            for index, bounds in enumerate(all_bounds)
        )
        return TopicDescription(topic.name, topic.id, partitions, dict(topic.configs))

    async def add_partitions(self, name: str, to: int, *, force: bool = False) -> None:
        """Raise the number of partitions of a topic to `to`. Afterwards, keys may go to other partitions than before.

        Raises `KafkaError` with UNKNOWN_TOPIC_OR_PARTITION, or with INVALID_PARTITIONS if the topic has as many or
        more. Raises TypeError if `to` is not a whole number.

        It needs `force` while a handler or stream has yet to handle records with keys, or delayed events wait: newer
        records of their keys could overtake them. It also does if a stream application has state for the topic, which
        then cannot start until it is reset.
        """
        from redbroker.admin import partitions  # it can read records, which few other calls need

        to = check_whole_number("to", to)
        async with self._use_cluster() as cluster:
            await find_topic(cluster, name)
            warnings = await describe_effects(cluster, "add partitions", name)
            with _log_on_success(warnings):
                await partitions.add_partitions(cluster, name, to, force=force)

    async def configs(self, name: str, *, defaults: bool = False) -> dict[str, str | None]:
        """Return the configs that are set on this topic or on all topics. With `defaults`, return every config.

        Raises `KafkaError` with UNKNOWN_TOPIC_OR_PARTITION if the topic does not exist.
        """
        async with self._use_cluster() as cluster:
            topic = await find_topic(cluster, name)
            if isinstance(cluster, OverRedis) or cluster.engine.brokers.are_workers:
                stored = await topics.load_configs(cluster, topic, readable=False)
                entries = [config[:3] for config in stored]  # name, value, source
            else:
                described = await cluster.describe_configs(name)
                entries = [(config.name, config.value, config.config_source) for config in described]
        return {config: value for config, value, source in entries if defaults or source != ConfigSource.DEFAULT}

    async def alter_configs(self, name: str, configs: Mapping[str, ConfigValue | None]) -> None:
        """Set configs of a topic. None resets a config to its default; configs that are not listed stay as they are.

        Raises `KafkaError` with UNKNOWN_TOPIC_OR_PARTITION, or with INVALID_CONFIG, whose message names the wrong
        config. None for a name that is no config is ignored, with a warning.

            await admin.alter_configs("orders", {"retention.bytes": "1000000000", "retention.ms": None})
        """
        to_set = {config: value for config, value in configs.items() if value is not None}
        async with self._use_cluster() as cluster:
            topic = await find_topic(cluster, name)
            to_reset = _drop_unknown_configs([config for config in configs if config not in to_set], topic.configs)
            preview = await topics.alter_configs(cluster, name, to_set, to_reset, dry_run=True)
            warnings = await describe_config_change(cluster, topic, preview, all_readers=False)
            with _log_on_success(warnings):
                await topics.alter_configs(cluster, name, to_set, to_reset)

    async def trim(self, offsets: Mapping[TopicPartition, Place], *, force: bool = False) -> dict[TopicPartition, int]:
        """Delete the records before an offset in each partition, and return the new log start offsets.

        "end" deletes all present records; a queue then also loses its delayed jobs, but not its schedules. Raises
        `KafkaError` with OFFSET_OUT_OF_RANGE for an offset outside of the log. A compacted topic needs `force`.

            await admin.trim({TopicPartition("orders", 0): 1_000, TopicPartition("orders", 1): "end"})
        """
        async with self._use_cluster() as cluster:
            new_starts = await resolve_exact_offsets(cluster, _normalize_keys(offsets))
            emptied = _list_emptied_partitions(offsets)
            if not isinstance(cluster, OverRedis):
                for name in {partition.topic for partition in new_starts}:
                    await cluster.require_trimmable(name)
            warnings = await describe_effects(cluster, "trim", name="", offsets=new_starts, emptied=emptied)
            with _log_on_success(warnings):
                return await topics.trim(cluster, new_starts, force=force, emptied=emptied)

    async def erase_key(self, name: str, key: Any, *, dry_run: bool = False) -> Erasure:
        """Erase the records of one key from a topic, with their retries, dead letters and delayed events.

        Pass the key as you send it, or as bytes if it has a schema or a serializer of your own. All other offsets stay.
        With `dry_run`, it only counts. It takes some seconds, and can be repeated after an error. Raises ValueError for
        an empty key, and `KafkaError` with POLICY_VIOLATION for a queue or an internal topic.

            erasure = await admin.erase_key("orders", "ann")
            print(erasure.total, erasure.remaining)  # `total` is 0 if no record has the key
        """
        keys = encode_key(key)
        async with self._use_cluster() as cluster:
            return await cluster.erase_key(await find_topic(cluster, name), keys, dry_run=dry_run)

    # --- groups ------------------------------------------------------------------------------------------------

    async def list_groups(self) -> list[GroupListing]:
        """Return name, type and state of all groups, also of those that have only committed offsets."""
        async with self._use_cluster() as cluster:
            groups = await cluster.list_groups()
            return [GroupListing(group.name, group.type, group.state) for group in groups]

    async def describe_group(self, name: str) -> GroupDescription:
        """Return the state, members, committed offsets and lag of a group.

        Raises `KafkaError` with GROUP_ID_NOT_FOUND if it does not exist. The message suggests a similar name if there
        is one.

            print((await admin.describe_group("billing")).lag_records)
        """
        async with self._use_cluster() as cluster:
            snapshot = await groups.load_snapshot(cluster, name)
        members = {str(member["member"]): str(member["client"]) for member in snapshot["members"]}
        offsets = await self.offsets(name)
        return GroupDescription(
            name=name,
            type=snapshot["type"],
            state=snapshot["state"],
            members=members,
            offsets=offsets,
            lag_records=snapshot["lag"],
        )

    async def wait_for_group(self, name: str, *, timeout_s: Duration = "1h") -> list[str]:
        """Wait until a group has caught up, and return the names of the topics that it reads.

        It has then finished all records but those of the last 5 seconds, and has no retries and no open dead letters.
        A group that does not exist yet is awaited, too. After `timeout_s`, a TimeoutError says what is left.

            await admin.wait_for_group("totals-v2", timeout_s="30m")
        """
        wait_s = parse_wait_s("timeout_s", timeout_s)
        return await wait_until_caught_up(self._get_cluster(), name, wait_s)

    async def offsets(self, name: str) -> dict[TopicPartition, OffsetAndMetadata]:
        """Return the committed offsets of a group; for a queue, the first offsets that are not finished.

        The result is empty for an unknown group.
        """
        async with self._use_cluster() as cluster:
            if isinstance(cluster, OverRedis):
                group = await cluster.engine.groups.get(name)
                commits = await load_committed_offsets(cluster.engine, name, group)
            else:
                commits = await cluster.load_committed_offsets(name)
        return {
            partition: OffsetAndMetadata(commit.offset, commit.metadata, commit.leader_epoch)
            for partition, commit in commits.items()
        }

    async def seek(
        self, name: str, offsets: Mapping[TopicPartition, Place], *, force: bool = False
    ) -> dict[TopicPartition, int]:
        """Set committed offsets of a group or a queue, and return them as numbers.

        Each position is an offset in the log, "start" or "end". For a time, use `Consumer.offsets_for_times`. Raises
        `KafkaError` with NON_EMPTY_GROUP if the group has members. A stream application needs `force`, and ignores
        these offsets: its own are stored with its state. With "end", a queue also loses its delayed jobs. With "start",
        a warning is logged if the topic has lost its beginning.

            await admin.seek("billing", {TopicPartition("orders", 0): "start"})
        """
        async with self._use_cluster() as cluster:
            warnings = []
            # This block only collects warnings. If the request is wrong, `groups.seek` below raises the fitting error.
            with contextlib.suppress(KafkaError):
                new_offsets = await resolve_exact_offsets(cluster, _normalize_keys(offsets))
                warnings = await describe_effects(
                    cluster, "seek", name, new_offsets, emptied=_list_emptied_partitions(offsets)
                )
                starts = {key: new_offsets[key] for key, place in _normalize_keys(offsets).items() if place == "start"}
                warnings += await describe_seek(cluster, Position("start"), starts)
            with _log_on_success(warnings):
                return await groups.seek(cluster, name, _normalize_keys(offsets), force=force)

    async def delete_group(self, name: str, *, force: bool = False) -> None:
        """Delete a group and its committed offsets. Raises `KafkaError` with NON_EMPTY_GROUP or GROUP_ID_NOT_FOUND.

        A stream application needs `force`, and keeps its state. A queue then runs all jobs again that are in its topic.
        """
        async with self._use_cluster() as cluster:
            warnings = await describe_effects(cluster, "delete group", name)
            with _log_on_success(warnings):
                await groups.delete_groups(cluster, [name], force=force)

    # --- cluster -----------------------------------------------------------------------------------------------

    async def describe_cluster(self) -> ClusterDescription:
        """Return the cluster's id, its live workers, and the risks that `redbroker doctor` reports."""
        cluster = self._get_cluster()
        if not isinstance(cluster, OverRedis):
            brokers = cluster.engine.brokers
            await brokers.load_metadata(topics=[])
            unique_addresses = dict.fromkeys(map(str, brokers.nodes.values()))
            return ClusterDescription(brokers.cluster_id, workers=tuple(unique_addresses), risks=())
        engine = cluster.engine
        await engine.workers.refresh()
        workers = tuple(f"{worker.host}:{worker.port}" for worker in engine.workers.live())
        return ClusterDescription(engine.cluster_id, workers, risks=tuple(map(str, engine.risks)))

    # --- inside ------------------------------------------------------------------------------------------------

    def _get_cluster(self) -> OverRedis | ThroughEngine:
        """Return the access to the cluster for one call. Raises RuntimeError if this client is not open."""
        if self._stack is None:
            raise RuntimeError("This admin client is not open: use it inside `async with`.")
        return make_cluster(self._connection, self._extensions)

    @contextlib.asynccontextmanager
    async def _use_cluster(self) -> AsyncIterator[OverRedis | ThroughEngine]:
        """Reload the topics, and yield the access to the cluster for one call.

        The block runs code of the `redbroker` command, so its errors are reworded for programs. A refused change
        becomes POLICY_VIOLATION. "there is no …" becomes a sentence, without the hint to run `redbroker … list`.
        """
        cluster = self._get_cluster()
        await cluster.reload_topics()
        try:
            yield cluster
        except RefusedError as error:
            message = continue_message(str(error), ". To do it all the same, pass force=True.")
            raise KafkaError(ErrorCode.POLICY_VIOLATION, message) from None
        except KafkaError as error:
            if match := re.fullmatch(r"there (is no .*?)(; `redbroker \w+ list`.*)?", error.message, re.DOTALL):
                statement, command_hint = match.groups()
                period = "." if command_hint else ""
                raise KafkaError(error.code, f"There {statement}{period}") from None
            raise


def make_cluster(connection: Connection, extensions: AdminExtensions) -> OverRedis | ThroughEngine:
    """Return the access to the cluster that fits the connection: over Redis, through workers, or on Apache Kafka.

    The returned object caches the topics that it has read, so each call of the admin client makes a new one.
    """
    if not connection.engine.is_remote:
        return OverRedis(require_redis(connection.engine), extensions)
    from redbroker.admin.remote.on_kafka import OnKafka
    from redbroker.admin.remote.through_engine import ThroughEngine

    engine = cast("RemoteEngine", connection.engine)
    return ThroughEngine(engine, extensions) if engine.brokers.are_workers else OnKafka(engine, extensions)


def _drop_unknown_configs(names: list[str], topic_configs: Mapping[str, str]) -> list[str]:
    """Return the names that are configs of topics, or are set in `topic_configs`. Log a warning for each other one."""
    known_names = []
    for name in names:
        try:
            if name not in topic_configs:  # a newer release may have set one that is unknown here
                check_topic_config(name)
        except KafkaError as error:
            warn_once(f"alter_configs ignores a name: {error.message} Fix: correct or remove it.")
        else:
            known_names.append(name)
    return known_names


@contextlib.contextmanager
def _log_on_success(warnings: list[str]) -> Iterator[None]:
    """Log the effects of a change as warnings after the block, unless it raises."""
    yield
    for warning in warnings:
        log.warning("%s", warning)


def _list_emptied_partitions(offsets: Mapping[TopicPartition, Place]) -> list[TopicPartition]:
    """Return the partitions whose position is "end"."""
    return [partition for partition, position in _normalize_keys(offsets).items() if position == "end"]


def _normalize_keys(offsets: Mapping[TopicPartition, Place]) -> dict[TopicPartition, Place]:
    """Return the mapping with `TopicPartition` keys. Callers may pass tuples, or the class of another library."""
    return {TopicPartition(*partition): position for partition, position in offsets.items()}
