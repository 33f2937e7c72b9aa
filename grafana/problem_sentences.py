"""The problems as sentences with their remedies, for the overview.

`redbroker_problem` has only the kind, subject and name of a problem, so the query puts the sentences together.
"""

from typing import NamedTuple

from grafana.problem_queries import KNOWN, by_node
from grafana.queries import HELD_UP_QUEUES


class Wording(NamedTuple):
    """What is wrong, and what to do. Both can contain `{subject}`, such as "queue", and `{name}`."""

    sentence: str
    remedy: str


class SpecialCase(NamedTuple):
    """The query for problems that the wording of their kind would not fit, and their own wording."""

    problems: str
    wording: Wording


DOCTOR = "redbroker doctor"
WORDINGS = {
    "redis_down": Wording("Redis at {name} does not reply", "Start it, or repair the network to it."),
    "redis_rejects_writes": Wording(
        "Redis at {name} rejects writes", f"Check its memory, disk and replicas. See the cause: {DOCTOR}"
    ),
    "replica_missing": Wording("Redis at {name} has too few replicas in sync", "Start the missing replicas."),
    "open_slot": Wording(
        "The move of a slot has stopped halfway", f"Do not use --cluster fix. Get the commands that end it: {DOCTOR}"
    ),
    "voters": Wording(
        "Voters or their copies are missing, or failovers are paused", f"Start what is missing. See which: {DOCTOR}"
    ),
    "redis_lost_data": Wording(
        "Redis was emptied, or has evicted keys", f"Set maxmemory-policy noeviction. See what is lost: {DOCTOR}"
    ),
    "memory_high": Wording(
        "Redis at {name} is nearly full", "Raise maxmemory, or lower retention. See what fills it: redbroker memory"
    ),
    "worker_ended": Wording("The worker {name} has ended", "Read its log, and start it again."),
    "certificate": Wording(
        "The certificate of the worker {name} ends soon, or has ended", "Renew it. The worker reads the new files."
    ),
    "cluster_fault": Wording("The storage cannot be used", f"See the cause: {DOCTOR}"),
    "outage": Wording(
        "The {subject} {name} waits for a server that is down", "Repair the server that its log names. Work goes on."
    ),
    "crash_loop": Wording("The {subject} {name} keeps crashing", "Read its log, and fix the cause."),
    "crashed": Wording("The {subject} {name} has crashed, and work waits", "Read its log, and start it again."),
    "outbox": Wording(
        "The outbox of the {subject} {name} does not send its events", f"Read its log. See what waits: {DOCTOR}"
    ),
    "records_lost": Wording(
        "Redis has lost records in a restart or failover", f"Send them again if you can. See which: {DOCTOR}"
    ),
    "stalled": Wording("Work of the {subject} {name} stands still", f"See which step, and how to free it: {DOCTOR}"),
    "failing": Wording(
        "Work of the {subject} {name} keeps failing", "Fix the error in its log. If a deploy caused it, roll back."
    ),
    "stuck": Wording(
        "The {subject} {name} runs, but takes no records", "Look for a handler that hangs, and restart its process."
    ),
    "waiting_keys": Wording(
        "The {subject} {name} has keys that wait for a failing record",
        "Fix the error. See it: redbroker group describe {name}",
    ),
    "behind": Wording("The {subject} {name} is behind", "Start more processes, or make its handlers faster."),
    "deleted_unread": Wording(
        "Records of the {subject} {name} were deleted before they were handled",
        f"Raise the retention. Before you send any again, see what is lost: {DOCTOR}",
    ),
    "deleted_soon": Wording(
        "Records of the {subject} {name} will be deleted before they are handled",
        f"Raise the retention now. Get the command: {DOCTOR}",
    ),
    "stopped": Wording(
        "The {subject} {name} has stopped, and work waits", "Start it. If it is retired, dismiss the problem."
    ),
    "dead_letters": Wording(
        "The topic {name} has open dead letters", "Fix the error, and retry them. See it: redbroker dlq list {name}"
    ),
    "unexpected_events": Wording(
        "The {subject} {name} has skipped events of an unexpected type",
        "Deploy a handler for them, then: redbroker group resend-skipped {name}",
    ),
    "skipped_records": Wording(
        "The {subject} {name} has skipped records", f"Send again what is needed. See why it skips: {DOCTOR}"
    ),
    "late_records": Wording(
        "The stream application {name} has dropped late records", "Allow more time, or keep them with late=."
    ),
    "dropped": Wording("The {subject} {name} has dropped work", f"Read its log. See what was dropped: {DOCTOR}"),
    "left_topic": Wording(
        "The group {name} has offsets in a topic that it no longer reads", "Remove them: redbroker group forget-topic"
    ),
    "unknown": Wording(
        "It is not known whether all work gets done", f"Check that Redis and the workers run. See why: {DOCTOR}"
    ),
    "none": Wording("Nothing needs a person", "-"),
}
"""By kind. `none` is the row of an empty list."""
SPECIAL_CASES = {
    "memory_full": SpecialCase(
        'redbroker_problem{kind="memory_high", severity="critical"}',
        Wording("Redis at {name} is full, and rejects new records", WORDINGS["memory_high"].remedy),
    ),
    "held_up": SpecialCase(
        f'redbroker_problem{{kind="behind", subject="queue"}} and on (group) {HELD_UP_QUEUES}',
        Wording(
            "The queue {name} finishes no jobs, and one has run for minutes",
            "Look for a job that hangs, and restart its process.",
        ),
    ),
}
CAUSES_FIRST = ('subject=~"redis|cluster"', 'subject!~"redis|cluster"')
"""The order within a severity: the storage, then what depends on it."""
OF_NEWER_WORKER = Wording("The {subject} {name} has a problem", f"See what to do: {DOCTOR}")
DETAILS = {
    "group": ("groups", "group"),
    "queue": ("queues", "group"),
    "topic": ("topics", "topic"),
    "service": ("apps", "name"),
    "worker": ("workers", "name"),
    "redis|cluster": ("redis", "name"),
}
"""By subject, the dashboard that a row links to, and the variable that gets the name. Grafana ignores `name`."""


