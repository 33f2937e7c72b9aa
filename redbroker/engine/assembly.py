"""Builds an engine from its parts: on Redis, or in memory for tests."""

from __future__ import annotations

import asyncio
import base64
import logging
import uuid
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, cast

from redbroker.base.background import run_all
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.audit.changes import Changes
from redbroker.engine.audit.stored_audit import StoredAudit
from redbroker.engine.groups.finished_repairs import delete_finished_repairs
from redbroker.engine.groups.groups import Groups
from redbroker.engine.groups.lag import Lags
from redbroker.engine.groups.maintenance import Maintenance as GroupMaintenance
from redbroker.engine.groups.offsets import Offsets
from redbroker.engine.groups.pending_offsets import PendingOffsets
from redbroker.engine.groups.presence import Presence
from redbroker.engine.groups.renames import Renames
from redbroker.engine.groups.share_offsets import ShareOffsets
from redbroker.engine.health.expiry import Expiry
from redbroker.engine.health.pressure import Pressure
from redbroker.engine.health.status import ClusterStatus
from redbroker.engine.janitor.cache_sweeper import CacheSweeper
from redbroker.engine.janitor.janitor import Janitor
from redbroker.engine.janitor.other_groups import OtherGroups
from redbroker.engine.keys import MetaKeys, SecurityKeys
from redbroker.engine.log.log import Log
from redbroker.engine.log.lost_writes import LostWrites
from redbroker.engine.metadata.durability import Durability
from redbroker.engine.metadata.own_rules import OwnRules
from redbroker.engine.metadata.producer_ids import ProducerIds
from redbroker.engine.metadata.security import Security
from redbroker.engine.metadata.topics import Topics
from redbroker.engine.metadata.workers import Workers
from redbroker.engine.redis.checks import Finding, check_topics, reject_risks
from redbroker.engine.redis.inspection import inspect
from redbroker.engine.redis.neighbours import Evictable, check_shared
from redbroker.engine.redis.notifications import RedisNotifications
from redbroker.engine.redis.permissions import check_permissions
from redbroker.engine.redis.replica_counts import ReplicaCounts
from redbroker.engine.redis.routing.presence import RedisPresenceLink
from redbroker.engine.shares.activity import Activity
from redbroker.engine.shares.cancelled_jobs import CancelledJobs
from redbroker.engine.shares.dead_letters import DeadLetters
from redbroker.engine.shares.delayed import Delayed
from redbroker.engine.shares.deliveries import Deliveries
from redbroker.engine.shares.job_sets import JobSets
from redbroker.engine.shares.limits import Limits
from redbroker.engine.shares.results import Results
from redbroker.engine.shares.schedules import Schedules
from redbroker.engine.shares.shares import Shares
from redbroker.engine.storage_url import is_embedded
from redbroker.engine.tier.relay import RelayedTier
from redbroker.engine.tier.tier import WorkerTier
from redbroker.engine.transactions.abandoned import Abandoned
from redbroker.engine.transactions.held_up import HeldUp
from redbroker.engine.transactions.maintenance import Maintenance as TransactionMaintenance
from redbroker.engine.transactions.markers import Markers
from redbroker.engine.transactions.members import abort_member_transactions
from redbroker.engine.transactions.outages import Outages
from redbroker.engine.transactions.transactions import Transactions
from redbroker.engine.transactions.writes import TransactionalWrites

if TYPE_CHECKING:
    from collections.abc import Mapping

    from redbroker.base.types import TopicPartition
    from redbroker.engine.groups.offsets import Committed
    from redbroker.engine.lifetime import Lifetime
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

UNCHECKED_CONFIG_WARNING = (
    "strict: the Redis user may not run CONFIG GET, so appendfsync and other settings of Redis are not checked."
    " Run `redbroker doctor` once as an administrator of Redis, or check them in the provider's console."
)
MEMORY_CLUSTER_ID = "in-memory-cluster-0000"
NEVER_MS = 10**10


