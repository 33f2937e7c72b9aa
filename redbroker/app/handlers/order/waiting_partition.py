"""Chooses the next record of a partition whose order holds for all keys. It does no I/O, and has no clock.

That is the only partition of an event group's topic, unless the group has said that its keys are independent. There, a
record that meets an outage holds up all later ones, and runs again in each round of probes.

Only other calls of its function can show that the record itself is at fault. So if it keeps failing, later records of
that function run as *trials*, in their order, until one fails. A trial that fails uses no attempt, because it may need
a record that it has passed. Records of other functions never pass.
"""

from bisect import bisect_left
from collections import deque
from collections.abc import Iterable

from redbroker.app.calls.outage_watch import FailureOutcome
from redbroker.app.handlers.order.backlog import Backlog
from redbroker.app.handlers.order.item import Item, Key, by_offset
from redbroker.app.handlers.order.waits import ROUNDS_IN_ORDER, SEARCHED_MAX, FindFunction, Rounds, Wait


class Trials:
    """Chooses later records of the function of a `failed` one, which pass it to show whether that function works."""

    def __init__(self, failed: Item, backlog: Backlog, find_function: FindFunction) -> None:
        self._backlog = backlog
        self._find_function = find_function
        self._function = find_function(failed.record)
        self.next: Item | None = None
        """The trial that is chosen and has not started."""
        self._are_allowed = False  # for the rest of this round of probes
        self.has_success = False
        """Whether a trial has succeeded in this round."""
        self._searched_end = 0  # the search for records of the function continues at this offset
        self.has_searched_all = False
        """Whether the backlog has no record of the function that was never tried."""
        self._undecided: deque[Item] = deque()  # put off, or failed in a round in which none had succeeded
        self._failed_alone: deque[Item] = deque()  # failed after another trial had succeeded

    def begin_round(self, *, are_allowed: bool) -> None:
        """Note that a round of probes begins, and whether trials may run in it."""
        self._are_allowed = are_allowed
        self.has_success = False

    def stop_for_this_round(self) -> None:
        """Start no more trials in this round. One that is chosen already comes first in a later round."""
        self._are_allowed = False
        if self.next is not None:
            self._undecided.appendleft(self.next)
            self.next = None

    def choose_next(self) -> None:
        """Set `next`, if trials may run: to a record that was never tried, or else to the one tried longest ago.

        A trial is a later record that passes a failed one, to show whether their function works. Undecided ones were
        put off, or failed while none succeeded. Those that failed alone, after a success, are probably at fault.
        """
        if not self._are_allowed or self.next is not None:
            return
        if self.has_success and self._undecided:  # these may only have met an outage that has ended
            self.next = self._undecided.popleft()
        elif untried := self._search_untried():
            self.next = untried
        elif self._undecided:
            self.next = self._undecided.popleft()
        elif self._failed_alone:
            self.next = self._failed_alone.popleft()

    def note_arrival(self, item: Item) -> None:
        """Check whether a new record can be a trial: one of the failed record's function, which may pass it as a test.

        If so, the search for trials continues, and finds it.
        """
        if not self.has_searched_all:  # the search will come to it anyway
            return
        is_ready = self._backlog.ready[-1:] == [item]
        if is_ready and self._find_function(item.record) == self._function:
            self.has_searched_all = False
        else:  # it is no trial, and so it has to wait
            self._searched_end = item.offset + 1
            self._backlog.limit_memory(item)

    def note_start(self) -> None:
        """Note that the chosen trial has started."""
        self.next = None

    def note_success(self) -> None:
        """Note that a trial has succeeded."""
        self.has_success = True

    def note_failure(self, item: Item) -> None:
        """Keep a failed trial for a later round, and choose no further one in this round."""
        if self.has_success:
            self._failed_alone.append(item)
        else:
            self._undecided.append(item)
        self._are_allowed = False

    def _search_untried(self) -> Item | None:
        """Return the next ready record of the failed record's function that was never tried, or None.

        It continues where the last search has ended, for up to `SEARCHED_MAX` records, because it must decode each.
        """
        ready = self._backlog.ready
        start = bisect_left(ready, self._searched_end, key=by_offset)
        for item in ready[start : start + SEARCHED_MAX]:
            self._searched_end = item.offset + 1
            if self._find_function(item.record) == self._function:
                return item
        self.has_searched_all = start + SEARCHED_MAX >= len(ready)
        return None


class Blocker:
    """The failed record that holds up its partition, and the later records that may pass it as `trials`."""

    def __init__(self, item: Item, trials: Trials) -> None:
        self.item = item
        self.trials = trials
        self._is_due = False  # whether the record itself runs again now

    def choose(self) -> Item | None:
        """Return what may start now: the record itself if it is due, or else a trial, or None."""
        return self.item if self._is_due else self.trials.next

    def set_due(self, *, is_due: bool) -> None:
        """Say whether the record runs again now, before any trial."""
        self._is_due = is_due

    def note_start(self, item: Item) -> None:
        """Note that the result of `choose` has started."""
        if item is self.item:
            self._is_due = False
        else:
            self.trials.note_start()


