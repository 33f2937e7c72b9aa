"""The metrics that a worker exports: its own counts, and the state of partitions, groups and Redis.

One worker exports each part of the cluster's state: the leader a partition, the coordinator a group, the controller the
totals. Redis masters are spread over the workers in the same way. So `sum()` over all workers is correct. When a leader
moves, a series can appear twice or be missing for `metrics_age_ms`.

The state is read from Redis by scrapes only, and cached for `metrics_age_ms`. If Redis does not respond within
`metrics_timeout_ms`, or is unreachable, the scrape returns the last known state and `redbroker_redis_up 0`.
"""

from __future__ import annotations

import asyncio
import logging
import platform
import re
import time
from collections import Counter
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.reports.memory import sampled
from redbroker.base.errors import KafkaError
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.broker.metrics.cluster import write_groups, write_janitor, write_partitions, write_transactions
from redbroker.broker.metrics.quorum import write_kafka_health, write_quorum
from redbroker.broker.metrics.redis import replica_offsets, write_masters
from redbroker.broker.metrics.tier import write_tier, write_tiered_partitions
from redbroker.engine.health.memory import RecentMemory
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.log.log import values
from redbroker.engine.slots import key_slot
from redbroker.engine.storage_url import free_disk_bytes
from redbroker.engine.tier.status import tier_status
from redbroker.jobs.activity import running_of
from redbroker.machines.transaction import Transaction
from redbroker.metrics import Text, labelled

if TYPE_CHECKING:
    from redbroker.broker.request_context import Broker
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag import GroupLag
    from redbroker.engine.health.status import MasterStatus
    from redbroker.engine.metadata.topic import Topic
    from redbroker.machines.quorum.report import QuorumReport


log = logging.getLogger("redbroker.broker.exporter")

MISSING_MS = 86_400_000
"""For so long, a killed worker counts as missing. The console and `redbroker doctor` remember it for longer."""
AT_ONCE = 100
SAMPLED_KEYS = 500
VOTERS_SHARE = 0.25
"""How much of `metrics_timeout_ms` a voter that does not respond can take."""
NUMBERS = re.compile(r"[0-9a-f-]{8,}|\d+")
"""Numbers, times and UUIDs."""


class Exporter:
    """Creates the text for scrapes of one worker."""

    def __init__(self, broker: Broker) -> None:
        self._broker = broker
        self._memory = RecentMemory(broker.engine.storage, broker.settings.key_prefix)
        self._quorum = b""
        self._masters = b""
        self._state = b""
        self._restarts: dict[str, tuple[str, int]] = {}  # by master: its last `run_id`, and how often that has changed
        self._cached_s = float("-inf")
        self._up = False
        self._reading: asyncio.Task[None] | None = None

    async def text(self) -> bytes:
        """All metrics. Never fails, and waits at most `metrics_timeout_ms`."""
        settings = self._broker.settings
        if time.monotonic() - self._cached_s >= settings.metrics_age_ms / 1000:
            if self._reading is None:
                self._reading = asyncio.create_task(self._read())
            done, _ = await asyncio.wait({self._reading}, timeout=settings.metrics_timeout_ms / 1000)
            if not done:
                self._up = False
        return self._broker.metrics.text() + self._own() + self._quorum + self._masters + self._state

    def close(self) -> None:
        """Cancel a read from Redis."""
        if self._reading is not None:
            self._reading.cancel()

    def _own(self) -> bytes:
        from importlib.metadata import version  # a slow import, which only scrapes need

        text = Text()
        broker = self._broker
        info = labelled(
            version=version("redbroker"),
            python=platform.python_version(),
            node_id=broker.node_id,
            rack=broker.settings.rack or "",
        )
        text.gauge("redbroker_worker_info", "Version, node id and rack of the worker.", [(info, 1)])
        text.gauge("redbroker_redis_up", "1 if all Redis masters responded.", int(self._up))
        text.counter(
            "redbroker_redis_losses_total", "How often Redis has lost all topics.", broker.engine.topics.losses
        )
        if self._cached_s > 0:
            age_s = time.monotonic() - self._cached_s
            text.gauge("redbroker_observation_age_seconds", "Age of the Redis metrics.", age_s)
        rebalances = list(broker.engine.groups.rebalances.items())[: broker.settings.metrics_groups_max]
        text.counter(
            "redbroker_group_rebalances_total",
            "Rebalances that this worker has started.",
            [(labelled(group=name), count) for name, count in rebalances],
        )
        text.counter(
            "redbroker_transactions_ended_total",
            "Transactions that this worker has ended.",
            [(labelled(result=result), count) for result, count in broker.engine.transactions.ended.items()],
        )
        text.counter(
            "redbroker_redis_restarts_total",
            "Restarts of a master, or other servers at its address.",
            [(labelled(node=at), count) for at, (_, count) in self._restarts.items()],
        )
        broker.engine.storage.stats.write(text)
        broker.quotas.write(text)
        if ends := broker.engine.workers.certificates():
            first = min(ends, key=lambda address: ends[address])
            text.gauge(
                "redbroker_workers_certificate_expiry_timestamp_seconds",
                "When the first TLS certificate of all workers expires, in Unix time.",
                [(labelled(worker=first), ends[first])],
            )
        write_janitor(text, broker.engine.janitor.stats)
        write_tier(text, broker.engine.tier, kafka_names=broker.settings.metrics_kafka_names)
        broker.audit.write_metrics(text)
        return text.encode()

    async def _read(self) -> None:
        engine = self._broker.engine
        settings = self._broker.settings
        try:
            report = await engine.storage.ask_voters(settings.metrics_timeout_ms * VOTERS_SHARE / 1000)
            if report is not None:
                text = Text()
                write_quorum(text, report, kafka_names=settings.metrics_kafka_names)
                self._quorum = text.encode()
            masters, rejections = await asyncio.gather(engine.status.masters(), engine.storage.rejections())
            self._up = all(masters.values())
            self._count_restarts(masters)
            led = await engine.workers.led(engine.topics.all().values())
            self._masters = await masters_text(self._broker, masters, report, led, rejections)
            if any(masters.values()):  # otherwise the last known state stays
                self._state = await read_state(self._broker, led, self._memory)
                self._cached_s = time.monotonic()
        except KafkaError as error:
            self._up = False
            log.debug("The metrics of Redis could not be read: %s", error)
        except Exception:
            self._up = False
            log.exception("The metrics of Redis could not be read.")
        finally:
            self._reading = None

    def _count_restarts(self, masters: Mapping[str, MasterStatus | None]) -> None:
        """A server that exits again and again responds in between, and its uptime can be 0 each time."""
        known = self._restarts
        self._restarts = {}
        for address, master in masters.items():
            run_id, count = known.get(address, ("", 0))
            found = run_id if master is None else master.info.get("run_id", "")
            self._restarts[address] = found, count + (run_id not in ("", found))


