"""Compares what an app shows with the query of its program, which SQLite runs."""

import contextlib
import sqlite3
from collections import Counter
from collections.abc import Collection, Iterable
from typing import NamedTuple

from tests.features.streams.pauses.feeds import CLOSING_ID, Event
from tests.features.streams.pauses.programs import Program

SHOWN_MAX = 3
SCHEMA = """
    CREATE TABLE events (id, topic, part, store, region, ms, key AS (store));
    CREATE VIEW sales AS SELECT * FROM events WHERE topic = 'sales';
    CREATE VIEW refunds AS SELECT * FROM events WHERE topic = 'refunds';
"""


class Row(NamedTuple):
    """One result. `window` is its start and end, or empty."""

    key: str
    window: tuple[int, ...]
    ids: tuple[str, ...]

    def __repr__(self) -> str:
        more = f" and {len(self.ids) - 6} more" if len(self.ids) > 6 else ""
        return f"{self.key}({' '.join(self.ids[:6])}{more})"


Rows = Counter[Row]


class Observed(NamedTuple):
    """The results of an app, the ids in each record of its topic for late records, and how many it has counted."""

    rows: Rows
    late_records: list[list[str]]
    late_count: int


class Judge:
    """Knows the events that were written, and those among them that came after the wait."""

    def __init__(self, program: Program, unit_ms: int, events: list[Event], overdue: Collection[Event] = ()) -> None:
        self._program = program
        self._unit_ms = unit_ms
        self._events = [event for event in events if event.id != CLOSING_ID]
        self._overdue = overdue
        self._overdue_ids = {event.id for event in overdue}
        self.expected = self.run_query()

    def run_query(self, *, without: Collection[str] = ()) -> Rows:
        events = [event for event in self._events if event.id not in without]
        with contextlib.closing(sqlite3.connect(":memory:")) as database:
            database.executescript(SCHEMA)
            database.executemany("INSERT INTO events VALUES (?, ?, ?, ?, ?, ?)", events)
            rows = database.execute(self._program.query, {"unit": self._unit_ms}).fetchall()
        return Counter(Row(key, tuple(window), tuple(sorted(ids.split(",")))) for key, *window, ids in rows)

    def find_fault(self, observed: Observed) -> str | None:
        """Describe what is wrong, if anything is."""
        fault = self._judge_results(observed) or self._judge_count(observed)
        if fault is None:
            return None
        return (
            f"{fault}; late: {observed.late_count} counted, {len(observed.late_records)} in the topic,"
            f" {len(self._overdue)} of {len(self._events)} events came after the wait"
        )

    def _judge_count(self, observed: Observed) -> str | None:
        if observed.late_count and not self._overdue:
            return "records are counted as late"
        if punctual := [ids for ids in observed.late_records if not any(map(self._is_overdue, ids))]:
            return f"{punctual[:SHOWN_MAX]} came within the wait, but are late"
        unlisted_count = observed.late_count - len(observed.late_records)
        # Joins have no topic for late records. A record beside a closed session is counted, but not dropped.
        if unlisted_count < 0 or (unlisted_count and self._program.kind not in ("join", "session")):
            return "the count differs from the topic"
        return None

    def _is_overdue(self, pair_id: str) -> bool:
        return not self._overdue_ids.isdisjoint(pair_id.split("+"))

    def _judge_results(self, observed: Observed) -> str | None:
        if not self._overdue:
            return compare(self.expected, observed.rows)
        late_ids = {event_id for ids in observed.late_records for event_id in ids}
        match self._program.kind:
            case "tumbling":
                return compare(self.run_query(without=late_ids), observed.rows)
            case "session":
                return self._judge_sessions(observed, late_ids)
            case "join":
                return self._judge_pairs(observed)
            case "ordered":
                return self._judge_ordered(observed.rows)
            case _:
                return self._judge_overlapping(observed.rows, late_ids)

    def _judge_overlapping(self, rows: Rows, late_ids: set[str]) -> str | None:
        """Require all other records in all their windows. A late record can still be in some, but not in all."""
        missing = split_rows(self.expected) - split_rows(rows)
        if complete_ids := late_ids - {row.ids[0] for row in missing}:
            return f"{sorted(complete_ids)[:SHOWN_MAX]} are late, but no window lacks them"
        punctual_rows = remove_ids(rows, late_ids)
        extra = (punctual_rows - remove_ids(self.expected, late_ids)) + (split_rows(rows) - split_rows(self.expected))
        return describe(self.run_query(without=late_ids) - punctual_rows, extra)

    def _judge_sessions(self, observed: Observed, late_ids: set[str]) -> str | None:
        """Require the sessions of the other records. One may be split for each record that is only counted."""
        expected = self.run_query(without=late_ids)
        split_count = observed.rows.total() - expected.total()
        if 0 < split_count <= observed.late_count - len(observed.late_records):
            return compare(split_rows(expected, has_windows=False), split_rows(observed.rows, has_windows=False))
        return compare(expected, observed.rows)

    def _judge_pairs(self, observed: Observed) -> str | None:
        """Require a counted, overdue record for each pair that is missing, or whose record has come out alone."""
        expected = split_rows(self.expected)
        actual = split_rows(observed.rows)
        missing = expected - actual
        extra = actual - expected
        risky_pairs = [row.ids[0].split("+") for row in expected if "+" in row.ids[0] and self._is_overdue(row.ids[0])]
        risky_ids = {event_id for pair in risky_pairs for event_id in pair}
        fault = describe(
            Counter(row for row in missing if not self._is_overdue(row.ids[0])),
            Counter(row for row in extra if row.ids[0] not in risky_ids or extra[row] > 1),
        )
        needed_count = max(count_disjoint(row.ids[0] for row in missing), 1 if extra else 0)
        if fault is None and observed.late_count < needed_count:
            return f"{describe(missing, extra)}, which takes {needed_count} late records"
        return fault

    def _judge_ordered(self, rows: Rows) -> str | None:
        """Compare the keys without overdue events. `process` drops no record, so it counts none."""
        keys = {key for event in self._overdue for key in (event.store, event.region)}
        expected = Counter(row for row in self.expected.elements() if row.key not in keys)
        return compare(expected, Counter(row for row in rows.elements() if row.key not in keys))


def count_disjoint(pair_ids: Iterable[str]) -> int:
    """Count pairs that share no event. To lose all pairs, at least so many events must be late."""
    used_ids: set[str] = set()
    count = 0
    for pair_id in pair_ids:
        if used_ids.isdisjoint(pair_id.split("+")):
            used_ids.update(pair_id.split("+"))
            count += 1
    return count


def split_rows(rows: Rows, *, has_windows: bool = True) -> Rows:
    """Return a row for each id of each row."""
    singles = Rows()
    for row in rows.elements():
        singles.update(Row(row.key, row.window if has_windows else (), (event_id,)) for event_id in row.ids)
    return singles


def remove_ids(rows: Rows, ids: Collection[str]) -> Rows:
    remaining = Rows()
    for row in rows.elements():
        if kept_ids := tuple(event_id for event_id in row.ids if event_id not in ids):
            remaining[row._replace(ids=kept_ids)] += 1
    return remaining


def compare(expected: Rows, actual: Rows) -> str | None:
    return describe(expected - actual, actual - expected)


def describe(missing: Rows, extra: Rows) -> str | None:
    if not missing and not extra:
        return None
    return f"{missing.total()} missing {sorted(missing)[:SHOWN_MAX]}, {extra.total()} extra {sorted(extra)[:SHOWN_MAX]}"
