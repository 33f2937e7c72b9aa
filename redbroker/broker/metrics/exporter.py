"""The metrics that a worker exports: its own counts, and the state of partitions, groups and Redis.

One worker exports each part of the cluster's state: the leader a partition, the coordinator a group, the controller the
totals and the problems. Redis masters are spread over the workers in the same way. So `sum()` over all workers is
correct. When a leader moves, a series can appear twice or be missing for `metrics_age_ms`.

The state is read from Redis by scrapes only, and cached for `metrics_age_ms`. If Redis does not respond within
`metrics_timeout_ms`, or is unreachable, the scrape returns the last known state and `redbroker_redis_up 0`. If Redis
responds and the read only takes longer, it returns the last known state and `redbroker_redis_up 1`.
"""

import asyncio
import contextlib
import logging
import platform
import time
from collections.abc import Collection, Container, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.base.background import start_own_task
from redbroker.base.errors import KafkaError
from redbroker.base.version import VERSION
from redbroker.broker.metrics.cluster import write_janitor
from redbroker.broker.metrics.cluster_state import render_cluster_state
from redbroker.broker.metrics.group_series import GroupTurns
from redbroker.broker.metrics.partition_series import PartitionSeries
from redbroker.broker.metrics.problem_series import ProblemSeries
from redbroker.broker.metrics.redis import CopyCounts, parse_replica_offsets, write_kafka_health, write_masters
from redbroker.engine.health.memory import RecentMemory
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.slots import key_slot
from redbroker.engine.storage_url import read_free_disk_bytes
from redbroker.metrics import Text, format_labels

if TYPE_CHECKING:
    from redbroker.broker.request_context import Broker
    from redbroker.engine import Engine
    from redbroker.engine.health.status import MasterStatus
    from redbroker.engine.metadata.topic import Topic


log = logging.getLogger(__name__)

VOTERS_SHARE = 0.25
"""How much of `metrics_timeout_ms` a voter that does not respond can take."""


