"""The dashboard `tiering`."""

from grafana.panel_types import (
    NEUTRAL,
    Chart,
    Column,
    Dashboard,
    Events,
    Link,
    Number,
    Panel,
    Ranking,
    Row,
    bad_from,
    warning_from,
)
from grafana.panels.shared import CLUSTER, INSTANCE, TOO_LATE, TOPIC, events_per_step, new_events, rate

NOT_TIERED = "No selected topic is tiered"
NO_BUCKET = "The workers have no bucket"
NO_READS = "No consumer has read from the bucket"


def add_up(gauge: str) -> str:
    """Return the query for the sum of a gauge over the partitions of each tiered topic."""
    partitions = f"max by (topic, partition) ({gauge}{{{TOPIC}}})"
    return f"sum by (topic) ({partitions} and on (topic, partition) redbroker_tier_bytes)"


IN_BUCKET = add_up("redbroker_tier_bytes")
IN_REDIS = add_up("redbroker_partition_bytes")
LAG_BYTES = add_up("redbroker_tier_lag_bytes")
LAG_S = f"max by (topic) (redbroker_tier_lag_seconds{{{TOPIC}}})"
LOCKED_OUT = "count(redbroker_tier_owner == 0 unless redbroker_tier_pauses == 1)"
CACHE_HITS = rate("redbroker_tier_cache_hits_total")

TOPICS = Ranking(
    "Tiered topics, the furthest behind first",
    {"topic": "Topic"},
    [
        Column("Copying is behind", "s", LAG_S, TOO_LATE),
        Column("Not copied in time", "bytes", LAG_BYTES),
        Column("In Redis", "bytes", IN_REDIS),
        Column("In the bucket", "bytes", IN_BUCKET),
    ],
    CLUSTER,
    NOT_TIERED,
    Link("tiering", {"topic": "topic"}),
    "Click a name for its details.",
)

COPY_PANELS: list[Panel] = [
    Chart("Copying is behind by topic", "s", {"{{topic}}": LAG_S}, empty=NOT_TIERED),
    Chart("Bytes that are not copied in time", "bytes", {"{{topic}}": LAG_BYTES}, empty=NOT_TIERED),
    Events("Bucket errors", {"{{what}}": events_per_step("redbroker_tier_errors_total", "what")}),
]
BUCKET_PANELS: list[Panel] = [
    Chart("In the bucket by topic", "bytes", {"{{topic}}": IN_BUCKET}, empty=NOT_TIERED),
    Chart(
        "Traffic of the bucket",
        "Bps",
        {"copied": rate("redbroker_tier_copied_bytes_total"), "read": rate("redbroker_tier_fetched_bytes_total")},
        empty=NO_BUCKET,
    ),
    Events(
        "Requests to the bucket",
        {
            "read": events_per_step("redbroker_tier_fetches_total"),
            "write": events_per_step("redbroker_tier_copied_objects_total"),
            "delete": events_per_step("redbroker_tier_deleted_objects_total"),
        },
    ),
]
READ_PANELS: list[Panel] = [
    Chart(
        "Duration of a read",
        "s",
        {
            "{{instance}}": f"{rate('redbroker_tier_fetch_seconds_total', 'instance', INSTANCE)}"
            f" / ({rate('redbroker_tier_fetches_total', 'instance', INSTANCE)} > 0)"
        },
        empty=NO_READS,
    ),
    Chart(
        "Reads without a request",
        "percentunit",
        {"share": f"{CACHE_HITS} / ({CACHE_HITS} + {rate('redbroker_tier_cache_misses_total')} > 0)"},
        empty=NO_READS,
    ),
    Chart(
        "Memory for records from the bucket",
        "bytes",
        {"{{instance}}": f"redbroker_tier_cache_bytes{{{INSTANCE}}}"},
        empty=NO_BUCKET,
    ),
]

DASHBOARD = Dashboard(
    "Does copying to the bucket keep up?",
    [
        Number("Copying is behind", "s", f"max({LAG_S})", TOO_LATE, CLUSTER),
        # Workers retry, so a single error needs no person.
        Number("New errors", "short", new_events("redbroker_tier_errors_total"), warning_from(1), CLUSTER),
        Number("Workers that may not write to the bucket", "short", LOCKED_OUT, bad_from(1), CLUSTER),
        Number("Tiered topics in Redis", "bytes", f"sum({IN_REDIS})", NEUTRAL, CLUSTER),
        Number("In the bucket", "bytes", f"sum({IN_BUCKET})", NEUTRAL, CLUSTER),
        TOPICS,
    ],
    [
        Row("Copying of the selected topics", COPY_PANELS),
        Row("Size and traffic of the bucket", BUCKET_PANELS, is_folded=True),
        Row("Reading from the bucket", READ_PANELS, is_folded=True),
    ],
)
