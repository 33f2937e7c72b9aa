"""The engine of the SDK for a URL with `kafka://`. Only queues and delayed events need more than Apache Kafka 4."""

import contextlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.base import anyio_scopes
from redbroker.base.background import TaskSet
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.late_module import LateModule
from redbroker.base.units import format_count
from redbroker.client.remote.appends import RemoteProducerIds
from redbroker.client.remote.brokers import SERVER, Brokers
from redbroker.client.remote.channel import load_api
from redbroker.client.remote.done_journals import RemoteDoneJournals
from redbroker.client.remote.groups import RemoteGroups
from redbroker.client.remote.leaders import Leaders
from redbroker.client.remote.log import RemoteLog
from redbroker.client.remote.offsets import RemoteOffsets
from redbroker.client.remote.presence import RemotePresenceLink
from redbroker.client.remote.target import Target
from redbroker.client.remote.topics import RemoteTopics
from redbroker.client.remote.transactions import RemoteTransactions
from redbroker.engine.lifetime import Lifetime
from redbroker.engine.log.lost_writes import LostWrites
from redbroker.engine.pauses import Pauses
from redbroker.engine.reports.service_reports import ServiceReport, encode_report
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.client.remote import delayed_events as remote_events
    from redbroker.engine.groups.renames import Rename
    from redbroker.engine.reports.activity import GroupPart
    from redbroker.engine.reports.declarations import Manifest
    from redbroker.settings.config import Settings
else:
    remote_events = LateModule("redbroker.client.remote.delayed_events")

APIS = (
    "api_versions",
    "sasl_handshake",
    "sasl_authenticate",
    "metadata",
    "describe_configs",
    "create_topics",
    "incremental_alter_configs",
    "produce",
    "init_producer_id",
    "fetch",
    "list_offsets",
    "offset_for_leader_epoch",
    "delete_records",
    "find_coordinator",
    "consumer_group_heartbeat",
    "check_presence",
    "offset_commit",
    "offset_fetch",
    "txn_offset_commit",
    "end_txn",
    "list_groups",
    "report",
    "store_activity",
    "store_service_report",
)


