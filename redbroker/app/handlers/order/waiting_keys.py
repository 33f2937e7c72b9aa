"""Chooses the next record of a partition in which keys wait. There is no I/O here, and the caller passes the time.

A failed record waits in front of its key. The `FailureOutcome` of its call says for what:

    COUNTS    for its backoff, after an attempt that has counted
    AWAY      until Redis or the database answers. It keeps its share of `parallel`, so a partition stays in order
    SUSPECT   for its turn, after an error of `outage_on`: in a round of probes, or when other work has succeeded

A *probe* is a call that starts although its record would have to wait, to find out whether calls succeed.
Keys that have failed get at most half of the partition's time while other records are ready.

After `FAILURES_IN_A_ROW_MAX`, only probes start. The rounds then also try a few ready records: the oldest, the newest,
and some between. The partition goes on from one that succeeds, so good records are found among many bad ones.

The order of its partition is all the order that a record without a key has. So after its failure, each round tries only
that record and a few of the same function, until one of them is done.
"""

import heapq
from collections import OrderedDict
from collections.abc import Iterable
from typing import NamedTuple

from redbroker.app.calls.outage_watch import FAILURES_IN_A_ROW_MAX, QUIET_S, FailureOutcome
from redbroker.app.handlers.order.backlog import Backlog
from redbroker.app.handlers.order.item import Item, Key
from redbroker.app.handlers.order.suspects import Sampler, Suspects, find_with_function
from redbroker.app.handlers.order.waits import FindFunction, Rounds, Streak, Wait

SAMPLES_PER_ROUND = 2


class Backoff(NamedTuple):
    """The failed record at `offset`, the first of `key`, may run again at `due_ms`."""

    due_ms: int
    offset: int
    key: Key


