"""Rendezvous hashing: few keys move, and all workers have the same share."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from redbroker.engine.metadata.rendezvous import Rendezvous, Worker

pytestmark = pytest.mark.slow


def rendezvous(node_ids: set[int]) -> Rendezvous:
    return Rendezvous(Worker(node_id, "h", node_id) for node_id in node_ids)


PARTITIONS = [f"topic-{i % 7}:{i // 7}" for i in range(700)]


@settings(max_examples=30)
@given(st.sets(st.integers(1, 2**31 - 1), min_size=2, max_size=12), st.data())
def test_only_the_partitions_of_a_worker_that_leaves_move(node_ids, data):
    gone = data.draw(st.sampled_from(sorted(node_ids)))
    before = rendezvous(node_ids)
    after = rendezvous(node_ids - {gone})
    for partition in PARTITIONS:
        if before.owner(partition).node_id != gone:
            assert before.owner(partition) == after.owner(partition)


@pytest.mark.parametrize("count", [2, 3, 10])
def test_workers_have_equal_shares(count):
    workers = rendezvous(set(range(1, count + 1)))
    owned = [0] * (count + 1)
    for i in range(10_000):
        owned[workers.owner(f"orders:{i}").node_id] += 1
    assert all(abs(share - 10_000 / count) < 5 * (10_000 / count) ** 0.5 for share in owned[1:])


def test_owners_never_change_between_releases():
    workers = rendezvous({1, 2, 3})
    assert [workers.owner(f"orders:{i}").node_id for i in range(12)] == [3, 3, 3, 1, 1, 1, 3, 1, 2, 1, 2, 1]
    workers = rendezvous(set(range(1_000)))
    assert [workers.owner(f"orders:{i}").node_id for i in range(8)] == [76, 464, 806, 221, 13, 216, 364, 676]


@settings(max_examples=30)
@given(st.sets(st.integers(0, 9), min_size=1), st.integers(0, 9))
def test_a_node_owns_the_keys_whose_owner_it_is(node_ids, asker):
    workers = rendezvous(node_ids)
    for key in PARTITIONS[:40]:
        assert workers.owns(asker, key) == (workers.owner(key).node_id == asker)
