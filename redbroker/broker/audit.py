"""The audit log: who was rejected, who failed to log in, and who changed what. One JSON object per line.

    {"timestamp": "2026-01-05T09:30:00.125Z", "logger": "redbroker.audit", "event": "denied", "principal": "User:alice",
     "host": "10.0.0.7", "listener": "external", "api": "Produce", "operation": "Write", "resource": "Topic:orders",
     "rule": "no ACL allows it", "count": 1}

Clients repeat requests that fail. Therefore, the first of several equal events is written at once, and the others are
counted: another line with their number follows after `FOLD_S`.

Each change has a line. But a client can change some things thousands of times per second, for example offsets. So after
`CLIENT_LINES_MAX` changes of one user, those that differ only in `VALUES` are counted together, too. Their second line
has the last values. Changes with an error always are, because clients repeat them.

Commands and apps need no worker. One of the workers writes their changes later, with the time of the change, and with
`author` instead of the client.

A client chooses the names in its requests, so it could fill the log. After `LINES_MAX` different events, others are
only counted until the next line with the event "omitted". One user can cause `CLIENT_LINES_MAX` of them, from all its
addresses together.

The newest lines are also stored in Redis, for the console (engine/audit/stored_audit.py).
"""

from __future__ import annotations

import asyncio
import enum
import logging
import time
from collections import Counter
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.base.errors import KafkaError
from redbroker.engine.audit.stored_audit import VALUE_CHARACTERS_MAX, Line, Part, StoredAudit
from redbroker.metrics import Text, labelled
from redbroker.security.changes import described

if TYPE_CHECKING:
    from collections.abc import Iterable

    from redbroker.broker.session import Session
    from redbroker.engine import Engine


log = logging.getLogger("redbroker.audit")

FOLD_S = 10.0
LINES_MAX = 1_000
CLIENT_LINES_MAX = 100
EPOCH = datetime(1970, 1, 1)
TIME_DIGITS = 13
"""Of a time in ms, until the year 2286."""
VALUES = {"offsets", "before", "set", "unset", "partitions", "error"}
"""The fields of changes that name no resource."""
OF_WORKERS = {"timestamp", "logger", "event", "principal", "host", "listener", "count"}
"""The fields that a worker knows itself."""
OF_SECURITY = {"user", "acl", "quota", "field"}
"""Each change of users, ACLs or quotas has one of these fields."""


class Event(enum.StrEnum):
    """What happened. The metric `redbroker_audit_events_total` counts each event."""

    ALLOWED = "allowed"
    DENIED = "denied"
    LOGIN_FAILED = "login_failed"
    CHANGED = "changed"


PARTS: dict[str, Part] = {Event.ALLOWED: Part.ALLOWED, Event.LOGIN_FAILED: Part.LOGINS}


