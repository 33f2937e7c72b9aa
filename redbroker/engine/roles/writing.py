"""The role that every process has: metadata, the log, and delayed records."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, cast

from redbroker.engine import Engine
from redbroker.engine.audit.changes import Changes
from redbroker.engine.health.expiry import Expiry
from redbroker.engine.health.pressure import Pressure
from redbroker.engine.health.status import ClusterStatus
from redbroker.engine.keys import MetaKeys, SecurityKeys
from redbroker.engine.log.log import Log
from redbroker.engine.log.lost_writes import LostWrites
from redbroker.engine.metadata.durability import Durability
from redbroker.engine.metadata.own_rules import OwnRules
from redbroker.engine.metadata.producer_ids import ProducerIds
from redbroker.engine.metadata.security import Security
from redbroker.engine.metadata.topics import Topics
from redbroker.engine.metadata.workers import Workers
from redbroker.engine.pauses import Pauses
from redbroker.engine.redis.neighbours import Evictable
from redbroker.engine.reports.activity import Activity
from redbroker.engine.shares.delayed import Delayed
from redbroker.engine.shares.shares import Shares

if TYPE_CHECKING:
    import asyncio

    from redbroker.base.errors import KafkaError
    from redbroker.engine.extensions import Extensions
    from redbroker.engine.lifetime import Lifetime, Task
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.log.partitions import ClosableTier, TierRecords, TimedOffset
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings


def list_tasks(engine: Engine) -> list[Task]:
    """Return the periodic tasks. Those that depend on the kind of Redis are in `open_engine`."""
    return [
        engine.topics.run,
        engine.workers.run,
        engine.pressure.run,
        engine.lost_writes.run,
        engine.pauses.run,
        engine.expiry.reschedule_regularly,
    ]


def build_engine(
    settings: Settings,
    extensions: Extensions,
    storage: Storage,
    notifications: Notifications,
    durability: Durability,
    lifetime: Lifetime,
    tier_problem: Callable[[], str | None] | None,
) -> Engine:
    """Build an engine with the parts of this role. That sends nothing to Redis, and starts no task."""
    keys = MetaKeys(settings.key_prefix)
    # Use a copy, because `Configs` later overwrites settings with the values that are stored for the whole cluster.
    settings = settings.model_copy(update={})

    # Workers, topics and the log need each other. These functions look up later parts only when they are called.
    async def open_partitions(topic: Topic, first_partition: int) -> None:
        await log.open_partitions(topic, first_partition)

    async def drop_partitions(topic: Topic) -> None:
        await log.drop_partitions(topic)

    workers: Workers = Workers(
        storage,
        keys,
        settings,
        on_gone=lambda: log.note_worker_gone(),
        on_removed=lambda: topics.maybe_lost(),
        losses=lambda: topics.losses,
    )
    changes = Changes(storage, keys, settings, workers.interval_multiplier)
    security = Security(
        storage=storage,
        keys=SecurityKeys(settings.key_prefix),
        meta_keys=keys,
        settings=settings,
        durability=durability,
        changes=changes,
        interval_multiplier=workers.interval_multiplier,
    )
    topics: Topics = Topics(
        storage=storage,
        keys=keys,
        settings=settings,
        durability=durability,
        changes=changes,
        open_partitions=open_partitions,
        drop_partitions=drop_partitions,
        tier_problem=tier_problem or workers.tier_problem,
        interval_multiplier=workers.interval_multiplier,
    )
    status = ClusterStatus(storage, settings)
    evictable = Evictable(cast("RedisStorage", storage), topics, status, settings.key_prefix)
    pressure = Pressure(storage, settings, count_workers=lambda: len(workers.live()), measure=evictable.estimate_bytes)
    expiry = Expiry(storage, pressure, settings.key_prefix)
    log: Log = Log(
        storage,
        notifications,
        settings,
        copies=durability.required_copies,
        choice=durability.format_copies_advice,
        exists=topics.exists,
        pressure=pressure,
        track_expiry=expiry.track_expiry,
    )
    lifetime.at_end(log.close)
    shares = Shares(
        storage,
        log,
        notifications,
        settings,
        copies=durability.required_copies,
        format_copies_advice=durability.format_copies_advice,
        is_paused=topics.configs.is_paused,
        on_dead=lambda share, ranges: engine.dead_letters.copy(share, ranges),
    )
    delayed = Delayed(shares, pressure)
    lost_writes = LostWrites(topics, log, log.get_master, asks_masters=True, idleness=storage.idleness)
    # `lost_writes` needs the log and the topics, and they report to it.
    log.loss_watch.is_own_loss = lost_writes.is_own_loss
    topics.on_vanished = partial(_report_vanished_topic, log, lost_writes)
    engine: Engine = Engine(
        settings=settings,
        extensions=extensions,
        lifetime=lifetime,
        storage=storage,
        notifications=notifications,
        topics=topics,
        log=log,
        lost_writes=lost_writes,
        workers=workers,
        security=security,
        changes=changes,
        durability=durability,
        shares=shares,
        activity=Activity(storage, pressure, settings.key_prefix),
        delayed=delayed,
        status=status,
        pressure=pressure,
        expiry=expiry,
        pauses=Pauses(),
        producer_ids=ProducerIds(),
        own_rules=OwnRules(storage, keys, topics.configs, lifetime),
    )
    relay = engine.part(LateRelay)
    log.partitions.tier = relay
    lifetime.at_end(relay.close)
    return engine


def _report_vanished_topic(log: Log, lost_writes: LostWrites, topic: Topic) -> None:
    """Report the records of a topic that Redis has lost: to operators, and to this process if it has sent some."""
    log.loss_watch.note_vanished(log.partitions.list_used(topic))
    lost_writes.note_vanished(topic)


class LateRelay:
    """How a process without a bucket reads tiered topics. A topic can become tiered at any time.

    It implements `Tier` with the reader of the extensions, which it creates at the first call.
    """

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._relay: ClosableTier | None = None

    def ensure_relay(self) -> ClosableTier:
        """Return the relay. The first call builds it."""
        if self._relay is None:
            self._relay = self._engine.extensions.create_tier_reader(self._engine)
        return self._relay

    def read(self, partition: Partition, offset: int, nbytes: int) -> TierRecords | asyncio.Future[None] | KafkaError:
        """Return the records from `offset` on, or a future that ends when the next call will have a result."""
        return self.ensure_relay().read(partition, offset, nbytes)

    async def find_time(self, partition: Partition, timestamp: int, first_offset: int) -> TimedOffset | None:
        """Return the first record in the bucket, from `first_offset` on, with this timestamp or a later one."""
        return await self.ensure_relay().find_time(partition, timestamp, first_offset)

    async def find_max_time(self, partition: Partition, first_offset: int) -> TimedOffset | None:
        """Return the record with the largest timestamp in the bucket, from `first_offset` on."""
        return await self.ensure_relay().find_max_time(partition, first_offset)

    async def restore(self, partition: Partition) -> bool:
        """Ask a worker to restore the log of a partition, and raise a retriable error."""
        return await self.ensure_relay().restore(partition)

    async def close(self) -> None:
        """Stop waiting for workers."""
        if self._relay is not None:
            await self._relay.close()