async def open_engine(settings: Settings, storage: RedisStorage, lifetime: Lifetime) -> Engine:
    """Check the permissions, count the replicas, check the servers' settings, and build the engine.

    To start faster, the checks run while the metadata is read, which takes two round trips. Permissions and replicas
    are checked during the first round trip, and the servers' settings during the second. Findings about permissions are
    logged, and the others are stored in `Engine.findings`.

    Background tasks run until `lifetime` ends. Raises `StorageError` if Redis cannot be used.
    """
    durability = Durability(settings, storage.replicas, storage.source)
    embedded = is_embedded(settings.storage_url)
    logger = logging.getLogger(check_permissions.__module__)  # users filter these warnings by that name
    replica_counts = None
    # With voters (`keeps_in_sync`), the number of copies comes from their state. Otherwise the replicas are counted.
    if not storage.keeps_in_sync and not embedded:
        replica_counts = ReplicaCounts(storage, MetaKeys(settings.key_prefix), settings, durability)
    if storage.keeps_in_sync:
        from redbroker.engine.redis.in_sync_copies import InSyncCopies

        lifetime.run(InSyncCopies(storage, settings, durability).run())
    server_findings: list[Finding] = []

    async def check_commands() -> None:
        if embedded:
            return
        for finding in await check_permissions(storage, settings):
            logger.warning("%s", finding)

    async def check_settings() -> None:
        sharing_findings, settings_findings = await asyncio.gather(
            check_shared(storage), inspect(storage, settings, durability)
        )
        server_findings.extend([*sharing_findings, *settings_findings])
        if settings.strict:
            if not storage.config_access.can_read:
                logger.warning(UNCHECKED_CONFIG_WARNING)
            reject_risks(settings_findings)  # without `sharing_findings`: `strict` accepts a shared database

    notifications = RedisNotifications(storage, settings)
    lifetime.at_end(notifications.close)
    first_checks: list[Callable[[], Awaitable[None]]] = [check_commands]
    if replica_counts:
        first_checks.append(replica_counts.start)
    engine = await assemble(
        settings,
        storage,
        notifications,
        durability,
        lifetime,
        first_checks=first_checks,
        second_checks=[check_settings],
    )
    engine.presence_link = RedisPresenceLink(engine.presence, storage.masters, storage.master_of, storage.target.access)
    lifetime.at_end(engine.presence_link.close)
    notifications.interval_multiplier = engine.workers.interval_multiplier
    if replica_counts:
        replica_counts.interval_multiplier = engine.workers.interval_multiplier
        lifetime.run(replica_counts.run())
        if storage.target.sentinel:
            lifetime.run(replica_counts.watch())
    topic_findings = check_topics(engine.topics.all().values(), durability, engine.topics.configs.broker)
    engine.findings = [*topic_findings, *server_findings]
    return engine


async def open_in_memory(settings: Settings, now_ms: Callable[[], int], lifetime: Lifetime) -> Engine:
    """Build an engine over memory. It ignores `settings.storage_url`."""
    from redbroker.engine.memory.storage import (  # only tests need it
        MemoryDurability,
        MemoryNotifications,
        MemoryStorage,
    )

    if settings.replicas:
        raise KafkaError(ErrorCode.INVALID_CONFIG, "replicas: an engine in memory has none.")
    settings = settings.model_copy(
        update={
            "cluster_id": MEMORY_CLUSTER_ID,
            # The clock of a test stands still, so a group would never finish waiting for more members.
            "group_initial_rebalance_delay_ms": 0,
            # Records stay until the test ends.
            "retention_check_ms": NEVER_MS,
            "retention_bytes_check_ms": NEVER_MS,
            "compaction_check_ms": NEVER_MS,
        }
    )
    storage = MemoryStorage(now_ms)
    notifications = MemoryNotifications(storage)
    lifetime.at_end(notifications.close)
    durability = MemoryDurability(settings, 0)  # no replicas
    return await assemble(settings, storage, notifications, durability, lifetime, tier_problem=lambda: None)


