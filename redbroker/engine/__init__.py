"""Kafka's model on Redis. Only this package implements the connections to Redis.

Features and `admin` send commands and scripts of their own through its `Storage`. The quorum also opens connections
with `redis/`.

    async with Engine.open(settings, extensions) as engine:
        topic = await engine.topics.ensure("orders")
        await engine.log.append([Append.of(topic, 0, batch)], acks=-1, timeout_ms=5_000)

Each folder imports only those below it:

    interface.py       what the SDK needs of an engine
    assembly.py        checks the servers, and builds the engine
    lossy_masters.py   refuses a Redis that is known to lose data
    roles/             the parts and tasks of writing, reading and maintaining
    erasure/           removes the records of one key from a partition
    extensions.py      what it needs of the features jobs, tier and quorum, which it does not import
    startup.py         starts the embedded server, and connects
    memory/  redis/    implement the storage: on fakeredis for tests, and on Redis
    janitor/           retention and compaction, the election of who runs them, and the movers of delayed events
    transactions/      the transaction coordinator, and markers
    groups/            consumer groups, share groups and Kafka's streams groups, and their offsets
    shares/            records that members of share groups acquire one by one, and delayed records
    log/               append and read records, and store delayed events
    reports/           what processes report to operators
    health/            free memory, and losses
    metadata/          topics, workers, users, replicas
    audit/             notes of changes, and the stored audit log
    storage.py         the interface of the storage; `notifications.py`: waiting for new records
    rules/             the state machines of groups and transactions, without I/O
    keys.py  lua/      the Redis keys, and the scripts
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any

from redbroker.base.late_module import IMPORT_LOCK
from redbroker.base.troubles import Troubles
from redbroker.engine.keys import SecurityKeys
from redbroker.engine.lifetime import Lifetime

if TYPE_CHECKING:
    from redbroker.engine.audit.changes import Changes
    from redbroker.engine.audit.stored_audit import StoredAudit
    from redbroker.engine.extensions import Extensions
    from redbroker.engine.groups.done_journals import DoneJournals
    from redbroker.engine.groups.group_positions import GroupPositions
    from redbroker.engine.groups.groups import Groups
    from redbroker.engine.groups.lag import Lags
    from redbroker.engine.groups.offsets import Offsets
    from redbroker.engine.groups.presence import Presence
    from redbroker.engine.groups.renames import Rename, Renames
    from redbroker.engine.groups.share_offsets import ShareOffsets
    from redbroker.engine.health.expiry import Expiry
    from redbroker.engine.health.findings import Finding
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.health.status import ClusterStatus
    from redbroker.engine.janitor.cache_sweeper import CacheSweeper
    from redbroker.engine.janitor.janitor import Janitor
    from redbroker.engine.janitor.movers import Movers
    from redbroker.engine.log.delayed_events import DelayedEvents
    from redbroker.engine.log.log import Log
    from redbroker.engine.log.lost_writes import LostWrites
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.metadata.own_rules import OwnRules
    from redbroker.engine.metadata.producer_ids import ProducerIds
    from redbroker.engine.metadata.security import Security
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.metadata.workers import Workers
    from redbroker.engine.mover_duties import MoverDuties
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.pauses import Pauses
    from redbroker.engine.redis.routing.presence import RedisPresenceLink
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.reports.activity import Activity, GroupPart
    from redbroker.engine.reports.declarations import Manifest
    from redbroker.engine.reports.service_reports import ServiceReport
    from redbroker.engine.roles.maintaining import Maintaining
    from redbroker.engine.roles.reading import Reading
    from redbroker.engine.shares.dead_letters import DeadLetters
    from redbroker.engine.shares.delayed import Delayed
    from redbroker.engine.shares.shares import Shares
    from redbroker.engine.storage import Storage
    from redbroker.engine.transactions.abandoned import Abandoned
    from redbroker.engine.transactions.transactions import Transactions
    from redbroker.engine.transactions.writes import TransactionalWrites
    from redbroker.settings.config import Settings

__all__ = ["Engine"]


@dataclass(kw_only=True, eq=False, repr=False)
class Engine:
    """The engine of one process. Its fields are the role of writing; the other roles are built at their first use."""

    settings: Settings
    """The settings of the process, with the present rules of the cluster."""
    extensions: Extensions
    lifetime: Lifetime
    storage: Storage
    notifications: Notifications
    topics: Topics
    log: Log
    lost_writes: LostWrites
    workers: Workers
    security: Security
    changes: Changes
    durability: Durability
    own_rules: OwnRules
    shares: Shares
    delayed: Delayed
    activity: Activity
    status: ClusterStatus
    pressure: Pressure
    expiry: Expiry
    pauses: Pauses
    cluster_id: str = ""
    producer_ids: ProducerIds
    findings: list[Finding] = field(default_factory=list)
    """What is wrong or notable in the settings of the Redis servers, risks first."""
    troubles: Troubles = field(default_factory=Troubles)
    """The background work that keeps failing. A connection of the SDK replaces it with the one that it reports."""
    is_remote: bool = False
    server: str = "Redis"
    reads: bool = False
    """Whether `start_reading` was called."""
    _watches_timeouts: bool = False
    _parts: dict[object, Any] = field(default_factory=dict)

    def part[T](self, build: Callable[[Engine], T]) -> T:
        """Return what a feature has built on this engine. The first call with this `build` creates it."""
        if build not in self._parts:
            self._parts[build] = build(self)
        part: T = self._parts[build]
        return part

    # --- roles -----------------------------------------------------------------------------------------------------

    def start_reading(self) -> None:
        """Take the role of a reader until the engine closes. In the election, it goes before mere senders."""
        self.reads = True
        self.watch_timeouts()

    def watch_timeouts(self) -> None:
        """From now on, watch the timeouts of the groups and transactions that this process uses."""
        if not self._watches_timeouts:
            self._watches_timeouts = True
            self.storage.idleness.stay_awake()
            for task in self.reading.list_tasks():
                self.lifetime.run(task())

    @cached_property
    def reading(self) -> Reading:
        """The parts for groups and transactions."""
        with IMPORT_LOCK:
            from redbroker.engine.roles.reading import Reading

        return Reading(self)

    @cached_property
    def maintaining(self) -> Maintaining:
        """The parts for retention and compaction."""
        with IMPORT_LOCK:
            from redbroker.engine.roles.maintaining import Maintaining

        return Maintaining(self)

    @cached_property
    def groups(self) -> Groups:
        """The groups of all types."""
        return self.reading.groups

    @cached_property
    def offsets(self) -> Offsets:
        """The committed offsets of consumer groups."""
        return self.reading.offsets

    @cached_property
    def done_journals(self) -> DoneJournals:
        """What consumer groups have done beyond their committed offsets, if many records wait."""
        return self.reading.done_journals

    @cached_property
    def positions(self) -> GroupPositions:
        """The committed offsets of consumer groups, together with what they have done beyond them."""
        return self.reading.positions

    @cached_property
    def share_offsets(self) -> ShareOffsets:
        """The positions of share groups."""
        return self.reading.share_offsets

    @cached_property
    def lags(self) -> Lags:
        """How far groups are behind."""
        return self.reading.lags

    @cached_property
    def renames(self) -> Renames:
        """The groups that were renamed."""
        return self.reading.renames

    @cached_property
    def presence(self) -> Presence:
        """Which members are connected."""
        return self.reading.presence

    @cached_property
    def presence_link(self) -> RedisPresenceLink | None:
        """The connections of the members in this process. None in memory, where no process can die alone."""
        return self.reading.presence_link

    @cached_property
    def dead_letters(self) -> DeadLetters:
        """Writes the dead letters of share groups."""
        return self.reading.dead_letters

    @cached_property
    def transactions(self) -> Transactions:
        """The coordinator of transactions."""
        return self.reading.transactions

    @cached_property
    def transactional_writes(self) -> TransactionalWrites:
        """Writes records and offsets in transactions."""
        return self.reading.transactional_writes

    @cached_property
    def abandoned_transactions(self) -> Abandoned:
        """Ends transactions that have lost their marker."""
        return self.reading.abandoned

    @cached_property
    def janitor(self) -> Janitor:
        """Retention and compaction."""
        return self.maintaining.janitor

    @cached_property
    def cache_sweeper(self) -> CacheSweeper:
        """Frees the caches of a worker."""
        return self.maintaining.cache_sweeper

    @cached_property
    def stored_audit(self) -> StoredAudit:
        """The newest lines of the audit log. Only workers and the console use it."""
        with IMPORT_LOCK:
            from redbroker.engine.audit.stored_audit import StoredAudit

        return StoredAudit(self.storage, SecurityKeys(self.settings.key_prefix))

    @cached_property
    def delayed_events(self) -> DelayedEvents:
        """Stores and counts the events that wait for their time."""
        with IMPORT_LOCK:
            from redbroker.engine.log.delayed_events import DelayedEvents

        return DelayedEvents(
            storage=self.storage,
            settings=self.settings,
            topics=self.topics,
            partitions=self.log.partitions,
            durability=self.durability,
            pressure=self.pressure,
            lost_writes=self.lost_writes,
            write_in_transaction=lambda *arguments: self.transactional_writes.write_beside_log(*arguments),
        )

    @cached_property
    def mover_duties(self) -> MoverDuties:
        """The partitions that the consumers of this process read."""
        with IMPORT_LOCK:
            from redbroker.engine.mover_duties import MoverDuties

        return MoverDuties()

    @cached_property
    def movers(self) -> Movers:
        """Append delayed events when they are due."""
        with IMPORT_LOCK:
            from redbroker.engine.janitor.movers import Movers

        return Movers(
            storage=self.storage,
            notifications=self.notifications,
            topics=self.topics,
            logs=self.log,
            find_outcome=lambda name, number: self.transactions.find_outcome(name, number),
            get_troubles=lambda: self.troubles,
        )

    # --- calls -----------------------------------------------------------------------------------------------------

    @property
    def risks(self) -> list[Finding]:
        """The findings that can cost records."""
        return [finding for finding in self.findings if finding.level == "risk"]

    @property
    def start_warnings(self) -> list[Finding]:
        """The risks that a process logs when it connects. `refuse_lossy_storage` deals with the others."""
        return [risk for risk in self.risks if not risk.may_refuse_start]

    async def refuse_lossy_storage(self) -> list[Finding]:
        """Raise `LossyStorageError` if a master is known to lose data. Call it before a process begins to write.

        Return the risks of this kind that remain, for the log: those of replicas, and of masters that have had one.
        """
        from redbroker.engine.assembly import refuse_lossy_storage

        return await refuse_lossy_storage(self)

    def new_producer_id(self) -> int:
        """Return a unique producer id."""
        return self.producer_ids.new()

    async def is_reachable(self) -> bool:
        """Send PING to all masters, and return whether each of them responds."""
        pings = self.storage.each_master("PING", fail_fast=True).values()
        replies = await asyncio.gather(*pings, return_exceptions=True)
        return not any(isinstance(reply, BaseException) for reply in replies)

    async def hidden_retries(self, topic: str, group: str) -> list[str]:
        """Return a message for each retry topic that has waiting records, but that this process may not read.

        This engine uses Redis directly, where Kafka's ACLs do not apply, so the list is always empty. The method exists
        because the engine that uses the Kafka port can lack the permission.
        """
        return []

    async def load_renames(self) -> list[Rename]:
        """Return which groups were renamed."""
        return await self.renames.load()

    async def store_group_reports(self, group: str, part: GroupPart, reports: Mapping[str, bytes]) -> None:
        """Store reports for operators, by name. An empty report deletes that name. Raises KafkaError."""
        await self.activity.store(group, part, reports)

    async def store_declarations(
        self, manifest: Manifest, sent_topics: Sequence[str], shapes: Sequence[bytes]
    ) -> list[str]:
        """Store the types that an app sends and reads. Return the hashes of missing shapes. Raises KafkaError."""
        from redbroker.engine.reports.declarations import store_declarations

        return await store_declarations(self.activity, manifest, sent_topics, shapes)

    async def store_service_report(self, report_id: str, report: ServiceReport, owner: str = "") -> None:
        """Store what a process writes and reads, without the error messages from before an erasure.

        `owner` is the user of the Kafka port, if it came that way. Raises KafkaError.
        """
        from redbroker.engine.reports.service_reports import hide_erased_reasons, store_report

        topics = {topic for trouble in report.troubles for topic in report.find_topics(trouble.owner)}
        if erased_ms := await self.topics.load_erased_ms(topics):
            report = hide_erased_reasons(report, await self.activity.cluster_now_ms(), erased_ms)
        await store_report(self.activity, report_id, report, owner)

    # The parts are imported when an engine opens: importing its name stays cheap.

    @classmethod
    @contextlib.asynccontextmanager
    async def open(cls, settings: Settings, extensions: Extensions, *, reads: bool = True) -> AsyncIterator[Engine]:
        """Open an engine for the time of the `async with` block; raise `StorageError` if Redis cannot be used.

        Without `reads`, it only has the role of writing, until `start_reading` is called.
        """
        from redbroker.engine.startup import preload_reading

        if reads:
            preload_reading()
        async with Engine.connect(settings, extensions) as storage, Lifetime() as lifetime:
            from redbroker.engine.assembly import open_engine

            engine = await open_engine(settings, extensions, storage, lifetime)
            if reads:
                engine.start_reading()
            yield engine

    @classmethod
    @contextlib.asynccontextmanager
    async def connect(cls, settings: Settings, extensions: Extensions) -> AsyncIterator[RedisStorage]:
        """Connect to the masters for the time of the `async with` block, without building an engine.

        Unlike `open`, this also succeeds if the data in Redis is unusable, or if the masters reject writes.
        """
        from redbroker.engine.startup import connect

        async with Lifetime() as lifetime:
            yield await connect(settings, extensions, lifetime)

    @classmethod
    @contextlib.asynccontextmanager
    async def in_memory(
        cls, settings: Settings, extensions: Extensions, now_ms: Callable[[], int]
    ) -> AsyncIterator[Engine]:
        """Open an engine without Redis, for tests. Its data is lost at the end of the block; `now_ms` is its clock."""
        from redbroker.engine.assembly import open_in_memory

        async with Lifetime() as lifetime:
            engine = await open_in_memory(settings, extensions, now_ms, lifetime)
            engine.start_reading()
            yield engine
