"""What every layer shares."""

from redbroker.base.types import split_into_chunks


def test_portions_hold_all_items_in_order() -> None:
    assert list(split_into_chunks(range(7), 3)) == [range(3), range(3, 6), range(6, 7)]
    assert list(split_into_chunks("", 3)) == []
