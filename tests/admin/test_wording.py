"""Texts for people."""

import pytest

from redbroker.admin.wording import format_ranges


@pytest.mark.parametrize(("numbers", "text"), [([], ""), ([3], "3"), ([7, 0, 2, 1], "0–2, 7"), ([4, 5], "4–5")])
def test_partitions_are_written_as_ranges(numbers: list[int], text: str) -> None:
    assert format_ranges(numbers) == text
