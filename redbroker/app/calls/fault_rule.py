"""Decides whether a key whose work fails with an error of `outage_on` is at fault. It has no clock, and does no I/O.

    the key fails ─► most other work succeeds ─► the key fails again ─► and again, while other work still succeeds
      (suspect)                                      (accused)                      (at fault: it uses attempts)

There is no probe for such errors, and a function may succeed without its server, by returning early. So the
evidence must be clear. With less of it, the key only waits longer.

When a suspect succeeds, there was an outage. That explains all earlier failures, so they count against no key.
"""

from collections import OrderedDict, deque
from collections.abc import Hashable
from dataclasses import dataclass
from typing import NamedTuple

KEY_WEIGHT = 2
"""Successes must outnumber the failing keys by this factor. A key counts once, however much of its work fails."""
MARGIN = 6
"""By so many successes they must lead. If half of all work needs no server, chance gives that to 2 outages in 100."""
LEAD_MIN = -100
LEAD_MAX = 20
"""The lead stays within these limits, so that it soon follows a change."""
GOOD_KEYS_MAX = 10_000


class Call(NamedTuple):
    """When a call has begun, and the `FaultRule.proven_since` of that moment. Both are ticks."""

    began: int = 0
    proven_since: int = 0


EARLY_CALL = Call()
"""Stands for each call that has begun while there was no suspect. It proves nothing."""


@dataclass(slots=True)
class Suspect:
    """A key that has failed. Successes that begin after the tick `since` speak against it."""

    since: int
    is_at_fault: bool = False


class FaultRule:
    """Judges the failed calls of one function. Call `forget` when no work of a key that has failed is left."""

    def __init__(self) -> None:
        self.suspects: dict[Hashable, Suspect] = {}
        self._accused: set[Hashable] = set()
        self._unanswered: OrderedDict[Hashable, int] = OrderedDict()  # `since` of those that were not due since
        self._busy: set[Hashable] = set()  # the suspects behind which more work waits
        self._absent: set[Hashable] = set()  # the suspects whose work may be with another process
        self._good_keys: set[Hashable] = set()
        self._tick = 0  # orders the events
        self._lead = 0
        self._last_successes: deque[int] = deque(maxlen=MARGIN + KEY_WEIGHT)  # when they began
        self._recovered = 0  # when the newest call began in which a suspect has succeeded
        self._has_new_suspect = False  # since the last success
        self.proven_since = 0
        """Most work has succeeded since this tick."""

    def begin_call(self) -> Call:
        """Note that a call begins. Pass the result to `succeed` or `fail`."""
        self._tick += 1
        return Call(self._tick, self.proven_since)

    def succeed(self, key: Hashable, call: Call) -> list[Hashable]:
        """Note that a call has done work of `key`, and return the suspects that should run again now."""
        self._has_new_suspect = False
        suspect = self.suspects.get(key)
        if suspect is not None and not suspect.is_at_fault:
            self._recovered = max(self._recovered, call.began)
            self._lead = 0
        else:
            self._lead = min(self._lead + 1, LEAD_MAX)
            self._last_successes.append(call.began)
            if len(self._good_keys) < GOOD_KEYS_MAX:
                self._good_keys.add(key)
            # Work behind a suspect cannot fail, so one key that needs no server would soon outnumber all others.
            if self._lead >= MARGIN and len(self._good_keys) >= len(self._busy):
                self.proven_since = max(self.proven_since, min(self._last_successes))
        self.forget(key)
        return self._take_answered()

    def fail(self, key: Hashable, call: Call, *, was_at_fault: bool = False) -> bool:
        """Note a failure, and return whether `key` is at fault, so that its work uses an attempt.

        was_at_fault  whether an earlier attempt of this work has counted. Its key then begins as accused
        """
        self._tick += 1
        suspect = self.suspects.get(key)
        if suspect is None or suspect.since < self._recovered:
            suspect = self._add_suspect(key, is_accused=was_at_fault)
        self._absent.discard(key)
        suspect.is_at_fault = key in self._accused and not self._has_new_suspect
        if call.proven_since > suspect.since:
            self._accused.add(key)
            suspect.since = self._tick
        if not suspect.is_at_fault:
            self._unanswered.setdefault(key, suspect.since)
        return suspect.is_at_fault

    def note_busy(self, key: Hashable) -> None:
        """Note that more work of a key waits than that which has failed."""
        if key in self.suspects and key not in self._accused:
            self._busy.add(key)

    def note_absent(self, key: Hashable) -> None:
        """Note that the work of a suspect has not come back. The successes meanwhile speak against no later suspect."""
        if key in self.suspects:
            self._absent.add(key)
            self._busy.discard(key)

    def is_answered(self, key: Hashable) -> bool:
        """Return whether `succeed` has returned this suspect since its last failure."""
        return key not in self._unanswered

    def is_cleared(self, key: Hashable) -> bool:
        """Return whether an outage has explained the failures of this suspect."""
        return self.suspects[key].since < self._recovered

    def is_accused(self, key: Hashable) -> bool:
        """Return whether the next failure of a key would count."""
        return key in self._accused and not self._has_new_suspect

    def list_accused(self) -> list[Hashable]:
        """Return the keys whose next failure would count."""
        return [] if self._has_new_suspect else list(self._accused)

    def forget(self, key: Hashable) -> None:
        """Drop what is known of a key whose work is done, or is left to another process."""
        self.suspects.pop(key, None)
        self._unanswered.pop(key, None)
        self._accused.discard(key)
        self._busy.discard(key)
        self._absent.discard(key)
        if not self.suspects:
            self._good_keys.clear()
            self._lead = 0
            self._has_new_suspect = False

    def _add_suspect(self, key: Hashable, *, is_accused: bool) -> Suspect:
        if len(self._absent) == len(self.suspects):  # a new outage may begin, which needs the whole margin
            self._good_keys.clear()
            self._lead = min(self._lead, 0)
        suspect = self.suspects[key] = Suspect(since=self._tick)
        self._good_keys.discard(key)
        if is_accused:
            self._accused.add(key)
        else:
            self._accused.discard(key)
            self._lead = max(self._lead - KEY_WEIGHT, LEAD_MIN)
            self._has_new_suspect = True
        return suspect

    def _take_answered(self) -> list[Hashable]:
        """Remove and return the suspects since whose failure the server has turned out to be there."""
        answered_tick = max(self.proven_since, self._recovered)
        answered = []
        while self._unanswered and next(iter(self._unanswered.values())) < answered_tick:
            key, _ = self._unanswered.popitem(last=False)
            answered.append(key)
        return answered
