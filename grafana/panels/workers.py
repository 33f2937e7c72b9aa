"""The dashboard `workers`."""

from grafana.panel_types import (
    BAD,
    BAD_IF_ZERO,
    NEUTRAL,
    WARNING,
    Chart,
    Column,
    Dashboard,
    Events,
    Link,
    Number,
    Panel,
    Ranking,
    Row,
    Source,
    bad_from,
    ever_seen,
    warning_from,
)
from grafana.panels.shared import INSTANCE, WINDOW, events_per_step, new_events_by, quantile, rate
from grafana.panels.states import State, build_state_column
from grafana.queries import JOB

NO_WORKER = "Prometheus scrapes no worker in the job redbroker"
NO_REQUESTS = "No client has sent a request"
SELECTED_WORKERS = Source(f"absent(redbroker_worker_ready{{{INSTANCE}}})", "no selected worker can be scraped")

WORKERS_UP = Number("Workers up", "short", f"sum(up{{{JOB}}})", BAD_IF_ZERO, ever_seen(f"up{{{JOB}}}", "worker"))
WORKERS_DOWN = Number(
    "Workers down",
    "short",
    f"max(count(up{{{JOB}}} == 0) or redbroker_workers_missing)",
    bad_from(1),
    Source(f"absent(up{{{JOB}}})", "Prometheus knows no worker"),
)

SCRAPED = f"up{{{JOB}, {INSTANCE}}}"
CPU = f"sum by (instance) (rate(process_cpu_seconds_total{{{JOB}, {INSTANCE}}}{WINDOW}))"
CPU_MAX = 0.9
MEMORY = f"max by (instance) (process_resident_memory_bytes{{{JOB}, {INSTANCE}}})"
LOOP_DELAY_S = quantile(0.99, "redbroker_event_loop_delay_seconds", "instance", INSTANCE)
LOOP_DELAY_MAX_S = 0.25
REQUESTS = rate("redbroker_requests_total", "instance", INSTANCE)
# Each rebalance has the other two errors.
FAILED = f'error!~"NONE|REBALANCE_IN_PROGRESS|MEMBER_ID_REQUIRED", {INSTANCE}'
FAILED_SHARE = f"(({rate('redbroker_requests_total', 'instance', FAILED)} or 0 * {REQUESTS}) / ({REQUESTS} > 0))"
FAILED_SHARE_MAX = 0.01
PRODUCE_S = quantile(0.95, "redbroker_request_seconds", "instance", f'api="Produce", {INSTANCE}')
PRODUCE_MAX_S = 0.1
CONNECTIONS = f"sum by (instance) (redbroker_connections{{{INSTANCE}}})"
REFUSED = f"redbroker_connections_refused_total{{{INSTANCE}}}"
INFO = f"redbroker_worker_info{{{INSTANCE}}}"

STATES = [
    State("down", BAD, f"{SCRAPED} == 0"),
    State("not ready", BAD, f"redbroker_worker_ready{{{INSTANCE}}} == 0"),
    State("refuses clients", WARNING, f"{new_events_by(REFUSED, 'instance', '5m')} > 0"),
    State("overloaded", WARNING, f"{LOOP_DELAY_S} >= {LOOP_DELAY_MAX_S} or {CPU} >= {CPU_MAX}"),
    State("requests fail", WARNING, f"{FAILED_SHARE} >= {FAILED_SHARE_MAX}"),
    State("slow writes", WARNING, f"{PRODUCE_S} >= {PRODUCE_MAX_S}"),
]
WORKERS = Ranking(
    "Workers, the worst first",
    {"instance": "Worker"},
    [
        build_state_column("instance", SCRAPED, STATES),
        Column("CPU, of one core", "percentunit", CPU, warning_from(CPU_MAX)),
        Column("Loop delay, p99", "s", LOOP_DELAY_S, warning_from(LOOP_DELAY_MAX_S)),
        Column("Requests", "reqps", REQUESTS),
        Column("Failed requests", "percentunit", FAILED_SHARE, warning_from(FAILED_SHARE_MAX)),
        Column("Produce, p95", "s", PRODUCE_S, warning_from(PRODUCE_MAX_S)),
        Column("Connections", "short", CONNECTIONS),
        Column("Memory", "bytes", MEMORY),
    ],
    source=None,
    empty=NO_WORKER,
    link=Link("workers", {"instance": "instance"}),
    description="Click a name for its details.",
    height=8,
)

