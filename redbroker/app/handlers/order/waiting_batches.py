"""Chooses the records for the calls of a batch handler after failures. There is no I/O here.

A call that raises is repeated in halves, which `call/batch_parts.py` names. A record that then fails alone waits with
its key, as `waiting_keys.py` describes. This module adds two rules:

Retries form batches of their own, so that a bad record fails no new ones. After a call has raised, they run alone, and
their batches double with each one that returns. So they catch up at the speed of batches once their error is fixed.

After `RAISED_CALLS_MAX` calls in a row have raised, the records are probably not the cause. Then each round only tries
a few single records from all over the backlog, until a call returns. The others wait, and use no attempt.
"""

import itertools
from collections.abc import Collection, Iterable, Sequence

from redbroker.app.calls.outage_watch import FailureOutcome
from redbroker.app.handlers.order.backlog import Backlog
from redbroker.app.handlers.order.item import Item, Key, by_offset
from redbroker.app.handlers.order.waiting_keys import WaitingKeys
from redbroker.app.handlers.order.waits import FindFunction, Rounds, Streak
from redbroker.client.types import ConsumerRecord

RAISED_CALLS_MAX = 20
"""The largest batch needs 15 calls to find one record."""


class WaitingBatches(WaitingKeys):
    """The keys of one `Backlog` that have failed, for a handler with up to `batch_size` records in a call."""

    def __init__(self, backlog: Backlog, shared_streak: Streak, find_function: FindFunction, batch_size: int) -> None:
        super().__init__(backlog, shared_streak, parallel=1, find_function=find_function)
        self._batch_size = batch_size
        self._retry_batch_size = batch_size
        self._raised_count = 0  # calls in a row, without retries: those are expected to fail
        self._slow_rounds = Rounds()

    @property
    def seeks_good_record(self) -> bool:
        return self._is_slowed or super().seeks_good_record

    @property
    def due_ms(self) -> int | None:
        due_times = [super().due_ms, self._slow_rounds.due_ms]
        return min((due_ms for due_ms in due_times if due_ms is not None), default=None)

    def list_retries(self, first: Item, alone_end: int) -> list[Item]:
        """Return the records of the call that begins with the result of `choose`, if that is a retry. Otherwise none.

        Records before the offset `alone_end` join no batch.
        """
        if self.seeks_good_record:
            return []
        keys = self._keys_to_probe if first.key in self._keys_to_probe else self._due_keys
        if first.key not in keys:
            return []
        retries = []
        for key in itertools.islice(keys, self._retry_batch_size):
            item = self._backlog.lines[key][0]
            if not self._is_retry(item) or item.offset < alone_end:
                break
            retries.append(item)
        return sorted(retries, key=by_offset)

    # --- events --------------------------------------------------------------------------------------------------

    def note_call(self, first: Item, *, has_raised: bool) -> None:
        """Note whether the handler has raised or returned, in the running call that begins with this record."""
        if has_raised:
            self._retry_batch_size = 1
            if not self._is_retry(first):
                self._raised_count += 1
            return
        if self._is_retry(first):
            self._retry_batch_size = min(2 * self._retry_batch_size, self._batch_size)
        if self._is_slowed:
            self._cancel_probes_of_ready_records()
        self._raised_count = 0
        self._slow_rounds.reset_delay()

    def note_left(
        self, items: Sequence[Item], parts: Iterable[Sequence[ConsumerRecord]], failed_offsets: Collection[int]
    ) -> None:
        """Note that these records of a call are back in the backlog. Call it before the keys of failed ones wait.

        The records of each of `parts` run together next time, and with no others.
        """
        part_by_offset: dict[int, object] = {}
        for records in parts:
            part_by_offset |= dict.fromkeys((record.offset for record in records), object())
        for item in items:
            item.part = part_by_offset.get(item.offset)
            if item.offset in failed_offsets:
                if item.part is None:  # it has failed for a reason of its own, so the search is over for its key
                    self._leave_parts(item.key)
            elif item.key in self._backlog.held_keys:  # a retry whose call has failed, perhaps because of another one
                self._make_ready(item.key)

    def plan_round(self, now_ms: int) -> None:
        super().plan_round(now_ms)
        if not self._is_slowed:
            self._slow_rounds.cancel()
        elif not (self._keys_to_probe or self._running_probes):
            self._slow_rounds.plan(now_ms)

    def advance(self, now_ms: int, accused_keys: Iterable[Key], *, can_serve: bool) -> None:
        super().advance(now_ms, accused_keys, can_serve=can_serve)
        if self._slow_rounds.is_due(now_ms):
            self._slow_rounds.begin()
            self._choose_slow_probes()

    # --- inside --------------------------------------------------------------------------------------------------

    @property
    def _is_slowed(self) -> bool:
        """Whether so many calls have raised that only the probes of `_slow_rounds` start."""
        return self._raised_count >= RAISED_CALLS_MAX and self._backlog.is_after_failure

    def _choose_slow_probes(self) -> None:
        """Try a few records that have not failed alone, and one retry. If only retries are left, let them all run."""
        if self.away_keys:  # no call can succeed until Redis or the database answers
            return
        if not self._backlog.ready:
            self._raised_count = 0
            return
        self._backlog.sort_by_key()
        self._probe_ready()
        if self._due_keys:
            self.probe(next(iter(self._due_keys)))

    def _is_retry(self, item: Item) -> bool:
        """Return whether a record is the one for which its key waits, after an attempt that has counted."""
        wait = self.waits.get(item.key)
        return wait is not None and wait.outcome is FailureOutcome.COUNTS and item.key in self._backlog.held_keys

    def _end_backoff(self, key: Key) -> None:
        """Let a key run again. If its record has failed together with others, it continues in its part of that call."""
        if key in self._backlog.held_keys and self._backlog.lines[key][0].part is not None:
            self._make_ready(key)
        else:
            super()._end_backoff(key)

    def _make_ready(self, key: Key) -> None:
        """Let the records of a key that waits run in their order among those of the other keys."""
        self._stop_waiting(key)
        self._backlog.let_go(key)

    def _leave_parts(self, key: Key) -> None:
        """Let the records of a key form full batches when their turn comes. Those with a part are its oldest ones."""
        for item in itertools.islice(self._backlog.lines[key], self._batch_size):
            item.part = None
