"""Whatever is sent in whatever order, the cursor of a range takes each event once, and in order."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.engine.rules.skipped_events import (
    CHARACTERS_MAX,
    Cursor,
    Ledger,
    SkippedRange,
    Ticket,
    parse_ledger,
    read_ticket,
    shorten_type_name,
)


@given(st.sets(st.integers(0, 30), min_size=1), st.data())
def test_copies_are_taken_once_and_in_order(offsets: set[int], data: st.DataObject) -> None:
    events = sorted(offsets)
    starts = [events[0], *(offset + 1 for offset in events)]
    tickets = [Ticket("id", start, offset, offset + 1) for start, offset in zip(starts, events, strict=False)]
    arrivals = data.draw(st.lists(st.sampled_from(tickets))) + tickets
    cursor = Cursor(events[0], 0)
    taken = []
    for sent in arrivals:
        ticket = read_ticket([("redbroker-skipped", sent.encode())])
        assert ticket is not None
        if next_cursor := ticket.advance(cursor):
            cursor = next_cursor
            taken.append(ticket.offset)
    assert taken == events
    assert cursor.resent_count == len(events)


@given(st.lists(st.tuples(st.text(max_size=100), st.booleans()), max_size=150))
def test_a_ledger_counts_each_event_within_its_room(events: list[tuple[str, bool]]) -> None:
    ledger = Ledger()
    for offset, (name, is_declared) in enumerate(events, start=10**12):
        name = shorten_type_name(name)
        if not ledger.extend(name, "type", offset):
            event = SkippedRange("id", name, "type", offset, offset + 1, skipped_count=1, is_declared=is_declared)
            ledger.add(event, CHARACTERS_MAX)
    overflow_count = ledger.overflow.skipped_count if ledger.overflow else 0
    assert sum(skipped.count for skipped in ledger.ranges) + overflow_count == len(events)
    assert len(ledger.encode()) < CHARACTERS_MAX + 100
    assert parse_ledger(f"open 3:1 {ledger.encode()}") == ledger


@pytest.mark.parametrize("stored", ["", "1", "[]", "[[[]],null,{}]", "[[],[1e999,1,1,1],{}]", "[[],null,[]]", "{"])
def test_the_metadata_of_other_clients_is_no_ledger(stored: str) -> None:
    assert parse_ledger(f"skipped={stored}").is_empty
