"""What every layer shares."""

from __future__ import annotations

from redbroker.base.types import portions


def test_portions_hold_all_items_in_order() -> None:
    assert list(portions(range(7), 3)) == [range(3), range(3, 6), range(6, 7)]
    assert list(portions("", 3)) == []
