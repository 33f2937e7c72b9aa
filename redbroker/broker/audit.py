"""The audit log: who was rejected, who failed to log in, and who changed what. One JSON object per line.

    {"timestamp": "2026-01-05T09:30:00.125Z", "logger": "redbroker.audit", "event": "denied", "principal": "User:alice",
     "host": "10.0.0.7", "listener": "external", "api": "Produce", "operation": "Write", "resource": "Topic:orders",
     "rule": "no ACL allows it", "count": 1}

Clients repeat requests that fail. Therefore, the first of several equal events is written at once, and the others are
counted: another line with their number follows after `FOLD_S`.

Each change has a line. But a client can change some things thousands of times per second, for example offsets. So after
`CLIENT_LINES_MAX` changes of one user, those that differ only in `VALUE_FIELDS` are counted together, too. Their
second line has the last values. Changes with an error always are, because clients repeat them.

Commands and apps need no worker. One of the workers writes their changes later, with the time of the change, and with
`author` instead of the client.

A client chooses the names in its requests, so it could fill the log. After `LINES_MAX` different events, others are
only counted until the next line with the event "omitted". One user can cause `CLIENT_LINES_MAX` of them, from all its
addresses together.

The newest lines are also stored in Redis, for the console (engine/audit/stored_audit.py).
"""

import asyncio
import enum
import logging
import time
from collections import Counter
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any

import orjson

from redbroker.base.errors import KafkaError
from redbroker.base.periodic import keep_running
from redbroker.engine.audit.stored_audit import VALUE_CHARACTERS_MAX, Line, Part, StoredAudit
from redbroker.metrics import Text, format_labels
from redbroker.security.changes import describe_change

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
"""The length of a Unix time in ms, until the year 2286."""
VALUE_FIELDS = {"offsets", "before", "set", "unset", "partitions", "job", "error"}
"""The fields of changes that name no resource."""
WORKER_FIELDS = {"timestamp", "logger", "event", "principal", "host", "listener", "count"}
"""The fields that a worker knows itself."""
SECURITY_FIELDS = {"user", "acl", "quota", "field"}
"""Each change of users, ACLs or quotas has one of these fields."""


class Event(enum.StrEnum):
    """What happened. The metric `redbroker_audit_events_total` counts each event."""

    ALLOWED = "allowed"
    DENIED = "denied"
    LOGIN_FAILED = "login_failed"
    CHANGED = "changed"


PARTS_BY_EVENT: dict[str, Part] = {Event.ALLOWED: Part.ALLOWED, Event.LOGIN_FAILED: Part.LOGINS}
EventKey = tuple[tuple[str, str], ...]
"""The fields of an event that must be equal in its repetitions."""