class Audit:
    """The audit log of one worker or console. If `allowed` is True, it also contains the requests that were allowed."""

    def __init__(self, stored: StoredAudit | None = None, *, allowed: bool = False) -> None:
        log.setLevel(log.level or logging.INFO)  # the setting log_level does not hide these lines
        self._stored = stored
        self.allowed = allowed
        self.counts = dict.fromkeys(Event, 0)
        self._repeated: dict[tuple[tuple[str, str], ...], tuple[int, dict[str, str]]] = {}  # since the last flush
        self._lines, self._lines_of = 0, Counter[str]()  # without changes; by `Session.holder`
        self._changes_of = Counter[str]()
        self._omitted = 0
        self._timer: asyncio.TimerHandle | None = None

    def record(self, event: Event, session: Session, **details: str) -> None:
        """Write an event of a client, or count it if it is a repetition. `details` become fields of the line.

        Never pass a password or a token.
        """
        if self.omits(event, session):
            return
        self.counts[event] += 1
        who = {"principal": session.principal, "host": session.host, "listener": session.listener}
        fields = {"event": event} | who | shortened(details)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(FOLD_S, self.flush)
        if event is Event.CHANGED:
            self._changes_of[session.holder] += 1
            few = self._changes_of[session.holder] <= CLIENT_LINES_MAX or VALUES.isdisjoint(details)
            if few and "error" not in details:
                self._write(fields, 1)
                return
        key = tuple(item for item in fields.items() if event is not Event.CHANGED or item[0] not in VALUES)
        if key in self._repeated:
            self._repeated[key] = self._repeated[key][0] + 1, fields
            return
        self._write(fields, 1)
        self._repeated[key] = 0, fields
        if event is not Event.CHANGED:
            self._lines += 1
            self._lines_of[session.holder] += 1

    async def store(self) -> None:
        """Store the lines for the console, if they have a place, until this is cancelled. Then store the last ones."""
        if self._stored is None:
            return
        try:
            await self._stored.run()
        finally:
            self.flush()
            await self._stored.finish()

    async def log_commands(self, engine: Engine) -> None:
        """Write what commands and apps have changed, as soon as this worker or another one can. Never returns."""
        while True:
            try:
                while changes := await engine.security.take_changes():
                    await self._write_taken(map(line_of_command, changes), Part.SECURITY)
                while notes := await engine.changes.take():
                    await self._write_taken(map(line_of_note, notes), Part.COMMANDS)
            except KafkaError:
                await asyncio.sleep(FOLD_S)
            else:
                await engine.changes.wait()

    async def _write_taken(self, lines: Iterable[Line], part: Part) -> None:
        """Write lines, and store them now: the next `take` removes their notes."""
        for line in lines:
            self.counts[Event.CHANGED] += 1
            self._write_line(line, part)
        if self._stored is not None:
            await self._stored.send()

    def _write(self, fields: dict[str, str], count: int) -> None:
        self._write_line(Line(time_of(""), count, fields), part_of(fields))

    def _write_line(self, line: Line, part: Part) -> None:
        """Write one line. JSON escapes control characters, so no name can begin a new line."""
        timestamp = (EPOCH + timedelta(milliseconds=line.time_ms)).isoformat(timespec="milliseconds") + "Z"
        written = {"timestamp": timestamp, "logger": log.name, **line.fields, "count": line.repeats}
        log.info("%s", orjson.dumps(written).decode())
        if self._stored is not None:
            self._stored.add(part, line)

    def omits(self, event: Event, session: Session) -> bool:
        """Return True if this client has caused too many events, and count this one.

        One request may cause 100,000 of them. Ask this before you collect the details.
        """
        few = self._lines < LINES_MAX and self._lines_of[session.holder] < CLIENT_LINES_MAX
        if few or event is Event.CHANGED:
            return False
        self.counts[event] += 1
        self._omitted += 1
        return True

    def flush(self) -> None:
        """Write how often the events were repeated."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        for count, fields in self._repeated.values():
            if count:
                self._write(fields, count)
        if self._omitted:
            self._write({"event": "omitted"}, self._omitted)
        self._repeated.clear()
        self._lines_of.clear()
        self._changes_of.clear()
        self._lines = 0
        self._omitted = 0

    def write_metrics(self, text: Text) -> None:
        """Append the metrics."""
        samples = [(labelled(event=event), count) for event, count in self.counts.items()]
        text.counter("redbroker_audit_events_total", "Events in the audit log, with repetitions.", samples)


def shortened(details: dict[str, str]) -> dict[str, str]:
    """Return the details of an event without the end of very long ones."""
    return {name: value[:VALUE_CHARACTERS_MAX] for name, value in details.items()}


def part_of(fields: dict[str, str]) -> Part:
    """Return where the event of a client is stored."""
    if fields["event"] != Event.CHANGED:
        return PARTS.get(fields["event"], Part.DENIED)
    if not OF_SECURITY.isdisjoint(fields):
        return Part.SECURITY
    return Part.OFFSETS if fields.get("change") == "move offsets" and fields.get("api") != "console" else Part.CLIENTS


def line_of_note(note: bytes) -> Line:
    """Return what a command or an app has noted. It cannot pretend to be a client: only workers name `principal`."""
    time_ms, _, text = note.partition(b" ")
    try:
        details = {str(name): str(value) for name, value in orjson.loads(text).items() if name not in OF_WORKERS}
    except (ValueError, AttributeError, RecursionError):
        details = {"change": "unreadable", "note": note.decode(errors="replace")}
    return Line(time_of(time_ms.decode(errors="replace")), 1, {"event": Event.CHANGED, **shortened(details)})


def line_of_command(change: list[Any]) -> Line:
    """Return how a command has changed users, ACLs or quotas; see `Security.take_changes`."""
    author, table, field, value, time_ms, *_ = *change, "", "", ""  # older versions have less, newer ones may add more
    if isinstance(table, int):  # `field` is the time
        details = {"change": "other fields, which are omitted"}
        count = table
        time_ms = field
    else:
        details = described(table, field, value)
        count = 1
    fields = {"event": Event.CHANGED, "author": author, "api": "command", **shortened(details)}
    return Line(time_of(time_ms), count, fields)


def time_of(noted: str) -> int:
    """Return the time of a note in ms, or the present one if it has none."""
    return int(noted) if len(noted) == TIME_DIGITS and noted.isdecimal() else time.time_ns() // 1_000_000
