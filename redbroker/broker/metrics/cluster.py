"""Metrics of partitions, groups, transactions, retention and compaction."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.broker.metrics.group_series import UNKNOWN
from redbroker.engine.groups.offsets import NO_COMMIT
from redbroker.metrics import Text, format_labels

if TYPE_CHECKING:
    from redbroker.broker.metrics.partition_series import ExportedPartitions
    from redbroker.engine.groups.lag import Backlog, GroupLag
    from redbroker.engine.janitor.stats import JanitorStats

BACKLOG_STATES = ("waiting", "running", "retrying", "delayed")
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
    for field, help_text in JANITOR_COUNTERS.items():
        text.counter(f"redbroker_janitor_{field}_total", help_text, getattr(stats, field))


def write_partitions(text: Text, exported: ExportedPartitions, node_id: int, *, kafka_names: bool) -> None:
    """Append the offsets, size and leader epoch of the partitions that this worker, `node_id`, leads.

    `kafka_names` adds the metrics of Kafka's exporters.
    """
    states_by_labels = {}
    for (topic, partition), state in zip(exported.partitions, exported.states, strict=True):
        if state is not None:
            labels = format_labels(topic=topic.name, partition=partition)
            states_by_labels[labels] = state
    current_offsets = [(labels, state.log_end_offset) for labels, state in states_by_labels.items()]
    # Partitions of retry topics that never had a record export only their end offset.
    unused_offsets = [(format_labels(topic=topic.name, partition=partition), 0) for topic, partition in exported.unused]
    end_offsets = current_offsets + unused_offsets
    start_offsets = [(labels, state.log_start_offset) for labels, state in states_by_labels.items()]
    sizes = [(labels, state.nbytes) for labels, state in states_by_labels.items()]
    epochs = [(labels, state.epoch) for labels, state in states_by_labels.items()]
    text.gauge("redbroker_partition_end_offset", "Offset that the next record will get.", end_offsets)
    text.gauge("redbroker_partition_start_offset", "Log start offset.", start_offsets)
    text.gauge("redbroker_partition_bytes", "Bytes in the log.", sizes)
    text.gauge("redbroker_partition_leader_epoch", "Leader epoch.", epochs)
    if kafka_names:
        text.gauge("kafka_topic_partition_current_offset", "Offset that the next record will get.", current_offsets)
        text.gauge("kafka_topic_partition_oldest_offset", "Log start offset.", start_offsets)
        leaders = [(labels, node_id) for labels in states_by_labels]
        text.gauge("kafka_topic_partition_leader", "Node id of the leader.", leaders)
        # Only the leader of partition 0 exports this for a topic.
        topics = [topic for topic, partition in exported.partitions if partition == 0]
        counts = [(format_labels(topic=topic.name), topic.partitions) for topic in topics]
        text.gauge("kafka_topic_partitions", "Partitions of the topic.", counts)


def write_traffic(text: Text, exported: ExportedPartitions) -> None:
    """Append how many records and bytes all writers have ever appended to the partitions that this worker leads.

    Redis stores these counts, so every worker reports the same values. A topic that is created again begins at 0; its
    new `topic_id` keeps it apart from the old one.
    """
    record_counts = []
    byte_counts = []
    for (topic, partition), state in zip(exported.partitions, exported.states, strict=True):
        if state is not None:
            labels = format_labels(topic=topic.name, topic_id=topic.id, partition=partition)
            # A counter that the last scrape did not have begins at 0, because `rate()` ignores the first value.
            is_new = (topic, partition) in exported.were_unused
            record_counts.append((labels, 0 if is_new else state.log_end_offset))
            byte_counts.append((labels, 0 if is_new else state.appended_bytes))
    text.counter(
        "redbroker_partition_appended_records_total",
        "Records that all writers have appended, including the markers that end transactions.",
        record_counts,
    )
    text.counter(
        "redbroker_partition_appended_bytes_total",
        "Bytes of the record batches that all writers have appended, after compression.",
        byte_counts,
    )


def write_transactions(text: Text, open_s: Sequence[float]) -> None:
    """Append how many transactions are open, and the age of the oldest. `open_s` has the age of each."""
    text.gauge("redbroker_transactions_open", "Open transactions.", len(open_s))
    text.gauge("redbroker_transaction_open_seconds", "Age of the oldest open transaction.", max(open_s, default=0.0))


def write_backlogs(text: Text, backlogs: Sequence[tuple[str, Backlog]]) -> None:
    """Append how many records each share group has not finished, how long they wait, and how many it has finished.

    `backlogs` has a pair for each group and partition: its formatted labels, and its backlog.
    """
    record_counts = []
    for labels, backlog in backlogs:
        open_labels = labels.removesuffix("}")  # `{group="a",…}` without its closing brace, to add one more label
        record_counts += [(f'{open_labels},state="{state}"}}', getattr(backlog, state)) for state in BACKLOG_STATES]
    text.gauge("redbroker_share_records", "Records of a share group that are not finished, by state.", record_counts)
    text.gauge(
        "redbroker_share_waiting_seconds",
        "How long the oldest record, retry or schedule is due.",
        [(labels, backlog.waiting_s) for labels, backlog in backlogs],
    )
    text.counter(
        "redbroker_share_finished_records_total",
        "Records that a share group has finished, or skipped.",
        [(labels, backlog.finished) for labels, backlog in backlogs if backlog.finished != UNKNOWN],
    )


def write_groups(text: Text, groups: Mapping[str, GroupLag], *, kafka_names: bool) -> None:
    """Append the lags, offsets, members and states of the groups that this worker coordinates.

    Partitions that could not be read are left out. `kafka_names` adds the metrics of Kafka's exporters.
    """
    lag_records = []
    lag_seconds = []
    due_s_by_group: dict[str, float] = {}
    due_by_group = Counter[str]()
    committed_offsets = []
    lag_sums = Counter[tuple[str, str]]()  # by group and topic
    backlogs: list[tuple[str, Backlog]] = []
    for name, group_lag in groups.items():
        # Format the group's label once, without the closing brace. Topic and partition are appended without escaping.
        open_labels = format_labels(group=name).removesuffix("}")
        for partition, lag in group_lag.partitions.items():
            if isinstance(lag, KafkaError):
                continue
            labels = f'{open_labels},topic="{partition.topic}",partition="{partition.partition}"}}'
            if lag.backlog:
                backlogs.append((labels, lag.backlog))
            lag_records.append((labels, lag.records))
            lag_seconds.append((labels, lag.seconds))
            due_s_by_group[name] = max(lag.due_s, due_s_by_group.get(name, 0.0))
            due_by_group[name] += lag.due
            if lag.committed is not NO_COMMIT:
                committed_offsets.append((labels, lag.committed.offset))
            lag_sums[name, partition.topic] += lag.records
    text.gauge("redbroker_group_lag_records", "Records that are not committed.", lag_records)
    text.gauge("redbroker_group_lag_seconds", "Age of the oldest record that is not committed.", lag_seconds)
    text.gauge(
        "redbroker_group_due_records",
        "Records that are due: not done, planned for later, paused, or unwanted by the group.",
        [(format_labels(group=name), due) for name, due in due_by_group.items()],
    )
    text.gauge(
        "redbroker_group_due_seconds",
        "Longest wait of a record that is due: not done, planned for later, paused, or unwanted by the group.",
        [(format_labels(group=name), due_s) for name, due_s in due_s_by_group.items()],
    )
    text.gauge("redbroker_group_committed_offset", "Committed offset.", committed_offsets)
    write_backlogs(text, backlogs)

    existing_groups = [(name, group_lag.group) for name, group_lag in groups.items() if group_lag.group is not None]
    member_counts = [(format_labels(group=name), len(group.members)) for name, group in existing_groups]
    states = [(format_labels(group=name, state=group.state, type=group.type), 1) for name, group in existing_groups]
    epochs = [(format_labels(group=name), group.epoch) for name, group in existing_groups]
    text.gauge("redbroker_group_members", "Group members.", member_counts)
    text.gauge("redbroker_group_state", "1 for the current state of the group.", states)
    text.gauge("redbroker_group_epoch", "Generation or epoch of the group.", epochs)

    if kafka_names:
        text.gauge("kafka_consumergroup_lag", "Records that are not committed.", _rename_group_label(lag_records))
        text.gauge("kafka_consumergroup_current_offset", "Committed offset.", _rename_group_label(committed_offsets))
        text.gauge(
            "kafka_consumergroup_lag_sum",
            "Records of a topic that are not committed.",
            [(format_labels(consumergroup=name, topic=topic), lag) for (name, topic), lag in lag_sums.items()],
        )
        text.gauge("kafka_consumergroup_members", "Group members.", _rename_group_label(member_counts))


def _rename_group_label(samples: Sequence[tuple[str, float]]) -> list[tuple[str, float]]:
    """Return the samples with their first label, `group`, renamed to `consumergroup`, as Kafka's exporters call it."""
    return [(labels.replace("{group=", "{consumergroup=", 1), value) for labels, value in samples]
