"""While Redis selects masters, the voters note them, and the copy list names all copies."""

from dataclasses import replace

import pytest

from redbroker.features.quorum.rules.mirror import mirror
from redbroker.features.quorum.rules.shard import Joining, Lead, Observation, Store
from redbroker.features.quorum.rules.state import Shard

TERM = 3
SHARD = Shard("a", ("a", "b", "c"), {"a": "a1", "b": "b1", "c": "c1"}, epoch=5)


def a_master(copy: str = "a", *replicas: str, run: int = 1, listed: str = "abc", epoch: int = 5) -> Observation:
    return Observation(
        f"{copy}{run}",
        is_master=True,
        offset=100,
        replication_id=f"of {copy}{run}",
        on_time=frozenset(replicas),
        acked=dict.fromkeys(replicas, 100),
        list_version=(epoch, TERM),
        listed=frozenset(listed),
    )


def a_replica(copy: str, run: int = 1, master: str = "a") -> Observation:
    return Observation(f"{copy}{run}", is_master=False, offset=100, follows=master, connected=True)


REPLICAS = {"b": a_replica("b"), "c": a_replica("c")}


def test_nothing_happens_while_all_copies_are_in_sync() -> None:
    assert mirror(SHARD, TERM, {"a": a_master("a", "b", "c"), **REPLICAS}, {}) == []


@pytest.mark.parametrize("replica", [None, a_replica("c")])
def test_the_list_names_all_copies_even_one_that_has_stopped(replica: Observation | None) -> None:
    master = replace(a_master("a", "b"), list_version=None, listed=frozenset())
    shard = replace(SHARD, in_sync={"a": "a1", "b": "b1"})
    steps = mirror(shard, TERM, {"a": master, "b": a_replica("b"), "c": replica}, {})
    assert steps == [Lead("a", frozenset("abc"), promote=False)]


def test_a_master_that_has_stopped_is_not_replaced() -> None:
    assert mirror(SHARD, TERM, {"a": None, **REPLICAS}, {}) == []


@pytest.mark.parametrize("former", [None, a_master("a"), a_master("a", run=2), a_replica("a", master="b")])
def test_the_master_that_redis_has_selected_is_noted(former: Observation | None) -> None:
    seen = {"a": former, "b": a_master("b", epoch=4), "c": a_replica("c")}
    [step] = mirror(SHARD, TERM, seen, {})
    assert isinstance(step, Store)
    assert step.shard == replace(SHARD, master="b", epoch=6, in_sync={"b": "b1"})
    assert mirror(step.shard, TERM, seen, {}) == [Lead("b", frozenset("abc"), promote=False)]


def test_a_former_master_that_is_back_is_not_selected_again() -> None:
    shard = replace(SHARD, master="b", in_sync={"b": "b1"})
    assert mirror(shard, TERM, {"a": a_master("a", run=2), "b": a_master("b"), "c": None}, {}) == []


def test_a_copy_is_in_sync_when_it_has_what_was_written_before_the_list() -> None:
    shard = replace(SHARD, in_sync={"a": "a1", "b": "b1"})
    seen = {"a": a_master("a", "b", "c"), **REPLICAS}
    assert mirror(shard, TERM, seen, {}) == [Lead("a", frozenset("abc"), promote=False)]  # to learn the offset
    assert mirror(shard, TERM, seen, {"c": Joining("c1", "of a1", 100)}) == []
    [step] = mirror(shard, TERM, seen, {"c": Joining("c1", "of a1", 99)})
    assert isinstance(step, Store)
    assert step.shard == SHARD


def test_a_new_replica_becomes_a_copy() -> None:
    seen = {"a": a_master("a", "b", "c", "d"), **REPLICAS, "d": a_replica("d")}
    [step] = mirror(SHARD, TERM, seen, {})
    assert isinstance(step, Store)
    assert step.shard.copies == ("a", "b", "c", "d")
    assert mirror(SHARD, TERM, seen | {"d": None}, {}) == [], "a migration tool"
