"""The dashboard `overview`."""

from grafana.panel_types import (
    GOOD_IF_ONE,
    NEUTRAL,
    Chart,
    Dashboard,
    Events,
    Number,
    ProblemTable,
    Row,
)
from grafana.panels.redis import ANY_WORKER, FULLEST_MASTER, REJECTING_MASTERS
from grafana.panels.shared import (
    ALL_IN,
    ALL_OUT,
    ANY_INSTANCE,
    CLUSTER,
    DUE_S,
    ESTIMATED_OUT,
    ONLY_WORKERS,
    RECORDS_PER_S,
    TOO_LATE,
    appended,
    consumed_bytes,
    consumed_records,
    events_per_step,
    quantile,
    rate,
    service_problems,
    while_redis_responds,
)
from grafana.panels.workers import WORKERS_DOWN, WORKERS_UP
from grafana.problem_sentences import list_problems

COUNTS = "The count is of records, keys or crashes. To accept a problem, pass its id to `redbroker doctor --dismiss`."
FAILED_REQUESTS = 'redbroker_requests_total{error!="NONE"}'

DASHBOARD = Dashboard(
    "Does anything need a person?",
    [
        ProblemTable("Problems", list_problems(), COUNTS),
        WORKERS_UP,
        WORKERS_DOWN,
        Number(
            "Redis masters up",
            "short",
            "min by (node) (redbroker_redis_node_up)",
            GOOD_IF_ONE,
            ANY_WORKER,
            legend="{{node}}",
        ),
        REJECTING_MASTERS,
        FULLEST_MASTER,
        Number("Longest wait of a record", "s", f"max({DUE_S})", TOO_LATE, CLUSTER),
        Number("Topics", "short", "max(redbroker_topics)", NEUTRAL, CLUSTER),
        Number(
            "Partitions", "short", "count(max by (topic, partition) (redbroker_partition_end_offset))", NEUTRAL, CLUSTER
        ),
        *service_problems(ANY_INSTANCE, ANY_INSTANCE),
        Chart(
            "Records per second",
            RECORDS_PER_S,
            {"in": f"sum({appended('records')})", "out": f"sum({consumed_records()})"},
            f"In: {ALL_IN} Out: {ALL_OUT}",
        ),
        Chart(
            "Time behind",
            "s",
            {"{{group}}": while_redis_responds(f"max by (group) ({DUE_S})")},
            "The longest wait of a due record.",
        ),
        Chart("Redis memory", "bytes", {"{{node}}": "max by (node) (redbroker_redis_memory_used_bytes)"}),
    ],
    [
        Row(
            "Volume",
            [
                Chart(
                    "Bytes per second",
                    "Bps",
                    {"in": f"sum({appended('bytes')})", "out, estimated": f"sum({consumed_bytes()})"},
                    f"In: {ALL_IN} Out: {ESTIMATED_OUT}",
                ),
                Chart(
                    "Records due by group",
                    "short",
                    {"{{group}}": while_redis_responds("max by (group) (redbroker_group_due_records)")},
                ),
            ],
        ),
        Row(
            "Kafka clients",
            [
                Chart(
                    "Requests to workers", "reqps", {"{{api}}": rate("redbroker_requests_total", "api")}, ONLY_WORKERS
                ),
                Events(
                    "Request errors",
                    {"{{api}} {{error}}": events_per_step(FAILED_REQUESTS, "api, error")},
                    ONLY_WORKERS,
                ),
                Chart(
                    "Produce latency of workers",
                    "s",
                    {
                        f"p{int(share * 100)}": quantile(share, "redbroker_request_seconds", where='api="Produce"')
                        for share in (0.5, 0.95, 0.99)
                    },
                    ONLY_WORKERS,
                ),
                Chart(
                    "Connections to workers",
                    "short",
                    {"{{instance}}": "sum by (instance) (redbroker_connections)"},
                    ONLY_WORKERS,
                ),
            ],
            is_folded=True,
        ),
    ],
)