class Audit:
    """The audit log of one worker or console. If `allowed` is True, it also contains the requests that were allowed."""

    def __init__(self, stored: StoredAudit | None = None, *, allowed: bool = False) -> None:
        log.setLevel(log.level or logging.INFO)  # the setting log_level does not hide these lines
        self._stored = stored
        self.logs_allowed = allowed
        self.counts = dict.fromkeys(Event, 0)
        self._flush_timer: asyncio.TimerHandle | None = None
        # All that follows is counted since the last flush. A user is a `Session.user_or_machine`.
        self._repetitions: dict[EventKey, tuple[int, dict[str, str]]] = {}  # their number, and the fields of the last
        self._line_count = 0  # without changes
        self._line_counts_by_user = Counter[str]()  # without changes
        self._change_counts_by_user = Counter[str]()
        self._omitted_count = 0

    def record(self, event: Event, session: Session, **details: str) -> None:
        """Write an event of a client to the audit log. `details` become fields of the line: never pass a secret.

        So that clients cannot flood the log, an event is only counted if an equal one was written since the last
        `flush`, or if the client has caused too many lines. The next `flush`, at most `FOLD_S` later, writes these
        counts. Changes have their own rules, in `_record_change`.
        """
        if self.omit_if_over_limit(event, session):
            return
        self.counts[event] += 1
        client_fields = {"principal": session.principal, "host": session.host, "listener": session.listener}
        fields = {"event": event} | client_fields | truncate_values(details)
        if self._flush_timer is None:
            self._flush_timer = asyncio.get_running_loop().call_later(FOLD_S, self.flush)
        if event is Event.CHANGED:
            self._record_change(session.user_or_machine, fields)
        elif self._write_unless_repeated(tuple(fields.items()), fields):
            self._line_count += 1
            self._line_counts_by_user[session.user_or_machine] += 1

    def _record_change(self, user: str, fields: dict[str, str]) -> None:
        """Write a change to the audit log, or only count it as a repetition, so that it cannot flood the log.

        Usually each change has a line. But if it failed, or the user has made over `CLIENT_LINES_MAX` changes since the
        last flush, repetitions are only counted. A repetition changes the same resource in the same way: it may differ
        only in `VALUE_FIELDS`, such as the new offsets.
        """
        self._change_counts_by_user[user] += 1
        is_over_limit = self._change_counts_by_user[user] > CLIENT_LINES_MAX
        has_value_fields = not VALUE_FIELDS.isdisjoint(fields)  # a change without any always gets its own line
        if "error" in fields or (is_over_limit and has_value_fields):
            key = tuple((name, value) for name, value in fields.items() if name not in VALUE_FIELDS)
            self._write_unless_repeated(key, fields)
        else:
            self._write_event(fields, count=1)

    def _write_unless_repeated(self, key: EventKey, fields: dict[str, str]) -> bool:
        """Write an event and return True, unless one with the same `key` was written since the last `flush`.

        In that case, only count it and return False. The next `flush` writes one line for all these repetitions, with
        their number and the fields of the last one.
        """
        if key in self._repetitions:
            count, _ = self._repetitions[key]
            self._repetitions[key] = count + 1, fields
            return False
        self._write_event(fields, count=1)
        self._repetitions[key] = 0, fields
        return True

    async def store(self) -> None:
        """Keep storing the lines in Redis for the console. When cancelled, store the last ones.

        Return at once if this audit log has no `StoredAudit`.
        """
        if self._stored is None:
            return
        try:
            await self._stored.run()
        finally:
            self.flush()
            await self._stored.finish()

    async def log_command_changes(self, engine: Engine) -> None:
        """Write the changes that CLI commands and apps have made to the audit log. Never returns.

        Commands and apps use Redis directly, so no worker sees their changes. They leave a note in Redis for each
        change instead. All workers run this loop, and each note is logged by the worker that takes it first.
        """

        async def log_and_wait() -> None:
            try:
                while changes := await engine.security.take_changes():
                    await self._write_command_changes(map(parse_security_change, changes), Part.SECURITY)
                while notes := await engine.changes.take():
                    await self._write_command_changes(map(parse_note, notes), Part.COMMANDS)
            except KafkaError:
                await asyncio.sleep(FOLD_S)
            else:
                await engine.changes.wait()

        await keep_running("The audit of commands", log_and_wait)

    async def _write_command_changes(self, lines: Iterable[Line], part: Part) -> None:
        """Log the changes of commands and apps, and send these lines to the stored audit log without delay.

        The lines were made from notes in Redis, which this worker deletes when it takes the next notes. So the lines
        must be stored before that, or a crash could lose them.
        """
        for line in lines:
            self.counts[Event.CHANGED] += 1
            self._write_line(line, part)
        if self._stored is not None:
            await self._stored.send()

    def _write_event(self, fields: dict[str, str], count: int) -> None:
        """Write a line with the present time for an event that has happened `count` times."""
        self._write_line(Line(_get_now_ms(), count, fields), choose_part(fields))

    def _write_line(self, line: Line, part: Part) -> None:
        """Log one line as JSON, and add it to this part of the stored audit log.

        JSON escapes control characters, so no name can begin a new line.
        """
        moment = EPOCH + timedelta(milliseconds=line.time_ms)
        timestamp = moment.isoformat(timespec="milliseconds") + "Z"
        entry = {"timestamp": timestamp, "logger": log.name, **line.fields, "count": line.repeats}
        log.info("%s", orjson.dumps(entry).decode())
        if self._stored is not None:
            self._stored.add(part, line)

    def omit_if_over_limit(self, event: Event, session: Session) -> bool:
        """Return True if an event must be left out of the log, and count it as omitted in that case.

        An event is left out if its user, or all users together, have caused too many lines since the last `flush`.
        Changes are never left out. One request may cause 100,000 events, so call this before you collect their details.
        """
        has_room = (
            self._line_count < LINES_MAX and self._line_counts_by_user[session.user_or_machine] < CLIENT_LINES_MAX
        )
        if has_room or event is Event.CHANGED:
            return False
        self.counts[event] += 1
        self._omitted_count += 1
        return True

    def flush(self) -> None:
        """Write how often events were repeated or omitted since the last flush, and begin to count anew."""
        if self._flush_timer is not None:
            self._flush_timer.cancel()
            self._flush_timer = None
        for count, fields in self._repetitions.values():
            if count:
                self._write_event(fields, count)
        if self._omitted_count:
            self._write_event({"event": "omitted"}, self._omitted_count)
        self._repetitions.clear()
        self._line_counts_by_user.clear()
        self._change_counts_by_user.clear()
        self._line_count = 0
        self._omitted_count = 0

    def write_metrics(self, text: Text) -> None:
        """Append the number of events of each type to `text`."""
        samples = [(format_labels(event=event), count) for event, count in self.counts.items()]
        text.counter("redbroker_audit_events_total", "Events in the audit log, with repetitions.", samples)