class RemoteEngine:
    """Implements `ClientEngine`, what the SDK needs of an engine, with Kafka's protocol. Closing it stops `tasks`."""

    is_remote = True
    server = SERVER

    def __init__(self, settings: Settings, brokers: Brokers) -> None:
        self.settings = settings
        self.brokers = brokers
        self.cluster_id = brokers.cluster_id
        self.tasks = TaskSet()
        self.pauses = Pauses(SERVER)
        self.topics = RemoteTopics(brokers, settings)
        self.leaders = Leaders(brokers, self.topics)
        self.log = RemoteLog(self.leaders, self.tasks)
        self.lost_writes = LostWrites(self.topics, self.log, self.topics.get_leader_epoch, asks_masters=False)
        self.producer_ids = RemoteProducerIds(brokers)
        self.groups = RemoteGroups(brokers, self.topics, settings)
        self.presence_link = RemotePresenceLink(brokers)
        self.offsets = RemoteOffsets(brokers, self.topics)
        self.done_journals = RemoteDoneJournals(brokers)
        self.transactions = RemoteTransactions(brokers, self.log.appends, self.offsets)
        self.transactional_writes = self.transactions
        self._parts: dict[object, Any] = {}

    def part[Part](self, build: Callable[[RemoteEngine], Part]) -> Part:
        """Return what a feature keeps for this engine. The first call builds it with `build(self)`."""
        if build not in self._parts:
            self._parts[build] = build(self)
        part: Part = self._parts[build]
        return part

    @cached_property
    def delayed_events(self) -> remote_events.RemoteDelayedEvents:
        """Stores delayed events. The first use imports the code for them."""
        return remote_events.RemoteDelayedEvents(self.leaders)

    @classmethod
    @contextlib.asynccontextmanager
    async def open(cls, settings: Settings, brokers: Brokers) -> AsyncIterator[RemoteEngine]:
        """Connect and log in. The end of the block closes `brokers`."""
        anyio_scopes.preload_backend()
        async with Lifetime() as lifetime:
            lifetime.callback(brokers.close)
            await brokers.open()
            engine = cls(settings, brokers)
            lifetime.at_end(engine.tasks.stop)
            lifetime.at_end(engine.presence_link.close)
            lifetime.run(engine.topics.run())
            lifetime.run(engine.lost_writes.run())
            lifetime.run(engine.pauses.run())
            yield engine

    @classmethod
    def of_url(cls, settings: Settings, client_id: str) -> contextlib.AbstractAsyncContextManager[RemoteEngine]:
        """Return a context manager that opens an engine for the brokers in `settings.storage_url`."""
        return cls.open(settings, Brokers(Target.from_url(settings, client_id)))

    def start_reading(self) -> None:
        """Do nothing, because the brokers coordinate and maintain."""

    def watch_timeouts(self) -> None:
        """Do nothing, because the brokers watch them."""

    async def is_reachable(self) -> bool:
        """Return whether a broker responds, and can reach its storage. Sends no request if one has just succeeded."""
        if self.leaders.is_working:
            return True
        try:
            await self.brokers.load_metadata(topics=[])
        except KafkaError:
            return False
        return not self.leaders.is_failing

    async def load_renames(self) -> list[Rename]:
        """Return which groups were renamed, as far as this login may know. Apache Kafka knows none."""
        if not self.brokers.are_workers:
            return []
        response = await self.brokers.ask("report", report="groups.renames", name="")
        if response.error_code:
            raise KafkaError(ErrorCode(response.error_code), response.error_message or "")
        renames: list[Rename] = orjson.loads(response.json)
        return renames

    async def store_group_reports(self, group: str, part: GroupPart, reports: Mapping[str, bytes]) -> None:
        """Store reports for operators, by name. Apache Kafka stores nothing. Raises KafkaError."""
        if not self.brokers.are_workers:
            return
        response = await self.brokers.ask(
            "store_activity",
            connection_name="activity",  # a quota pauses a whole connection
            group_id=group,
            part=part,
            reports=[{"name": name, "text": text} for name, text in reports.items()],
        )
        self.brokers.check(response, (Permission.READ_GROUP, group))

    async def store_declarations(
        self, manifest: Manifest, sent_topics: Sequence[str], shapes: Sequence[bytes]
    ) -> list[str]:
        """Store the types of an app, and return the hashes of missing shapes. Apache Kafka stores nothing."""
        from redbroker.engine.reports.declarations import encode_manifest  # a short script never needs it

        if not self.brokers.are_workers:
            return []
        response = await self.brokers.ask(
            "store_declarations",
            connection_name="activity",
            manifest=encode_manifest(manifest),
            sent_topics=list(sent_topics),
            shapes=[{"text": shape} for shape in shapes],
        )
        self.brokers.check(response)
        return list(response.missing_shapes)

    async def store_service_report(self, report_id: str, report: ServiceReport) -> None:
        """Store what this process writes and reads. Apache Kafka stores nothing. Raises KafkaError."""
        if self.brokers.are_workers:
            response = await self.brokers.ask("store_service_report", report_id=report_id, text=encode_report(report))
            self.brokers.check(response)

    async def hidden_retries(self, topic: str, group: str) -> list[str]:
        """Return a warning for each topic with retries of this group that this login may not read.

        Processes on Redis may have left retries under the prefix of another team. Only workers can report that.
        """
        if not self.brokers.are_workers:
            return []
        options = [{"name": "topic", "value": topic}]
        response = await self.brokers.ask("report", report="group.hidden_retries", name=group, options=options)
        if response.error_code:
            return []
        counts_by_topic = orjson.loads(response.json)
        return [
            f"{retry_topic} has {format_count(count, 'waiting retry record')}, which only processes on Redis handle."
            f" {self.brokers.make_permission_error(Permission.READ_TOPIC, retry_topic).message}"
            for retry_topic, count in counts_by_topic.items()
        ]


def preload_apis() -> None:
    """Import the modules of all APIs that the SDK uses.

    Otherwise each is imported at its first request, where a slow disk could use up the request's timeout.
    """
    for name in APIS:
        load_api(name)
