"""The report about the map of services: who writes and reads which topics, how fast, and what waits.

service_rows.py    the types of its rows
service_facts.py   loads what is known, for all readers
service_topics.py  decides which topics are folded into others
service_links.py   finds the links between services and topics
problems/          finds what is wrong
"""

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Literal

from redbroker.admin.reports.dead_letters import load_open_dead_letters
from redbroker.admin.reports.problems.listing import list_problems, mark_map
from redbroker.admin.reports.problems.storage import find_storage_problems
from redbroker.admin.reports.problems.storage_state import StorageState, load_storage_state, update_storage_state
from redbroker.admin.reports.problems.symptoms import assess_outbox, find_worst
from redbroker.admin.reports.problems.troubles import find_repairs
from redbroker.admin.reports.service_facts import NO_FACTS, ServiceFacts, load_service_facts
from redbroker.admin.reports.service_links import find_links
from redbroker.admin.reports.service_rows import LinkRow, OutboxRow, ProcessRow, ServiceMap, ServiceRow, TopicRow
from redbroker.admin.reports.service_topics import find_owner_topics
from redbroker.admin.reports.visible_troubles import select_troubles
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.security.acls import CLUSTER_NAME
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import ReportRequest
    from redbroker.admin.reports.dead_letters import DeadLetterRow
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.engine import Engine
    from redbroker.engine.reports.service_reports import SeenReport

__all__ = ["LinkRow", "OutboxRow", "ProcessRow", "ServiceMap", "ServiceRow", "TopicRow", "load_service_map"]

OUTBOX_TABLE = "redbroker_outbox"
NO_REPORTS = "Redis rejects writes, so no service can report that it runs; fix: `redbroker doctor` names the cause."


async def load_service_map(
    engine: Engine, extensions: ReportExtensions, request: ReportRequest, facts: ServiceFacts | None = None
) -> ServiceMap:
    """Return the map as far as the reader may see it. Several readers can share `facts`. Raises KafkaError."""
    storage = await load_storage_state(engine, extensions)
    if storage.rejections:  # all services would seem to have stopped
        raise KafkaError(ErrorCode.KAFKA_STORAGE_ERROR, NO_REPORTS)
    if facts is None:
        facts = await load_service_facts(engine, extensions)
    dead_letters = await load_open_dead_letters(engine, request)
    storage = await update_storage_state(engine, extensions, storage)
    return build_service_map(facts, dead_letters, request, storage)


def build_service_map(
    facts: ServiceFacts,
    dead_letters: Sequence[DeadLetterRow] | None,
    request: ReportRequest,
    storage: StorageState | None = None,
    *,
    is_wanted: Callable[[str], bool] = lambda service: False,
) -> ServiceMap:
    """Return the map with the topics and groups that the reader may describe, their services, and all problems.

    `dead_letters` is None if they could not be read. A service that `is_wanted` is included even if it has stopped
    long ago, and has left no work.
    """
    # If processes cannot report that they run, all services would seem to have stopped.
    if storage is not None and storage.stops_reports:
        facts = NO_FACTS
    facts = facts.select(request.sees_topic, request.sees_group)
    facts = select_troubles(facts, request)
    # A loss without a group is one of dead letters. As for open ones, the reader must be allowed to read their topic.
    losses = [row for row in facts.deleted_unread if row.group or request.allows(Permission.READ_TOPIC, row.topic)]
    facts = facts._replace(deleted_unread=losses)
    if not request.allows(Permission.DESCRIBE_CLUSTER, CLUSTER_NAME):
        facts = facts.drop_unrelated_reports()
    known_letters = dead_letters or []
    owner_topics = find_owner_topics(facts, known_letters)
    links = find_links(facts, owner_topics, known_letters)
    service_map: ServiceMap = {
        "services": _build_service_rows(facts, links),
        "topics": _build_topic_rows(facts, owner_topics, links, known_letters),
        "links": links,
        "unreadable_groups": sorted(facts.unreadable_groups),
        "problems": [],
    }
    storage_problems = [] if storage is None else find_storage_problems(storage, request, find_repairs(facts))
    problems = list_problems(storage_problems, facts, service_map, dead_letters)
    mark_map(service_map, problems)
    return {**_drop_past_services(facts, service_map, is_wanted), "problems": problems}


def _drop_past_services(facts: ServiceFacts, service_map: ServiceMap, is_wanted: Callable[[str], bool]) -> ServiceMap:
    """Return the map with only the services that run, have stopped a short time ago, or have work or a problem."""
    names = {seen.report.service for seen in facts.processes}
    names |= {link["service"] for link in service_map["links"] if link["lag"]}
    for service in service_map["services"]:
        has_events = any(outbox["waiting"] or outbox["outage_s"] for outbox in service["outboxes"])
        if service["state"] == "running" or service["problem"] or has_events or is_wanted(service["name"]):
            names.add(service["name"])
    return {
        **service_map,
        "services": [service for service in service_map["services"] if service["name"] in names],
        "links": [link for link in service_map["links"] if link["service"] in names],
    }


