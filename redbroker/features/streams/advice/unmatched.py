"""Says why nearly no record of a join finds a row. No I/O: `run/operators/unmatched.py` collects the facts.

Few matches can be intended, and a table can get its rows just after the start. So there is no warning without a cause.
"""

from collections.abc import Sequence
from typing import NamedTuple

import orjson

from redbroker.base.advice import Advice, Finding
from redbroker.features.streams.state.reference_data import MINUTE_MS, TimeSpan
from redbroker.features.streams.state.timestamps import format_time

UNMATCHED_MIN = 20
"""Fewer records without a row say nothing."""
UNMATCHED_PER_MATCH = 50
UNRELATED_MIN = 100
"""If so many records of an inner join have found no row, and none has found one, that is a cause in itself."""

EMPTY_TABLE = Advice(
    __name__,
    "{count} records found no row in {join} and were dropped, because its table is empty: {topics} has no records.",
    fix="check the name of the topic, and load the table before you send the records.",
    leaves_past=True,
)
ROWS_ARE_LATER = Advice(
    __name__,
    "{count} records found no row in {join}, because they are older than all rows of its table. One has the time"
    " {time}, and the first row {row_time}.",
    fix="send each row with the time from which it is valid. If the current rows are valid for all records, read the"
    " table with app.global_table(…) instead, and reset the application.",
    needs_reset=True,
    leaves_past=True,
)
KEYS_ENCODED_DIFFERENTLY = Advice(
    __name__,
    "{count} records found no row in {join}, because their keys are {form}, and those of its table are {row_form}.",
    fix="give the records keys in the table's form, with select_key(…) before the join, and reset the app.",
    needs_reset=True,
    leaves_past=True,
)
KEYS_UNRELATED = Advice(
    __name__,
    "All {count} records of {join} were dropped, because its table has no row with their keys.",
    fix="give the records the keys of their rows, with select_key(…) before the join, and reset the app. If it is"
    ' right that they have no row, use how="left" and filter the results.',
    needs_reset=True,
    leaves_past=True,
)


class Misses(NamedTuple):
    """The records of one join that have found no row.

    count, matched_count   how many have found none, and how many have found one
    time_ms, keys          the time of a recent one, and some encoded keys
    """

    count: int  # type: ignore[assignment]  # hides tuple.count, which is not needed here
    matched_count: int
    time_ms: int
    keys: Sequence[bytes]


class JoinFacts(NamedTuple):
    """What the topics of a join hold.

    first_row_ms   the time of the first row; None if the table's topics are empty
    row_keys       some encoded keys of the table; empty if they are not known
    events         the times of the stream; None if it has no records any more, or if it gets the current rows
    """

    topics: Sequence[str]
    first_row_ms: int | None
    row_keys: Sequence[bytes]
    events: TimeSpan | None


def is_nearly_none(unmatched_count: int, matched_count: int) -> bool:
    """Return whether so few records have found a row that it is worth looking for a cause."""
    return unmatched_count >= max(UNMATCHED_MIN, UNMATCHED_PER_MATCH * matched_count)


def explain_misses(join: str, misses: Misses, facts: JoinFacts, *, is_left_join: bool) -> Finding | None:
    """Return why nearly no record has found a row; None if the program may well be right."""
    count = f"{misses.count:,}"
    if facts.first_row_ms is None:
        return None if is_left_join else EMPTY_TABLE.about(count=count, join=join, topics=", ".join(facts.topics))
    forms = set(map(_describe_form, misses.keys))
    row_forms = set(map(_describe_form, facts.row_keys))
    if forms and row_forms and forms.isdisjoint(row_forms) and not misses.matched_count:
        return KEYS_ENCODED_DIFFERENTLY.about(count=count, join=join, form=min(forms), row_form=min(row_forms))
    if facts.events is not None and misses.time_ms < facts.first_row_ms:
        if not _is_mostly_before(facts.events, facts.first_row_ms):
            return None
        row_time = format_time(facts.first_row_ms)
        return ROWS_ARE_LATER.about(count=count, join=join, time=format_time(misses.time_ms), row_time=row_time)
    if is_left_join or misses.matched_count or misses.count < UNRELATED_MIN:
        return None
    return KEYS_UNRELATED.about(count=count, join=join)


def _is_mostly_before(events: TimeSpan, first_row_ms: int) -> bool:
    """Return whether nearly all of the time that the events cover is before the first row, and more than a moment."""
    before_ms = first_row_ms - events.first_ms
    return before_ms > max(MINUTE_MS, 10 * (events.last_ms - first_row_ms))


def _describe_form(key: bytes) -> str:
    """Return how a key is encoded. Its value is left out, because it may be secret."""
    if not key.decode(errors="replace").isprintable():
        return "binary"
    try:
        decoded = orjson.loads(key)
    except orjson.JSONDecodeError:
        return "plain text"
    if isinstance(decoded, dict):
        return f"JSON objects with the fields {', '.join(decoded)}"
    if isinstance(decoded, list):
        return "JSON lists"
    return "strings in quotes" if isinstance(decoded, str) else "plain text"
