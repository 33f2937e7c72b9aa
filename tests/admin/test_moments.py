"""Times as people and other tools write them."""

from datetime import UTC

import pytest

from redbroker.admin.moments import parse_time_ms

pytestmark = pytest.mark.slow


NOON = 1_769_860_800_000


@pytest.mark.parametrize(
    "word",
    [
        "2026-01-31T12:00",
        "2026-01-31 12:00:00",
        "2026-01-31T13:00+01:00",
        " 2026-01-31T12:00:00.000000000Z\n",
        "20260131T1200",
        "202601311200",
        "20260131120000",
        "1769860800",
        "1769860800.0001",
        "1769860800000",
        "1769860800000000",
        "1769860800000000000",
    ],
)
def test_one_time_in_many_spellings(word: str) -> None:
    assert parse_time_ms(word, UTC) == NOON


def test_milliseconds_that_begin_like_a_date() -> None:
    assert parse_time_ms("1712010512345") == 1_712_010_512_345
    assert parse_time_ms("1769860800.25") == NOON + 250


@pytest.mark.parametrize("word", ["", "soon", "31.01.2026", "01/31/2026", "2026-02-30", "17698608000000000", "5"])
def test_other_words_are_no_times(word: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        parse_time_ms(word)