class Exporter:
    """Creates the text for scrapes of one worker."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._memory = RecentMemory(broker.engine.storage, broker.settings.key_prefix)
        self._series = PartitionSeries()
        self._turns = GroupTurns()
        self._problems = ProblemSeries(broker.engine, broker.extensions.admin)
        self._quorum_text = b""
        self._masters_text = b""
        self._state_text = b""
        self._restarts: dict[str, tuple[str, int]] = {}  # by master: its last `run_id`, and how often that has changed
        self._cached_s = float("-inf")
        self._is_redis_up = False
        self._checked_s = float("-inf")  # when the masters last showed whether they are up
        self._read_task: asyncio.Task[None] | None = None

    async def render(self) -> bytes:
        """Return all metrics in Prometheus' text format. Never fails, and waits at most `metrics_timeout_ms`.

        If the cached state of Redis is older than `metrics_age_ms`, it is read again first. Scrapes share one read.
        """
        settings = self._broker.settings
        if time.monotonic() - self._cached_s >= settings.metrics_age_ms / 1000:
            await self._wait_for_read(settings.metrics_timeout_ms / 1000)
        own_text = self._broker.metrics.render() + self._render_own_metrics()
        return own_text + self._quorum_text + self._masters_text + self._state_text + self._problems.render()

    def close(self) -> None:
        """Cancel a read from Redis."""
        self._problems.close()
        if self._read_task is not None:
            self._read_task.cancel()

    async def _wait_for_read(self, timeout_s: float) -> None:
        """Begin or join the read from Redis. If it is late, mark Redis as down unless it has responded meanwhile."""
        began_s = time.monotonic()
        storage_task = self._problems.begin_storage_read()
        read_task = self._read_task
        if read_task is None:
            read_task = start_own_task(self._refresh_from_redis())
            self._read_task = read_task
        elif self._is_redis_up:  # a master can have begun to hang since the read has asked it
            with contextlib.suppress(KafkaError):
                self._note_masters(await self._broker.engine.status.load_masters(timeout_s))
        await asyncio.wait({read_task, storage_task}, timeout=max(0.0, began_s + timeout_s - time.monotonic()))
        if not read_task.done() and self._checked_s < began_s:
            self._is_redis_up = False

    def _note_masters(self, masters: Mapping[str, MasterStatus | None]) -> None:
        self._is_redis_up = all(masters.values())
        self._checked_s = time.monotonic()

    def _render_own_metrics(self) -> bytes:
        """Return the metrics that this worker has in its memory, so that they need no call to Redis."""
        text = Text()
        broker = self._broker
        info = format_labels(
            version=VERSION,
            python=platform.python_version(),
            node_id=broker.node_id,
            rack=broker.settings.rack or "",
        )
        text.gauge("redbroker_worker_info", "Version, node id and rack of the worker.", [(info, 1)])
        text.gauge("redbroker_redis_up", "1 if all Redis masters responded.", int(self._is_redis_up))
        text.counter(
            "redbroker_redis_losses_total", "How often Redis has lost all topics.", broker.engine.topics.losses
        )
        if self._cached_s > 0:  # Redis has been read at least once
            age_s = time.monotonic() - self._cached_s
            text.gauge("redbroker_observation_age_seconds", "Age of the Redis metrics.", age_s)
        rebalances = list(broker.engine.groups.rebalances.items())[: broker.settings.metrics_groups_max]
        text.counter(
            "redbroker_group_rebalances_total",
            "Rebalances that this worker has started.",
            [(format_labels(group=name), count) for name, count in rebalances],
        )
        text.counter(
            "redbroker_transactions_ended_total",
            "Transactions that this worker has ended.",
            [(format_labels(result=result), count) for result, count in broker.engine.transactions.ended.items()],
        )
        text.counter(
            "redbroker_redis_restarts_total",
            "Restarts of a master, or other servers at its address.",
            [(format_labels(node=address), count) for address, (_, count) in self._restarts.items()],
        )
        broker.engine.storage.stats.write(text)
        broker.quotas.write(text)
        if expiry_by_worker := broker.engine.workers.certificates():
            first_to_expire = min(expiry_by_worker, key=lambda address: expiry_by_worker[address])
            text.gauge(
                "redbroker_workers_certificate_expiry_timestamp_seconds",
                "When the first TLS certificate of all workers expires, in Unix time.",
                [(format_labels(worker=first_to_expire), expiry_by_worker[first_to_expire])],
            )
        write_janitor(text, broker.engine.janitor.stats)
        broker.extensions.write_tier_metrics(text, broker.engine, kafka_names=broker.settings.metrics_kafka_names)
        broker.audit.write_metrics(text)
        return text.encode()

    async def _refresh_from_redis(self) -> None:
        """Read the voters, the masters and the state of the cluster, and cache their metrics.

        An error is only logged, and marks Redis as down. What could not be read keeps its last known metrics.
        """
        engine = self._broker.engine
        settings = self._broker.settings
        try:
            voters_timeout_s = settings.metrics_timeout_ms * VOTERS_SHARE / 1000
            voters = await self._broker.extensions.load_voter_metrics(
                engine, voters_timeout_s, kafka_names=settings.metrics_kafka_names
            )
            in_sync_by_master: Mapping[str, Collection[str]] = {}
            if voters is not None:
                self._quorum_text = voters.text
                in_sync_by_master = voters.in_sync_by_master
            masters, rejections = await asyncio.gather(engine.status.load_masters(), engine.storage.rejections())
            self._note_masters(masters)
            self._count_restarts(masters)
            led_partitions = await engine.workers.find_led_partitions(engine.topics.all().values())
            self._masters_text = await render_masters(
                self._broker, masters, in_sync_by_master, led_partitions, rejections
            )
            if any(masters.values()):  # otherwise the last known state stays
                self._state_text = await render_cluster_state(
                    self._broker, led_partitions, self._memory, self._series, self._turns, self._problems
                )
                self._cached_s = time.monotonic()
        except KafkaError as error:
            self._is_redis_up = False
            log.debug("The metrics of Redis could not be read: %s", error)
        except Exception:
            self._is_redis_up = False
            log.exception("The metrics of Redis could not be read.")
        finally:
            self._read_task = None

    def _count_restarts(self, masters: Mapping[str, MasterStatus | None]) -> None:
        """Count a restart for each master whose `run_id` has changed. Forget addresses that are no masters any more.

        Comparing uptimes would miss restarts: a server that crashes again and again can report an uptime of 0 each
        time.
        """
        previous_restarts = self._restarts
        self._restarts = {}
        for address, master in masters.items():
            previous_run_id, count = previous_restarts.get(address, ("", 0))  # "": not seen before
            run_id = previous_run_id if master is None else master.info.get("run_id", "")
            if previous_run_id and run_id != previous_run_id:
                count += 1
            self._restarts[address] = run_id, count


async def render_masters(
    broker: Broker,
    masters: Mapping[str, MasterStatus | None],
    in_sync_by_master: Mapping[str, Collection[str]],
    led_partitions: Sequence[tuple[Topic, int]],
    rejections: Mapping[str, str],
) -> bytes:
    """Return the metrics of the Redis masters, with details for those that this worker exports.

    `in_sync_by_master` is that of `VoterMetrics`, and empty without voters. `rejections` has the reason for each master
    that rejects writes. A worker that is not registered returns nothing.
    """
    engine = broker.engine
    text = Text()
    workers = engine.workers
    if workers.node_id < 0 or not workers.live():
        return b""
    awaited_replicas = []
    for address, slot in engine.storage.slots().items():
        if address in in_sync_by_master:
            replica_count = len(in_sync_by_master[address]) - 1  # without the master
        else:
            replica_count = engine.durability.replicas(slot)
        awaited_replicas.append((format_labels(node=address), replica_count))
    text.gauge("redbroker_redis_replicas_counted", "Replicas that acks=all waits for by default.", awaited_replicas)

    # Each master is assigned to one worker, so that its details appear only once in the metrics of all workers.
    exported_addresses = [address for address in masters if workers.owns(f"redis:{address}")]
    # A master that does not respond still has its last known use of memory, but is down, not full.
    full_masters = {address: "memory" for address in engine.pressure.list_full_masters() if masters.get(address)}
    write_masters(text, masters, exported_addresses, {**full_masters, **rejections})
    evictable = [
        (format_labels(node=address), engine.pressure.evictable.get(address, 0)) for address in exported_addresses
    ]
    text.gauge("redbroker_redis_memory_evictable_bytes", "What a volatile-… policy can free; an estimate.", evictable)
    free_bytes = await read_free_disk_bytes(broker.settings.storage_url)
    if free_bytes is not None:
        samples = [(format_labels(node=address), free_bytes) for address in exported_addresses]
        text.gauge("redbroker_redis_disk_free_bytes", "Free space on the disk of embedded Valkey.", samples)
    if broker.settings.metrics_kafka_names:
        copy_counts = count_copies(led_partitions, engine, masters, in_sync_by_master)
        write_kafka_health(text, copy_counts, is_controller=workers.is_controller())
    return text.encode()


def count_copies(
    partitions: Iterable[tuple[Topic, int]],
    engine: Engine,
    masters: Mapping[str, MasterStatus | None],
    in_sync_by_master: Mapping[str, Container[str]],
) -> Iterator[CopyCounts]:
    """Yield for each partition how many copies are in sync, expected, and required for acks=all.

    A replica is in sync if it is connected. If the voters manage its master, it must also be in `in_sync_by_master`.
    """
    in_sync_counts = {}
    for address, master in masters.items():
        if master is None:
            continue
        replicas = list(parse_replica_offsets(master.info))
        if address in in_sync_by_master:
            replicas = [replica for replica in replicas if replica in in_sync_by_master[address]]
        in_sync_counts[address] = 1 + len(replicas)  # the master is a copy, too
    for topic, partition in partitions:
        key = PartitionKeys.states(engine.settings.key_prefix, topic.name) % partition
        slot = key_slot(key)
        master_address = str(engine.storage.master_of(key))
        yield CopyCounts(
            in_sync=in_sync_counts.get(master_address, 0),
            expected=1 + engine.durability.replicas(slot),
            required=engine.durability.required_copies(topic, slot),
        )
