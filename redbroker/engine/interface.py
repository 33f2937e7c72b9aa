"""What the SDK needs of an engine. `Engine` implements it on Redis, and `client/remote/` with Kafka's protocol.

The parts of `Engine` with the same names describe each call.
"""

from typing import TYPE_CHECKING, Protocol

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine

if TYPE_CHECKING:
    from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
    from uuid import UUID

    from redbroker.base.types import TopicPartition
    from redbroker.engine.groups.group_list import ListedGroup
    from redbroker.engine.groups.offsets import Commit, Committed
    from redbroker.engine.groups.renames import Rename
    from redbroker.engine.log.delayed_events import DelayedEvent
    from redbroker.engine.log.log import Append, AppendCallback, Appended, Bounds, EpochEnd, Read, ReadResult
    from redbroker.engine.log.lost_writes import LostWrites
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.pauses import Pauses
    from redbroker.engine.reports.activity import GroupPart
    from redbroker.engine.reports.declarations import Manifest
    from redbroker.engine.reports.service_reports import ServiceReport
    from redbroker.engine.rules.assigned_group import HeartbeatResponse
    from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
    from redbroker.engine.rules.presence import Sighting
    from redbroker.engine.rules.producer_epoch import ProducerEpoch
    from redbroker.settings.config import Settings
    from redbroker.settings.kafka_configs.values import ConfigValue

    Configs = Mapping[str, ConfigValue | None]
    PartitionLookups = Sequence[tuple[Topic, int, int]]
    """A topic, a partition, and what to look up there: a timestamp, a leader epoch or an offset."""


class ClientTopics(Protocol):
    """The topics, as the SDK uses them.

    `refused` has the error for each topic that this process has asked for, but may not see. `losses` counts how often
    the storage was found to have lost its data.

    `reload` reads all topics, and `refresh` at least those that the process has asked for. Until `is_listed` is True,
    `all` may lack the others.
    """

    losses: int
    is_listed: bool
    refused: dict[str, KafkaError]

    def get(self, name: str) -> Topic | None: ...
    def by_id(self, topic_id: UUID) -> Topic | None: ...
    def all(self) -> Mapping[str, Topic]: ...
    def watch(self, callback: Callable[[], None]) -> Callable[[], None]: ...
    def changed(self) -> None: ...
    async def reload(self) -> None: ...
    async def refresh(self) -> None: ...
    async def catch_up(self, names: Collection[str]) -> None: ...
    async def find(self, name: str) -> Topic | None: ...
    async def may_write(self, name: str) -> bool: ...
    async def auto_create(self, name: str) -> Topic | None: ...
    def get_replication_factor(self, topic: Topic) -> int: ...
    async def ensure(
        self, name: str, partitions: int | None = None, configs: Configs | None = None, *, replicas_min: int = 1
    ) -> Topic: ...
    async def configure(self, name: str, set: Configs) -> Topic: ...

    @property
    def forbids_creation(self) -> str:
        """The name of the setting that forbids creating a topic at its first use. Empty if none is known."""


class Fetches(Protocol):
    """Reads records for one consumer.

    `read` returns None for each read whose response has not arrived yet. The caller then calls `wait`, and reads again.
    If another read has returned records, the caller reads again without `wait`.

    `wait` calls `take` with each result that comes with a notification, and with the index of its read. If that returns
    True, the wait continues behind this result. Otherwise it ends.
    """

    async def read(self, reads: Sequence[Read], max_bytes: int) -> Sequence[ReadResult | KafkaError | None]: ...
    async def wait(
        self,
        reads: Sequence[tuple[Read, ReadResult | None]],
        timeout_s: float,
        take: Callable[[int, ReadResult], bool],
    ) -> None: ...


class ClientLog(Protocol):
    """Appends and reads."""

    def create_fetches(self) -> Fetches: ...
    def get_master(self, topic: Topic, partition: int, /) -> object: ...
    def get_throttle_ms(self, topic: Topic, partition: int) -> int: ...
    def submit_batch(
        self, topic: Topic, partition: int, batch: bytes, acks: int, timeout_ms: int, done: AppendCallback, /
    ) -> None: ...
    async def read(self, reads: Sequence[Read], *, max_bytes: int) -> list[ReadResult | KafkaError]: ...
    async def bounds(
        self, partitions: Sequence[tuple[Topic, int]], *, fail_fast: bool = False
    ) -> list[Bounds | KafkaError]: ...
    async def find_time(
        self, wants: PartitionLookups, *, fail_fast: bool = False
    ) -> list[tuple[int, int, int] | KafkaError | None]: ...
    async def epoch_end(self, wants: PartitionLookups, *, fail_fast: bool = False) -> list[EpochEnd | KafkaError]: ...
    async def trim(self, wants: PartitionLookups) -> list[int | KafkaError]: ...


class ClientProducerIds(Protocol):
    """Ids of idempotent producers."""

    def take(self, topic: Topic, partition: int) -> int | None:
        """Return a producer id that no other producer uses in this partition.

        Return None if an id must be requested first. The caller then awaits `renew`, and calls this again.
        """

    async def renew(self, topic: Topic, partition: int) -> None: ...