def list_problems() -> str:
    """Return the query for the problems that need a person, the worst first. It is never empty.

    The labels are `severity`, `sentence`, `remedy` and `id`, and for the link `dashboard`, `variable` and `name`.
    """
    rows = [find_silent_masters()]
    for severity in ("critical", "warning", "unknown"):
        rows += [mark_special_cases(count_problems(f'severity="{severity}", {each}')) for each in CAUSES_FIRST]
    none = build_row(f"0 * group({KNOWN})", "none")
    unknown = build_row("vector(0)", "unknown")
    query = f"{' or '.join(rows)} or on () {none} or on () {unknown}"
    query = f'label_join({query}, "parts", ";", "kind", "subject", "name")'
    wordings = {"[^;]*": OF_NEWER_WORKER, **WORDINGS}
    wordings |= {kind: case.wording for kind, case in SPECIAL_CASES.items()}
    for kind, wording in wordings.items():
        for label, template in wording._asdict().items():
            text = template.format(subject="$1", name="$2")
            query = f'label_replace({query}, "{label}", "{text}", "parts", "{kind};([^;]*);(.*)")'
    for subjects, (dashboard, variable) in {".*": ("overview", "name"), **DETAILS}.items():
        query = f'label_replace({query}, "dashboard", "{dashboard}", "subject", "{subjects}")'
        query = f'label_replace({query}, "variable", "{variable}", "subject", "{subjects}")'
    return query


def count_problems(where: str) -> str:
    """Return the query for a row for each of these problems, with its count or 0."""
    problems = f"redbroker_problem{{{where}}}"
    # A problem that counts nothing has the value 1 too.
    counts = f'{problems} > 1 or redbroker_problem{{{where}, kind="dead_letters"}} or 0 * {problems}'
    return f"max by (severity, id, kind, subject, name) ({counts})"


def mark_special_cases(rows: str) -> str:
    """Return the rows, of which each special case has its own kind."""
    marked = [
        f'label_replace(({rows}) and on (id) ({case.problems}), "kind", "{kind}", "", "")'
        for kind, case in SPECIAL_CASES.items()
    ]
    return f"({' or on (id) '.join([*marked, rows])})"


def find_silent_masters() -> str:
    """Return the query for the rows of `redis_down` that the list lacks: without Redis, no worker may export it."""
    listed = by_node('redbroker_problem{kind=~"redis_down|redis_rejects_writes"}')
    query = f"max by (node) (redbroker_redis_node_up == 0) unless {listed}"
    labels = {"severity": "critical", "id": "redis_down:$1", "kind": "redis_down", "subject": "redis", "name": "$1"}
    for label, value in labels.items():
        query = f'label_replace({query}, "{label}", "{value}", "node", "(.*)")'
    return f"max by ({', '.join(labels)}) ({query})"


def build_row(series: str, kind: str) -> str:
    """Return the query for a row that stands for the whole list. Its severity is its kind."""
    return f'label_replace(label_replace({series}, "severity", "{kind}", "", ""), "kind", "{kind}", "", "")'
