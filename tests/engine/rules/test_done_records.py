"""The note of done records, against a plain set of offsets."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.engine.rules.done_records import (
    DoneRecords,
    copy_done,
    format_done,
    name_key,
    parse_done,
)
from redbroker.engine.rules.ranges import collect_ranges
from redbroker.engine.rules.used_attempts import CAUSES_MAX, UsedAttempts

KEYS = [None, b"", b"none", b"ann"]
NOTE = format_done(5, DoneRecords(9, 0, [(5, 6)], {}, {}).pack())


@given(
    base=st.sampled_from([0, 2**40]),
    open_offsets=st.sets(st.integers(0, 59)),
    open_keys=st.dictionaries(st.sampled_from(KEYS), st.integers(0, 59)),
    position=st.integers(0, 59),
)
def test_a_stored_note_has_exactly_the_done_records(base, open_offsets, open_keys, position) -> None:
    ranges = collect_ranges(base + offset for offset in sorted(open_offsets))
    names = {name_key(key): base + offset for key, offset in open_keys.items()}
    earlier = DoneRecords(base + 60, -1, ranges, names, {})
    # The next owner has done all records before its position.
    note = DoneRecords(base + position, -1, [], {}, {}).continue_with(earlier, base + position)
    stored = parse_done(base, f"open 0:1 {format_done(base, note.pack())} skipped=[]")
    for offset in range(70):
        for key in KEYS:
            was_done = offset not in open_offsets and offset < open_keys.get(key, 60)
            assert stored.contains(base + offset, key) == (was_done or offset < position)


def test_attempts_only_follow_the_bytes_that_earlier_versions_read() -> None:
    done = DoneRecords(9, 0, [(5, 6)], {name_key(b"ann"): 7}, {})
    attempts = {
        2**40 - number: UsedAttempts(number, 1_800_000_000 + number, f"Érror{number}", is_at_fault=number % 3 == 0)
        for number in range(1, CAUSES_MAX)
    }
    note = done._replace(attempts=attempts)
    assert note.encode().startswith(done.encode())
    assert parse_done(5, format_done(5, note.pack())) == note


def test_a_note_says_nothing_once_a_tool_has_moved_the_offset() -> None:
    assert parse_done(5, NOTE).end == 9
    assert parse_done(0, NOTE) is None


@pytest.mark.parametrize("metadata", ["", "done=5:", "done=5:é", "done=5:AAAA", NOTE[:-5], "done=5:eJwDAAAAAAE="])
def test_a_damaged_note_says_nothing(metadata: str) -> None:
    assert parse_done(5, metadata) is None


def test_the_name_of_a_skipped_type_is_no_note() -> None:
    assert copy_done(f'skipped=[[["id","a {NOTE} b"]]]') == ""
