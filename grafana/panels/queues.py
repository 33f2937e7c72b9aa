"""The dashboard `queues`."""

from grafana.panel_types import (
    BAD,
    BAD_IF_ZERO,
    NEUTRAL,
    PLAIN,
    WARNING,
    Chart,
    Colours,
    Column,
    Dashboard,
    Events,
    Link,
    Number,
    Ranking,
    Row,
    warning_from,
)
from grafana.panels.shared import (
    ACCEPTED,
    CLUSTER,
    DUE_S,
    GROUP,
    GROUP_PARTITION,
    KEEPS_UP_S,
    TOO_LATE,
    new_records,
    stored_events_per_step,
    stored_rate,
)
from grafana.panels.states import State, build_state_column
from grafana.queries import BEHIND_S, HELD_UP_QUEUES

WAITING_S = f"redbroker_share_waiting_seconds{{{GROUP}}}"
LETTERS = 'redbroker_partition_end_offset{topic=~"$group[.]dlq|dlq[.].+"}'
JOBS_PER_S = "count:jobs/s"
NO_QUEUE = "Workers report no queue"


def count_jobs(state: str, offset: str = "") -> str:
    """Return the query for the jobs of each queue in one state, now or with an `offset` modifier."""
    records = f'redbroker_share_records{{state="{state}", {GROUP}}}{offset}'
    return f"sum by (group) (max by ({GROUP_PARTITION}) ({records}))"


def only_of_queues(dead_letters: str) -> str:
    """Restrict a query to the dead-letter topics of queues. Those of subscriptions have similar names."""
    queues = f"group by (group) (last_over_time({WAITING_S}[$__range]))"
    of_sdk = f'label_replace({queues}, "topic", "$1.dlq", "group", "(.+)")'
    of_kafka_clients = 'redbroker_partition_end_offset{topic=~"dlq[.].+"}'
    return f"({dead_letters} and on (topic) ({of_sdk} or {of_kafka_clients}))"


def count_letters_per_step() -> str:
    """Return the query for the dead letters that each topic has received within each step of a chart."""
    # A topic that was created for its first record is never seen empty.
    created = f"max by (topic, partition) ({LETTERS}) and on () (redbroker_workers offset $__interval)"
    letters = f"({stored_events_per_step(LETTERS, 'topic, partition')} or {created})"
    return f"sum by (topic) ({only_of_queues(letters)})"


OLDEST_S = f"max by (group) ({WAITING_S})"
# A wait that someone has accepted is no value, and so ranks last.
PRESSING_WAIT_S = (
    f"max by (group) ({DUE_S}) and {OLDEST_S} or ({OLDEST_S} unless on (group) {ACCEPTED}) or NaN * {OLDEST_S}"
)
FINISHED = f"sum by (group) ({stored_rate(f'redbroker_share_finished_records_total{{{GROUP}}}', GROUP_PARTITION)})"
NEW_LETTERS = only_of_queues(new_records(LETTERS))
NEW_LETTERS_BY_QUEUE = f'sum by (group) (label_replace({NEW_LETTERS}, "group", "$1", "topic", "(.+)[.]dlq"))'
PROCESSES = f"(max by (group) (redbroker_group_members{{{GROUP}}}) and {OLDEST_S} or 0 * {OLDEST_S})"
LIMITED = f"max by (group, function) (redbroker_queue_limited_jobs{{{GROUP}}})"
RUNNING_S = f"max by (group) (redbroker_queue_running_seconds{{{GROUP}}})"
STATES = [
    State("accepted", PLAIN, ACCEPTED),
    State("stands still", BAD, f"({PRESSING_WAIT_S}) >= {BEHIND_S} and {HELD_UP_QUEUES}"),
    State("behind", WARNING, f"({PRESSING_WAIT_S}) >= {BEHIND_S}"),
    State("no process", WARNING, f"{PROCESSES} == 0"),
    State("dead letters", WARNING, f"{NEW_LETTERS_BY_QUEUE} > 0"),
    State("jobs wait", PLAIN, f"({PRESSING_WAIT_S}) >= {KEEPS_UP_S}"),
]

QUEUES = Ranking(
    "Queues, the longest wait first",
    {"group": "Queue"},
    [
        Column("Longest wait", "s", PRESSING_WAIT_S, TOO_LATE),
        build_state_column("group", OLDEST_S, STATES),
        Column("Waiting", "short", count_jobs("waiting")),
        Column("Change in 5 min", "short", f"{count_jobs('waiting')} - {count_jobs('waiting', ' offset 5m')}"),
        Column("Finished", JOBS_PER_S, FINISHED),
        Column("Processes", "short", PROCESSES, BAD_IF_ZERO),
        Column("Running", "short", count_jobs("running")),
        # Never green: only its author knows how long a job may take.
        Column("Oldest running", "s", RUNNING_S, Colours(PLAIN, {1800: WARNING})),
        Column("To retry", "short", count_jobs("retrying")),
        Column("Wait for a limit", "short", f"sum by (group) ({LIMITED})"),
        Column("New dead letters", "short", NEW_LETTERS_BY_QUEUE, warning_from(1)),
    ],
    CLUSTER,
    NO_QUEUE,
    Link("queues", {"group": "group"}),
    "Click a name for its details. A queue is catching up if the change of its waiting jobs is below 0.",
)

DASHBOARD = Dashboard(
    "In which queue do jobs wait or fail, and is it catching up?",
    [
        Number("Oldest waiting job", "s", f"max({DUE_S} and on (group) {WAITING_S})", TOO_LATE, CLUSTER),
        Number("Waiting", "short", f"sum({count_jobs('waiting')})", NEUTRAL, CLUSTER),
        Number("Running", "short", f"sum({count_jobs('running')})", NEUTRAL, CLUSTER),
        Number("Finished", JOBS_PER_S, f"sum({FINISHED})", NEUTRAL, CLUSTER),
        Number("Jobs that became dead letters", "short", f"sum({NEW_LETTERS})", warning_from(1), CLUSTER),
        QUEUES,
    ],
    [
        Row(
            "The selected queues",
            [
                Chart("Oldest waiting job by queue", "s", {"{{group}}": OLDEST_S}, empty=NO_QUEUE),
                Chart("Waiting jobs", "short", {"{{group}}": count_jobs("waiting")}, empty=NO_QUEUE),
                Chart("Finished jobs", JOBS_PER_S, {"{{group}}": FINISHED}, empty=NO_QUEUE),
                Chart("Processes that run jobs", "short", {"{{group}}": PROCESSES}, lowest_first=True, empty=NO_QUEUE),
                Chart("Running jobs", "short", {"{{group}}": count_jobs("running")}, empty=NO_QUEUE),
                Chart("Oldest running job", "s", {"{{group}}": RUNNING_S}, empty=NO_QUEUE),
                Chart("Jobs to retry", "short", {"{{group}}": count_jobs("retrying")}, empty=NO_QUEUE),
                Events("Dead letters", {"{{topic}}": count_letters_per_step()}),
            ],
        ),
        Row(
            "Delays and limits",
            [
                Chart("Delayed jobs", "short", {"{{group}}": count_jobs("delayed")}, empty=NO_QUEUE),
                Chart(
                    "Jobs that wait for a limit",
                    "short",
                    {"{{group}} {{function}}": LIMITED},
                    empty="No selected queue has a limit",
                ),
            ],
            is_folded=True,
        ),
    ],
)
