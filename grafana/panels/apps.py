"""The dashboard `apps`. Metrics do not name a service, so its groups and queues stand for it."""

from grafana.panel_types import (
    BAD,
    BAD_IF_ZERO,
    GOOD,
    PLAIN,
    WARNING,
    Chart,
    Colours,
    Column,
    Dashboard,
    Events,
    Link,
    Number,
    Panel,
    Ranking,
    Row,
    bad_from,
    ever_seen,
    warning_from,
)
from grafana.panels.shared import (
    GROUP,
    INSTANCE,
    RECORDS_PER_S,
    STALLS,
    TOO_LATE,
    TOPIC,
    all_processes,
    events_per_step,
    new_events_by,
    processes_down,
    quantile,
    rate,
    service_problems,
)
from grafana.panels.states import State, build_state_column
from grafana.queries import APPS, OUTBOX_LATE_S

HANDLERS = f"{TOPIC}, {GROUP}, {INSTANCE}"
QUEUES = f'queue=~"$group", {INSTANCE}'
SENDERS = f"{TOPIC}, {INSTANCE}"
NO_SERVICE = "Prometheus scrapes no service in the job redbroker-apps"
NO_HANDLER = "No selected process has a handler or runs jobs"
NO_JOBS = "No selected process has run a job"
NO_OUTBOX = "No selected process has an outbox"


def select(name: str, where: str = HANDLERS) -> str:
    """Return the selector of a metric of services."""
    return f"redbroker_client_{name}{{{where}}}"


def longest(gauge: str, by: str = "group") -> str:
    """Return the query for the highest value of a gauge of handlers."""
    return f"max by ({by}) ({select(gauge)})"


def failed_share(window: str) -> str:
    """Return the query for the share of the attempts of each group that have failed within the window."""
    handled, retried, dead = (
        f"sum by (group) (rate({select(f'records_{outcome}_total')}[{window}]))"
        for outcome in ("handled", "retried", "dead")
    )
    return f"(({retried} + {dead}) / ({handled} + {retried} + {dead} > 0))"


def count_records(outcome: str) -> dict[str, str]:
    """Return the queries of a panel that counts the records with this outcome."""
    return {"{{group}} on {{topic}}": events_per_step(select(f"records_{outcome}_total"), "group, topic")}


RUNNING = select("in_flight_records")
# A process that is down exports nothing, so only the past says which groups it has.
RECENTLY_RUNNING = f"last_over_time({RUNNING}[1h])"
DOWN = processes_down(INSTANCE)
UNHEALTHY = f"({select('healthy', INSTANCE)} == 0)"
FAILED_SHARE = failed_share("5m")
FAILED_SHARE_MAX = 0.1
HANDLED = rate("redbroker_client_records_handled_total", "group", HANDLERS)
WAIT_S = longest("lag_seconds")
HANDLER_S = longest("oldest_handler_seconds")
STALL_S = f'max by (instance) ({{__name__=~"{STALLS}", {INSTANCE}}})'
OUTBOX_S = select("outbox_oldest_seconds", INSTANCE)
UNSENT = select("records_failed_total", SENDERS)

GROUP_STATES = [
    State("process down", BAD, f"{RECENTLY_RUNNING} and on (instance) {DOWN}"),
    State("outage", BAD, f"{select('outage_seconds')} > 0"),
    State("stalled", BAD, f"{select('stalled_seconds')} > 60"),
    State("stuck handler", BAD, f"{select('oldest_handler_seconds')} > 300 and on (instance) {UNHEALTHY}"),
    State("unhealthy process", BAD, f"{RUNNING} and on (instance) {UNHEALTHY}"),
    State("no process", WARNING, f"{RECENTLY_RUNNING} unless on (group) {RUNNING}"),
    State("dead letters", WARNING, f"{new_events_by(select('records_dead_total'), 'group', '5m')} > 0"),
    State("skips records", WARNING, f"{new_events_by(select('records_skipped_total'), 'group', '5m')} > 0"),
    State("fails often", WARNING, f"{FAILED_SHARE} > {FAILED_SHARE_MAX}"),
    State("key held up", WARNING, f"{select('waiting_key_seconds')} > 240"),
    State("behind", WARNING, f"{WAIT_S} > 300"),
    # No problem yet, but it must not be lost among a hundred groups that are ok.
    State("records wait", PLAIN, f"{WAIT_S} > 10"),
]
PROCESS_STATES = [
    State("down", BAD, DOWN),
    State("waits for Redis", BAD, f"{select('storage_wait_seconds', INSTANCE)} > 0"),
    State("outage", BAD, f"{select('outage_seconds', INSTANCE)} > 0 or {select('outbox_up', INSTANCE)} == 0"),
    State("stalled", BAD, f"{STALL_S} > 60"),
    State("unhealthy", BAD, UNHEALTHY),
    State("outbox behind", BAD, f"{OUTBOX_S} >= {OUTBOX_LATE_S}"),
    State("cannot send", WARNING, f"{new_events_by(UNSENT, 'instance', '5m')} > 0"),
]

