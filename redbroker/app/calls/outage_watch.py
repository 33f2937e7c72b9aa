"""Decides whether a failed call of a subscription or queue uses an attempt, and logs and reports the outages.

    call = watch.begin_call(function)
    it succeeds:                 watch.note_success(function, key, call)
    it fails:                    outcome = await watch.judge(function, key, call, error, retry)
    its key has no work left:    watch.forget(key)

`Probes` answers for what can be asked, and `FaultRule` for the errors in `Retry.outage_on`. The caller keeps the work
that waits, and tries some of it after each `compute_delay_s`.
"""

import logging
from collections import Counter, defaultdict
from collections.abc import Callable, Hashable, Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.fault_rule import EARLY_CALL, Call, FaultRule
from redbroker.app.calls.outage_hint import format_outage_hint
from redbroker.app.calls.probes import Finding, Probes
from redbroker.base.error_text import format_error, format_error_location
from redbroker.base.troubles import Line, Owner, TroubleKey, Troubles
from redbroker.engine.reports.outage_reports import ReportedOutage

if TYPE_CHECKING:
    from redbroker.app.retries import Retry
    from redbroker.client.clock import Clock

log = logging.getLogger(__name__)

DELAYS_S = (0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 4.0)
FAILURES_IN_A_ROW_MAX = 100
"""After so many, work that was never tried waits, too, so that a dead server gets few calls."""
INTERRUPTIONS_MAX = 2
"""So often in a row may work lose its connection to a database that serves, before that uses an attempt."""
QUIET_S = 1.0
"""Without a failed probe, a shorter wait is not logged: it is a hiccup, or the fault of one key."""
REMINDER_S = 60.0
REASON_LENGTH_MAX = 300
PROBED = object()
"""Takes the place of the function in an outage of something that `Probes` asks."""


class FailureOutcome(Enum):
    """What becomes of work whose call has failed."""

    COUNTS = auto()
    """It has used an attempt."""
    AWAY = auto()
    """It runs again after a delay, when `OutageWatch.can_serve` returns True."""
    SUSPECT = auto()
    """It runs again as a probe, or when `on_due` or `list_accused` names its key."""


def compute_delay_s(round_count: int) -> float:
    """Return the delay before the next round of probes, after so many rounds without a success."""
    return DELAYS_S[min(round_count, len(DELAYS_S) - 1)]


def format_reason(error: BaseException) -> str:
    """Return one line that says why work waits."""
    first_line = format_error(error).splitlines()[0]  # SQLAlchemy adds the statement and its arguments
    return first_line[:REASON_LENGTH_MAX] + format_error_location(error)


@dataclass(slots=True)
class Outage:
    """`since_ms` is on the wall clock, and the other times are on the monotonic one."""

    since_ms: int
    since_s: float
    reason: str = ""
    functions: dict[Hashable, None] = field(default_factory=dict)
    """Those whose calls have failed, in their order."""
    is_disproved: bool = False
    """Whether most calls have succeeded since a key last began to wait. A few prove nothing: see `FaultRule`."""


