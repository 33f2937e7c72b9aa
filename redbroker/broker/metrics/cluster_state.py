"""Reads the partitions, groups and transactions that one worker exports, and formats their metrics."""

import asyncio
import contextlib
import re
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.admin.reports.memory import sample_unlisted_keys
from redbroker.base.errors import KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.broker.metrics.cluster import write_groups, write_partitions, write_traffic, write_transactions
from redbroker.broker.metrics.group_series import GroupTurns, drop_unused_retries, sum_up_topics
from redbroker.engine.groups.lag import GroupLag
from redbroker.engine.log.log import gather_results
from redbroker.engine.log.survey import LogSurvey
from redbroker.engine.rules.transaction import Transaction
from redbroker.metrics import Text, format_labels

if TYPE_CHECKING:
    from redbroker.broker.metrics.partition_series import ExportedPartitions, PartitionSeries
    from redbroker.broker.metrics.problem_series import ProblemSeries
    from redbroker.broker.request_context import Broker
    from redbroker.engine import Engine
    from redbroker.engine.health.memory import RecentMemory
    from redbroker.engine.metadata.topic import Topic

MISSING_MS = 86_400_000
"""For so long, a killed worker counts as missing. The console and `redbroker doctor` remember it for longer."""
READS_AT_ONCE = 100
SAMPLED_KEYS = 500
NUMBERS = re.compile(r"[0-9a-f-]{8,}|\d+")
"""Numbers, times and UUIDs."""


async def render_cluster_state(
    broker: Broker,
    led_partitions: Sequence[tuple[Topic, int]],
    memory: RecentMemory,
    series: PartitionSeries,
    turns: GroupTurns,
    problems: ProblemSeries,
) -> bytes:
    """Read the partitions, groups and transactions that this worker exports from Redis, and return their metrics.

    The settings limit their numbers, but each group has its lag. The controller adds the totals of the cluster,
    and refreshes `problems` from the same reads. A worker that is not registered returns nothing.
    """
    engine = broker.engine
    settings = broker.settings
    workers = engine.workers
    if workers.node_id < 0 or not workers.live():  # this worker is not registered
        return b""
    refreshes_problems = problems.is_work_due()  # only in the controller, which then reads all groups
    if refreshes_problems:  # a new controller may not know all groups yet, whose problems would seem to have ended
        with contextlib.suppress(KafkaError):
            await engine.groups.refresh_list()
    all_group_names = list(engine.groups.group_list.summaries)
    group_names = [name for name in all_group_names if workers.owns(name)]
    transactional_ids = list(engine.transactions.maintained)
    survey = LogSurvey(engine.log, engine.status)
    process_count = 1 if refreshes_problems else len(workers.live())
    await survey.skip_unwritten_retries(engine.topics.all(), all_group_names, process_count)
    groups_max = settings.metrics_groups_max
    ranked_names = select_diverse_names(group_names, len(group_names))
    # The groups beyond the limit take turns to be read. `turns.sums` keeps their last lags, summed up by topic.
    exported_names = ranked_names[:groups_max] + turns.begin_turn(ranked_names[groups_max:], groups_max)
    read_names = all_group_names if refreshes_problems else exported_names
    # Groups come first: a lag is too low if its log is read before its commit.
    lags = dict(zip(read_names, await engine.lags.read(read_names, survey=survey), strict=True))
    groups, summed_up_count = await _reduce_groups(broker, {name: lags[name] for name in exported_names}, survey, turns)
    exported = await series.advance(survey, led_partitions, settings.metrics_partitions_max)
    left_out_counts = {
        "offsets": summed_up_count + turns.count_offsets(),
        "partitions": max(0, len(led_partitions) - settings.metrics_partitions_max),
        "groups": max(0, len(group_names) - settings.metrics_groups_max),
        "transactional ids": max(0, len(transactional_ids) - settings.metrics_groups_max),
    }

    text = Text()
    await _append_partitions(text, broker, exported, memory)
    await asyncio.sleep(0)  # let requests run between the two large parts
    write_groups(text, groups | turns.sums, kafka_names=settings.metrics_kafka_names)
    if any(map(_has_share_backlog, groups.values())):
        await broker.extensions.write_queue_metrics(text, engine, groups)
    exported_ids = select_diverse_names(transactional_ids, settings.metrics_groups_max)
    write_transactions(text, await _measure_open_transactions(engine, exported_ids))
    text.gauge(
        "redbroker_metrics_left_out",
        "Partitions, groups and others without metrics, because of the limits.",
        [(format_labels(kind=kind), count) for kind, count in left_out_counts.items()],
    )
    if refreshes_problems:
        await problems.refresh_work(lags, survey)
    if workers.is_controller():
        await _append_totals(text, engine, memory)
    return text.encode()


