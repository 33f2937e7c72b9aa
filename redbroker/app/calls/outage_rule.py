"""The rule that distinguishes an outage from the fault of one record or job. It has no clock, and does no I/O.

A call has failed with an error that an outage can cause. Its work, a record or a job, is then a suspect: it runs again
without using an attempt. Only a contradiction shows that the work itself is at fault:

    the work fails ─► other calls succeed, clearly more than fail ─► the work runs again, and fails

A few successes show nothing, because a function may return early for some work, without calling its dependency. So a
success counts only if enough have come since the last new suspects: see `SUCCESSES_MIN` and `SUCCESSES_PER_SUSPECT`.

A dependency that comes back and goes away again causes one contradiction, too. So one is enough only if no second
opinion is to be had: no other work is left to try, and none has begun to fail since that success. And when a suspect
succeeds, there was an outage indeed. That explains all earlier failures, so they no longer count against any work.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from typing import NamedTuple

CONTRADICTIONS_MAX = 2
"""With so many, a suspect is at fault, whatever other work does."""
SUCCESSES_MIN = 8
"""So many calls must succeed after a new suspect. If half of all work needs no dependency, 1 outage in 100 has them."""
SUCCESSES_PER_SUSPECT = 2
"""So many more must succeed for each further suspect."""
SUCCESSES_MAX = 100
COUNTED_MAX = 10_000


class Call(NamedTuple):
    """When a call has begun, and when the newest success began that had counted by then. Both are ticks."""

    began: int = 0
    newest_success: int = 0


EARLY_CALL = Call()
"""Stands for each call that has begun while there was no suspect. It proves nothing."""


@dataclass(slots=True)
class Suspect:
    """Work that has failed. A success contradicts its next failure if that call has begun after the tick `since`."""

    since: int
    contradictions: int = 0


class OutageRule:
    """Judges the failed calls of one function. Call `forget` for all work that has failed, when it is done."""

    def __init__(self) -> None:
        self.suspects: dict[Hashable, Suspect] = {}
        self._tick = 0  # orders the events
        self._newest_success = 0  # when the newest call began whose success has counted
        self._missing_success_count = 0
        self.counted_names: set[Hashable] = set()
        """The work that has failed since a suspect last succeeded, also if it was forgotten."""
        self._newest_recovery = 0  # when the newest call began in which a suspect has succeeded

    def begin_call(self) -> Call:
        """Note that a call begins. Pass the result to `succeed` or `fail`."""
        self._tick += 1
        return Call(self._tick, self._newest_success)

    def succeed(self, call: Call, work: Hashable = None) -> None:
        """Note that a call has done `work`. Without `work`, it was a probe that needs the dependency for sure."""
        if work in self.suspects:
            self._newest_recovery = max(self._newest_recovery, call.began)
        if work is None or work in self.suspects:
            self._missing_success_count = 0
            self.counted_names.clear()
        self._missing_success_count = max(0, self._missing_success_count - 1)
        if self._missing_success_count == 0:
            self._newest_success = max(self._newest_success, call.began)

    def fail(
        self, work: Hashable, call: Call, *, has_untried: bool, was_at_fault: bool = False, name: Hashable = None
    ) -> bool:
        """Note a failure that an outage can cause, and return whether `work` is at fault, and so uses an attempt.

        has_untried   whether other work waits that is not under suspicion, and can be tried before this one
        was_at_fault  whether an earlier attempt of this work was at fault. That counts as one contradiction
        name          identifies work that can be forgotten and come back as another object, so that it counts once
        """
        self._tick += 1
        suspect = self.suspects.get(work)
        if suspect is None or not self.is_under_suspicion(work):
            suspect = Suspect(since=self._tick, contradictions=int(was_at_fault))
            self.suspects[work] = suspect
            if not was_at_fault:
                self._count_suspect(work if name is None else name)
        elif call.newest_success > suspect.since:
            suspect.since = self._tick
            suspect.contradictions += 1
        if suspect.contradictions == 0:
            return False
        if suspect.contradictions < CONTRADICTIONS_MAX and (has_untried or self._has_new_suspect()):
            return False
        del self.suspects[work]
        return True

    def is_under_suspicion(self, work: Hashable) -> bool:
        """Return whether `work` has a failure that no outage has explained yet."""
        suspect = self.suspects.get(work)
        return suspect is not None and suspect.since > self._newest_recovery

    def should_run_now(self, work: Hashable) -> bool:
        """Return whether a success has counted since this work failed, so that the dependency seems to be there."""
        suspect = self.suspects.get(work)
        return suspect is not None and self._newest_success > suspect.since

    def forget(self, work: Hashable) -> None:
        """Drop what is known of work that is done, or is left to another process."""
        self.suspects.pop(work, None)

    def _count_suspect(self, name: Hashable) -> None:
        """Demand more successes, unless this work has done so before."""
        if name in self.counted_names:
            return
        if len(self.counted_names) < COUNTED_MAX:
            self.counted_names.add(name)
        raised_count = self._missing_success_count + SUCCESSES_PER_SUSPECT
        self._missing_success_count = min(max(raised_count, SUCCESSES_MIN), SUCCESSES_MAX)

    def _has_new_suspect(self) -> bool:
        """Return whether work that was never contradicted has failed, and no success has counted since."""
        return any(
            suspect.contradictions == 0 and suspect.since > self._newest_success for suspect in self.suspects.values()
        )
