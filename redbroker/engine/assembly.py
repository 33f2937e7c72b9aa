"""Checks the servers, and starts an engine: on Redis, or in memory for tests."""

import asyncio
import base64
import logging
import uuid
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, cast

from redbroker.base.background import run_all
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.late_module import IMPORT_LOCK
from redbroker.engine import Engine
from redbroker.engine.health.findings import Finding
from redbroker.engine.keys import MetaKeys, copies_key
from redbroker.engine.metadata.durability import Durability
from redbroker.engine.redis.checks import check_topics
from redbroker.engine.redis.inspection import inspect
from redbroker.engine.redis.neighbours import check_shared
from redbroker.engine.redis.notifications import RedisNotifications
from redbroker.engine.redis.permissions import check_permissions
from redbroker.engine.redis.replica_counts import ReplicaCounts
from redbroker.engine.redis.routing.master_failures import MasterFailures
from redbroker.engine.roles import writing
from redbroker.engine.roles.candidate import Candidate
from redbroker.engine.roles.writing import LateRelay
from redbroker.engine.startup import LossyStorageError
from redbroker.engine.storage import parse_info
from redbroker.engine.storage_url import is_embedded

log = logging.getLogger(__name__)

if TYPE_CHECKING:
    from redbroker.engine.extensions import Extensions
    from redbroker.engine.lifetime import Lifetime
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

MEMORY_CLUSTER_ID = "in-memory-cluster-0000"
IGNORED_VOTERS = (
    "Voters select the master of this Redis, but storage_url does not name them, so a failover could lose what this"
    " process writes. Fix: set storage_url to redis+voters://HOST:PORT,… with the addresses of the voters. If you have"
    " removed the voters for good, run `DEL {key}` in Redis."
)
ACCEPTED_URLS: set[str] = set()
"""The storages with which this process, or the one that has forked it, has started. They are not refused later."""


async def open_engine(settings: Settings, extensions: Extensions, storage: RedisStorage, lifetime: Lifetime) -> Engine:
    """Check the permissions, count the replicas, check the servers' settings, and build the engine.

    To start faster, the checks run while the metadata is read, which takes two round trips. Permissions and replicas
    are checked during the first round trip, and the servers' settings during the second. Findings about permissions are
    logged, and the others are stored in `Engine.findings`.

    Background tasks run until `lifetime` ends. Raises `StorageError` if Redis cannot be used.
    """
    durability = Durability(settings, storage.replicas, storage.source)
    embedded = is_embedded(settings.storage_url)
    replica_counts = None
    # With voters (`keeps_in_sync`), the number of copies comes from their state. Otherwise the replicas are counted.
    if not storage.keeps_in_sync and not embedded:
        replica_counts = ReplicaCounts(storage, MetaKeys(settings.key_prefix), settings, durability)
    if storage.keeps_in_sync:
        lifetime.run(extensions.follow_copies(storage, settings, durability))
    server_findings: list[Finding] = []

    async def check_commands() -> None:
        if embedded:
            return
        for finding in await check_permissions(storage, settings):
            log.warning("%s", finding)

    async def check_settings() -> None:
        sharing_findings, settings_findings = await asyncio.gather(
            check_shared(storage), inspect(storage, settings, durability)
        )
        server_findings.extend([*sharing_findings, *settings_findings])

    notifications = RedisNotifications(storage, settings)
    lifetime.at_end(notifications.close)
    first_checks: list[Callable[[], Awaitable[None]]] = [check_commands]
    if replica_counts:
        first_checks.append(replica_counts.start)
    engine = await assemble(
        settings,
        extensions,
        storage,
        notifications,
        durability,
        lifetime,
        first_checks=first_checks,
        second_checks=[check_settings],
        storage_user=_name_user(storage),
    )
    master_failures = MasterFailures(storage, storage.masters)
    lifetime.at_end(master_failures.close)
    engine.lost_writes.failures = master_failures
    notifications.interval_multiplier = engine.workers.interval_multiplier
    if replica_counts:
        replica_counts.interval_multiplier = engine.workers.interval_multiplier
        lifetime.run(replica_counts.run())
        if storage.target.sentinel:
            lifetime.run(replica_counts.watch())
    # A sender may pause its polls while it is idle. Not on a managed service: only polls notice its hidden failovers.
    if not storage.service:
        storage.idleness.catch_up = partial(_catch_up, engine, storage, replica_counts)
        lifetime.at_end(storage.idleness.close)
    topic_findings = check_topics(engine.topics.all().values(), durability, engine.topics.configs.broker)
    engine.findings = [*topic_findings, *server_findings]
    return engine


async def refuse_lossy_storage(engine: Engine) -> list[Finding]:
    """Implement `Engine.refuse_lossy_storage`. A single Redis without such findings costs no request and no import."""
    url = engine.settings.storage_url
    if engine.settings.storage_disposable or url in ACCEPTED_URLS:
        return []
    if any(finding.may_refuse_start for finding in engine.findings):
        with IMPORT_LOCK:
            from redbroker.engine.lossy_masters import refuse_lossy_masters

        await refuse_lossy_masters(engine)
    await _refuse_ignored_voters(cast("RedisStorage", engine.storage))
    ACCEPTED_URLS.add(url)
    return [risk for risk in engine.risks if risk.may_refuse_start]


