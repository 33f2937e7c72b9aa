"""Lets the records of a subscription, or the jobs of a queue, wait while something that they need is away.

    call = outages.begin_call(function)
    it succeeds:  outages.note_success(function, call, work)
    it fails:     if await outages.excuses(…): await outages.wait_for_turn(work), and begin again
    in the end:   outages.forget(work)

A database of the inbox or outbox has a probe of its own, and all work that needs it waits until that succeeds. For the
errors in `Retry.outage_on`, the waiting work is the probe: one call of each function runs after each delay. In both
cases, `OutageRule` finds the work that fails alone.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.outage_hint import format_outage_hint
from redbroker.app.calls.outage_rule import EARLY_CALL, Call, OutageRule
from redbroker.app.calls.probes import Finding, Probes
from redbroker.app.retries import Retry
from redbroker.base.background import cancel_and_wait
from redbroker.base.error_text import format_error, format_error_location
from redbroker.base.periodic import repeat_after

if TYPE_CHECKING:
    from redbroker.client.clock import Clock

log = logging.getLogger("redbroker.client.app.outages")

DELAYS_MS = (100, 200, 400, 800, 1_600, 3_200, 4_000)
"""The delays before the probes of an outage. The last one is repeated."""
QUIET_S = 1.0
"""Without an independent probe, a shorter wait is not logged: it is a hiccup, or the fault of one record or job."""
REMINDER_S = 60.0
REASON_LENGTH_MAX = 300


class Dependency:
    """The work that waits for one thing: for the database, or for whatever one function needs.

    With a `probe`, that is called after each delay. Without one, the work that has waited longest gets a turn.
    """

    def __init__(
        self,
        name: str,
        clock: Clock,
        on_change: Callable[[], object],
        probe: Callable[[], Awaitable[bool]] | None = None,
    ) -> None:
        self._name = name
        self._clock = clock
        self._on_change = on_change
        self._probe = probe
        self.rule = OutageRule()
        self.waiting: dict[Hashable, asyncio.Future[bool]] = {}
        self.reason = ""
        self.since_ms: int | None = None
        """When the outage has begun, on the wall clock; None if there is none."""
        self._since_s = 0.0
        self._logged_s: float | None = None
        self._probe_count = 0
        self._due_ms = 0  # of the next probe, on the monotonic clock
        self.timer: asyncio.Task[None] | None = None

    @property
    def seconds(self) -> float:
        """For how long the outage has lasted."""
        return self._clock.now_s() - self._since_s

    @property
    def is_probe_due(self) -> bool:
        """Whether work waits, and the delay before the next probe has passed."""
        return bool(self.waiting) and self._due_ms <= self._now_ms()

    def note_cause(self, error: BaseException) -> None:
        """Remember an error as the reason of the current or next outage."""
        first_line = format_error(error).splitlines()[0]  # SQLAlchemy adds the statement and its arguments
        self.reason = first_line[:REASON_LENGTH_MAX] + format_error_location(error)

    def begin_outage(self) -> None:
        """Begin an outage, unless there is one."""
        if self.since_ms is None:
            self.since_ms = self._clock.now_ms()
            self._since_s = self._clock.now_s()
            self._on_change()

    def note_success(self, call: Call, work: Hashable = None) -> None:
        """If this success counts, end the outage, and let all work run that has failed before the call began."""
        if not self.rule.suspects:
            return
        self.rule.succeed(call, work)
        if not any(map(self.rule.should_run_now, self.rule.suspects)):
            return
        self._end("the outage has ended after %.1f s.")
        for waiting_work in list(filter(self.rule.should_run_now, self.waiting)):
            self._wake(waiting_work, is_probe=False)

    def forget(self, work: Hashable) -> None:
        """Drop what is known of `work`. Without any suspect, no call shows whether the outage goes on."""
        self.rule.forget(work)
        if not self.rule.suspects:
            self._end("nothing waits for the outage any more, after %.1f s.")

    def log_outage(self) -> None:
        """Log that the outage has begun, or every `REMINDER_S` that it goes on."""
        now_s = self._clock.now_s()
        if self.since_ms is None:
            return
        if self._logged_s is None:
            log.warning("%s waits for the end of an outage, and uses no attempts: %s", self._name, self.reason)
        elif now_s - self._logged_s >= REMINDER_S:
            log.warning(
                "%s still waits for the end of an outage, after %.0f s: %s", self._name, self.seconds, self.reason
            )
        else:
            return
        self._logged_s = now_s

    async def wait_for_turn(self, work: Hashable) -> bool:
        """Wait until `work` may run again. Return True if it runs as a probe, and False if the outage seems over."""
        if self.rule.should_run_now(work):
            return False
        turn: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self.waiting[work] = turn
        if self.timer is None:
            self._set_due_time()
            self.timer = asyncio.create_task(self._probe_regularly())
        try:
            return await turn
        finally:
            self.waiting.pop(work, None)
            if not self.waiting and self.timer is not None:
                self.timer.cancel()
                self.timer = None

    async def _probe_regularly(self) -> None:
        """Probe after each delay, until cancelled. This is the task `timer`."""
        await repeat_after(f"{self._name}: the probe of an outage", self._probe_once, self._sleep_until_due)

    async def _sleep_until_due(self) -> None:
        await self._clock.sleep(max(0, self._due_ms - self._now_ms()) / 1000)

    async def _probe_once(self) -> None:
        """Call the probe, or else let the first waiting work run as one. Then set the time of the next probe."""
        self._probe_count += 1
        if self._probe is not None:
            call = self.rule.begin_call()
            if await self._probe():
                self.note_success(call)
            else:
                self.begin_outage()
        elif self.waiting:
            self._wake(next(iter(self.waiting)), is_probe=True)
        if self._probe is not None or self.seconds >= QUIET_S:
            self.log_outage()
        self._set_due_time()

    def _set_due_time(self) -> None:
        self._due_ms = self._now_ms() + DELAYS_MS[min(self._probe_count, len(DELAYS_MS) - 1)]

    def _now_ms(self) -> int:
        return round(self._clock.now_s() * 1000)

    def _wake(self, work: Hashable, *, is_probe: bool) -> None:
        turn = self.waiting.pop(work)
        if not turn.cancelled():
            turn.set_result(is_probe)

    def _end(self, message: str) -> None:
        """End the outage, if there is one. If its beginning was logged, log `message` with its duration."""
        self._probe_count = 0
        if self.since_ms is None:
            return
        if self._logged_s is not None:
            log.warning("%s: " + message, self._name, self.seconds)
        self._logged_s = None
        self.since_ms = None
        self._on_change()


class Outages:
    """The outages of one subscription or queue. `name` begins its log lines, as in "Queue mails".

    A `function` is any hashable that stands for one of the user's functions, and `work` one for a record or job.
    """

    def __init__(self, name: str, clock: Clock, probes: Probes) -> None:
        self._name = name
        self._clock = clock
        self._probes = probes
        self._database = Dependency(name, clock, self._note_change, probe=probes.can_serve)
        self._by_function: dict[Hashable, Dependency] = {}
        self._dependency_of: dict[Hashable, Dependency] = {}  # for each suspect
        self._was_waiting = False
        self.count = 0
        """How many outages have begun."""
        self.on_change: Callable[[], object] = lambda: None
        """Called when an outage begins or ends."""

    def begin_call(self, function: Hashable) -> Call:
        """Note that a call of a function begins. Pass the result to `note_success` or `excuses`."""
        if not self._dependency_of or function not in self._by_function:
            return EARLY_CALL
        return self._by_function[function].rule.begin_call()

    def note_success(self, function: Hashable, call: Call, work: Hashable) -> None:
        """Note that a call has done `work`. Leave out those that an inbox has skipped, and call `forget` later."""
        if call is not EARLY_CALL:
            self._by_function[function].note_success(call, work)

    async def excuses(
        self,
        function: Hashable,
        work: Hashable,
        call: Call,
        error: BaseException,
        retry: Retry,
        *,
        has_untried: Callable[[], bool] = lambda: False,
        was_at_fault: bool = False,
        uses_database: bool = False,
        name: Hashable = None,
    ) -> bool:
        """Return True if an outage may have caused a failure: `work` then uses no attempt, and must `wait_for_turn`.

        has_untried    returns whether other work of the function waits that is no suspect, and can be tried first
        was_at_fault   whether an earlier attempt of this work has counted although `retry.outage_on` lists its error
        uses_database  whether each call needs the database, so that a timeout is a reason to probe it
        name           as in `OutageRule.fail`
        """
        finding = await self._probes.examine(error, uses_database=uses_database)
        database = self._database
        if finding in (Finding.AWAY, Finding.INTERRUPTED):
            database.note_cause(error)
            if finding is Finding.AWAY:
                self._move(work, database)
                database.rule.forget(work)  # the probe has cleared it of its earlier failures
                database.rule.fail(work, EARLY_CALL, has_untried=True)
                database.begin_outage()
                database.log_outage()
                return True
        if finding is Finding.AS_LISTED or retry._lists_as_outage(error):
            if function not in self._by_function:
                self._by_function[function] = Dependency(self._name, self._clock, self._note_change)
            dependency = self._by_function[function]
            self._move(work, dependency)
            is_at_fault = dependency.rule.fail(
                work, call, has_untried=has_untried(), was_at_fault=was_at_fault, name=name
            )
            if not is_at_fault:
                dependency.note_cause(error)
                dependency.begin_outage()
                return True
        elif finding is Finding.INTERRUPTED:
            self._move(work, database)
            if not database.rule.fail(work, database.rule.begin_call(), has_untried=True):
                return True
        self.forget(work)
        return False

    async def wait_for_turn(self, work: Hashable) -> bool:
        """Wait until excused work may run again. Return True if it runs as a probe of an outage that goes on.

        If such a probe fails, the caller should try other work of the function, because this one may be at fault.
        """
        return await self._dependency_of[work].wait_for_turn(work)

    @property
    def has_suspects(self) -> bool:
        """Whether there is anything to `forget`."""
        return bool(self._dependency_of)

    def format_hint(self, error: BaseException, retry: Retry | None) -> str:
        """Return how work could have waited for this error, or "" if that needs no option or would not help."""
        if self._probes.concerns(error):
            return ""
        return format_outage_hint(error, retry)

    def has_own_probe(self, work: Hashable) -> bool:
        """Return whether excused work waits for a database, so that no other work has to be tried."""
        return self._dependency_of[work] is self._database

    def is_suspect(self, work: Hashable) -> bool:
        """Return whether a failure of `work` was excused, and has not turned out to be part of an outage."""
        return work in self._dependency_of and self._dependency_of[work].rule.is_under_suspicion(work)

    def should_run_now(self, work: Hashable) -> bool:
        """Return whether excused work would not have to wait for its turn."""
        return self._dependency_of[work].rule.should_run_now(work)

    def has_failed_before(self, function: Hashable, name: Hashable) -> bool:
        """Return whether the work with this `name` has had an error of `outage_on` that no outage has explained."""
        return function in self._by_function and name in self._by_function[function].rule.counted_names

    def list_suspects(self) -> list[Any]:
        """Return all work that was excused, and not forgotten since."""
        return list(self._dependency_of)

    def forget(self, work: Hashable) -> None:
        """Drop what is known of work that is done, or is left to another process."""
        dependency = self._dependency_of.pop(work, None)
        if dependency is not None:
            dependency.forget(work)

    def count_resting(self) -> int:
        """Return how many calls of `wait_for_turn` cannot return before the clock moves or a call succeeds."""
        return sum(len(dependency.waiting) for dependency in self._list_dependencies() if not dependency.is_probe_due)

    def health(self, works: Iterable[Hashable] | None = None) -> dict[str, Any] | None:
        """Return `since_ms`, `seconds` and `reason` of the oldest outage, or the oldest of `works`, or else None."""
        dependencies = self._list_dependencies()
        if works is not None:
            dependencies = [self._dependency_of[work] for work in works if work in self._dependency_of]
        outages = [dependency for dependency in dependencies if dependency.since_ms is not None]
        if not outages:
            return None
        oldest = max(outages, key=lambda dependency: dependency.seconds)
        return {"since_ms": oldest.since_ms, "seconds": round(oldest.seconds, 1), "reason": oldest.reason}

    async def close(self) -> None:
        """Stop probing. Call it when no work waits any more."""
        await cancel_and_wait(*(dependency.timer for dependency in self._list_dependencies()))
        await self._probes.close()

    def _list_dependencies(self) -> Sequence[Dependency]:
        return [self._database, *self._by_function.values()]

    def _move(self, work: Hashable, dependency: Dependency) -> None:
        """Note what `work` waits for. That can change from one call to the next."""
        if self._dependency_of.get(work) is not dependency:
            self.forget(work)
            self._dependency_of[work] = dependency

    def _note_change(self) -> None:
        is_waiting = self.health() is not None
        if is_waiting and not self._was_waiting:
            self.count += 1
        self._was_waiting = is_waiting
        self.on_change()