class WaitingPartition:
    """Lets a whole partition wait for one failed record, which makes one call at a time.

    It takes the place of `WaitingKeys`, whose methods it has.
    """

    def __init__(self, backlog: Backlog, find_function: FindFunction) -> None:
        self._backlog = backlog
        self._find_function = find_function
        self._blocker: Blocker | None = None  # from the failure of a record until it is done
        self._rounds = Rounds()
        self._is_running = False  # whether the partition has a call
        self.waits: dict[Key, Wait] = {}
        """Of the key of the record that holds up the partition, if there is one."""

    @property
    def away_keys(self) -> set[Key]:
        """The key of the failed record, if that waits until Redis or the database answers."""
        return {key for key, wait in self.waits.items() if wait.outcome is FailureOutcome.AWAY}

    @property
    def has_outage(self) -> bool:
        """Whether a failed record holds up the partition."""
        return self._blocker is not None

    @property
    def seeks_good_record(self) -> bool:
        """Whether the partition must be read further, because only a newer record can show that calls succeed."""
        return self._blocker is not None and self._blocker.trials.has_searched_all

    @property
    def due_ms(self) -> int | None:
        """When the next round of probes begins."""
        return self._rounds.due_ms

    def choose(self, now_ms: int) -> Item | None:
        """Return the record that should start next, or None if all must wait. If none waits, it is the oldest."""
        if self._blocker is not None:
            return self._blocker.choose()
        first_of_held_keys = [self._backlog.lines[key][0] for key in self._backlog.held_keys]
        return min([*self._backlog.ready[:1], *first_of_held_keys], key=by_offset, default=None)

    def is_trial(self, offset: int) -> bool:
        """Return whether a running record has passed one that waits."""
        return self._blocker is not None and offset > self._blocker.item.offset

    # --- events --------------------------------------------------------------------------------------------------

    def note_arrival(self, item: Item) -> None:
        """Note that a record was added to the backlog."""
        if self._blocker is not None:
            self._blocker.trials.note_arrival(item)

    def note_start(self, item: Item) -> None:
        """Note that the call of a record begins."""
        self._is_running = True
        if self._blocker is not None:
            self._blocker.note_start(item)

    def note_done(self, item: Item, *, is_at_fault: bool) -> None:
        """Note that a record has succeeded, or has left for a retry or dead-letter topic.

        If it is the blocker, the failed record that holds up the partition, the partition goes on. Any other is a
        trial, which has passed the blocker as a test. The first success of those in a round runs the blocker again.

        is_at_fault  whether it has left after an error of `outage_on` that other calls did not have
        """
        if is_at_fault and item.key in self._backlog.lines:
            self._backlog.hold(item.key)  # so that a failure of its next record counts without new trials
        else:
            self._backlog.let_go(item.key)
        blocker = self._blocker
        if blocker is None:
            return
        if item is blocker.item:
            self._blocker = None
            self.waits.clear()
        elif not blocker.trials.has_success:  # the outage may just have ended
            blocker.trials.note_success()
            blocker.set_due(is_due=True)

    def note_failure(self, item: Item, wait: Wait, duration_ms: int) -> None:
        """Let the partition wait for a failed record, which is back in the backlog, as its blocker.

        If it has a blocker already, another record is a trial, which has passed that as a test. It just waits again.
        """
        if self._blocker is None:
            self._blocker = Blocker(item, Trials(item, self._backlog, self._find_function))
            self._rounds.reset_delay()
        if item is self._blocker.item:
            self.waits[item.key] = wait
            self._backlog.hold(item.key)
        else:
            self._blocker.trials.note_failure(item)

    def note_end(self, items: Iterable[Item]) -> None:
        """Note that the call of these records has ended, after `note_done` or `note_failure`. Choose the next trial."""
        self._is_running = False
        if self._blocker is not None and not self.away_keys:
            self._blocker.trials.choose_next()

    def yield_until(self, until_ms: int) -> None:
        """Do nothing, because no key is preferred to another."""

    def wake(self, key: Key, *, is_cleared: bool) -> None:
        """Run the failed record again if it has this key.

        is_cleared  whether an outage has explained its failure. If not, no more later records pass it as trials in this
                    round, because they have shown enough
        """
        blocker = self._blocker
        if blocker is None or key != blocker.item.key:
            return
        blocker.set_due(is_due=True)
        if not is_cleared:
            blocker.trials.stop_for_this_round()

    def probe(self, key: Key) -> None:
        """Run the failed record soon if it has this key."""
        self.wake(key, is_cleared=False)

    def plan_round(self, now_ms: int) -> None:
        """Set the time of the next round of probes, once the calls of the last one have ended."""
        if self._blocker is None or self._is_running or self._blocker.choose() is not None:
            self._rounds.cancel()
        else:
            self._rounds.plan(now_ms)

    def advance(self, now_ms: int, accused_keys: Iterable[Key], *, can_serve: bool) -> None:
        """Begin the next round of tries during an outage, if it is due: run the failed record (the blocker) again.

        After `ROUNDS_IN_ORDER` rounds, later records of its function may also pass it, as trials of that function.

        accused_keys  unused: `WaitingKeys.advance` needs them
        can_serve     whether Redis or the database answers again. With `away_keys`, the record waits for that
        """
        blocker = self._blocker
        if blocker is None or not self._rounds.is_due(now_ms):
            return
        self._rounds.begin()
        blocker.set_due(is_due=can_serve or not self.away_keys)
        blocker.trials.begin_round(are_allowed=self._rounds.count >= ROUNDS_IN_ORDER)