async def _refuse_ignored_voters(storage: RedisStorage) -> None:
    """Raise `LossyStorageError` if voters select the masters, but `storage_url` does not name them.

    Such a process could go on writing to a master that the voters have replaced.
    """
    topology = storage.topology
    if topology.quorum is not None or not any(master.replicas for master in topology.masters):
        return
    key = copies_key(slot=0) if topology.cluster else copies_key()
    try:
        epoch, voted_epoch, replication_id = await storage.call(key, "HMGET", key, "epoch", "voted_epoch", "rid")
    except KafkaError as error:
        if error.retriable:
            raise
        return  # the Redis user may not read the copy list
    if voted_epoch is None or voted_epoch != epoch:
        return
    info = parse_info(await storage.call(key, "INFO", "replication"))
    if info.get("master_replid") == replication_id.decode():  # otherwise the list comes from a restored backup
        raise LossyStorageError(ErrorCode.POLICY_VIOLATION, IGNORED_VOTERS.format(key=key.decode()))


async def _catch_up(engine: Engine, storage: RedisStorage, replica_counts: ReplicaCounts | None) -> None:
    """Read what an idle process has missed, and its next write needs: the masters, their memory and their replicas.

    If the masters are the same and no read fails, this takes one round trip. Otherwise the reads are repeated.
    """
    if is_embedded(engine.settings.storage_url):  # it has no replicas, and no failover
        await engine.pressure.check()
        return
    reads: list[Callable[[], Awaitable[None]]] = [engine.pressure.check]
    if replica_counts:
        reads.append(replica_counts.share_count)
    known_topology = storage.topology
    results = await asyncio.gather(storage.topology_check.check(), *(read() for read in reads), return_exceptions=True)
    has_failed = any(isinstance(result, BaseException) for result in results)
    if storage.topology is known_topology and not has_failed:
        return
    # The first replies may be those of a former master. Outside of a cluster, so may be the topics.
    if not storage.masters.are_several:
        reads.append(engine.topics.refresh)
    await run_all(*(read() for read in reads))


def _name_user(storage: RedisStorage) -> str:
    """Return a name that only processes with the same Redis user share. A credential provider can choose any user."""
    access = storage.target.access
    return access.username if access.credentials is None else uuid.uuid4().hex


async def open_in_memory(
    settings: Settings, extensions: Extensions, now_ms: Callable[[], int], lifetime: Lifetime
) -> Engine:
    """Build an engine over memory. It ignores `settings.storage_url`, and keeps all records."""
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
        }
    )
    storage = MemoryStorage(now_ms)
    notifications = MemoryNotifications(storage)
    lifetime.at_end(notifications.close)
    durability = MemoryDurability(settings, 0)  # no replicas
    return await assemble(
        settings,
        extensions,
        storage,
        notifications,
        durability,
        lifetime,
        tier_problem=lambda: None,
        may_maintain=False,
    )


async def assemble(
    settings: Settings,
    extensions: Extensions,
    storage: Storage,
    notifications: Notifications,
    durability: Durability,
    lifetime: Lifetime,
    tier_problem: Callable[[], str | None] | None = None,
    first_checks: Sequence[Callable[[], Awaitable[None]]] = (),
    second_checks: Sequence[Callable[[], Awaitable[None]]] = (),
    *,
    storage_user: str = "",
    may_maintain: bool = True,
) -> Engine:
    """Build an engine that writes over an open storage, read the metadata, and start the background tasks.

    `tier_problem` returns why topics cannot become tiered, or None if they can. The default is `Workers.tier_problem`.

    The metadata is read in two steps. `first_checks` run concurrently with the first step, and `second_checks` with the
    second. If both a check and its step fail, the error of the check is raised.

    `may_maintain` lets this process take part in the election of who runs retention and compaction. `storage_user`
    names its Redis user for that election.
    """
    keys = MetaKeys(settings.key_prefix)
    engine = writing.build_engine(settings, extensions, storage, notifications, durability, lifetime, tier_problem)
    candidate = Candidate(engine, storage_user)

    def pass_on_change(message: bytes) -> None:
        """Notify the parts of the engine whose data another process has changed.

        `message` names the data. It is empty if messages may have been missed: then all parts are notified.
        """
        parts_by_message = (
            (b"topics", engine.topics),
            (b"workers", engine.workers),
            (b"security", engine.security),
            (b"security", engine.changes),
            (b"unlogged", engine.changes),
            (b"maintainer", candidate.election),
        )
        for name, part in parts_by_message:
            if message in (name, b""):
                part.changed()

    # The topics are loaded first, for two reasons. The other parts need the cluster-wide settings that are loaded with
    # them. And if Redis has lost its data, this must be noticed before a new cluster id is stored.
    await run_all(
        *(check() for check in first_checks),
        notifications.listen(keys.changes, pass_on_change),
        engine.topics.reload(),
    )
    *_, engine.cluster_id = await run_all(
        *(check() for check in second_checks),
        engine.workers.refresh(),
        engine.pressure.check(),
        load_or_create_cluster_id(storage, keys, settings),
    )
    if any(topic.tiered for topic in engine.topics.all().values()):
        # Import the reader of the bucket now, because the first read would do so while its timeout runs.
        engine.part(LateRelay).ensure_relay()
    for task in writing.list_tasks(engine):
        lifetime.run(task())
    lifetime.run(candidate.move_events(is_alone=not may_maintain))
    if may_maintain:
        lifetime.at_end(candidate.close)
        lifetime.run(candidate.run())
        lifetime.run(candidate.compact_own_topics())
    return engine


async def load_or_create_cluster_id(storage: Storage, keys: MetaKeys, settings: Settings) -> str:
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
