"""The role of a table, against drawn stories in which it is known whether rows and events share a clock."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.features.streams.state.reference_data import HOUR_MS, MINUTE_MS, TableRole, TimeSpan, judge_table

pytestmark = pytest.mark.slow


DAY_MS = 24 * HOUR_MS
NOW_MS = 1_800_000_000_000


def judge(first_row_ms: int, first_ms: int, last_ms: int, written_ms: int | None) -> TableRole:
    """`written_ms` is None for events that have their times as record timestamps."""
    events = TimeSpan(first_ms, last_ms, first_ms if written_ms is None else written_ms)
    return judge_table(first_row_ms, events, events_have_timestamp=written_ms is not None, clock_ms=NOW_MS)


@given(
    age_ms=st.integers(DAY_MS, 400 * DAY_MS),
    share=st.floats(0, 1),
    loaded_ago_ms=st.integers(0, 20 * MINUTE_MS),
    sent_ago_ms=st.none() | st.integers(0, 20 * MINUTE_MS),
)
def test_a_table_that_is_loaded_with_old_events_comes_first(
    age_ms: int, share: float, loaded_ago_ms: int, sent_ago_ms: int | None
) -> None:
    """The events can go on until now, and the table can be written before or after them."""
    first_ms = NOW_MS - age_ms
    written_ms = None if sent_ago_ms is None else NOW_MS - sent_ago_ms
    role = judge(NOW_MS - loaded_ago_ms, first_ms, first_ms + int(share * age_ms), written_ms)
    assert role == TableRole(is_reference=True, loaded_ms=NOW_MS - loaded_ago_ms)


@given(loaded_ago_ms=st.integers(0, 300 * DAY_MS), has_timestamp=st.booleans())
def test_a_table_from_after_all_events_comes_first_whenever_the_app_starts(
    loaded_ago_ms: int, has_timestamp: bool
) -> None:
    last_ms = NOW_MS - 301 * DAY_MS
    assert judge(NOW_MS - loaded_ago_ms, last_ms - DAY_MS, last_ms, NOW_MS if has_timestamp else None).is_loaded_later


@given(
    ended_ago_ms=st.integers(2 * HOUR_MS, 400 * DAY_MS),
    span_ms=st.integers(0, 30 * DAY_MS),
    first_row_before_end_ms=st.integers(-HOUR_MS, 400 * DAY_MS),
    writing=st.sampled_from(["record timestamps", "live", "replayed"]),
)
def test_a_table_that_begins_before_or_among_the_events_takes_turns_with_them(
    ended_ago_ms: int, span_ms: int, first_row_before_end_ms: int, writing: str
) -> None:
    last_ms = NOW_MS - ended_ago_ms
    first_ms = last_ms - span_ms
    written_ms = {"record timestamps": None, "live": first_ms + 50, "replayed": NOW_MS}[writing]
    role = judge(last_ms - first_row_before_end_ms, first_ms, last_ms, written_ms)
    assert not role.is_loaded_later
    assert role.is_reference == (written_ms is not None)


@given(first_ago_ms=st.integers(0, HOUR_MS), row_ago_ms=st.integers(0, HOUR_MS))
def test_a_young_program_with_one_clock_is_left_alone(first_ago_ms: int, row_ago_ms: int) -> None:
    assert judge(NOW_MS - row_ago_ms, NOW_MS - first_ago_ms, NOW_MS - first_ago_ms, None) == TableRole()
