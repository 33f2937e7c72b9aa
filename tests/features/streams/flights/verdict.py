"""Compares what an app shows with the queries of its program."""

import contextlib
import json
import re
from collections import Counter
from collections.abc import Iterable
from typing import Any, NamedTuple

from redbroker.wire.record_set import Record
from tests.features.streams.flights.database import UNITS, create_database
from tests.features.streams.flights.feeds import Feed, Rounds
from tests.features.streams.flights.programs import Program
from tests.features.streams.results.verdict import describe_difference

Rows = Counter[tuple[Any, ...]]
WINDOWED_KEY = re.compile(r"(.*)@(\d+)/(\d+)")
LATE_WARNING = re.compile(r"\blate\b")
NO_ROW_WARNING = re.compile(r"\bno row\b")
DIGITS = 6
WARNING_LENGTH_MAX = 400


class Expected(NamedTuple):
    """The results of the queries of a `Program`."""

    rows: Rows
    late: int
    unmatched: range
    too_early: int
    period_ms: range
    """From the first event to the last. Each result of a stream has such a time."""


class Observed(NamedTuple):
    """What an app shows."""

    rows: Rows
    rows_after_retention: Rows
    timestamps_ms: list[int]
    late: int
    unmatched: int
    warnings: list[str]


def compute_expected(program: Program, feed: Feed, rounds: Rounds) -> Expected:
    with contextlib.closing(create_database(feed, rounds)) as database:
        rows = Counter(round_floats(row) for row in database.execute(program.results, UNITS))
        [late] = database.execute(program.late, UNITS).fetchone()
        [unmatched] = database.execute(program.unmatched, UNITS).fetchone()
        [too_early] = database.execute(program.too_early, UNITS).fetchone()
        [changes] = database.execute(program.changes, UNITS).fetchone()
    assert rows, "a query without rows proves nothing"
    times_ms = [record.value["ms"] for records in rounds.values() for record in records if "ms" in record.value]
    return Expected(
        rows=rows,
        late=late,
        unmatched=range(unmatched, max(unmatched, changes) + 1),
        too_early=too_early,
        period_ms=range(min(times_ms), max(times_ms) + 1),
    )


def find_faults(expected: Expected, observed: Observed) -> dict[str, str]:
    """Describe each difference, by its kind: `results`, `retention`, `time`, `late`, `unmatched` or `warning`."""
    faults = {}
    if observed.rows != expected.rows:
        faults["results"] = f"the output {describe_difference(expected.rows, observed.rows)}"
    if observed.rows_after_retention != observed.rows:
        faults["retention"] = f"{observed.rows_after_retention.total()} of {observed.rows.total()} results are left"
    if other_times_ms := [time_ms for time_ms in observed.timestamps_ms if time_ms not in expected.period_ms]:
        faults["time"] = f"{len(other_times_ms)} results do not have the time of an event, such as {other_times_ms[0]}"
    if observed.late != expected.late:
        faults["late"] = f"{observed.late} records are counted as late, instead of {expected.late}"
    if observed.unmatched not in expected.unmatched:
        faults["unmatched"] = f"{observed.unmatched} records are counted without a row, not in {expected.unmatched}"
    needless_warnings = [warning for warning in observed.warnings if not is_justified(warning, expected)]
    if needless_warnings:
        faults["warning"] = needless_warnings[0][:WARNING_LENGTH_MAX]
    elif expected.late and not any(map(LATE_WARNING.search, observed.warnings)):
        faults["warning"] = "no warning names the late records"
    return faults


def is_justified(warning: str, expected: Expected) -> bool:
    """Return whether a warning is about records that were late, or that came before their rows."""
    if expected.late and LATE_WARNING.search(warning):
        return True
    return bool(expected.too_early and NO_ROW_WARNING.search(warning))


def count_rows(records: Iterable[Record], *, is_table: bool) -> Rows:
    """Return the records of a topic as the rows of a query. Of a table, only the last record of each key counts."""
    pairs = [(record.key, record.value) for record in records]
    if is_table:
        pairs = [(key, value) for key, value in dict(pairs).items() if value is not None]
    return Counter(round_floats([*split_key(key), *split_value(value)]) for key, value in pairs)


def split_key(key: bytes | None) -> list[Any]:
    if key is None:
        return [None]
    if match := WINDOWED_KEY.fullmatch(key.decode()):
        return [match[1], int(match[2]), int(match[3])]
    return [key.decode()]


def split_value(value: bytes | None) -> list[Any]:
    if value is None:
        return [None]
    try:
        decoded = json.loads(value)
    except ValueError:  # a string is stored without quotes
        return [value.decode()]
    return decoded if isinstance(decoded, list) else [decoded]


def round_floats(row: Iterable[Any]) -> tuple[Any, ...]:
    return tuple(round(part, DIGITS) if isinstance(part, float) else part for part in row)
