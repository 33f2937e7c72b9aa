"""Who did what: the audit log of all workers, consoles, commands and apps."""

from __future__ import annotations

import asyncio
import functools
import math
from dataclasses import dataclass, field
from datetime import UTC
from typing import TYPE_CHECKING

from starlette.routing import Route

from redbroker.admin.moments import parse_time_ms
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.broker.audit import Event, line_of_command, line_of_note
from redbroker.console.context import console_of, visitor_of
from redbroker.console.listing import Listing
from redbroker.console.pages.audit_events import (
    for_operator,
    for_team,
    groups_of,
    has_name,
    sentence_of,
    topics_of,
    users_of,
)
from redbroker.console.rendering import page
from redbroker.engine.audit.stored_audit import DROPPED, Line, Part
from redbroker.engine.metadata.features import STORES_AUDIT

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
PARTS = {
    Part.SECURITY: "changes of users, ACLs and quotas",
    Part.CLIENTS: "changes by Kafka clients and in the console",
    Part.COMMANDS: "changes by commands and apps",
    Part.OFFSETS: "offsets moved by Kafka clients",
    Part.DENIED: "denied requests",
    Part.LOGINS: "failed logins",
    Part.ALLOWED: "allowed requests",
}
OF_TEAMS = (Part.CLIENTS, Part.COMMANDS, Part.OFFSETS)
NAMES = {"user": users_of, "topic": topics_of, "group": groups_of}
"""The parameters that select events by a name."""
LINES_AT_ONCE = 1_000
"""After so many, other pages have a turn."""


@dataclass
class Found:
    """What Redis has of the audit log."""

    lines: list[Line] = field(default_factory=list)
    """The oldest first. Those with the same time are in the order of their arrival."""
    begins: dict[str, int] = field(default_factory=dict)
    """For each part that has lost its oldest lines, the time of the first one that it still has."""
    forbidden: bool = False
    """The Redis user of this console cannot read the stored log."""


async def read(engine: Engine, parts: Iterable[Part]) -> Found:
    """Read the notes that wait for a worker, then the stored lines. So a note that moves meanwhile is not missed."""
    found = Found()
    parts = list(parts)
    noted = [line_of_note(note).bounded() for note in await engine.changes.waiting()]
    try:
        if Part.SECURITY in parts:
            noted += [line_of_command(change).bounded() for change in await engine.security.waiting_changes()]
        for part in parts:
            lines, removed = await engine.stored_audit.read(part)
            found.lines += lines
            if removed and lines:
                found.begins[PARTS[part]] = lines[0].time_ms
    except KafkaError as error:
        if error.code is not ErrorCode.CLUSTER_AUTHORIZATION_FAILED:
            raise
        found.forbidden = True
    # A note can also be stored twice, if the first worker that has taken it was killed.
    once = {
        (line.time_ms, *line.fields.items()) if "author" in line.fields else at: line
        for at, line in enumerate([*found.lines, *noted])
    }
    found.lines = sorted(once.values(), key=lambda line: line.time_ms)
    return found


def time_of(asked: Mapping[str, str], name: str, otherwise: float) -> float:
    """Return the time that a parameter has, in ms. Without scripts, browsers send no time zone, and pages show UTC."""
    try:
        return parse_time_ms(asked[name], UTC) if asked.get(name) else otherwise
    except ValueError:
        raise UsageError(f'"{asked[name][:40]}" is not a time; fix: write it as 2026-01-31 12:00.') from None


async def audit(request: Request) -> Response:
    """`/audit?user=…&topic=…&group=…&event=…&from=…&until=…&page=…`.

    Links to further pages have `newest`, the time of the first row. So new events do not move the rows.
    """
    engine = console_of(request).engine
    visitor = visitor_of(request)
    asked = {name: request.query_params.get(name, "") for name in (*NAMES, "event", "from", "until", "newest")}
    first_ms = time_of(asked, "from", -math.inf)
    until_ms = time_of(asked, "until", math.inf)
    last_ms = min(until_ms, time_of(asked, "newest", math.inf))
    if first_ms > last_ms:
        raise UsageError("From is later than Until; fix: exchange the two times.")
    if asked["event"] not in EVENTS:
        raise UsageError(f"There is no such kind of event; fix: use one of {', '.join(filter(None, EVENTS))}.")
    sees_all = visitor.sees_cluster
    allows = functools.cache(visitor.allows)
    found = await read(engine, Part if sees_all else OF_TEAMS)
    selected = []
    dropped = []
    for at, line in enumerate(reversed(found.lines), 1):
        if at % LINES_AT_ONCE == 0:
            await asyncio.sleep(0)
        if line.fields.get("event") == DROPPED:  # its time is after the events that it counts
            dropped += [line] * (line.time_ms >= first_ms)
        elif first_ms <= line.time_ms <= last_ms and asked["event"] in ("", line.fields.get("event")):
            seen = (for_operator if sees_all else for_team)(
                line.fields, allows
            )  # before filters, which would show more
            if seen and all(has_name(names(seen), asked[name]) for name, names in NAMES.items() if asked[name]):
                selected.append(line._replace(fields=seen))
    listing = Listing(request, ROWS_MAX)
    rows = [(line, sentence_of(line.fields)) for line in listing.page(selected)]
    groups = await engine.groups.list() if any(groups_of(line.fields) for line, _ in rows) else []
    await engine.topics.reload()
    return page(
        request,
        "security/audit.html",
        asked=asked,
        events=EVENTS,
        listing=listing,
        dropped=dropped,
        times={name: ms for name, ms in (("from", first_ms), ("until", until_ms)) if asked[name]},
        rows=rows,
        groups={each.name for each in groups},
        newest=selected[0].time_ms if selected else "",
        forbidden=found.forbidden,
        begins={what: time_ms for what, time_ms in found.begins.items() if time_ms > first_ms},
        older=[str(each) for each in engine.workers.live() if STORES_AUDIT not in dict(each.features)],
        problem=engine.stored_audit.problem,
    )


routes = [Route("/audit", audit)]