def _build_service_rows(facts: ServiceFacts, links: Sequence[LinkRow]) -> list[ServiceRow]:
    """Return all services that have a link or a report."""
    links_by_service = defaultdict[str, list[LinkRow]](list)
    for link in links:
        links_by_service[link["service"]].append(link)
    reports_by_service = defaultdict[str, list["SeenReport"]](list)
    for seen in facts.list_reports():
        reports_by_service[seen.report.service].append(seen)
    names = sorted({*links_by_service, *reports_by_service})
    return [_build_service_row(facts, name, reports_by_service[name], links_by_service[name]) for name in names]


def _build_service_row(
    facts: ServiceFacts, name: str, reports: Sequence[SeenReport], links: Sequence[LinkRow]
) -> ServiceRow:
    """Return the row of a service from its reports, the newest first, and from the members of its groups."""
    groups = [facts.groups[group] for group in {link["group"] for link in links} if group is not None]
    members = [member for group in groups for member in group.members if member.service == name]
    running = [seen for seen in reports if facts.is_running(seen)]
    seen_ms_by_process = {seen.report.process: seen.time_ms for seen in reversed(running) if seen.report.process}
    seen_ms_by_process |= {member.process: facts.now_ms for member in members}

    kinds = {member.kind for member in members} | {seen.report.kind for seen in reports}
    kind: Literal["sdk", "kafka", "group"]
    if "sdk" in kinds or any(name in group.last_services.values() for group in groups):
        kind = "sdk"
    elif kinds:
        kind = "kafka"
    else:
        kind = "group"
    outboxes = _build_outbox_rows(facts, reports)
    last_report_ms = reports[0].time_ms if reports else None
    return {
        "name": name,
        "kind": kind,
        "state": "running" if members or running else "stopped",
        "health": find_worst([*(link["health"] for link in links), *(outbox["health"] for outbox in outboxes)]),
        "problem": None,
        "severity": None,
        "processes": [{"name": process, "last_seen_ms": ms} for process, ms in sorted(seen_ms_by_process.items())],
        "last_seen_ms": facts.now_ms if members else last_report_ms,
        "outboxes": outboxes,
    }


def _build_outbox_rows(facts: ServiceFacts, reports: Sequence[SeenReport]) -> list[OutboxRow]:
    """Return the outbox of a service, if it has one. All its processes count the same table, so nothing is added up."""
    rows: list[OutboxRow] = []
    for seen in reports:
        outbox = seen.report.outbox
        if outbox is None:
            continue
        has_relay = facts.is_running(seen)
        report_age_s = max(0, facts.now_ms - seen.time_ms) / 1000
        # Rows that had failed or waited long are assumed to wait still, so they have aged since the report.
        if outbox.is_stuck:
            outbox = outbox._replace(oldest_s=outbox.oldest_s + report_age_s)
        elif not has_relay:  # the process has ended, and has probably sent these rows before
            outbox = outbox._replace(waiting=0, oldest_s=0.0)
        row: OutboxRow = {
            "name": OUTBOX_TABLE,
            "waiting": outbox.waiting,
            "failed": outbox.failed,
            "oldest_s": round(outbox.oldest_s, 1),
            "outage_s": round(outbox.outage_s + report_age_s, 1) if outbox.outage_s else None,
            "has_relay": has_relay,
            "seen_ms": seen.time_ms,
            "health": "fine",
            "problem": None,
            "severity": None,
        }
        row["health"] = assess_outbox(row)
        rows.append(row)
    running_rows = [row for row in rows if row["has_relay"]]
    if running_rows:  # the worst, so that no process can hide what another one has found
        return [max(running_rows, key=lambda row: (row["health"] != "fine", row["seen_ms"]))]
    return rows[:1]


def _build_topic_rows(
    facts: ServiceFacts, owner_topics: dict[str, str], links: Sequence[LinkRow], dead_letters: Sequence[DeadLetterRow]
) -> list[TopicRow]:
    """Return a row for each main topic. It includes the topics that `owner_topics` folds into it."""
    rows: dict[str, TopicRow] = {}
    for name in sorted(facts.topics - owner_topics.keys()):
        kind: Literal["topic", "queue"] = "queue" if name in facts.queues else "topic"
        rows[name] = {
            "name": name,
            "kind": kind,
            "folded": [],
            "open_dead_letters": 0,
            "health": "fine",
            "problem": None,
            "severity": None,
        }
    for name, owner in sorted(owner_topics.items()):
        rows[owner]["folded"].append(name)
    for letters in dead_letters:
        row = rows.get(owner_topics.get(letters["topic"], letters["topic"]))
        if row is not None and letters["open"]:
            row["open_dead_letters"] += letters["open"]
            row["health"] = "dead_letters"
    for link in links:
        row = rows[link["topic"]]
        row["health"] = find_worst([row["health"], link["health"]])
    return list(rows.values())
