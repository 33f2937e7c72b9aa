"""The records in a response to Fetch."""

from redbroker.remote.fetches import split_batches
from tests.support.worker import a_batch


def test_a_batch_that_is_cut_anywhere_is_left_out() -> None:
    first = a_batch(b"a", b"b")
    second = a_batch(b"c" * 50)
    for end in range(len(second) + 1):
        found = [each.batch for each in split_batches(first + second[:end])]
        assert found == [first, second][: 1 + (end == len(second))]
