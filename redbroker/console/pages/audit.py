"""Who did what: the audit log of all workers, consoles, commands and apps."""

import asyncio
import functools
import math
from dataclasses import dataclass, field
from datetime import UTC
from typing import TYPE_CHECKING

from starlette.routing import Route

from redbroker.admin.moments import parse_time_ms
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.broker.audit import Event, parse_note, parse_security_change
from redbroker.console.context import get_console, get_user
from redbroker.console.listing import Listing
from redbroker.console.pages.audit_events import (
    build_sentence,
    get_group_names,
    get_topic_names,
    get_user_names,
    matches_any_name,
    restrict_for_operator,
    restrict_for_team,
)
from redbroker.console.rendering import render_page
from redbroker.engine.audit.stored_audit import DROPPED, Line, Part

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.engine import Engine


ROWS_MAX = 50
EVENTS = {
    "": "All",
    Event.CHANGED: "Changes",
    Event.DENIED: "Denied requests",
    Event.LOGIN_FAILED: "Failed logins",
    Event.ALLOWED: "Allowed requests",
}
PART_DESCRIPTIONS = {
    Part.SECURITY: "changes of users, ACLs and quotas",
    Part.CLIENTS: "changes by Kafka clients and in the console",
    Part.COMMANDS: "changes by commands and apps",
    Part.OFFSETS: "offsets moved by Kafka clients",
    Part.DENIED: "denied requests",
    Part.LOGINS: "failed logins",
    Part.ALLOWED: "allowed requests",
}
PARTS_FOR_TEAMS = (Part.CLIENTS, Part.COMMANDS, Part.OFFSETS)
"""The parts that users without Describe on the cluster can see."""
NAME_FILTERS = {"user": get_user_names, "topic": get_topic_names, "group": get_group_names}
"""The parameters that select events by a name."""
LINES_AT_ONCE = 1_000
"""After this many lines, the page yields to the event loop, so that other requests are served."""


@dataclass
class AuditLog:
    """What Redis has of the audit log."""

    lines: list[Line] = field(default_factory=list)
    """The oldest first. Those with the same time are in the order of their arrival."""
    begins: dict[str, int] = field(default_factory=dict)
    """For each part that has lost its oldest lines, the time of the first one that it still has."""
    forbidden: bool = False
    """The Redis user of this console cannot read the stored log."""


async def load_audit_log(engine: Engine, parts: Iterable[Part]) -> AuditLog:
    """Load these parts of the audit log, together with the changes that are not stored in it yet.

    A command or an app does not write to the audit log. It leaves a note about its change in Redis, which a worker
    moves into the log later. The waiting notes are read before the log, so that a note that is moved meanwhile is not
    missed.
    """
    audit_log = AuditLog()
    parts = list(parts)
    waiting_lines = [parse_note(note).truncate() for note in await engine.changes.list_waiting()]
    try:
        if Part.SECURITY in parts:
            waiting_lines += [
                parse_security_change(change).truncate() for change in await engine.security.waiting_changes()
            ]
        for part in parts:
            lines, has_lost_oldest = await engine.stored_audit.read(part)
            audit_log.lines += lines
            if has_lost_oldest and lines:
                audit_log.begins[PART_DESCRIPTIONS[part]] = lines[0].time_ms
    except KafkaError as error:
        if error.code is not ErrorCode.CLUSTER_AUTHORIZATION_FAILED:
            raise
        audit_log.forbidden = True
    # Remove duplicate notes: one can be read both as waiting and as stored, or be stored twice if a worker was killed
    # while it moved the note. All other lines are kept, because their index makes them unique.
    unique_lines: dict[object, Line] = {}
    for index, line in enumerate([*audit_log.lines, *waiting_lines]):
        is_note = "author" in line.fields
        identity = (line.time_ms, *line.fields.items()) if is_note else index
        unique_lines[identity] = line
    audit_log.lines = sorted(unique_lines.values(), key=lambda line: line.time_ms)
    return audit_log


def parse_time_parameter(parameters: Mapping[str, str], name: str, default: float) -> float:
    """Return the time in a parameter in ms, or `default` if it is empty. Raise `UsageError` if it is no time.

    A time without a zone is UTC: without scripts, browsers send no time zone, and pages show UTC.
    """
    try:
        return parse_time_ms(parameters[name], UTC) if parameters.get(name) else default
    except ValueError:
        raise UsageError(f'"{parameters[name][:40]}" is not a time; fix: write it as 2026-01-31 12:00.') from None


async def show_audit_log(request: Request) -> Response:
    """Show the events that the user may see, newest first: `/audit?user=…&topic=…&group=…&event=…&from=…&until=…`.

    Links to further pages have the parameter `newest`: the time of the first row on page 1. Later events are left out
    there, so that they do not shift rows from one page to the next.
    """
    engine = get_console(request).engine
    user = get_user(request)
    filters = {name: request.query_params.get(name, "") for name in (*NAME_FILTERS, "event", "from", "until", "newest")}
    first_ms = parse_time_parameter(filters, "from", -math.inf)
    until_ms = parse_time_parameter(filters, "until", math.inf)
    last_ms = min(until_ms, parse_time_parameter(filters, "newest", math.inf))
    if first_ms > last_ms:
        raise UsageError("From is later than Until; fix: exchange the two times.")
    if filters["event"] not in EVENTS:
        raise UsageError(f"There is no such kind of event; fix: use one of {', '.join(filter(None, EVENTS))}.")
    sees_all = user.sees_cluster
    allows = functools.cache(user.allows)
    audit_log = await load_audit_log(engine, Part if sees_all else PARTS_FOR_TEAMS)
    restrict_event = restrict_for_operator if sees_all else restrict_for_team
    selected = []
    dropped = []
    for line_count, line in enumerate(reversed(audit_log.lines), 1):
        if line_count % LINES_AT_ONCE == 0:
            await asyncio.sleep(0)
        if line.fields.get("event") == DROPPED:
            # This line counts events that were lost. They happened before its own time, so `last_ms` does not apply.
            if line.time_ms >= first_ms:
                dropped.append(line)
        elif first_ms <= line.time_ms <= last_ms and filters["event"] in ("", line.fields.get("event")):
            # Restrict first: a filter that matches a hidden name would reveal it.
            visible_fields = restrict_event(line.fields, allows)
            if visible_fields and _matches_name_filters(visible_fields, filters):
                selected.append(line._replace(fields=visible_fields))
    listing = Listing(request, ROWS_MAX)
    rows = [(line, build_sentence(line.fields)) for line in listing.select_page(selected)]
    groups = await engine.groups.list() if any(get_group_names(line.fields) for line, _ in rows) else []
    await engine.topics.reload()
    return render_page(
        request,
        "security/audit.html",
        filters=filters,
        events=EVENTS,
        listing=listing,
        dropped=dropped,
        times={name: ms for name, ms in (("from", first_ms), ("until", until_ms)) if filters[name]},
        rows=rows,
        groups={group.name for group in groups},
        newest=selected[0].time_ms if selected else "",
        forbidden=audit_log.forbidden,
        begins={part: time_ms for part, time_ms in audit_log.begins.items() if time_ms > first_ms},
        problem=engine.stored_audit.problem,
    )


def _matches_name_filters(fields: Mapping[str, str], filters: Mapping[str, str]) -> bool:
    """Return True if an event is about the user, the topic and the group in `filters`. Empty ones match all."""
    for parameter, get_names in NAME_FILTERS.items():
        if filters[parameter] and not matches_any_name(get_names(fields), filters[parameter]):
            return False
    return True


routes = [Route("/audit", show_audit_log)]
