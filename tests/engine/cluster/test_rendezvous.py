"""Rendezvous hashing: few keys move, and all workers have the same share."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from redbroker.engine.cluster import rendezvous as module
from redbroker.engine.cluster.rendezvous import Rendezvous, Worker


def rendezvous(node_ids: set[int]) -> Rendezvous:
    return Rendezvous(Worker(node_id, "h", node_id) for node_id in node_ids)


PARTITIONS = [f"topic-{i % 7}:{i // 7}" for i in range(700)]


@settings(max_examples=30)
@given(st.sets(st.integers(1, 2**31 - 1), min_size=2, max_size=12), st.data())
def test_only_the_partitions_of_a_worker_that_leaves_move(node_ids, data):
    gone = data.draw(st.sampled_from(sorted(node_ids)))
    before, after = rendezvous(node_ids), rendezvous(node_ids - {gone})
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


@settings(max_examples=30)
@given(st.lists(st.tuples(st.sets(st.integers(0, 9), min_size=1), st.integers(1, 4), st.integers(0, 1)), max_size=10))
def test_what_is_remembered_is_right_after_any_changes(changes):
    workers = None
    for port, (node_ids, step, asker) in enumerate(changes):
        workers = Rendezvous((Worker(node_id, "h", port) for node_id in node_ids), workers)
        for key in PARTITIONS[:40:step]:  # other keys miss this change
            assert workers.remembered_owner(key) == workers.owner(key)
            assert workers.owns(asker, key) == (workers.owner(key).node_id == asker)


@pytest.fixture
def weighed(monkeypatch):
    """How many weights each call has computed."""
    counts, weights = [], module._weights
    monkeypatch.setattr(module, "_weights", lambda hashed, seeds: counts.append(len(seeds)) or weights(hashed, seeds))
    return counts


def test_one_of_1000_workers_finds_its_keys_with_few_weights(weighed):
    workers = rendezvous(set(range(1_000)))
    own = [key for key in PARTITIONS if workers.owns(7, key)]
    assert sum(weighed) < 20 * len(PARTITIONS)
    weighed.clear()
    workers = Rendezvous(workers.workers[1:], workers)
    assert [key for key in PARTITIONS if workers.owns(7, key)] == own
    assert sum(weighed) < 1_001 * len(own) + len(PARTITIONS)


def test_the_restart_of_one_of_200_workers_costs_few_weights_for_each_key(weighed):
    workers = rendezvous(set(range(200)))
    everyone, owners = workers.workers, [workers.remembered_owner(key) for key in PARTITIONS]
    weighed.clear()
    for live in (everyone[1:], everyone):
        workers = Rendezvous(live, workers)
        found = [workers.remembered_owner(key) for key in PARTITIONS]
    assert found == owners
    assert sum(weighed) < 5 * len(PARTITIONS)


def test_the_number_of_remembered_keys_is_limited(monkeypatch):
    monkeypatch.setattr(module, "REMEMBERED_MAX", 10)
    workers = rendezvous({1, 2, 3})
    for key in PARTITIONS:
        assert workers.owns(1, key) == (workers.remembered_owner(key).node_id == 1)
        assert max(len(workers._owners), len(workers._rivals) + len(workers._owned)) <= 10