class ClientGroups(Protocol):
    """Consumer groups."""

    @property
    def settings_of(self) -> Callable[[str], Settings]: ...
    def version(self, name: str) -> int: ...
    async def wait_for_change(self, name: str, version: int, timeout_s: float) -> bool: ...
    async def consumer_heartbeat(self, name: str, heartbeat: ConsumerHeartbeat) -> HeartbeatResponse: ...
    async def list(self, types: Collection[str] = (), states: Collection[str] = ()) -> Sequence[ListedGroup]: ...
    async def list_read_topics(self, name: str) -> set[str]: ...


class PresenceLink(Protocol):
    """The connection by which the members of this process are present in their groups (`engine/rules/presence.py`)."""

    async def hold(self, group: str, member_id: str, on_change: Callable[[bool], None]) -> None:
        """Keep a member connected until cancelled. `on_change` gets False after a loss, and may get True after that."""

    async def check(self, group: str, member_id: str, suspect_ids: Sequence[str]) -> Sighting: ...
    async def remove_gone(self, group: str, member_id: str, era: str, gone_ids: Sequence[str]) -> None: ...


class ClientOffsets(Protocol):
    """Committed offsets."""

    async def commit(
        self,
        name: str,
        commits: Sequence[Commit],
        *,
        member_id: str = "",
        epoch: int = -1,
        instance_id: str | None = None,
    ) -> list[KafkaError | None]: ...
    async def fetch(
        self, name: str, partitions: Sequence[TopicPartition] | None = None, *, stable: bool = False
    ) -> dict[TopicPartition, Committed]: ...


class ClientDelayedEvents(Protocol):
    """Events that are appended at their time. Apache Kafka rejects them with UNSUPPORTED_VERSION."""

    async def store(
        self,
        topic: Topic,
        partition: int,
        events: Sequence[DelayedEvent],
        *,
        sender: int,
        number: int,
        acks: int,
        timeout_ms: int,
        transaction: tuple[str, ProducerEpoch] | None = None,
        is_kept_by_caller: bool = False,
    ) -> None: ...


class ClientDoneJournals(Protocol):
    """Journals of done records. Apache Kafka has none."""

    @property
    def is_supported(self) -> bool: ...
    async def append(self, group: str, partition: TopicPartition, name: str, index: int, entry: bytes) -> bool: ...
    async def load(self, group: str, partition: TopicPartition, name: str, count: int) -> list[bytes]: ...
    async def delete(self, group: str, partition: TopicPartition, name: str) -> None: ...


class ClientTransactions(Protocol):
    """The beginning and the end of transactions."""

    async def init_producer(
        self,
        name: str,
        timeout_ms: int,
        previous: ProducerEpoch | None = None,
        *,
        outlives_restore: bool = False,
        is_private: bool = False,
    ) -> ProducerEpoch: ...
    async def add(
        self, name: str, producer: ProducerEpoch, partitions: Iterable[tuple[Topic, int]], groups: Iterable[str]
    ) -> int: ...
    async def end(self, name: str, producer: ProducerEpoch, *, commit: bool) -> ProducerEpoch: ...
    async def is_committed(self, name: str, number: int) -> bool: ...
    async def forget(self, name: str) -> None: ...


class ClientWrites(Protocol):
    """Records and offsets in a transaction."""

    async def append(self, name: str, number: int, entry: Append, timeout_ms: int) -> Appended | KafkaError: ...
    async def commit_offsets(
        self,
        name: str,
        producer: ProducerEpoch,
        group: str,
        commits: Sequence[Commit],
        *,
        number: int,
        member_id: str,
        epoch: int,
        instance_id: str | None,
    ) -> list[KafkaError | None]: ...


class ClientEngine(Protocol):
    """The parts of an engine that the SDK uses.

    `is_remote` is True if it uses Kafka's protocol. `server` is how messages name what it is connected to.
    """

    settings: Settings
    cluster_id: str
    is_remote: bool
    server: str
    pauses: Pauses

    @property
    def topics(self) -> ClientTopics: ...
    @property
    def log(self) -> ClientLog: ...
    @property
    def lost_writes(self) -> LostWrites: ...
    @property
    def producer_ids(self) -> ClientProducerIds: ...
    @property
    def groups(self) -> ClientGroups: ...
    @property
    def presence_link(self) -> PresenceLink | None: ...
    @property
    def offsets(self) -> ClientOffsets: ...
    @property
    def delayed_events(self) -> ClientDelayedEvents: ...
    @property
    def done_journals(self) -> ClientDoneJournals: ...
    @property
    def transactions(self) -> ClientTransactions: ...
    @property
    def transactional_writes(self) -> ClientWrites: ...
    def start_reading(self) -> None: ...
    def watch_timeouts(self) -> None: ...
    async def is_reachable(self) -> bool: ...
    async def hidden_retries(self, topic: str, group: str) -> list[str]: ...
    async def load_renames(self) -> list[Rename]: ...
    async def store_group_reports(self, group: str, part: GroupPart, reports: Mapping[str, bytes]) -> None: ...
    async def store_declarations(
        self, manifest: Manifest, sent_topics: Sequence[str], shapes: Sequence[bytes]
    ) -> list[str]: ...
    async def store_service_report(self, report_id: str, report: ServiceReport) -> None: ...


def require_redis(engine: ClientEngine) -> Engine:
    """Return the engine with all parts that need Redis. Raises UNSUPPORTED_VERSION if it uses Kafka's protocol."""
    if not isinstance(engine, Engine):
        message = "This needs Redis, but the URL begins with kafka://. Fix: use the URL of Redis."
        raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, message)
    return engine
