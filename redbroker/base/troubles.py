"""The work of a process that keeps failing, has stopped, or is skipped. Each connection has one `Troubles`.

    key = TroubleKey(Owner(group, topic), "read limit", partition)
    troubles.note(key, "stopped", Line(log, logging.WARNING, "%s waits: %s", name, reason), reason=…, remedy=…)
    troubles.end(key, Line(log, logging.INFO, "%s continues.", name))

Both calls only log and change memory. The next report of the process takes the troubles to the list of problems: see
`engine/reports/service_reporter.py` and `admin/reports/problems/troubles.py`.
"""

import math
import time
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from typing import Any, Literal, NamedTuple, Protocol

from redbroker.base.error_text import hide_secrets
from redbroker.base.folded_log import REMINDER_S

LASTING_S = 20.0
"""Work that fails or has stopped is listed when that has lasted for so long. Skipped work is listed at once."""
SKIPPED_S = 600.0
"""For so long after the last one, dropped records or jobs stay on the list."""
TROUBLES_MAX = 1_000
EXPIRED = "expired"
"""The cause of work that is dropped as the program has planned. It is listed, but needs no person."""
HELD_TASK = "held task"
"""The cause of a task of a stream application that waits until its failed work succeeds."""
LONG_CALL = "long_call"
"""The cause of a call that may hang, or may only be slow. It is listed, but needs no person."""
OLD_TABLES = "old tables"
"""The cause of protection that is missing until a database is migrated. The work itself goes on."""
RESTORED = "restored"
"""The cause of records that run again, because their database has gone back. It is listed, but needs no person."""
LOST_JOBS = "lost jobs"
"""The cause of finished jobs whose changes their database may lack, because it has gone back."""
NEW_CLUSTER = "new cluster"
"""The cause of an outbox that sends nothing, because its Redis has another cluster id. That is critical."""
FAILED_EVENTS = "failed events"
"""The cause of events that an outbox cannot send. Its reason can quote an event of any topic."""
RESENT = "resent"
"""The cause of events that an outbox sends again, because Redis has lost them. It is listed, but needs no person."""
OLDER_LOSS = "older loss"
"""The cause of events that Redis may have lost, and that their outbox keeps no more."""
FAILED_REQUESTS = "failed requests"
LATE_REPLIES = "late replies"
UNREADABLE_REPLIES = "unreadable replies"
"""The causes of requests whose function has raised, that have timed out, and whose reply has another type."""
RETRIES = "retries"
"""The cause of work that has failed often, and waits in Redis for its next attempt."""

State = Literal["stopped", "failing", "skipped"]
"""The worst comes first.

stopped   the work is not tried, or does not return
failing   it is tried again and again
skipped   it is dropped
"""


class Owner(NamedTuple):
    """Whose work it is: that of a group, queue or stream application in a topic, or else that of the outbox.

    A group without a topic means all its topics. Without a group and `is_outbox`, it is what the process sends.
    """

    group: str = ""
    topic: str = ""
    is_outbox: bool = False


class TroubleKey(NamedTuple):
    """Identifies a trouble. `cause` is a constant of a few words, and becomes part of the id of the problem.

    Troubles that differ only in their `part`, such as a partition, are logged separately and listed as one.
    """

    owner: Owner
    cause: str
    part: Hashable = None


class Trouble(NamedTuple):
    """A trouble as a process reports it.

    function      the user's function whose work it is, if it is only one
    ends_in_s     when it ends by itself, or 0. Until then it also outlasts its process
    reason_age_s  how long ago its reason was noted. None if a process of 0.12.0 has reported it
    """

    owner: Owner
    cause: str
    state: State
    reason: str
    remedy: str
    age_s: float
    amount: int
    function: str = ""
    ends_in_s: float = 0.0
    reason_age_s: float | None = None


class Log(Protocol):
    """A logger, or what stands for one."""

    @property
    def log(self) -> Callable[..., None]: ...


class Line:
    """A log line that is only written if it is due. `options` are those of `Logger.log`, such as `exc_info`."""

    def __init__(
        self,
        log: Log,
        level: int,
        message: str,
        *arguments: object,
        **options: Any,
    ) -> None:
        self._log = log
        self._level = level
        self._message = message
        self._arguments = arguments
        self._options = options

    def write(self, omitted_count: int = 0) -> None:
        """Log the line, with the number of those that were left out before it."""
        message = self._message
        if omitted_count:
            message += f" (and {omitted_count} more like this)"
        self._log.log(self._level, message, *self._arguments, **self._options)


@dataclass(slots=True)
class _Entry:
    """A trouble that has not ended. Its times are on the clock of its `Troubles`."""

    since_s: float
    state: State
    reason: str = ""
    noted_s: float = 0.0
    remedy: str = ""
    function: str = ""
    count: int = 0
    ends_s: float = math.inf
    logged_s: float | None = None
    omitted_count: int = 0