async def assemble(
    settings: Settings,
    storage: Storage,
    notifications: Notifications,
    durability: Durability,
    lifetime: Lifetime,
    tier_problem: Callable[[], str | None] | None = None,
    first_checks: Sequence[Callable[[], Awaitable[None]]] = (),
    second_checks: Sequence[Callable[[], Awaitable[None]]] = (),
) -> Engine:
    """Build all parts over an open storage, read the metadata, and start the background tasks.

    `tier_problem` returns why topics cannot become tiered, or None if they can. The default is `Workers.tier_problem`.

    The metadata is read in two steps. `first_checks` run concurrently with the first step, and `second_checks` with the
    second. If both a check and its step fail, the error of the check is raised.
    """
    keys = MetaKeys(settings.key_prefix)
    # Use a copy, because `Configs` later overwrites settings with the values that are stored for the whole cluster.
    settings = settings.model_copy(update={})

    # The topics and the log need each other. These two functions look up `log` only when they are called.
    async def open_partitions(topic: Topic, first_partition: int) -> None:
        await log.open_partitions(topic, first_partition)

    async def drop_partitions(topic: Topic) -> None:
        await log.drop_partitions(topic)

    changes = Changes(storage, keys, settings)
    security = Security(
        storage=storage,
        keys=SecurityKeys(settings.key_prefix),
        meta_keys=keys,
        settings=settings,
        durability=durability,
        changes=changes,
    )
    topics = Topics(
        storage=storage,
        keys=keys,
        settings=settings,
        durability=durability,
        changes=changes,
        open_partitions=open_partitions,
        drop_partitions=drop_partitions,
        tier_problem=tier_problem or (lambda: workers.tier_problem()),
    )
    pressure = Pressure(storage, settings)
    log = Log(
        storage,
        notifications,
        settings,
        copies=durability.required_copies,
        choice=durability.format_copies_advice,
        exists=topics.exists,
        pressure=pressure,
    )
    lifetime.at_end(log.close)
    expiry = Expiry(storage, pressure, settings.key_prefix)
    log.partitions.track_expiry = expiry.track_expiry
    workers = Workers(storage, keys, settings, on_gone=log.note_worker_gone)
    workers.losses = lambda: topics.losses
    workers.on_removed = topics.maybe_lost
    topics.interval_multiplier = workers.interval_multiplier
    changes.interval_multiplier = workers.interval_multiplier
    security.interval_multiplier = workers.interval_multiplier
    pressure.count_workers = lambda: len(workers.live())
    shares = Shares(storage, log, notifications, settings, durability.required_copies)
    shares.is_paused = topics.configs.is_paused
    shares.format_copies_advice = durability.format_copies_advice
    groups = Groups(
        storage=storage,
        notifications=notifications,
        settings=settings,
        durability=durability,
        topics=topics,
        shares=shares,
    )
    lifetime.at_end(groups.close)
    offsets = Offsets(groups, settings, topics)
    offsets.on_fetched = partial(_show_commits_to_loss_watch, log, topics)
    groups.before_deleting_offsets = partial(delete_finished_repairs, log, topics, offsets)
    pending_offsets = PendingOffsets(groups, offsets, settings)
    producer_ids = ProducerIds()
    markers = Markers(storage, log, pending_offsets, topics, settings)
    transactions = Transactions(
        storage=storage,
        settings=settings,
        durability=durability,
        markers=markers,
        new_producer_id=producer_ids.new_transactional,
        expiry=expiry,
    )
    lifetime.at_end(transactions.close)
    abandoned = Abandoned(storage, log, pending_offsets, transactions, markers)
    group_maintenance = GroupMaintenance(
        groups, offsets, workers, settings, partial(abort_member_transactions, transactions)
    )
    presence = Presence(groups, shares, topics, group_maintenance.expire, is_embedded=is_embedded(settings.storage_url))
    lifetime.at_end(presence.close)
    transaction_maintenance = TransactionMaintenance(
        transactions, workers, Outages(storage, workers.interval_multiplier)
    )
    held_up = HeldUp(log.partitions, offsets, transaction_maintenance, abandoned)
    cache_sweeper = CacheSweeper(storage, topics)
    cache_sweeper.add(log.partitions.forget_deleted, held_up.forget_deleted, workers.forget_deleted)
    status = ClusterStatus(storage, settings)
    evictable = Evictable(cast("RedisStorage", storage), topics, status, settings.key_prefix)
    pressure.measure = evictable.estimate_bytes
    janitor = Janitor(
        storage=storage,
        log=log,
        shares=shares,
        other_groups=OtherGroups(groups, offsets, shares),
        topics=topics,
        workers=workers,
        settings=settings,
        pressure=pressure,
    )
    relayed_tier = RelayedTier(storage, settings, workers, notifications)
    log.partitions.tier = relayed_tier
    lifetime.at_end(relayed_tier.close)
    delayed = Delayed(shares, pressure)
    results = Results(
        storage=storage,
        notifications=notifications,
        settings=settings,
        durability=durability,
        find_topic=topics.get,
        expiry=expiry,
        deliveries=Deliveries(shares, delayed, topics.find),
    )
    dead_letters = DeadLetters(log, topics, CancelledJobs(results, delayed))
    shares.on_dead = dead_letters.copy
    lifetime.at_end(dead_letters.close)

    def pass_on_change(message: bytes) -> None:
        """Notify the parts of the engine whose data another process has changed.

        `message` names the data. It is empty if messages may have been missed: then all parts are notified.
        """
        parts_by_message = (
            (b"topics", topics),
            (b"workers", workers),
            (b"security", security),
            (b"security", changes),
            (b"unlogged", changes),
        )
        for name, part in parts_by_message:
            if message in (name, b""):
                part.changed()

    # The topics are loaded first, for two reasons. The other parts need the cluster-wide settings that are loaded with
    # them. And if Redis has lost its data, this must be noticed before a new cluster id is stored.
    await run_all(
        *(check() for check in first_checks),
        notifications.listen(keys.changes, pass_on_change),
        topics.reload(),
    )
    *_, cluster_id = await run_all(
        *(check() for check in second_checks),
        workers.refresh(),
        pressure.check(),
        _load_or_create_cluster_id(storage, keys, settings),
    )
    tier = WorkerTier(
        storage=storage,
        keys=keys,
        settings=settings,
        cluster_id=cluster_id,
        partitions=log.partitions,
        topics=topics,
        workers=workers,
        durability=durability,
        pressure=pressure,
        notifications=notifications,
        own_partitions=janitor.list_led_partitions,
        trim=janitor.retention.run,
    )
    lifetime.at_end(tier.close)
    lost_writes = LostWrites(topics, log, log.get_master, asks_masters=True)
    log.loss_watch.is_own_loss = lost_writes.is_own_loss
    topics.on_vanished = partial(_report_vanished_topic, log, lost_writes)
    lifetime.run(lost_writes.run())
    for part in (topics, workers, group_maintenance, transaction_maintenance, held_up, pressure, janitor, expiry):
        lifetime.run(part.run())
    renames = Renames(storage, settings.key_prefix, groups, offsets)
    return Engine(
        settings=settings,
        storage=storage,
        notifications=notifications,
        topics=topics,
        log=log,
        lost_writes=lost_writes,
        workers=workers,
        security=security,
        changes=changes,
        stored_audit=StoredAudit(storage, SecurityKeys(settings.key_prefix)),
        durability=durability,
        groups=groups,
        presence=presence,
        offsets=offsets,
        renames=renames,
        shares=shares,
        share_offsets=ShareOffsets(groups, shares, topics),
        activity=Activity(storage, pressure, settings.key_prefix),
        limits=Limits(shares, log, expiry.track_expiry),
        delayed=delayed,
        schedules=Schedules(shares, pressure),
        job_sets=JobSets(shares, pressure),
        results=results,
        lags=Lags(
            groups=groups, offsets=offsets, shares=shares, topics=topics, logs=log, status=status, renames=renames
        ),
        dead_letters=dead_letters,
        status=status,
        pressure=pressure,
        janitor=janitor,
        cache_sweeper=cache_sweeper,
        tier=tier,
        transactions=transactions,
        transactional_writes=TransactionalWrites(log, pending_offsets, transactions, abandoned),
        abandoned_transactions=abandoned,
        producer_ids=producer_ids,
        own_rules=OwnRules(storage, keys, topics.configs, lifetime),
        cluster_id=cluster_id,
    )