LOAD_PANELS: list[Panel] = [
    Chart("CPU, of one core", "percentunit", {"{{instance}}": CPU}, empty=NO_WORKER),
    Chart("Event loop delay, p99", "s", {"{{instance}}": LOOP_DELAY_S}, empty=NO_WORKER),
    Chart("Requests", "reqps", {"{{api}}": rate("redbroker_requests_total", "api", INSTANCE)}, empty=NO_REQUESTS),
    Chart(
        "Latency by API, p99",
        "s",
        {"{{api}}": quantile(0.99, "redbroker_request_seconds", "api", INSTANCE)},
        "Fetch and JoinGroup include the time for which a client has asked to wait.",
        empty=NO_REQUESTS,
    ),
    Events(
        "Failed requests",
        {"{{api}} {{error}}": events_per_step(f"redbroker_requests_total{{{FAILED}}}", "api, error")},
    ),
    Chart("Resident memory", "bytes", {"{{instance}}": MEMORY}, empty=NO_WORKER),
]
CONNECTION_PANELS: list[Panel] = [
    Chart("Open connections", "short", {"{{instance}}": CONNECTIONS}, empty=NO_WORKER),
    Events(
        "New connections",
        {"{{instance}}": events_per_step(f"redbroker_connections_accepted_total{{{INSTANCE}}}", "instance")},
    ),
    Events(
        "Connections closed by the worker",
        {
            "{{reason}}": events_per_step(f"redbroker_connections_closed_total{{{INSTANCE}}}", "reason"),
            "refused": events_per_step(REFUSED),
        },
    ),
]
LIMIT_PANELS: list[Panel] = [
    Chart(
        "Throttled clients",
        "suffix: clients",
        {"{{quota}}": rate("redbroker_throttle_seconds_total", "quota", INSTANCE)},
        "How many clients wait because of a quota, on average.",
        empty="No quota has held up a client",
    ),
    Chart(
        "Open files, of the limit",
        "percentunit",
        {"{{instance}}": f"process_open_fds{{{JOB}, {INSTANCE}}} / process_max_fds{{{JOB}, {INSTANCE}}}"},
        empty=NO_WORKER,
    ),
    Chart(
        "Request bytes in memory", "bytes", {"{{instance}}": f"redbroker_frame_bytes{{{INSTANCE}}}"}, empty=NO_WORKER
    ),
]
VERSIONS = Ranking(
    "Versions, the latest start first",
    {"instance": "Worker", "node_id": "Node id", "version": "Version"},
    [
        Column(
            "Running for",
            "s",
            f"{INFO} * on (instance) group_left ()"
            f" (time() - max by (instance) (process_start_time_seconds{{{JOB}, {INSTANCE}}}))",
        )
    ],
    SELECTED_WORKERS,
    NO_WORKER,
    lowest_first=True,
    height=8,
)

DASHBOARD = Dashboard(
    "Is a worker down or overloaded?",
    [
        WORKERS_UP,
        WORKERS_DOWN,
        Number("CPU of the busiest worker", "percentunit", f"max({CPU})", NEUTRAL, SELECTED_WORKERS),
        Number("All requests", "reqps", f"sum({REQUESTS})", NEUTRAL, SELECTED_WORKERS),
        Number("All connections", "short", f"sum({CONNECTIONS})", NEUTRAL, SELECTED_WORKERS),
        WORKERS,
    ],
    [
        Row("The selected workers", LOAD_PANELS),
        Row("Connections", CONNECTION_PANELS),
        Row("Quotas and limits", LIMIT_PANELS, is_folded=True),
        Row("Versions", [VERSIONS], is_folded=True),
    ],
)
