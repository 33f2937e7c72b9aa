"""What a position counts and lists agrees with what it says of each record."""

from hypothesis import given
from hypothesis import strategies as st

from redbroker.engine.rules.done_records import DoneRecords, name_key
from redbroker.engine.rules.group_position import GroupPosition
from redbroker.engine.rules.ranges import collect_ranges

offsets = st.integers(0, 30)


@given(offsets, offsets, st.sets(offsets), st.none() | offsets, offsets, offsets)
def test_without_its_key_a_record_is_done_only_if_it_is_for_every_key(
    committed: int, note_end: int, open_offsets: set[int], open_key_from: int | None, start: int, length: int
) -> None:
    open_names = {} if open_key_from is None else {name_key(b"bob"): open_key_from}
    position = GroupPosition(committed, DoneRecords(note_end, 0, collect_ranges(sorted(open_offsets)), open_names, {}))
    end = start + length
    done = [offset for offset in range(start, end) if position.is_done(offset, b"bob")]
    not_done = [offset for offset in range(start, end) if offset not in done]

    assert [offset for run in position.list_done(start, end) for offset in range(*run)] == done
    open_records = position.find_open(start, end)
    assert open_records.listed_count + end - open_records.rest_start == len(not_done)
    assert open_records.first_offset == min(not_done, default=end)

    advanced = position.advance_to(committed + length)
    for offset in range(70):
        assert advanced.is_done(offset, b"ann") == (offset < committed + length or position.is_done(offset, b"ann"))