def select_diverse_names(names: list[str], count_max: int) -> list[str]:
    """Choose at most `count_max` names, preferring those that differ in more than their numbers.

    Names that are equal without their numbers and UUIDs have the same stem, such as `test-1` and `test-2`. The first
    name of each stem is chosen first, then the second of each, and so on. So a program that uses a new name for each
    run cannot leave the others without metrics.
    """
    counts_by_stem = Counter[str]()
    ranks = {}  # 1 for the first name with its stem, 2 for the second, …
    for name in names:
        stem = NUMBERS.sub("", name)
        counts_by_stem[stem] += 1
        ranks[name] = counts_by_stem[stem]
    return sorted(names, key=lambda name: ranks[name])[:count_max]


async def _reduce_groups(
    broker: Broker, lags: Mapping[str, GroupLag | KafkaError], survey: LogSurvey, turns: GroupTurns
) -> tuple[dict[str, GroupLag], int]:
    """Return what is exported of up to `metrics_groups_max` groups, and how many of their offsets are summed up.

    A group whose partitions do not fit into `metrics_partitions_max` has one summed-up lag for each topic. The groups
    beyond `metrics_groups_max` are not read in each scrape, so their sums go to `turns`, which keeps them for export.
    """
    groups_max = broker.settings.metrics_groups_max
    offsets_left = broker.settings.metrics_partitions_max
    summed_up_count = 0
    groups = {}
    for index, (name, result) in enumerate(lags.items()):
        if index % READS_AT_ONCE == 0:
            await asyncio.sleep(0)  # let requests run
        if isinstance(result, KafkaError):
            group_lag = GroupLag(group=None, partitions={})  # it has no series, but it has had its turn
        else:
            group_lag = drop_unused_retries(result, survey.retry_topics)
        offset_count = len(group_lag.partitions)
        if index >= groups_max:
            turns.store(name, group_lag)
        elif offset_count <= offsets_left:
            offsets_left -= offset_count
            groups[name] = group_lag
        else:
            summed_up_count += offset_count
            groups[name] = sum_up_topics(group_lag)
    return groups, summed_up_count


def _has_share_backlog(group: GroupLag) -> bool:
    """Return whether a group reads a partition as a share group, as each queue does."""
    return any(not isinstance(lag, KafkaError) and lag.backlog for lag in group.partitions.values())


async def _append_partitions(text: Text, broker: Broker, exported: ExportedPartitions, memory: RecentMemory) -> None:
    """Append the offsets of partitions that this worker leads. Read and append their memory and tiered storage."""
    engine = broker.engine
    settings = broker.settings
    node_id = engine.workers.node_id
    write_partitions(text, exported, node_id, kafka_names=settings.metrics_kafka_names)
    write_traffic(text, exported)

    partitions = exported.partitions
    estimates = await memory.estimate_bytes(partitions, exported.states)
    memory_bytes = []
    for (topic, partition), nbytes in zip(partitions, estimates, strict=True):
        if nbytes is not None:
            memory_bytes.append((format_labels(topic=topic.name, partition=partition), nbytes))
    text.gauge(
        "redbroker_partition_memory_bytes", "Memory of all keys of the partition, also of delayed jobs.", memory_bytes
    )

    tiered_partitions = [(topic, partition) for topic, partition in partitions if topic.tiered]
    if tiered_partitions:
        await broker.extensions.write_tiered_partition_metrics(text, engine, tiered_partitions)


async def _append_totals(text: Text, engine: Engine, memory: RecentMemory) -> None:
    """Append the numbers of workers, topics and groups, and the memory of the results of jobs."""
    workers = engine.workers
    text.gauge("redbroker_workers", "Live workers.", len(workers.live()))
    last_seen_ms = await workers.find_missing()
    forgotten_before_ms = time.time() * 1_000 - MISSING_MS
    missing_count = sum(seen_ms > forgotten_before_ms for seen_ms in last_seen_ms.values())
    text.gauge("redbroker_workers_missing", "Workers that have ended, but were not stopped.", missing_count)
    text.gauge("kafka_brokers", "Live workers.", len(workers.live()))
    text.gauge("redbroker_topics", "Topics.", len(engine.topics.all()))
    text.gauge("redbroker_groups", "Groups.", len(engine.groups.group_list.summaries))
    result_bytes = Counter[str]()  # by the labels of the queue
    if memory.is_allowed:
        for part in await sample_unlisted_keys(engine, ("results",), SAMPLED_KEYS, notes=[]):
            if part.name and engine.topics.get(part.name):
                result_bytes[format_labels(queue=part.name)] += round(part.memory_bytes)
    text.gauge("redbroker_results_memory_bytes", "Estimated memory of the results of jobs.", result_bytes.items())


async def _measure_open_transactions(engine: Engine, transactional_ids: Sequence[str]) -> list[float]:
    """Return the age in seconds of each open transaction of these transactional ids."""
    ages_s = []
    for chunk in split_into_chunks(transactional_ids, READS_AT_ONCE):
        transactions = await gather_results(map(engine.transactions.get, chunk))
        for transactional_id, transaction in zip(chunk, transactions, strict=True):
            if isinstance(transaction, Transaction) and transaction.is_open:
                now_ms = engine.transactions.now_ms(transactional_id)
                ages_s.append(transaction.open_ms(now_ms) / 1000)
    return ages_s