def truncate_values(details: dict[str, str]) -> dict[str, str]:
    """Return the details of an event, with each value cut to `VALUE_CHARACTERS_MAX`."""
    return {name: value[:VALUE_CHARACTERS_MAX] for name, value in details.items()}


def choose_part(fields: dict[str, str]) -> Part:
    """Return in which part of the stored audit log the event of a client belongs, by the fields of its line.

    Changes of users, ACLs and quotas have their own part, and so do offsets that were not moved in the console.
    """
    if fields["event"] != Event.CHANGED:
        return PARTS_BY_EVENT.get(fields["event"], Part.DENIED)
    if not SECURITY_FIELDS.isdisjoint(fields):
        return Part.SECURITY
    if fields.get("change") == "move offsets" and fields.get("api") != "console":
        return Part.OFFSETS
    return Part.CLIENTS


def parse_note(note: bytes) -> Line:
    """Return the audit line for a change that a command or an app has noted in Redis as `<time in ms> <JSON>`.

    Fields that only workers may set, such as `principal`, are dropped. So a note cannot pretend to be a client.
    """
    noted_time, _, encoded_details = note.partition(b" ")
    try:
        noted_details = orjson.loads(encoded_details)
        details = {str(name): str(value) for name, value in noted_details.items() if name not in WORKER_FIELDS}
    except ValueError, AttributeError, RecursionError:
        details = {"change": "unreadable", "note": note.decode(errors="replace")}
    time_ms = _parse_time_ms(noted_time.decode(errors="replace"))
    return Line(time_ms, repeats=1, fields={"event": Event.CHANGED, **truncate_values(details)})


def parse_security_change(change: list[Any]) -> Line:
    """Return the audit line for a command's change of users, ACLs or quotas, from `Security.take_changes`.

    `change` is `[author, table, field, value, time]`. If the command has changed more fields than it has noted, an
    entry `[author, number of omitted fields, time]` stands for the rest.
    """
    padded_change: list[Any] = [*change, "", "", ""]  # a stored note can lack its last items, or have more
    author, table, field, value, noted_time = padded_change[:5]
    is_count_of_omitted_fields = isinstance(table, int)
    if is_count_of_omitted_fields:
        count = int(table)
        noted_time = field
        details = {"change": "other fields, which are omitted"}
    else:
        count = 1
        details = describe_change(table, field, value)
    fields = {"event": Event.CHANGED, "author": author, "api": "command", **truncate_values(details)}
    return Line(_parse_time_ms(noted_time), count, fields)


def _parse_time_ms(noted_time: str) -> int:
    """Return the Unix time of a note in ms, or the present time if it has no valid one."""
    if len(noted_time) == TIME_DIGITS and noted_time.isdecimal():
        return int(noted_time)
    return _get_now_ms()


def _get_now_ms() -> int:
    return time.time_ns() // 1_000_000