class OutageWatch:
    """The outages of one subscription or queue. `name` begins its log lines, as in "Queue mails".

    A `function` is any hashable that stands for one of the user's functions, and a `key` one for work that waits
    together.

    on_change  called when an outage begins or ends
    on_due     called with suspects that should run again now, because other work has succeeded
    owner      whose work it is in `troubles`
    """

    def __init__(
        self,
        name: str,
        clock: Clock,
        probes: Probes,
        *,
        on_change: Callable[[], object],
        on_due: Callable[[list[Hashable]], object],
        troubles: Troubles,
        owner: Owner,
    ) -> None:
        self._name = name
        self._troubles = troubles
        self._owner = owner
        self._clock = clock
        self._probes = probes
        self._on_change = on_change
        self._on_due = on_due
        self._rules: defaultdict[Hashable, FaultRule] = defaultdict(FaultRule)
        self._outages: dict[Hashable, Outage] = {}  # by function, or `PROBED`
        self._waiting_keys: defaultdict[Hashable, set[Hashable]] = defaultdict(set)  # for each outage
        self._interruptions = Counter[Hashable]()  # lost connections in a row, while the database serves
        self.failed_keys: dict[Hashable, Hashable] = {}
        """The keys that `forget` must be called for, each with its function, or `PROBED`."""
        self.count = 0
        """How many outages have begun."""

    def begin_call(self, function: Hashable) -> Call:
        """Note that a call of a function begins. Pass the result to `note_success` or `judge`."""
        return self._rules[function].begin_call() if self.failed_keys else EARLY_CALL

    def note_success(self, function: Hashable, key: Hashable, call: Call) -> None:
        """Note that a call has done work of `key`, and pass the failed keys that should now run again to `on_due`.

        An outage ends only if this key has waited for it: its function's, or that of Redis or a database (`PROBED`).
        Leave out the calls that an inbox has skipped.
        """
        if call is EARLY_CALL:  # it began while no key had failed, so it proves nothing
            return
        due_keys = self._rules[function].succeed(key, call)
        if key in self._waiting_keys[function]:
            self._end_outage(function, "the outage has ended after %.1f s.")
        elif outage := self._outages.get(function):  # it goes on: other work may need another server, or none
            outage.is_disproved |= bool(due_keys)  # operators then see that other calls succeed
        if key in self._waiting_keys[PROBED]:
            self._end_outage(PROBED, "the outage has ended after %.1f s.")
        self.forget(key)
        if due_keys:
            self._on_due(due_keys)

    async def judge(
        self,
        function: Hashable,
        key: Hashable,
        call: Call,
        error: BaseException,
        retry: Retry,
        *,
        was_at_fault: bool = False,
        uses_database: bool = False,
        work: Hashable = None,
    ) -> FailureOutcome:
        """Return whether work whose call has failed uses an attempt (`COUNTS`), or waits for an outage to end.

        was_at_fault   whether `is_at_fault` was true after an earlier attempt of this work
        uses_database  whether each call needs the database of an inbox
        work           takes the place of `key` for `AWAY`, if calls of one key can lose their connections together
        """
        work = key if work is None else work
        finding = await self._probes.examine(error, uses_database=uses_database)
        if finding is Finding.AWAY:  # Redis or a database cannot serve. `PROBED` stands for that outage
            self._set_wait_cause(work, PROBED)
            self._interruptions.pop(work, None)
            self._start_waiting(PROBED, work, error)
            self._outages[PROBED].functions[function] = None
            return FailureOutcome.AWAY
        # No probe can confirm such an outage. `fail` decides from other calls whether the key itself is at fault.
        if finding is Finding.OVER_LIMIT or retry._lists_as_outage(error):
            self._set_wait_cause(key, function)
            if self._rules[function].fail(key, call, was_at_fault=was_at_fault):
                self._stop_waiting(function, key)
                return FailureOutcome.COUNTS
            self._start_waiting(function, key, error)
            self._outages[function].functions[function] = None
            return FailureOutcome.SUSPECT
        # The connection was lost, but the database serves. Only a few repeats are free: the work may be the cause.
        if finding is Finding.INTERRUPTED and self._interruptions[work] < INTERRUPTIONS_MAX:
            self._set_wait_cause(work, PROBED)
            self._interruptions[work] += 1
            return FailureOutcome.AWAY
        self.forget(key)
        return FailureOutcome.COUNTS

    async def may_be_outage(self, error: BaseException, retry: Retry, *, uses_database: bool) -> bool:
        """Return whether `judge` could let work wait for this error. It is for a call with the work of several keys."""
        if retry._lists_as_outage(error):
            return True
        return await self._probes.examine(error, uses_database=uses_database) is not Finding.UNRELATED

    def note_busy(self, key: Hashable) -> None:
        """Note that more work of a key waits than that which has failed."""
        if key in self.failed_keys:
            self._rules[self.failed_keys[key]].note_busy(key)

    def note_absent(self, key: Hashable) -> None:
        """Note that the work of a key does not wait here now. What speaks against the key is kept."""
        if key in self.failed_keys:
            function = self.failed_keys[key]
            self._rules[function].note_absent(key)
            self._stop_waiting(function, key)

    def is_answered(self, key: Hashable) -> bool:
        """Return whether `on_due` has named a suspect since its last failure."""
        return self._rules[self.failed_keys[key]].is_answered(key)

    def is_cleared(self, key: Hashable) -> bool:
        """Return whether a suspect is due because an outage has ended."""
        return self._rules[self.failed_keys[key]].is_cleared(key)

    def is_at_fault(self, key: Hashable) -> bool:
        """Return whether the last failure of a key has counted, although its error is one of an outage."""
        function = self.failed_keys.get(key, PROBED)
        return function is not PROBED and key not in self._waiting_keys[function]

    async def can_serve(self) -> bool:
        """Return whether the work whose outcome was `AWAY` can run again."""
        if await self._probes.can_serve():
            return True
        self._report_outage(PROBED)
        return False

    def is_accused(self, function: Hashable, key: Hashable) -> bool:
        """Return whether the next failure of a key would count."""
        return key in self.failed_keys and self._rules[function].is_accused(key)

    def list_accused(self) -> list[Hashable]:
        """Return the keys whose next failure would count. Each round of probes should try them."""
        return [key for rule in self._rules.values() for key in rule.list_accused()]

    def forget(self, key: Hashable) -> None:
        """Drop what is known of a key whose work is done, or is left to another process."""
        if key in self.failed_keys:
            function = self.failed_keys.pop(key)
            self._interruptions.pop(key, None)
            self._rules[function].forget(key)
            self._stop_waiting(function, key)

    def format_hint(self, error: BaseException, retry: Retry | None) -> str:
        """Return how work could have waited for this error, or "" if that needs no option or would not help."""
        return "" if self._probes.concerns(error) else format_outage_hint(error, retry)

    def health(self, *functions: Hashable) -> dict[str, Any] | None:
        """Return `since_ms`, `seconds` and `reason` of the oldest outage, or the oldest of `functions`, or None."""
        for function, outage in self._outages.items():
            if not functions or function in functions:
                seconds = round(self._clock.now_s() - outage.since_s, 1)
                return {"since_ms": outage.since_ms, "seconds": seconds, "reason": outage.reason}
        return None

    def list_reports(self, name_functions: Callable[[Iterable[Hashable]], str]) -> list[ReportedOutage]:
        """Return each outage for operators, the oldest first."""
        reports = []
        for function, outage in self._outages.items():
            report = ReportedOutage(
                name_functions(outage.functions),
                outage.since_ms,
                outage.reason,
                is_one_key=function is not PROBED and len(self._waiting_keys[function]) == 1,
                others_succeed=outage.is_disproved,
            )
            reports.append(report)
        return reports

    async def close(self) -> None:
        """Stop probing. Call it when no work waits any more."""
        for function in self._outages:
            self._troubles.end(self._build_key(function))
        await self._probes.close()

    # --- inside --------------------------------------------------------------------------------------------------

    def _set_wait_cause(self, key: Hashable, function: Hashable) -> None:
        """Note what a key waits for. That can change from one call to the next."""
        if self.failed_keys.get(key) != function:
            self.forget(key)
            self.failed_keys[key] = function

    def _start_waiting(self, function: Hashable, key: Hashable, error: BaseException) -> None:
        """Note that a key waits without using attempts, and begin an outage of `function` unless there is one."""
        is_new_key = key not in self._waiting_keys[function]
        self._waiting_keys[function].add(key)
        if not self._outages:
            self.count += 1
        if function not in self._outages:
            self._outages[function] = Outage(self._clock.now_ms(), self._clock.now_s())
            self._on_change()
        outage = self._outages[function]
        outage.reason = format_reason(error)
        if is_new_key:
            outage.is_disproved = False  # a further key fails, so the successes of others are outdated
        self._report_outage(function)

    def _stop_waiting(self, function: Hashable, key: Hashable) -> None:
        """Note that a key waits no more. After the last one, end the outage: no call would show whether it goes on."""
        self._waiting_keys[function].discard(key)
        if not self._waiting_keys[function]:
            self._end_outage(function, "this process no longer waits for the outage, after %.1f s.")

    def _report_outage(self, function: Hashable) -> None:
        """Put an outage on the operators' list of problems. That logs its beginning, and every `REMINDER_S` again."""
        outage = self._outages.get(function)
        if outage is None:
            return
        seconds = self._clock.now_s() - outage.since_s
        beginning = "%s waits for the end of an outage, and uses no attempts: %s"
        reminder = "%s still waits for the end of an outage, after %.0f s: %s"
        self._troubles.note(
            self._build_key(function),
            "failing",
            Line(log, logging.WARNING, beginning, self._name, outage.reason),
            reason=outage.reason,
            remedy="The work continues when the outage ends.",
            count=len(self._waiting_keys[function]),
            reminder=Line(log, logging.WARNING, reminder, self._name, seconds, outage.reason),
            remind_s=REMINDER_S,
            quiet_s=0.0 if function is PROBED else QUIET_S,
        )

    def _build_key(self, function: Hashable) -> TroubleKey:
        return TroubleKey(self._owner, "outage", function)

    def _end_outage(self, function: Hashable, message: str) -> None:
        """End an outage, if there is one. If its beginning was logged, log `message` with its duration."""
        outage = self._outages.pop(function, None)
        if outage is None:
            return
        seconds = self._clock.now_s() - outage.since_s
        self._troubles.end(self._build_key(function), Line(log, logging.WARNING, "%s: " + message, self._name, seconds))
        self._on_change()