class Troubles:
    """The troubles of the clients of one connection."""

    def __init__(self, now_s: Callable[[], float] | None = None) -> None:
        self._now_s = now_s or time.monotonic
        self._entries: dict[TroubleKey, _Entry] = {}

    def note(
        self,
        key: TroubleKey,
        state: State,
        line: Line | None,
        *,
        reason: str,
        remedy: str,
        function: str = "",
        count: int | None = None,
        reminder: Line | None = None,
        remind_s: float = REMINDER_S,
        quiet_s: float = 0.0,
        waited_s: float = 0.0,
        ends_in_s: float = math.inf,
        is_replay: bool = False,
    ) -> None:
        """Begin a trouble, or note that it goes on. Log `line` at first, and then at most every `remind_s`.

        line       None if the caller's line is not due, or is written elsewhere
        reason     what happens, as a clause. All who may describe its owner see its first line, without secrets
        remedy     what to do, in whole sentences
        count      how many records or jobs it concerns. By default, each call adds one, and reminders say so
        reminder   takes the place of `line` after the first time
        quiet_s    nothing is logged until the trouble has lasted for so long
        waited_s   for how long it has lasted already
        ends_in_s  it ends by itself after this time, unless it is noted again
        is_replay  each call is about the same record in memory. So for an erasure, `reason` is as old as the trouble
        """
        now_s = self._now_s()
        entry = self._find(key)
        if entry is None:
            if len(self._entries) >= TROUBLES_MAX:
                self._drop_one()
            ended = self._entries.pop(key, None)
            entry = _Entry(now_s, state, logged_s=None if ended is None else ended.logged_s)
            self._entries[key] = entry
        entry.since_s = min(entry.since_s, now_s - waited_s)
        entry.state = state
        entry.reason = reason
        entry.noted_s = entry.since_s if is_replay else now_s
        entry.remedy = remedy
        entry.function = function
        entry.count = entry.count + 1 if count is None else count
        entry.ends_s = now_s + ends_in_s
        if line is None or now_s - entry.since_s < quiet_s:
            return
        if entry.logged_s is None:
            line.write()
        elif now_s - entry.logged_s < remind_s:
            entry.omitted_count += 1
            return
        elif reminder is not None:
            reminder.write()
        else:
            line.write(entry.omitted_count if count is None else 0)
        entry.logged_s = now_s
        entry.omitted_count = 0

    def end(self, key: TroubleKey, line: Line | None = None, *, may_return: bool = False) -> None:
        """End a trouble, if there is one. Log `line` if its beginning was logged.

        may_return  it can come and go quickly, so a new beginning is logged only when a reminder would be due
        """
        entry = self._entries.pop(key, None)
        if entry is not None and may_return:
            entry.ends_s = -math.inf
            self._entries[key] = entry
        if entry is not None and entry.logged_s is not None and line is not None:
            line.write()

    def end_all(self, is_over: Callable[[TroubleKey], bool]) -> None:
        """End these troubles in silence, as when their runner stops. Those that end by themselves stay until then."""
        for key, entry in list(self._entries.items()):
            if entry.ends_s == math.inf and is_over(key):
                self.end(key)

    def measure_s(self, key: TroubleKey) -> float:
        """Return for how long a trouble has lasted, or 0 if there is none."""
        entry = self._find(key)
        return 0.0 if entry is None else self._now_s() - entry.since_s

    def list_keys(self, owner: Owner, cause: str) -> list[TroubleKey]:
        """Return the keys of all parts of a trouble, in the order in which they have begun."""
        return [key for key in self._entries.copy() if (key.owner, key.cause) == (owner, cause) and self._find(key)]

    def list_lasting(self) -> list[Trouble]:
        """Return what belongs on the list of problems, the oldest first. The parts of a trouble become one row."""
        now_s = self._now_s()
        rows: dict[Hashable, Trouble] = {}
        for key, entry in sorted(self._entries.copy().items(), key=lambda item: item[1].since_s):
            age_s = now_s - entry.since_s
            if entry.ends_s <= now_s or (age_s < LASTING_S and entry.state != "skipped"):
                continue
            ends_in_s = 0.0 if entry.ends_s == math.inf else round(entry.ends_s - now_s, 1)
            identity = (key.owner, key.cause, entry.state, entry.function)
            if oldest := rows.get(identity):
                amount = oldest.amount + entry.count
                rows[identity] = oldest._replace(amount=amount, ends_in_s=max(oldest.ends_in_s, ends_in_s))
                continue
            rows[identity] = Trouble(
                owner=key.owner,
                cause=key.cause,
                state=entry.state,
                reason=hide_secrets(entry.reason),
                remedy=entry.remedy,
                age_s=round(age_s, 1),
                amount=entry.count,
                function=entry.function,
                ends_in_s=ends_in_s,
                reason_age_s=round(now_s - entry.noted_s, 3),
            )
        return list(rows.values())

    def _drop_one(self) -> None:
        """Drop the oldest trouble that ends by itself, because each job can have one. Or else drop the oldest."""
        passing_keys = (key for key, entry in self._entries.items() if entry.ends_s != math.inf)
        self.end(next(passing_keys, None) or next(iter(self._entries)))

    def _find(self, key: TroubleKey) -> _Entry | None:
        """Return the entry of a trouble, unless it has ended by itself."""
        entry = self._entries.get(key)
        return entry if entry is not None and entry.ends_s > self._now_s() else None