def _report_vanished_topic(log: Log, lost_writes: LostWrites, topic: Topic) -> None:
    """Report the records of a topic that Redis has lost: to operators, and to this process if it has sent some."""
    log.loss_watch.note_vanished(log.partitions.list_used(topic))
    lost_writes.note_vanished(topic)


def _show_commits_to_loss_watch(log: Log, topics: Topics, commits: Mapping[TopicPartition, Committed]) -> None:
    """Pass on the commits that have a leader epoch. They show how far a log has reached in it."""
    for name, commit in commits.items():
        topic = topics.get(name.topic)
        if commit.leader_epoch > 0 and topic is not None and name.partition < topic.partitions:
            partition = log.partitions.get(topic, name.partition)
            log.loss_watch.note_commit(partition, commit.leader_epoch, commit.offset, commit.commit_ms)


async def _load_or_create_cluster_id(storage: Storage, keys: MetaKeys, settings: Settings) -> str:
    """Return the id that all workers with this key prefix report to clients. The first worker creates it."""
    if settings.cluster_id:
        return settings.cluster_id
    new_id = new_cluster_id()
    # Try GET first, because a server without free memory rejects SET even if the id exists.
    stored_id = await storage.call(keys.cluster, "GET", keys.cluster)
    if stored_id is None:
        # The reply is None if the new id was stored, or else the id that another process has stored meanwhile.
        stored_id = await storage.call(keys.cluster, "SET", keys.cluster, new_id, "NX", "GET")
    return new_id if stored_id is None else str(stored_id.decode())


def new_cluster_id() -> str:
    """Return a new cluster id in Kafka's format: 22 characters of URL-safe base64.

    The id never begins with `-`, because a command line would take it for an option.
    """
    while True:
        cluster_id = base64.urlsafe_b64encode(uuid.uuid4().bytes).decode().rstrip("=")
        if not cluster_id.startswith("-"):
            return cluster_id
