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
        self._accused: set[Hashable] = set()  # the suspects that have failed again although most work succeeded
        # The suspects that `succeed` returns once the server is known to work, each with its `since`.
        self._suspects_to_wake: OrderedDict[Hashable, int] = OrderedDict()
        self._with_backlog: set[Hashable] = set()  # the suspects behind which more work waits
        self._suspects_in_other_processes: set[Hashable] = set()  # their work may have moved there
        self._good_keys: set[Hashable] = set()  # those that have succeeded while there were suspects
        self._tick = 0  # orders the events
        self._success_lead = 0  # successes, minus `KEY_WEIGHT` for each new suspect
        self._last_successes: deque[int] = deque(maxlen=MARGIN + KEY_WEIGHT)  # when they began
        self._outage_end_tick = 0  # when the newest call began in which a suspect has succeeded
        self._has_new_suspect = False  # since the last success
        self.proven_since = 0
        """Most work has succeeded since this tick."""

    def begin_call(self) -> Call:
        """Note that a call begins. Pass the result to `succeed` or `fail`."""
        self._tick += 1
        return Call(self._tick, self.proven_since)

    def succeed(self, key: Hashable, call: Call) -> list[Hashable]:
        """Note that a call has done work of `key`, and return the suspects that should run again now.

        A suspect is a key that has failed, either from an outage or by its own fault. If one succeeds that is not at
        fault, an outage has ended. Other successes are evidence that the server works: with a clear lead over the
        failing keys, they advance the logical time `proven_since`.
        """
        self._has_new_suspect = False
        suspect = self.suspects.get(key)
        if suspect is not None and not suspect.is_at_fault:
            self._outage_end_tick = max(self._outage_end_tick, call.began)
            self._success_lead = 0
        else:
            self._success_lead = min(self._success_lead + 1, LEAD_MAX)
            self._last_successes.append(call.began)
            if len(self._good_keys) < GOOD_KEYS_MAX:
                self._good_keys.add(key)
            # Also compare the numbers of keys. Work that waits behind a suspect is not tried, and so cannot fail:
            # one key that needs no server would soon have the lead.
            if self._success_lead >= MARGIN and len(self._good_keys) >= len(self._with_backlog):
                self.proven_since = max(self.proven_since, min(self._last_successes))
        self.forget(key)
        return self._take_due_suspects()

    def fail(self, key: Hashable, call: Call, *, was_at_fault: bool = False) -> bool:
        """Note a failure, and return whether `key` is at fault instead of an outage, so that its work uses an attempt.

        A key that fails becomes a suspect. If it fails again after most other work has succeeded, it is accused, and
        its next failure is its own fault. With `was_at_fault`, an earlier attempt of this work has counted, so a new
        suspect begins as accused.
        """
        self._tick += 1
        suspect = self.suspects.get(key)
        if suspect is None or suspect.since < self._outage_end_tick:  # an outage explains its earlier failures
            suspect = self._add_suspect(key, is_accused=was_at_fault)
        self._suspects_in_other_processes.discard(key)
        # If a further key has begun to fail since the last success, this may be a new outage.
        suspect.is_at_fault = key in self._accused and not self._has_new_suspect
        if call.proven_since > suspect.since:  # most work has succeeded between its earlier failure and this call
            self._accused.add(key)
            suspect.since = self._tick
        if not suspect.is_at_fault:
            self._suspects_to_wake.setdefault(key, suspect.since)
        return suspect.is_at_fault

    def note_busy(self, key: Hashable) -> None:
        """Note that more work of a key waits than that which has failed."""
        if key in self.suspects and key not in self._accused:
            self._with_backlog.add(key)

    def note_absent(self, key: Hashable) -> None:
        """Note that the work of a suspect has not come back. The successes meanwhile speak against no later suspect."""
        if key in self.suspects:
            self._suspects_in_other_processes.add(key)
            self._with_backlog.discard(key)

    def is_answered(self, key: Hashable) -> bool:
        """Return whether `succeed` has returned this key as due to run again since its last failure."""
        return key not in self._suspects_to_wake

    def is_cleared(self, key: Hashable) -> bool:
        """Return whether an outage has explained the failures of this suspect."""
        return self.suspects[key].since < self._outage_end_tick

    def is_accused(self, key: Hashable) -> bool:
        """Return whether the next failure of a key would count."""
        return key in self._accused and not self._has_new_suspect

    def list_accused(self) -> list[Hashable]:
        """Return the keys whose next failure would count."""
        return [] if self._has_new_suspect else list(self._accused)

    def forget(self, key: Hashable) -> None:
        """Drop what is known of a key whose work is done, or is left to another process."""
        self.suspects.pop(key, None)
        self._suspects_to_wake.pop(key, None)
        self._accused.discard(key)
        self._with_backlog.discard(key)
        self._suspects_in_other_processes.discard(key)
        if not self.suspects:
            self._good_keys.clear()
            self._success_lead = 0
            self._has_new_suspect = False

    def _add_suspect(self, key: Hashable, *, is_accused: bool) -> Suspect:
        """Begin to track a key that has failed, and return its entry.

        Unless it is accused from the start, its failure suggests an outage, and so lowers the lead of the successes.
        """
        # If no other suspect waits in this process, a new outage may begin, and earlier successes prove nothing.
        if len(self._suspects_in_other_processes) == len(self.suspects):
            self._good_keys.clear()
            self._success_lead = min(self._success_lead, 0)
        suspect = self.suspects[key] = Suspect(since=self._tick)
        self._good_keys.discard(key)
        if is_accused:
            self._accused.add(key)
        else:
            self._accused.discard(key)
            self._success_lead = max(self._success_lead - KEY_WEIGHT, LEAD_MIN)
            self._has_new_suspect = True
        return suspect

    def _take_due_suspects(self) -> list[Hashable]:
        """Remove and return the failed keys that should run again, because the server has worked since they failed.

        Either most other work has succeeded, or another failed key has. Ticks are a logical time.
        """
        server_up_tick = max(self.proven_since, self._outage_end_tick)
        due_keys = []
        while self._suspects_to_wake and next(iter(self._suspects_to_wake.values())) < server_up_tick:
            key, _ = self._suspects_to_wake.popitem(last=False)
            due_keys.append(key)
        return due_keys
