"""The dashboard `topics`."""

from grafana.panel_types import NEUTRAL, Chart, Column, Dashboard, Events, Link, Number, Ranking, Row
from grafana.panels.shared import (
    ALL_IN,
    ALL_OUT,
    CLUSTER,
    ESTIMATED_OUT,
    ONLY_WORKERS,
    RECORDS_PER_S,
    TOPIC,
    appended,
    consumed_bytes,
    consumed_records,
    events_per_step,
    rate,
    stored_rate,
)


def sum_partitions(series: str) -> str:
    """Return the query for the sum of each topic. A partition counts once, also while two workers report it."""
    return f"sum by (topic) (max by (topic, partition) ({series}))"


START = f"redbroker_partition_start_offset{{{TOPIC}}}"
END = f"redbroker_partition_end_offset{{{TOPIC}}}"
MEMORY = sum_partitions(f"redbroker_partition_memory_bytes{{{TOPIC}}}")
STORED_BYTES = sum_partitions(f"redbroker_partition_bytes{{{TOPIC}}}")
STORED_RECORDS = sum_partitions(f"{END} - {START}")
PARTITION_COUNT = sum_partitions(f"group by (topic, partition) ({END})")
RECORDS_IN = f"sum by (topic) ({appended('records', TOPIC)})"
RECORDS_OUT = f"sum by (topic) ({consumed_records(TOPIC)})"
BYTES_IN = f"sum by (topic) ({appended('bytes', TOPIC)})"
BYTES_OUT = f"sum by (topic) ({consumed_bytes(TOPIC)})"
DELETED = f"sum by (topic) ({stored_rate(START, 'topic, partition')})"
READERS = f"count by (topic) (group by (topic, group) (redbroker_group_lag_records{{{TOPIC}}}))"
BATCH_SIZE = (
    f"{rate('redbroker_topic_records_in_total', 'topic', TOPIC)}"
    f" / {rate('redbroker_topic_batches_in_total', 'topic', TOPIC)}"
)

TOPICS = Ranking(
    "Topics, the largest first",
    {"topic": "Topic"},
    [
        Column("Memory", "bytes", MEMORY),
        Column("Bytes in", "Bps", BYTES_IN),
        Column("Records in", RECORDS_PER_S, RECORDS_IN),
        Column("Records out", RECORDS_PER_S, RECORDS_OUT),
        Column("Stored records", "short", STORED_RECORDS),
        Column("Partitions", "short", PARTITION_COUNT),
        Column("Groups", "short", f"{READERS} or 0 * {PARTITION_COUNT}"),
    ],
    CLUSTER,
    empty="There are no topics",
    link=Link("topics", {"topic": "topic"}),
    description="Click a topic for its details, or a heading to sort by it.",
    height=11,
)
GROUPS = Ranking(
    "Groups that read them, the largest lag first",
    {"group": "Group", "topic": "Topic"},
    [
        Column(
            "Lag in records",
            "short",
            f"sum by (group, topic) (max by (group, topic, partition) (redbroker_group_lag_records{{{TOPIC}}}))",
        ),
        Column("Oldest record", "s", f"redbroker_group_lag_seconds{{{TOPIC}}}"),
    ],
    CLUSTER,
    empty="No group reads these topics",
    link=Link("groups", {"group": "group"}),
    description="All that is not committed, also if it is not due.",
    height=7,
)

DASHBOARD = Dashboard(
    "Which topics take the most memory, and which are the busiest?",
    [
        Number("Memory of topics", "bytes", f"sum({MEMORY})", NEUTRAL, CLUSTER),
        Number("Written bytes", "Bps", f"sum({BYTES_IN})", NEUTRAL, CLUSTER),
        Number("Written", RECORDS_PER_S, f"sum({RECORDS_IN})", NEUTRAL, CLUSTER),
        Number("Handled by groups", RECORDS_PER_S, f"sum({RECORDS_OUT})", NEUTRAL, CLUSTER),
        Number("Chosen topics", "short", f"count({PARTITION_COUNT})", NEUTRAL, CLUSTER),
        TOPICS,
        Chart(
            "Memory by topic",
            "bytes",
            {"{{topic}}": MEMORY, "results of {{queue}}": "max by (queue) (redbroker_results_memory_bytes)"},
            "All that a topic keeps in Redis, also its delayed jobs.",
        ),
        Chart("Bytes in", "Bps", {"{{topic}}": BYTES_IN}, ALL_IN),
        Chart("Records in", RECORDS_PER_S, {"{{topic}}": RECORDS_IN}, ALL_IN),
    ],
    [
        Row(
            "Details of the chosen topics",
            [
                GROUPS,
                Chart("Records out", RECORDS_PER_S, {"{{topic}}": RECORDS_OUT}, ALL_OUT),
                Chart("Bytes out, estimated", "Bps", {"{{topic}}": BYTES_OUT}, ESTIMATED_OUT),
                Chart("Stored bytes", "bytes", {"{{topic}}": STORED_BYTES}),
                Chart("Deleted records", RECORDS_PER_S, {"{{topic}}": DELETED}, "Mostly by retention."),
            ],
        ),
        Row(
            "Kafka clients",
            [
                Chart(
                    "Bytes fetched from workers",
                    "Bps",
                    {"{{topic}}": rate("redbroker_topic_bytes_out_total", "topic", TOPIC)},
                    ONLY_WORKERS,
                ),
                Chart(
                    "Records per batch sent to workers",
                    "suffix: records",
                    {"{{topic}}": BATCH_SIZE},
                    ONLY_WORKERS,
                    lowest_first=True,
                ),
            ],
            is_folded=True,
        ),
        Row(
            "Compaction of all topics",
            [
                Events(
                    "Compactions",
                    {
                        "done": events_per_step("redbroker_janitor_compactions_total"),
                        "failed": events_per_step("redbroker_janitor_compactions_failed_total"),
                    },
                ),
            ],
            is_folded=True,
        ),
        Row(
            "Transactions in all topics",
            [
                Chart("Oldest open transaction", "s", {"age": "max(redbroker_transaction_open_seconds)"}),
                Chart("Open transactions", "short", {"open": "sum(redbroker_transactions_open)"}),
                Events(
                    "Transactions ended by workers",
                    {"{{result}}": events_per_step("redbroker_transactions_ended_total", "result")},
                    ONLY_WORKERS,
                ),
            ],
            is_folded=True,
        ),
    ],
)