class WaitingKeys:
    """The keys of one `Backlog` that have failed, while the other keys go on.

    shared_streak  the failures in a row of all partitions of the subscription
    parallel       how many calls of the partition may run at once
    """

    def __init__(self, backlog: Backlog, shared_streak: Streak, parallel: int, find_function: FindFunction) -> None:
        self._backlog = backlog
        self._shared_streak = shared_streak
        self._parallel = parallel
        self._find_function = find_function
        self.waits: OrderedDict[Key, Wait] = OrderedDict()
        """Of each key whose first record has failed, until that is done. The longest wait is the first."""

        # What the keys wait for.
        self._backoffs: list[Backoff] = []  # a heap. It keeps the backoffs that a probe has cut short
        self.away_keys: set[Key] = set()
        """The keys that wait until Redis or the database answers."""
        self._suspects = Suspects()  # the keys that have failed with an error of `outage_on`

        # The keys whose wait is over. The first two are ordered sets.
        self._due_keys: OrderedDict[Key, None] = OrderedDict()  # they start when ready records may start, too
        self._keys_to_probe: OrderedDict[Key, None] = OrderedDict()  # they start also while all other records must wait
        self._running_probes: set[Key] = set()
        self._yields_until_ms = 0  # before this time, ready records start before the keys whose wait is over

        # Finding out whether an outage goes on.
        self._rounds = Rounds()
        self._sampler = Sampler()
        self._failures_in_a_row = 0  # like `shared_streak.count`, for this partition
        self._expects_short_outage = True  # unless the last record that has waited was itself at fault
        self._has_probed_after_success = False  # in this round

    @property
    def has_outage(self) -> bool:
        """Whether a record waits that has not used an attempt with its last failure."""
        return bool(self._suspects.by_first_failure or self.away_keys)

    @property
    def seeks_good_record(self) -> bool:
        """Whether only a few records start in each round, as probes, to find one that succeeds.

        That is so after many errors of `outage_on` in a row. It is also so behind a failed record without a key, once
        the first rounds are over, in which only that record was tried.
        """
        suspects = self._suspects
        if not suspects.by_first_failure:
            return False
        if suspects.began_without_key and not suspects.ordered_rounds_left:
            return True
        return max(self._failures_in_a_row, self._shared_streak.count) >= FAILURES_IN_A_ROW_MAX

    @property
    def due_ms(self) -> int | None:
        """When the next backoff ends or the next round begins. Backoffs do not count while a server is away."""
        round_ms = self._rounds.due_ms
        if self.away_keys or not self._backoffs:
            return round_ms
        backoff_ms = self._backoffs[0].due_ms
        return backoff_ms if round_ms is None else min(backoff_ms, round_ms)

    def choose(self, now_ms: int) -> Item | None:
        """Return the record that should start next, or None if all must wait.

        Probes come first: single calls that test whether an outage goes on. Then come the keys whose wait is over, then
        the ready records, whose keys have not failed. But ready records come before both for a while after a failure,
        so that keys which keep failing do not take all the time. Only probes start while a server is away, in the first
        rounds of an outage, which keep the order, and while nearly all calls fail.
        """
        is_server_away = len(self.away_keys) >= self._parallel  # each of these keys keeps the slot of its call
        only_probes_start = is_server_away or self._suspects.ordered_rounds_left > 0 or self.seeks_good_record
        due_keys = self._keys_to_probe if self._keys_to_probe or only_probes_start else self._due_keys
        ready = self._backlog.ready
        if ready and not only_probes_start and (not due_keys or now_ms < self._yields_until_ms):
            return self._suspects.choose_ready(ready)
        if not due_keys:
            return None
        return self._backlog.lines[next(iter(due_keys))][0]

    # --- events --------------------------------------------------------------------------------------------------

    def note_arrival(self, item: Item) -> None:
        """Note that a record was added to the backlog. If it would pass failed ones at once, try the oldest first."""
        if self.seeks_good_record:  # it has to wait, although its key has not failed
            self._backlog.limit_memory(item)
        elif self._failures_in_a_row and not self._suspects.ordered_rounds_left and self._backlog.ready[:1] == [item]:
            self._probe_oldest()

    def note_start(self, item: Item) -> None:
        """Note that the call of a record begins, so that its key is not chosen again."""
        self._due_keys.pop(item.key, None)
        if item.key in self._keys_to_probe:
            del self._keys_to_probe[item.key]
            self._running_probes.add(item.key)

    def note_done(self, item: Item, *, is_at_fault: bool) -> None:
        """Note that a record has succeeded, or has left for a retry or dead-letter topic. Its key waits no more.

        After failures in a row, the first record that is done in a round lets the oldest failed key try again at once.
        Suspects are the keys that wait after an error of `outage_on`.

        is_at_fault  whether it has left after an error of `outage_on` that other calls did not have
        """
        key = item.key
        if self._suspects.by_first_failure:
            self._update_suspects_after_done(item, is_at_fault=is_at_fault)
        self._stop_waiting(key)
        if self.waits.pop(key, None) is not None:  # this record had failed before
            self._rounds.reset_delay()
            self._expects_short_outage = not is_at_fault  # if so, the next failure keeps the order for some rounds
        if is_at_fault and key in self._backlog.lines:  # its next record may fail, too, so it shares the time of those
            self._backlog.hold(key)
            self._due_keys[key] = None
        else:
            self._backlog.let_go(key)
        if self._failures_in_a_row and not self._has_probed_after_success:  # the outage may just have ended
            self._has_probed_after_success = True
            self._cancel_probes_of_ready_records()
            self._probe_oldest()
        self._failures_in_a_row = 0
        if self._shared_streak.count:  # the check saves a call for most records
            self._shared_streak.end()

    def note_failure(self, item: Item, wait: Wait, duration_ms: int) -> None:
        """Let the key of a failed record wait. The record is back in the backlog, and its call took `duration_ms`."""
        key = item.key
        self.waits[key] = wait
        if wait.outcome is FailureOutcome.SUSPECT:  # an error of `outage_on`: it waits until other calls show more
            self._decide_whether_others_pass(item, duration_ms)
            self._add_suspect(key, wait)
        elif wait.outcome is FailureOutcome.AWAY:  # it waits until Redis or the database answers
            self._stop_waiting(key)
            self.away_keys.add(key)
        else:  # it has used an attempt, and waits for its backoff. That is no outage, so the failures in a row end
            self._stop_waiting(key)
            heapq.heappush(self._backoffs, Backoff(wait.due_ms, item.offset, key))
            self._failures_in_a_row = 0
            self._shared_streak.end()
        self._backlog.hold(key)

    def forget(self, key: Key) -> None:
        """Let the records of a key become ready, because the one that has failed is not its first any more."""
        self._stop_waiting(key)
        self.waits.pop(key, None)
        self._backlog.let_go(key)

    def note_end(self, items: Iterable[Item]) -> None:
        """Note that the call of these records has ended, after `note_done` or `note_failure`."""
        self._running_probes.difference_update(item.key for item in items)

    def yield_until(self, until_ms: int) -> None:
        """Prefer the ready records to the keys that have failed, until this time."""
        self._yields_until_ms = until_ms

    def wake(self, key: Key, *, is_cleared: bool) -> None:
        """Let a key run again that has failed with an error of `outage_on`, unless it runs already.

        is_cleared  whether an outage has explained its failure. Then its records are ready again, in their order.
                    Otherwise only its failed record is due, and the later ones stay held behind that
        """
        if key not in self._suspects.by_first_failure or key in self._backlog.running_keys:
            return
        # A key that had failed before the last series of failures may have its own fault, so it stays held.
        if is_cleared and self.waits[key].since_ms >= self._shared_streak.since_ms:
            self._stop_waiting(key)
            self._backlog.let_go(key)
            self._cancel_probes_of_ready_records()
            self._failures_in_a_row = 0
        else:
            self._due_keys[key] = None

    def probe(self, key: Key) -> None:
        """Let the first record of a key run soon, whatever it waits for, unless it runs already."""
        if key in self._backlog.lines and key not in self._backlog.running_keys:
            self._keys_to_probe[key] = None

    def plan_round(self, now_ms: int) -> None:
        """During an outage, set the time of the next round of test calls (probes), once the last round's have ended."""
        is_planned = self._rounds.due_ms is not None
        if is_planned and not self.has_outage:
            self._rounds.cancel()
        elif not is_planned and self.has_outage and not (self._keys_to_probe or self._running_probes):
            self._rounds.plan(now_ms)

    def advance(self, now_ms: int, accused_keys: Iterable[Key], *, can_serve: bool) -> None:
        """End the backoffs that are due, and begin the next round of tries during an outage if it is.

        While `away_keys` wait for Redis or the database, a round only lets those run again, if that has answered.
        Otherwise it chooses test calls (probes) for the suspects: the keys that have had an error of `outage_on`.

        accused_keys  those whose next failure would use an attempt. Each round tries them
        can_serve     whether the server for which `away_keys` wait has answered
        """
        self._end_backoffs(now_ms)
        if not self._rounds.is_due(now_ms):
            return
        self._rounds.begin()
        if self._suspects.by_first_failure and not self.away_keys:
            self._choose_probes(accused_keys)
        elif can_serve:
            while self.away_keys:
                self._backlog.let_go(self.away_keys.pop())

    # --- inside --------------------------------------------------------------------------------------------------

    def _end_backoffs(self, now_ms: int) -> None:
        """Let the keys run again whose backoff is over. Skip those that were tried ahead of their time."""
        while self._backoffs and self._backoffs[0].due_ms <= now_ms:
            backoff = heapq.heappop(self._backoffs)
            wait = self.waits.get(backoff.key)
            is_current = wait is not None and (wait.due_ms, wait.offset) == (backoff.due_ms, backoff.offset)
            if is_current and backoff.key not in self._backlog.running_keys:
                self._end_backoff(backoff.key)

    def _end_backoff(self, key: Key) -> None:
        """Let the failed record of a key run again."""
        self._due_keys[key] = None

    def _stop_waiting(self, key: Key) -> None:
        """Forget what a key has waited for, and that it was to run again. It stays held, and keeps its `Wait`."""
        self.away_keys.discard(key)
        self._due_keys.pop(key, None)
        self._keys_to_probe.pop(key, None)
        if key in self._suspects.by_first_failure:
            self._suspects.remove(key)

    def _decide_whether_others_pass(self, item: Item, duration_ms: int) -> None:
        """Decide whether other records may pass one that has failed with an error of `outage_on`, after `duration_ms`.

        A partition that was in order so far stays so for some rounds of tries, because most outages are short, unless
        the last record that has waited was itself at fault. Each failed try (probe) uses up one of these rounds. If the
        record has no key, the partition also stays in order until some record is done.
        """
        suspects = self._suspects
        was_in_order = not (self._backlog.held_keys or self._backlog.is_parallel)
        if was_in_order and isinstance(item.key, int):  # an offset stands in for a missing key
            suspects.keep_order_until_done()
            self._rounds.reset_delay()
        if was_in_order and self._expects_short_outage:
            suspects.keep_order_for_rounds()
            self._rounds.reset_delay()
        elif suspects.ordered_rounds_left and item.key in self._running_probes:
            suspects.count_ordered_round()
        if item.record.key is not None and duration_ms >= QUIET_S * 1000:  # its timeouts would hold up other keys
            suspects.skip_ordered_rounds()

    def _add_suspect(self, key: Key, wait: Wait) -> None:
        """Let a key wait after an error of `outage_on`, and count one more failure in a row.

        The streak counts these for all partitions, and a new key begins one if none is going on. A probe does not
        count: it is a test call during an outage, which is expected to fail.
        """
        if key not in self._suspects.by_first_failure and not self._shared_streak.count:
            self._shared_streak.begin(wait.since_ms)
        if key not in self._running_probes:
            self._failures_in_a_row += 1
            self._shared_streak.add_failure()
        self.away_keys.discard(key)
        self._suspects.add(key)

    def _update_suspects_after_done(self, item: Item, *, is_at_fault: bool) -> None:
        """Act on a record that is done while keys (the suspects) wait after errors of `outage_on`.

        If it had not failed, and was tried out of its order as a probe, go on from there. If it is one of these keys,
        their outage has ended, unless it `is_at_fault`. They then run in their order, which parallel calls do not have.
        """
        key = item.key
        if key in self._running_probes and key not in self._backlog.held_keys:
            self._suspects.continue_from(item.offset)
        if key in self._suspects.by_first_failure and not (is_at_fault or self._backlog.is_parallel):
            self._end_outage(key)
        self._suspects.note_done()

    def _end_outage(self, recovered_key: Key) -> None:
        """Make the keys ready again that have failed in the latest series of failures, because one has succeeded.

        So they run in their order, also those of other functions. If the partition has kept its order behind a record
        without a key, this applies to all keys that wait after an error of `outage_on`.
        """
        series = []
        for key in reversed(self._suspects.by_first_failure):
            if self.waits[key].since_ms < self._shared_streak.since_ms and not self._suspects.began_without_key:
                break
            series.append(key)
        for key in series:
            if key != recovered_key:
                self._stop_waiting(key)
                self._backlog.let_go(key)
        self._cancel_probes_of_ready_records()

    def _choose_probes(self, accused_keys: Iterable[Key]) -> None:
        """Choose the test calls (probes) of a new round in an outage: the oldest failed record, and some others.

        If the outage began with a record without a key, the partition keeps its order as far as it can: only records of
        the same function pass, after the first rounds, and while no call runs. `accused_keys` run, too: their next
        failure uses an attempt.
        """
        self._has_probed_after_success = False
        oldest_key = self._suspects.oldest
        self.probe(oldest_key)
        if not self._suspects.began_without_key:
            self._probe_others()
        elif not (self._suspects.ordered_rounds_left or self._backlog.running_keys):
            self._probe_same_function(oldest_key)
        for key in accused_keys:
            self.wake(key, is_cleared=False)

    def _probe_same_function(self, failed_key: Key) -> None:
        """Try the newest record and some samples that have the function of a failed one, to see whether it works.

        If no such record is ready, try the failed key whose last call is longest ago.
        """
        ready = self._backlog.ready
        function = self._find_function(self._backlog.lines[failed_key][0].record)
        starts = [len(ready) - 1]
        for _ in range(SAMPLES_PER_ROUND):
            starts.append(self._sampler.draw_index(len(ready)))  # noqa: PERF401
        for start in starts:
            item = find_with_function(ready, start, function, self._find_function)
            self.probe(self._suspects.least_recently_tried if item is None else item.key)

    def _probe_others(self) -> None:
        """Try the failed key whose last call is longest ago, to see whether an outage goes on.

        If so many calls have failed that all records wait, also try the oldest, the newest and some others of those
        that have not failed.
        """
        self.probe(self._suspects.least_recently_tried)
        if not self._shared_streak.count:  # calls succeed, so the newest failed key may only have met a short outage
            self.probe(self._suspects.newest)
        if self.seeks_good_record and self._backlog.ready:
            self._probe_ready()

    def _probe_ready(self) -> None:
        """Try the oldest, the newest and some others of the ready records. There must be one."""
        ready = self._backlog.ready
        self.probe(ready[0].key)
        self.probe(ready[-1].key)
        for _ in range(SAMPLES_PER_ROUND):
            self.probe(ready[self._sampler.draw_index(len(ready))].key)

    def _probe_oldest(self) -> None:
        """Try the oldest failed key first, so that the partition stays in order if the outage has just ended.

        Parallel calls have no such order, and the try is useless while Redis or the database is known to be away.
        """
        if self._suspects.by_first_failure and not (self._backlog.is_parallel or self.away_keys):
            key = self._suspects.oldest
            self.probe(key)
            if isinstance(key, int):  # an offset stands in for a missing key, so only the partition's order protects it
                self._yields_until_ms = 0  # ready records do not go first

    def _cancel_probes_of_ready_records(self) -> None:
        """Start no record out of its order, now that calls succeed. The probes of failed keys stay."""
        for key in set(self._keys_to_probe) - self._backlog.held_keys:
            del self._keys_to_probe[key]
