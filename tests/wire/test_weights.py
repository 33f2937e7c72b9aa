"""The weights of rendezvous hashing are the same in C and in Python."""

from array import array

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.wire.weights import find_heaviest, find_heaviest_in_python, is_heaviest, is_heaviest_in_python

hashes = st.integers(0, 2**64 - 1)


@given(hashes, st.lists(hashes, min_size=1, max_size=40, unique=True))
def test_all_functions_find_the_same_place(hashed: int, numbers: list[int]) -> None:
    seeds = array("Q", numbers).tobytes()
    found = find_heaviest_in_python(hashed, seeds)
    assert find_heaviest(hashed, seeds) == found
    for check in (is_heaviest, is_heaviest_in_python):
        assert [place for place in range(len(numbers)) if check(hashed, seeds, place)] == [found]


def test_a_missing_seed_is_an_error() -> None:
    with pytest.raises(ValueError, match=r"no seed|empty"):
        find_heaviest(1, b"")
    with pytest.raises(IndexError):
        is_heaviest(1, bytes(16), 2)
