"""The dashboard `streams`."""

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
    ever_seen,
    warning_from,
)
from grafana.panels.shared import (
    INSTANCE,
    RECORDS_PER_S,
    TOO_LATE,
    events_per_step,
    new_events,
    new_events_by,
    processes_down,
    rate,
)
from grafana.panels.states import State, build_state_column

STREAMS = f'application=~"$application", {INSTANCE}'
OPERATION = "{{application}} {{operation}}"
NO_STREAM = "No selected process runs streams"
NO_STORE = "No selected application has a store"


def select(name: str) -> str:
    """Return the selector of a metric of the selected applications."""
    return f"redbroker_streams_{name}{{{STREAMS}}}"


def add_up(gauge: str, by: str = "application") -> str:
    """Return the query for the sum of a gauge over all processes."""
    return f"sum by ({by}) ({select(gauge)})"


def count_records(outcome: str) -> dict[str, str]:
    """Return the queries of a panel that counts the records with this outcome."""
    return {OPERATION: events_per_step(select(f"{outcome}_total"), "application, operation")}


TASKS = select("tasks")
# A process that is down exports nothing, so only the past says which application it has.
RECENT_TASKS = f"last_over_time({TASKS}[1h])"
LAG_S = f"max by (application) ({select('lag_seconds')})"
ALL_PROCESSES = Source(
    f"{processes_down(INSTANCE)} and on (instance) last_over_time({TASKS}[1d]) or absent({TASKS})",
    "a process of the selected applications is down, or none runs streams",
)
STATES = [
    State("process down", BAD, f"{RECENT_TASKS} and on (instance) {processes_down(INSTANCE)}"),
    State("stalled", BAD, f"{select('stalled_seconds')} > 60"),
    State("unhealthy process", BAD, f"{TASKS} and on (instance) redbroker_client_healthy == 0"),
    State("no process", WARNING, f"{RECENT_TASKS} unless on (application) {TASKS}"),
    State("behind", WARNING, f"{LAG_S} > 300"),
    State("dead letters", WARNING, f"{new_events_by(select('dead_total'), 'application', '5m')} > 0"),
]

APPLICATIONS = Ranking(
    "Applications, the worst first",
    {"application": "Application"},
    [
        build_state_column("application", RECENT_TASKS, STATES),
        Column("Time behind", "s", LAG_S, TOO_LATE),
        Column("Records behind", "short", add_up("lag_records")),
        Column(
            "Change in 5 min",
            "short",
            f"{add_up('lag_records')} - sum by (application) ({select('lag_records')} offset 5m)",
        ),
        Column("Tasks", "short", add_up("tasks"), BAD_IF_ZERO),
        Column("New dead letters", "short", new_events_by(select("dead_total"), "application"), warning_from(1)),
        Column("New late records", "short", new_events_by(select("late_total"), "application")),
        Column("Newly skipped", "short", new_events_by(select("skipped_total"), "application")),
        Column("Size of stores", "bytes", add_up("store_bytes")),
    ],
    source=None,
    empty=NO_STREAM,
    link=Link("streams", {"application": "application"}),
    description="Click a name for its details. An application is catching up if the change of its lag is below 0.",
    height=8,
)

PROGRESS_PANELS: list[Panel] = [
    Chart("Time behind by application", "s", {"{{application}}": LAG_S}, empty=NO_STREAM),
    Chart("Records behind by application", "short", {"{{application}}": add_up("lag_records")}, empty=NO_STREAM),
    Chart(
        "Records by operation",
        RECORDS_PER_S,
        {OPERATION: rate("redbroker_streams_records_total", "application, operation", STREAMS)},
        empty=NO_STREAM,
    ),
    Events("Dead letters", count_records("dead")),
    Events("Skipped records", count_records("skipped"), "Records without a key, or wrong ones."),
    Events(
        "Causes of repeated work",
        {"{{application}} {{cause}}": events_per_step(select("reruns_total"), "application, cause")},
        "Events after which work may run twice, such as a lost lock.",
    ),
    Chart(
        "Stalled steps",
        "s",
        {"{{application}} {{step}}": f"max by (application, step) ({select('stalled_seconds')}) > 0"},
        empty="None in this time range",
    ),
    Chart(
        "Undelivered outputs",
        "short",
        {"{{application}}": add_up("undelivered_batches")},
        "Batches that are stored, and not yet in their topics.",
        empty=NO_STREAM,
    ),
]
WINDOW_PANELS: list[Panel] = [
    Chart(
        "Stream time behind the clock",
        "s",
        {"{{application}} {{subtopology}}": f"time() - min by (application, subtopology) ({select('time_seconds')})"},
        empty=NO_STREAM,
    ),
    Events("Late records", count_records("late"), "Records that were too late for a window."),
    Events("Unmatched records", count_records("unmatched"), "Records that have found no row in a join with a table."),
]
STORE = "{{application}} {{store}}"
STORE_PANELS: list[Panel] = [
    Chart("Size of each store", "bytes", {STORE: add_up("store_bytes", "application, store")}, empty=NO_STORE),
    Chart("Entries of each store", "short", {STORE: add_up("store_entries", "application, store")}, empty=NO_STORE),
]

DASHBOARD = Dashboard(
    "Which stream application is behind, or drops records?",
    [
        Number("Time behind", "s", f"max({LAG_S})", TOO_LATE, ALL_PROCESSES),
        Number("Records behind", "short", f"sum({select('lag_records')})", NEUTRAL, ALL_PROCESSES),
        Number("Tasks", "short", f"sum({TASKS})", BAD_IF_ZERO, ever_seen(TASKS, "stream application")),
        Number("New late records", "short", new_events(select("late_total")), NEUTRAL, ALL_PROCESSES),
        Number("Size of all stores", "bytes", f"sum({select('store_bytes')})", NEUTRAL, ALL_PROCESSES),
        APPLICATIONS,
    ],
    [
        Row("The selected applications", PROGRESS_PANELS),
        Row("Windows and joins", WINDOW_PANELS, is_folded=True),
        Row("Stores", STORE_PANELS, is_folded=True),
    ],
)