SERVICES = Ranking(
    "Services, the worst first",
    {"group": "Group or queue"},
    [
        build_state_column("group", RECENTLY_RUNNING, GROUP_STATES),
        Column(
            "Processes",
            "short",
            f"count by (group) (group by (group, instance) ({RUNNING})) or 0 * group by (group) ({RECENTLY_RUNNING})",
            BAD_IF_ZERO,
        ),
        Column("Handled", RECORDS_PER_S, HANDLED),
        Column("Failed, last 5 min", "percentunit", FAILED_SHARE, warning_from(FAILED_SHARE_MAX)),
        Column("New dead letters", "short", new_events_by(select("records_dead_total"), "group"), warning_from(1)),
        Column("Longest wait", "s", WAIT_S, TOO_LATE),
        Column("Oldest handler", "s", HANDLER_S),
        Column(
            "Job duration, p95",
            "s",
            f"label_replace({quantile(0.95, 'redbroker_client_job_seconds', 'queue', QUEUES)},"
            ' "group", "$1", "queue", "(.+)")',
        ),
    ],
    source=None,
    empty=NO_HANDLER,
    link=Link("apps", {"group": "group"}),
    description="Click a name for its details. Failed: attempts that ended in a retry or a dead letter. "
    "Longest wait: of a record for its handler. Oldest handler: how long it has been running.",
    height=9,
)
PROCESSES = Ranking(
    "Processes, the worst first",
    {"instance": "Process"},
    [
        build_state_column("instance", f"up{{{APPS}, {INSTANCE}}}", PROCESS_STATES),
        Column("Handled", RECORDS_PER_S, rate("redbroker_client_records_handled_total", "instance", HANDLERS)),
        Column("Sent", RECORDS_PER_S, rate("redbroker_client_records_sent_total", "instance", SENDERS)),
        Column("Could not be sent", "short", new_events_by(UNSENT, "instance"), warning_from(1)),
        Column("Stall or outage", "s", STALL_S, Colours(GOOD, {1: WARNING, 60: BAD})),
        Column("Oldest in outbox", "s", OUTBOX_S, Colours(GOOD, {60: WARNING, OUTBOX_LATE_S: BAD})),
        Column("Partitions", "short", f"sum by (instance) ({select('partitions')})"),
    ],
    source=None,
    empty=NO_SERVICE,
    link=Link("apps", {"instance": "instance"}),
    description="Also those that only send, or only run streams. Click a name for its details.",
    height=7,
)

HANDLER_PANELS: list[Panel] = [
    Chart("Handled records", RECORDS_PER_S, {"{{group}}": HANDLED}, empty=NO_HANDLER),
    Chart("Failed attempts", "percentunit", {"{{group}}": failed_share("$__rate_interval")}, empty="No attempts"),
    Chart("Longest wait for a handler", "s", {"{{group}}": WAIT_S}, empty=NO_HANDLER),
    Events("Retries", count_records("retried")),
    Events("Dead letters", count_records("dead")),
    Events("Skipped records", count_records("skipped"), "Records that could not be decoded."),
    Chart(
        "Lag in records",
        "short",
        {"{{group}} on {{topic}}": f"sum by (group, topic) ({select('lag_records')})"},
        empty=NO_HANDLER,
    ),
    Chart("Longest-running handler", "s", {"{{group}}": HANDLER_S}, empty=NO_HANDLER),
    Chart("Records in progress", "short", {"{{group}}": f"sum by (group) ({RUNNING})"}, empty=NO_HANDLER),
    Chart(
        "Stalls and outages",
        "s",
        {
            "{{group}} {{step}}": f"{longest('stalled_seconds', 'group, step')} > 0",
            "{{group}} outage": f"{longest('outage_seconds')} > 0",
            "{{instance}} send": f"max by (instance) ({select('send_stalled_seconds', INSTANCE)}) > 0",
        },
        top=4,
        empty="None in this time range",
    ),
    Events(
        "Causes of repeated work",
        {"{{group}} {{cause}}": events_per_step(select("reruns_total"), "group, cause")},
        "Events after which work may run twice, such as a lost lock.",
    ),
]
SENDER_PANELS: list[Panel] = [
    Chart(
        "Sent records",
        RECORDS_PER_S,
        {"{{topic}}": rate("redbroker_client_records_sent_total", "topic", SENDERS)},
        empty="No selected process sends",
    ),
    Events("Records that could not be sent", {"{{topic}}": events_per_step(UNSENT, "topic")}),
]
FUNCTION = "{{queue}} {{function}}"
JOB_PANELS: list[Panel] = [
    Chart(
        "Attempts at jobs by function",
        "count:attempts/s",
        {FUNCTION: rate("redbroker_client_job_seconds_count", "queue, function", QUEUES)},
        empty=NO_JOBS,
    ),
    Events(
        "Failed attempts by function",
        {FUNCTION: events_per_step(select("job_failures_total", QUEUES), "queue, function")},
    ),
    Chart(
        "Duration of attempts, p95",
        "s",
        {FUNCTION: quantile(0.95, "redbroker_client_job_seconds", "queue, function", QUEUES)},
        empty=NO_JOBS,
    ),
]
OUTBOX_PANELS: list[Panel] = [
    Chart("Age of the oldest event", "s", {"{{instance}}": f"max by (instance) ({OUTBOX_S})"}, empty=NO_OUTBOX),
    Chart(
        "Events that are not sent",
        "short",
        {"{{instance}}": f"max by (instance) ({select('outbox_waiting_events', INSTANCE)})"},
        "All processes of a service count the same events.",
        empty=NO_OUTBOX,
    ),
]

DASHBOARD = Dashboard(
    "Which service fails, and with what rate and latency?",
    [
        Number(
            "Processes up",
            "short",
            f"sum({select('up', INSTANCE)})",
            BAD_IF_ZERO,
            ever_seen(f"up{{{APPS}}}", "service"),
        ),
        Number("Unhealthy", "short", f"count({UNHEALTHY})", bad_from(1), all_processes(INSTANCE)),
        *service_problems(INSTANCE, HANDLERS),
        SERVICES,
        PROCESSES,
    ],
    [
        Row("Handlers and jobs of the selected services", HANDLER_PANELS),
        Row("Sending", SENDER_PANELS),
        Row("Jobs by function", JOB_PANELS, is_folded=True),
        Row("Outboxes", OUTBOX_PANELS, is_folded=True),
    ],
)