async def masters_text(
    broker: Broker,
    masters: Mapping[str, MasterStatus | None],
    report: QuorumReport | None,
    led: Sequence[tuple[Topic, int]],
    rejections: Mapping[str, str],
) -> bytes:
    """The metrics of the Redis masters that this worker exports. `rejections`: see `Storage.rejections`."""
    engine = broker.engine
    text = Text()
    workers = engine.workers
    if workers.node_id < 0 or not workers.live():
        return b""
    in_sync = {} if report is None else {shard.master: shard.in_sync for shard in report.state.shards}
    counted = [
        (labelled(node=at), len(in_sync[at]) - 1 if at in in_sync else engine.durability.replicas(slot))
        for at, slot in engine.storage.slots().items()
    ]
    text.gauge("redbroker_redis_replicas_counted", "Replicas that acks=all waits for by default.", counted)
    owned = [address for address in masters if workers.owns(f"redis:{address}")]
    write_masters(text, masters, owned, rejections)
    evictable = [(labelled(node=at), engine.pressure.evictable.get(at, 0)) for at in owned]
    text.gauge("redbroker_redis_memory_evictable_bytes", "What a volatile-… policy can free; an estimate.", evictable)
    if (free := await free_disk_bytes(broker.settings.storage_url)) is not None:
        samples = [(labelled(node=at), free) for at in owned]
        text.gauge("redbroker_redis_disk_free_bytes", "Free space on the disk of embedded Valkey.", samples)
    if broker.settings.metrics_kafka_names:
        write_kafka_health(text, copies_of(led, engine, masters, in_sync), is_controller=workers.is_controller())
    return text.encode()


def copies_of(
    led: Iterable[tuple[Topic, int]],
    engine: Engine,
    masters: Mapping[str, MasterStatus | None],
    in_sync: Mapping[str, Container[str]],
) -> Iterator[tuple[int, int, int]]:
    """The copies of each partition; see `write_kafka_health`.

    `in_sync`: the copies that the voters keep in sync, by master. Otherwise all connected replicas are in sync.
    """
    present = {
        at: 1 + sum(at not in in_sync or replica in in_sync[at] for replica in replica_offsets(master.info))
        for at, master in masters.items()
        if master is not None
    }
    for topic, number in led:
        key = PartitionKeys(engine.settings.key_prefix, TopicPartition(topic.name, number)).log
        slot = key_slot(key)
        required = engine.durability.copies(topic, slot)
        yield present.get(str(engine.storage.master_of(key)), 0), 1 + engine.durability.replicas(slot), required


