"""Chooses the next record of a partition whose order holds for all keys. It does no I/O, and has no clock.

That is the only partition of an event group's topic, unless the group has said that its keys are independent. There, a
record that meets an outage holds up all later ones, and runs again in each round of probes.

Only other calls of its function can show that the record itself is at fault. So if it keeps failing, later records of
that function run as *trials*, in their order, until one fails. A trial that fails uses no attempt, because it may need
a record that it has passed. Records of other functions never pass.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Hashable, Iterable

from redbroker.app.calls.outage_watch import FailureOutcome, compute_delay_s
from redbroker.app.handlers.order.backlog import NO_OFFSET, Backlog, Item, Key, by_offset
from redbroker.app.handlers.order.waiting_keys import ROUNDS_IN_ORDER, SEARCHED_MAX, FindFunction, Wait


class Blocker:
    """The record that holds up the partition, and how far the search for its cause has come."""

    def __init__(self, item: Item, function: Hashable) -> None:
        self.item = item
        self.function = function
        self.round_count = 0
        self.is_due = False
        self.may_try = False  # whether trials may run in this round
        self.has_good_trial = False  # in this round
        self.trial: Item | None = None  # the next one
        self.searched_offset = NO_OFFSET
        self.has_searched_all = False
        self.open_trials: deque[Item] = deque()  # put off, or failed in a round in which none had succeeded
        self.bad_trials: deque[Item] = deque()  # failed after another had succeeded


class WaitingPartition:
    """Takes the place of `WaitingKeys`, whose methods it has. The partition makes one call at a time."""

    def __init__(self, backlog: Backlog, find_function: FindFunction) -> None:
        self._backlog = backlog
        self._find_function = find_function
        self._blocker: Blocker | None = None
        self._is_running = False
        self.waits: dict[Key, Wait] = {}
        """Of the blocker's key, if there is one."""
        self.away_keys: set[Key] = set()
        self.due_ms: int | None = None
        """When the next round begins."""

    @property
    def has_outage(self) -> bool:
        return self._blocker is not None

    @property
    def is_throttled(self) -> bool:
        """Whether the partition must be read further, because only a newer record can be a trial."""
        return self._blocker is not None and self._blocker.has_searched_all

    def choose(self, now_ms: int) -> Item | None:
        """Return the record that should start next, or None if all must wait."""
        blocker = self._blocker
        if blocker is not None:
            return blocker.item if blocker.is_due else blocker.trial
        first_of_held_keys = [self._backlog.lines[key][0] for key in self._backlog.held_keys]
        return min([*self._backlog.ready[:1], *first_of_held_keys], key=by_offset, default=None)

    def is_trial(self, offset: int) -> bool:
        """Return whether a running record has passed one that waits."""
        return self._blocker is not None and offset > self._blocker.item.offset

    # --- events --------------------------------------------------------------------------------------------------

    def note_arrival(self, item: Item) -> None:
        """Note that a record was added to the backlog."""
        blocker = self._blocker
        if blocker is None or not blocker.has_searched_all:
            return
        is_ready = self._backlog.ready[-1:] == [item]
        if is_ready and self._find_function(item.record) == blocker.function:
            blocker.has_searched_all = False
        else:
            blocker.searched_offset = item.offset
            self._backlog.limit_memory(item)

    def note_start(self, item: Item) -> None:
        """Note that the call of a record begins."""
        self._is_running = True
        blocker = self._blocker
        if blocker is not None and item is blocker.item:
            blocker.is_due = False
        elif blocker is not None:
            blocker.trial = None

    def note_done(self, item: Item, *, is_at_fault: bool) -> None:
        """Note that a record has succeeded, or has left for a retry or dead-letter topic."""
        if is_at_fault and item.key in self._backlog.lines:
            self._backlog.hold(item.key)  # so that its next record needs no new evidence
        else:
            self._backlog.let_go(item.key)
        blocker = self._blocker
        if blocker is None:
            return
        if item is blocker.item:
            self._blocker = None
            self.waits.clear()
            self.away_keys.clear()
        elif not blocker.has_good_trial:  # the outage may just have ended
            blocker.has_good_trial = True
            blocker.is_due = True

    def note_failure(self, item: Item, wait: Wait, duration_ms: int) -> None:
        """Let a record wait, after it was put back."""
        blocker = self._blocker
        if blocker is None:
            blocker = Blocker(item, self._find_function(item.record))
            self._blocker = blocker
        if item is not blocker.item:
            failed_trials = blocker.bad_trials if blocker.has_good_trial else blocker.open_trials
            failed_trials.append(item)
            blocker.may_try = False
            return
        if item.key in self.waits:
            wait.since_ms = self.waits[item.key].since_ms
        self.waits[item.key] = wait
        self.away_keys = {item.key} if wait.outcome is FailureOutcome.AWAY else set()
        self._backlog.hold(item.key)

    def note_end(self, items: Iterable[Item]) -> None:
        """Note that the call of these records has ended, after `note_done` or `note_failure`."""
        self._is_running = False
        blocker = self._blocker
        if blocker is not None and blocker.may_try and blocker.trial is None and not self.away_keys:
            blocker.trial = self._take_trial(blocker)

    def yield_until(self, until_ms: int) -> None:
        """Do nothing, because no key is preferred to another."""

    def wake(self, key: Key, *, is_cleared: bool) -> None:
        """Run the blocker again if it has this key. Unless an outage has ended, the trials have shown enough."""
        blocker = self._blocker
        if blocker is None or key != blocker.item.key:
            return
        blocker.is_due = True
        if is_cleared:
            return
        blocker.may_try = False
        if blocker.trial is not None:
            blocker.open_trials.appendleft(blocker.trial)
            blocker.trial = None

    def probe(self, key: Key) -> None:
        """Run the blocker soon if it has this key."""
        self.wake(key, is_cleared=False)

    def plan_round(self, now_ms: int) -> None:
        """Set the time of the next round, once the calls of the last one have ended."""
        blocker = self._blocker
        if blocker is None or blocker.is_due or blocker.trial is not None or self._is_running:
            self.due_ms = None
        elif self.due_ms is None:
            self.due_ms = now_ms + round(compute_delay_s(blocker.round_count) * 1000)

    def advance(self, now_ms: int, accused_keys: Iterable[Key], *, can_serve: bool) -> None:
        """Begin the round if it is due. `can_serve` is the answer for `away_keys`."""
        blocker = self._blocker
        if blocker is None or self.due_ms is None or self.due_ms > now_ms:
            return
        self.due_ms = None
        blocker.round_count += 1
        blocker.is_due = can_serve or not self.away_keys
        blocker.may_try = blocker.round_count >= ROUNDS_IN_ORDER
        blocker.has_good_trial = False

    # --- inside --------------------------------------------------------------------------------------------------

    def _take_trial(self, blocker: Blocker) -> Item | None:
        """Return the next trial: usually the first one that was never tried, or else the one tried longest ago."""
        if blocker.has_good_trial and blocker.open_trials:  # these may only have met an outage that has ended
            return blocker.open_trials.popleft()
        if item := self._find_untried(blocker):
            return item
        failed_trials = blocker.open_trials or blocker.bad_trials
        return failed_trials.popleft() if failed_trials else None

    def _find_untried(self, blocker: Blocker) -> Item | None:
        """Continue the search for a ready record of the blocker's function."""
        ready = self._backlog.ready
        start = bisect_right(ready, blocker.searched_offset, key=by_offset)
        for item in ready[start : start + SEARCHED_MAX]:
            blocker.searched_offset = item.offset
            if self._find_function(item.record) == blocker.function:
                return item
        blocker.has_searched_all = start + SEARCHED_MAX >= len(ready)
        return None
