"""A fast strategy of Hypothesis for sets: one choice for a set, where `st.frozensets` makes several for each item."""

from collections.abc import Sequence

from hypothesis import strategies as st


def subsets[T](items: Sequence[T], max_size: int | None = None) -> st.SearchStrategy[frozenset[T]]:
    """Sets of at most 256 different items."""
    assert len(items) <= 256
    return st.binary(max_size=max_size).map(lambda picks: frozenset(items[pick % len(items)] for pick in picks))