def different(names: list[str], most: int) -> list[str]:
    """Return at most so many names. Those that differ only in numbers take turns with the others.

    So who uses a new name for each run does not leave the others without metrics.
    """
    if len(names) <= most:
        return names
    turns = Counter[str]()

    def turn(name: str) -> int:
        alike = NUMBERS.sub("", name)
        turns[alike] += 1
        return turns[alike]

    return sorted(names, key=turn)[:most]


async def read_state(broker: Broker, led: Sequence[tuple[Topic, int]], memory: RecentMemory) -> bytes:
    """Read the partitions and groups that this worker exports, and return their metrics."""
    engine = broker.engine
    settings = broker.settings
    workers = engine.workers
    text = Text()
    own = workers.node_id
    if own < 0 or not workers.live():
        return b""
    groups = [name for name in list(engine.groups.listed.summaries) if workers.owns(name)]
    ids = list(engine.transactions.maintained)
    excess = {
        "partitions": max(0, len(led) - settings.metrics_partitions_max),
        "groups": max(0, len(groups) - settings.metrics_groups_max),
        "transactional ids": max(0, len(ids) - settings.metrics_groups_max),
    }
    led = led[: settings.metrics_partitions_max]
    groups = different(groups, settings.metrics_groups_max)
    partitions = await engine.status.partitions(led)
    write_partitions(text, led, partitions, own, kafka_names=settings.metrics_kafka_names)
    text.gauge(
        "redbroker_partition_memory_bytes",
        "Memory of all keys of the partition, also of delayed jobs.",
        [
            (labelled(topic=topic.name, partition=number), nbytes)
            for (topic, number), nbytes in zip(led, await memory.of(led, partitions), strict=True)
            if nbytes is not None
        ],
    )
    tiered = [each for each in led if each[0].tiered]
    states = await tier_status(engine.storage, settings, tiered)
    write_tiered_partitions(text, tiered, states, settings, kafka_names=settings.metrics_kafka_names)
    await asyncio.sleep(0)
    lags = await engine.lags.read(groups, partitions_max=settings.metrics_partitions_max)
    readable = {name: each for name, each in zip(groups, lags, strict=True) if not isinstance(each, KafkaError)}
    write_groups(text, readable, kafka_names=settings.metrics_kafka_names)
    text.gauge(
        "redbroker_queue_running_seconds",
        "How long the oldest job runs that a process of the SDK has.",
        await oldest_jobs(engine, readable),
    )
    write_transactions(text, await open_transactions(engine, different(ids, settings.metrics_groups_max)))
    text.gauge(
        "redbroker_metrics_left_out",
        "Partitions, groups and others without metrics, because of the limits.",
        [(labelled(kind=kind), count) for kind, count in excess.items()],
    )
    if workers.is_controller():
        text.gauge("redbroker_workers", "Live workers.", len(workers.live()))
        missing = sum(seen_ms > time.time() * 1_000 - MISSING_MS for seen_ms in (await workers.missing()).values())
        text.gauge("redbroker_workers_missing", "Workers that have ended, but were not stopped.", missing)
        text.gauge("kafka_brokers", "Live workers.", len(workers.live()))
        text.gauge("redbroker_topics", "Topics.", len(engine.topics.all()))
        text.gauge("redbroker_groups", "Groups.", len(engine.groups.listed.summaries))
        results = Counter[str]()
        for each in await sampled(engine, ("results",), SAMPLED_KEYS, []) if memory.is_allowed else ():
            if each.name and engine.topics.get(each.name):
                results[labelled(queue=each.name)] += round(each.memory_bytes)
        text.gauge("redbroker_results_memory_bytes", "Estimated memory of the results of jobs.", [*results.items()])
    return text.encode()


async def oldest_jobs(engine: Engine, groups: Mapping[str, GroupLag]) -> list[tuple[str, float]]:
    """For how many seconds the oldest job of each share group runs, by its labels."""
    holders = dict[str, set[str]]()
    for name, group in groups.items():
        for lag in group.partitions.values():
            if not isinstance(lag, KafkaError) and lag.backlog:
                holders.setdefault(name, set()).update(lag.backlog.members)
    found = []
    for some in split_into_chunks(list(holders), AT_ONCE):
        for name, report in zip(
            some, await values(running_of(engine, each, holders[each]) for each in some), strict=True
        ):
            if not isinstance(report, KafkaError):
                oldest_s = max((seconds for each in report.values() for seconds in each.jobs.values()), default=0.0)
                found.append((labelled(group=name), oldest_s))
    return found


async def open_transactions(engine: Engine, names: Sequence[str]) -> list[float]:
    """For how many seconds each open transaction of these transactional ids has been open."""
    found = []
    for some in split_into_chunks(names, AT_ONCE):
        for name, known in zip(some, await values(map(engine.transactions.get, some)), strict=True):
            if isinstance(known, Transaction) and known.is_open:
                found.append(known.open_ms(engine.transactions.now_ms(name)) / 1000)
    return found
