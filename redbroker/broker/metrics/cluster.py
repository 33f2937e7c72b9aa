"""Metrics of partitions, groups, transactions, retention and compaction."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.engine.groups.offsets import NO_COMMIT
from redbroker.metrics import Text, labelled

if TYPE_CHECKING:
    from redbroker.engine.groups.lag import Backlog, GroupLag
    from redbroker.engine.health.status import PartitionStatus
    from redbroker.engine.janitor.stats import JanitorStats
    from redbroker.engine.metadata.topic import Topic

STATES = ("waiting", "running", "retrying", "delayed")
"""The fields of `Backlog` with records."""
JANITOR_COUNTERS = {
    "trim_steps": "Redis calls made by retention.",
    "trimmed_entries": "Batches deleted by retention.",
    "trimmed_bytes": "Bytes deleted by retention.",
    "compactions": "Finished compactions.",
    "compactions_failed": "Failed compactions.",
    "compacted_records": "Records that compactions have checked.",
    "kept_records": "Records that compactions have kept.",
    "saved_bytes": "Bytes deleted by compactions.",
    "compaction_seconds": "Duration of all compactions, including pauses.",
    "leases_taken": "Started compactions.",
    "leases_lost": "Compactions that stopped because they had lost their lock.",
}


def write_janitor(text: Text, stats: JanitorStats) -> None:
    """Append what this worker has deleted and compacted."""
    for field, help_ in JANITOR_COUNTERS.items():
        text.counter(f"redbroker_janitor_{field}_total", help_, getattr(stats, field))


def write_partitions(
    text: Text,
    led: Sequence[tuple[Topic, int]],
    states: Sequence[PartitionStatus | None],
    own: int,
    *,
    kafka_names: bool,
) -> None:
    """Append the state of the partitions that this worker leads."""
    seen = [
        (labelled(topic=topic.name, partition=number), state)
        for (topic, number), state in zip(led, states, strict=True)
        if state is not None
    ]
    ends = [(at, state.log_end_offset) for at, state in seen]
    starts = [(at, state.log_start_offset) for at, state in seen]
    text.gauge("redbroker_partition_end_offset", "Offset that the next record will get.", ends)
    text.gauge("redbroker_partition_start_offset", "Log start offset.", starts)
    text.gauge("redbroker_partition_bytes", "Bytes in the log.", [(at, state.nbytes) for at, state in seen])
    text.gauge("redbroker_partition_leader_epoch", "Leader epoch.", [(at, state.epoch) for at, state in seen])
    if kafka_names:
        text.gauge("kafka_topic_partition_current_offset", "Offset that the next record will get.", ends)
        text.gauge("kafka_topic_partition_oldest_offset", "Log start offset.", starts)
        text.gauge("kafka_topic_partition_leader", "Node id of the leader.", [(at, own) for at, _ in seen])
        counts = [(labelled(topic=topic.name), topic.partitions) for topic, number in led if number == 0]
        text.gauge("kafka_topic_partitions", "Partitions of the topic.", counts)


def write_transactions(text: Text, open_s: Sequence[float]) -> None:
    """Append how many transactions are open, and for how long."""
    text.gauge("redbroker_transactions_open", "Open transactions.", len(open_s))
    text.gauge("redbroker_transaction_open_seconds", "Age of the oldest open transaction.", max(open_s, default=0.0))


def write_backlogs(text: Text, backlogs: Sequence[tuple[str, Backlog]]) -> None:
    """Append what share groups have to do, by their labels in other metrics."""
    text.gauge(
        "redbroker_share_records",
        "Records of a share group that are not finished, by state.",
        [(f'{labels[:-1]},state="{state}"}}', getattr(each, state)) for labels, each in backlogs for state in STATES],
    )
    text.gauge(
        "redbroker_share_waiting_seconds",
        "How long the oldest record, retry or schedule is due.",
        [(labels, each.waiting_s) for labels, each in backlogs],
    )
    text.counter(
        "redbroker_share_finished_records_total",
        "Records that a share group has finished, or skipped.",
        [(labels, each.finished) for labels, each in backlogs],
    )


def write_groups(text: Text, groups: Mapping[str, GroupLag], *, kafka_names: bool) -> None:
    """Append the state of the groups that this worker coordinates."""
    lags = []
    ages = []
    offsets = []
    sums = dict[tuple[str, str], int]()
    backlogs: list[tuple[str, Backlog]] = []
    for name, group in groups.items():
        for at, lag in group.partitions.items():
            if isinstance(lag, KafkaError):
                continue
            labels = f'{{{labelled(group=name)[1:-1]},topic="{at.topic}",partition="{at.partition}"}}'
            if lag.backlog:
                backlogs.append((labels, lag.backlog))
            lags.append((labels, lag.records))
            ages.append((labels, lag.seconds))
            if lag.committed is not NO_COMMIT:
                offsets.append((labels, lag.committed.offset))
            sums[name, at.topic] = sums.get((name, at.topic), 0) + lag.records
    text.gauge("redbroker_group_lag_records", "Records that are not committed.", lags)
    text.gauge("redbroker_group_lag_seconds", "Age of the oldest record that is not committed.", ages)
    text.gauge("redbroker_group_committed_offset", "Committed offset.", offsets)
    write_backlogs(text, backlogs)
    seen = [(name, each.group) for name, each in groups.items() if each.group is not None]
    members = [(name, len(group.members)) for name, group in seen]
    text.gauge("redbroker_group_members", "Group members.", [(labelled(group=name), n) for name, n in members])
    states = [(labelled(group=name, state=group.state, type=group.type), 1) for name, group in seen]
    text.gauge("redbroker_group_state", "1 for the current state of the group.", states)
    epochs = [(labelled(group=name), group.epoch) for name, group in seen]
    text.gauge("redbroker_group_epoch", "Generation or epoch of the group.", epochs)
    if kafka_names:
        renamed = [(labels.replace("{group=", "{consumergroup=", 1), value) for labels, value in lags]
        text.gauge("kafka_consumergroup_lag", "Records that are not committed.", renamed)
        renamed = [(labels.replace("{group=", "{consumergroup=", 1), value) for labels, value in offsets]
        text.gauge("kafka_consumergroup_current_offset", "Committed offset.", renamed)
        text.gauge(
            "kafka_consumergroup_lag_sum",
            "Records of a topic that are not committed.",
            [(labelled(consumergroup=name, topic=topic), lag) for (name, topic), lag in sums.items()],
        )
        renamed = [(labelled(consumergroup=name), count) for name, count in members]
        text.gauge("kafka_consumergroup_members", "Group members.", renamed)
