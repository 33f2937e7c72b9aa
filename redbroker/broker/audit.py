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
"""

from __future__ import annotations

import asyncio
import enum
import logging
from collections import Counter
from datetime import UTC, datetime
from typing import TYPE_CHECKING

import orjson

from redbroker.errors import KafkaError
from redbroker.metrics import Text, labelled
from redbroker.security.changes import described

if TYPE_CHECKING:
    from redbroker.broker.session import Session
    from redbroker.engine import Engine

__all__ = ["Audit", "Event"]

log = logging.getLogger("redbroker.audit")
log.setLevel(logging.INFO)  # the setting log_level does not hide these lines

FOLD_S = 10.0
LINES_MAX = 1_000
CLIENT_LINES_MAX = 100
VALUE_CHARACTERS_MAX = 500
TIME_DIGITS = 13
"""Of a time in ms, until the year 2286."""
VALUES = {"offsets", "before", "set", "unset", "partitions", "error"}
"""The fields of changes that name no resource."""
OF_WORKERS = {"timestamp", "logger", "event", "principal", "host", "listener", "count"}
"""The fields that a worker knows itself."""


class Event(enum.StrEnum):
    """What happened. The metric `redbroker_audit_events_total` counts each event."""

    ALLOWED = "allowed"
    DENIED = "denied"
    LOGIN_FAILED = "login_failed"
    CHANGED = "changed"


class Audit:
    """The audit log of one worker. If `allowed` is True, it also contains the requests that were allowed."""

    def __init__(self, *, allowed: bool = False) -> None:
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
                write(fields, 1)
                return
        key = tuple(item for item in fields.items() if event is not Event.CHANGED or item[0] not in VALUES)
        if key in self._repeated:
            self._repeated[key] = self._repeated[key][0] + 1, fields
            return
        write(fields, 1)
        self._repeated[key] = 0, fields
        if event is not Event.CHANGED:
            self._lines += 1
            self._lines_of[session.holder] += 1

    async def log_commands(self, engine: Engine) -> None:
        """Write what commands and apps have changed, as soon as this worker or another one can. Never returns."""
        while True:
            try:
                while changes := await engine.security.take_changes():
                    for author, table, *more in changes:
                        self._write_command(author, table, *more[:4])  # a newer version may add more
                while notes := await engine.changes.take():
                    for note in notes:
                        self._write_note(note)
            except KafkaError:
                await asyncio.sleep(FOLD_S)
            else:
                await engine.changes.wait()

    def _write_note(self, note: bytes) -> None:
        """Write what a command or an app has noted. It cannot pretend to be a client: only workers name `principal`."""
        self.counts[Event.CHANGED] += 1
        time_ms, _, text = note.partition(b" ")
        try:
            details = {str(name): str(value) for name, value in orjson.loads(text).items() if name not in OF_WORKERS}
        except (ValueError, AttributeError, RecursionError):
            details = {"change": "unreadable", "note": note.decode(errors="replace")}
        write({"event": Event.CHANGED, **shortened(details)}, 1, time_ms.decode(errors="replace"))

    def _write_command(
        self, author: str, table: str | int, field: str = "", value: str | None = None, time_ms: str = ""
    ) -> None:
        self.counts[Event.CHANGED] += 1
        if isinstance(table, int):  # `field` is the time
            details, count, time_ms = {"change": "other fields, which are omitted"}, table, field
        else:
            details, count = described(table, field, value), 1
        write({"event": Event.CHANGED, "author": author, "api": "command", **shortened(details)}, count, time_ms)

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
                write(fields, count)
        if self._omitted:
            write({"event": "omitted"}, self._omitted)
        self._repeated.clear()
        self._lines_of.clear()
        self._changes_of.clear()
        self._lines = self._omitted = 0

    def write_metrics(self, text: Text) -> None:
        """Append the metrics."""
        samples = [(labelled(event=event), count) for event, count in self.counts.items()]
        text.counter("redbroker_audit_events_total", "Events in the audit log, with repetitions.", samples)


def shortened(details: dict[str, str]) -> dict[str, str]:
    """Return the details of an event without the end of very long ones."""
    return {name: value[:VALUE_CHARACTERS_MAX] for name, value in details.items()}


def write(fields: dict[str, str], count: int, time_ms: str = "") -> None:
    """Write one line. JSON escapes control characters, so no name can begin a new line.

    `time_ms` is when it happened, if that was not now.
    """
    known = len(time_ms) == TIME_DIGITS and time_ms.isdecimal()
    time = datetime.fromtimestamp(int(time_ms) / 1_000, UTC) if known else datetime.now(UTC)
    timestamp = time.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    line = {"timestamp": timestamp, "logger": log.name, **fields, "count": count}
    log.info("%s", orjson.dumps(line).decode())
