"""Joins records with the rows that a table has at this time. Changes of the table cause no results."""

import math
from collections.abc import Sequence
from itertools import compress, repeat
from operator import is_, lt, or_
from typing import TYPE_CHECKING, Any

from redbroker.features.streams.advice.times import ROW_NOT_KEPT
from redbroker.features.streams.run.functions import call_for_each_row
from redbroker.features.streams.run.operator import Operator
from redbroker.features.streams.run.operators.late import count_late
from redbroker.features.streams.run.operators.unmatched import UnmatchedWatch
from redbroker.features.streams.run.references import ReferenceView
from redbroker.features.streams.state.timestamps import format_time

if TYPE_CHECKING:
    from redbroker.client.values.serdes import Serde
    from redbroker.features.streams.advice.missed_changes import MissedChanges
    from redbroker.features.streams.plan.joins import Joiner
    from redbroker.features.streams.plan.nodes import TableStore
    from redbroker.features.streams.run.context import TaskContext
    from redbroker.features.streams.state.records import Records
    from redbroker.features.streams.state.stores.view import RowLookup


class TableLookup(Operator):
    """Joins records with the rows of a table. `process` gets the records, and `ignore` the changes of the table.

    is_left_join   records without a row are in the result, too
    needs_key      records without a key are skipped
    stores         those from which the rows are read or computed. A global table has none here
    grace_ms       how long records wait before they get here
    missed         warns of changes that records have missed. None for a global table
    key            the serde of the keys. None for a global table, which checks the keys itself
    """

    def __init__(
        self,
        task: TaskContext,
        name: str,
        rows: RowLookup,
        joiner: Joiner,
        *,
        is_left_join: bool,
        needs_key: bool,
        stores: Sequence[TableStore] = (),
        grace_ms: int | None = None,
        missed: MissedChanges | None = None,
        key: Serde | None = None,
    ) -> None:
        super().__init__()
        self._task = task
        self._counts = task.counts
        self._name = name
        self.rows = rows
        self._joiner = joiner
        self._is_left_join = is_left_join
        self._needs_key = needs_key
        views = [store.view(task) for store in stores]
        self.store_views = [view.with_event_times_only() if isinstance(view, ReferenceView) else view for view in views]
        references = [view for view in views if isinstance(view, ReferenceView)]
        self._tables = [table for view in references for table in view.tables]  # those that can be reference data
        self._reads_only_references = bool(views) and len(references) == len(views)
        self._unmatched = None if key is None else UnmatchedWatch(task, name, key, is_left_join=is_left_join)
        self._horizons = [view.horizon for view in self.store_views if view.horizon and view.horizon.follows(name)]
        self._has_warned = False
        # A change that is so far behind the stream time can be late.
        self._late_after_ms = 1 if grace_ms is None else grace_ms
        self._joined_ms = -1  # the time of the latest record that was joined since the start, if the table has versions
        are_versioned = [view.watch_versions(name, self._count_late_changes) for view in self.store_views]
        self._has_versions = any(are_versioned)
        self._knows_deleted_rows = all(are_versioned)
        self.missed = missed
        if missed is not None:
            # What was joined before the start is not stored. That is reason to warn, but not to count a change as late.
            missed.note_start(joined_ms=task.time.now_ms - self._late_after_ms, deleted_ms=task.time.now_ms)

    @property
    def is_delayed(self) -> bool:
        """Whether its records can come after their time, so that the table keeps earlier rows for them."""
        return bool(self._horizons)

    async def ignore(self, records: Records) -> None:
        """Take changes of the table. They have no results, but can show that a record was joined too early."""
        if self.missed is not None:
            self.missed.note_changes(records)

    async def process(self, records: Records) -> None:
        """Join each record with its row, and forward the results.

        Those without a value are skipped, as in Kafka Streams.
        """
        records = self._counts.skip_incomplete(self._name, records, needs_key=self._needs_key, needs_value=True)
        rows = await self.rows.look_up(records)
        self._count_unmatched(records, rows)
        checked = self._add_row_times(records)
        await self._count_late(checked)
        if self.missed is not None:
            self.missed.note_records(records)
            self._check_missing_rows(self.missed, checked, rows)
        if self._has_versions and records.keys:
            # A record from the future must not make all changes late.
            latest_ms = min(max(records.times_ms), max(records.now_ms))
            self._joined_ms = max(self._joined_ms, latest_ms)
        for horizon in self._horizons:
            horizon.note_record(self._name, max(records.times_ms, default=-1))
        if not self._is_left_join and None in rows:
            has_row = [row is not None for row in rows]
            records = records.select_where(has_row)
            rows = list(compress(rows, has_row))
        await self.forward(records.with_values(call_for_each_row(self._joiner, records.keys, records.values, rows)))

    @property
    def next_due_clock_ms(self) -> float:
        """When to look for the reason why nearly no record finds a row."""
        return math.inf if self._unmatched is None else self._unmatched.due_clock_ms

    async def advance_by_clock(self) -> bool:
        """Look for that reason, if it is time. Return False, because no work is left."""
        if self._unmatched is not None and self._unmatched.due_clock_ms <= self._task.clock_ms:
            await self._unmatched.check()
        return False

    def _count_unmatched(self, records: Records, rows: Sequence[Any]) -> None:
        """Count the records with and without a row."""
        unmatched_count = sum(map(is_, rows, repeat(None)))
        self._counts.add(self._name, "matched", len(rows) - unmatched_count)
        if unmatched_count:
            self._counts.add(self._name, "unmatched", unmatched_count)
            if self._unmatched is not None:
                self._unmatched.note(records, rows)

    def _add_row_times(self, records: Records) -> Records:
        """Return the records with the stream times that they would have if all rows with event times had moved it."""
        dated_ms = max((table.dated_ms for table in self._tables if not table.is_loaded_later), default=-1)
        time = self._task.time
        if time.now_ms < time.reached_ms and not self.is_delayed:  # the time waits for a partition, but rows do not
            dated_ms = max(dated_ms, time.reached_ms)
        if dated_ms <= min(records.now_ms, default=dated_ms):
            return records
        return records._replace(now_ms=[max(now_ms, dated_ms) for now_ms in records.now_ms])

    def _check_missing_rows(self, missed: MissedChanges, records: Records, rows: Sequence[Any]) -> None:
        """Warn if a record has got no row because the table has not kept it."""
        may_be_deleted = not self._knows_deleted_rows and records.times_ms != records.now_ms
        if not may_be_deleted and not missed.reads_windows:
            return
        records = records.select_where([row is None for row in rows])
        if self._reads_only_references:  # only a row with an event time can have been deleted too early
            is_reached = [any(table.has_reached(time_ms) for table in self._tables) for time_ms in records.times_ms]
            records = records.select_where(is_reached)
        missed.check_closed(records)
        for horizon in self._horizons:  # the table keeps deleted rows for all others
            records = records.select_where(list(map(horizon.is_overdue, records.times_ms, records.now_ms)))
        missed.check_deleted(records)
        if not self.is_delayed:  # otherwise the table keeps expired rows for them
            self._check_expired_rows(missed, records)

    def _check_expired_rows(self, missed: MissedChanges, records: Records) -> None:
        """Warn of a row that has expired after a record's time. `missed` gets its deletion only after this batch."""
        for key, time_ms, now_ms in zip(records.keys, records.times_ms, records.now_ms, strict=True):
            if key is None or time_ms >= now_ms:  # `_count_late` has loaded the rows of all others
                continue
            if any(view.has_expired_between(key, time_ms, now_ms) for view in self.store_views):
                missed.warn_of_deleted_row(time_ms)
                return

    def _count_late_changes(self, changes: Records) -> None:
        """Count the changes of a versioned table that come after a record that should have seen them, of any key."""
        if self.missed is not None:
            self.missed.check_before_start(changes)
        if not changes.keys or min(changes.times_ms) > self._joined_ms:
            return
        is_late = [
            time_ms <= self._joined_ms and time_ms + self._late_after_ms <= now_ms
            for time_ms, now_ms in zip(changes.times_ms, changes.now_ms, strict=True)
        ]
        count_late(self._task, self._name, changes, is_late, noun="table change", argument="grace= of the join")

    async def _count_late(self, records: Records) -> None:
        """Count the records that did not get the row of their time, and warn about the first of them.

        A record that is neither delayed nor out of order comes before all later changes, so it needs no check.
        """
        if not self.is_delayed:
            if not self.store_views or records.times_ms == records.now_ms:
                return
            records = records.select_where(list(map(lt, records.times_ms, records.now_ms)))
        is_late = [False] * len(records.keys)
        for view in self.store_views:
            is_late = list(map(or_, is_late, await view.find_late(records)))
        if not any(is_late):
            return
        self._counts.add(self._name, "late", sum(is_late))
        self._counts.note_loss("late", sum(is_late))
        if self._has_warned:  # a table that was loaded before old records of the stream makes all of them late
            return
        self._has_warned = True
        finding = ROW_NOT_KEPT.about(time=format_time(records.times_ms[is_late.index(True)]), lookup=self._name)
        self._counts.warn(("late", self._name), finding)
