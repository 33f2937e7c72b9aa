"""Every copy that may become the master has every acknowledged write."""

import os
import random
from collections import Counter
from dataclasses import replace
from itertools import product

import pytest

from redbroker.features.quorum.rules.shard import Follow, Joining, JoiningCopies, Lead, Observation, Store, decide
from redbroker.features.quorum.rules.state import Shard
from tests.features.quorum.rules.replication_model import Server
from tests.features.quorum.rules.shard_model import Rules, run
from tests.features.quorum.rules.shard_sabotage import SABOTAGE
from tests.features.quorum.rules.voters_model import Violation
from tests.support.repetitions import long_seeds, quick_and_long

SCHEDULES = int(os.environ.get("QUORUM_SCHEDULES", "200"))  # of the `long` cases


@pytest.mark.slow
@pytest.mark.parametrize("cluster", [False, True], ids=["servers", "redis cluster"])
@pytest.mark.parametrize("seeds", quick_and_long(range(40), long_seeds(0, SCHEDULES)))
def test_acknowledged_writes_survive_every_schedule(cluster: bool, seeds: range) -> None:
    worlds = [run(seed, cluster=cluster) for seed in seeds]
    assert sum(world.shard.epoch - 1 for world in worlds) > len(worlds), "masters were replaced"
    assert sum(len(world.acknowledged) for world in worlds) > 20 * len(worlds)


@pytest.mark.slow
@pytest.mark.parametrize(("rules", "first"), SABOTAGE.values(), ids=SABOTAGE.keys())
def test_schedules_notice_a_broken_rule(rules: Rules, first: int) -> None:
    with pytest.raises(Violation):
        for seed in range(first, first + 500):
            run(seed, rules)


# --- what `decide` returns ---------------------------------------------------------------------------------------

SHARD = Shard("a", ("a", "b", "c"), {"a": "a1", "b": "b1", "c": "c1"}, epoch=4)
TERM = 7


def a_master(*listed: str, acked: int = 100, offset: int = 100) -> Observation:
    """Copy a, with connected replicas b and c."""
    return Observation(
        "a1",
        is_master=True,
        offset=offset,
        replication_id="id",
        acked={"b": acked, "c": acked},
        on_time=frozenset("bc"),
        settled=True,
        epoch=SHARD.epoch,
        list_version=(SHARD.epoch, TERM),
        listed=frozenset(listed),
    )


def a_replica(run_id: str, offset: int = 100) -> Observation:
    return Observation(run_id, is_master=False, offset=offset, follows="a", connected=True)


def test_nothing_happens_while_all_copies_are_in_sync() -> None:
    seen = {"a": a_master(*"abc"), "b": a_replica("b1"), "c": a_replica("c1")}
    assert decide(SHARD, 2, TERM, seen, JoiningCopies()) == []


def test_the_copy_with_the_highest_offset_becomes_the_master() -> None:
    seen = {"a": None, "b": a_replica("b1", 90), "c": a_replica("c1", 95)}
    [step] = decide(SHARD, 2, TERM, seen, JoiningCopies())
    assert isinstance(step, Store)
    assert step.shard == Shard("c", SHARD.copies, {"b": "b1", "c": "c1"}, epoch=5)
    [step] = decide(step.shard, 2, TERM, seen, JoiningCopies())
    assert step == Lead("c", frozenset("bc"))


def test_a_copy_that_has_followed_a_foreign_server_is_not_promoted() -> None:
    foreign = a_replica("b1", 999)
    complete = replace(a_replica("c1"), epoch=4)
    [step] = decide(SHARD, 2, TERM, {"a": None, "b": foreign, "c": complete}, JoiningCopies())
    assert isinstance(step, Store)
    assert step.shard.master == "c"
    seen = {"a": a_replica("a1"), "b": replace(complete, run_id="b1"), "c": complete}
    [step] = decide(SHARD, 3, TERM, seen, JoiningCopies())
    assert isinstance(step, Store)
    assert step.shard.master == "c", "the master itself has lost its data"
    assert step.shard.in_sync["a"] != "a1", "it must copy all data"


def test_a_copy_that_stops_leaves_the_state_and_then_the_copy_list() -> None:
    seen = {"a": a_master(*"abc"), "b": a_replica("b1"), "c": None}
    [step] = decide(SHARD, 2, TERM, seen, JoiningCopies())
    assert isinstance(step, Store)
    assert step.shard.in_sync.keys() == {"a", "b"}
    assert decide(step.shard, 2, TERM, seen, JoiningCopies()) == [Lead("a", frozenset("ab"))]


def test_copies_min_copies_stay_in_sync() -> None:
    shard = Shard("a", SHARD.copies, {"a": "a1", "b": "b1"}, epoch=4)
    seen = {"a": a_master(*"ab"), "b": None, "c": None}
    assert decide(shard, 2, TERM, seen, JoiningCopies()) == []
    [step] = decide(shard, 1, TERM, seen, JoiningCopies())
    assert isinstance(step, Store)
    assert step.shard.in_sync.keys() == {"a"}


def test_a_copy_joins_the_copy_list_and_then_the_state() -> None:
    shard = Shard("a", SHARD.copies, {"a": "a1", "b": "b1"}, epoch=4)
    joining = JoiningCopies()
    seen = {"a": a_master(*"ab"), "b": a_replica("b1"), "c": a_replica("c2")}
    [order] = decide(shard, 2, TERM, seen, joining)
    assert order == Lead("a", frozenset("abc"))
    joining.order_sent(order)
    joining.list_written(order, {"a": "a1", "b": "b1", "c": "c2"}, "id", offset=100)
    seen["a"] = a_master(*"abc", acked=100)
    assert decide(shard, 2, TERM, seen, joining) == [], "it has as much as a copy that was restarted since"
    seen["a"] = a_master(*"abc", acked=101)
    [step] = decide(shard, 2, TERM, seen, joining)
    assert isinstance(step, Store)
    assert step.shard.in_sync == {"a": "a1", "b": "b1", "c": "c2"}


def test_an_order_without_a_reply_can_still_be_carried_out() -> None:
    """It leaves out a copy that the list named before. So this copy must be named again, by a newer order."""
    shard = Shard("a", SHARD.copies, {"a": "a1", "b": "b1"}, epoch=4)
    seen = {"a": a_master(*"abc", acked=101), "b": a_replica("b1"), "c": a_replica("c1")}
    joining = JoiningCopies(c=Joining("c1", "id", 100))
    [step] = decide(shard, 2, TERM, seen, joining)
    assert isinstance(step, Store)
    joining.order_sent(Lead("a", frozenset("ab")))
    assert decide(shard, 2, TERM, seen, joining) == [Lead("a", frozenset("abc"))]


def test_the_former_master_becomes_a_replica() -> None:
    shard = Shard("a", SHARD.copies, {"a": "a1", "b": "b1"}, epoch=4)
    seen = {"a": a_master(*"ab"), "b": a_replica("b1"), "c": Observation("c1", is_master=True)}
    assert decide(shard, 2, TERM, seen, JoiningCopies()) == [Follow("c", "a")]


@pytest.mark.parametrize("wakes_as_master", [False, True])
def test_servers_start_without_a_master(wakes_as_master: bool) -> None:
    """A master that has lost the end of its file would overwrite its replicas."""
    master, replica = (Server(name, random.Random(1), wakes_as_master) for name in "ab")
    master.promote()
    replica.follow("a")
    for write in range(10):
        master.write(write)
    for _ in range(100):
        replica.replicate(master, reachable=True)
    assert len(replica.log) == 10
    master.stop(lost_writes=3)
    master.start()
    for _ in range(100):
        replica.replicate(master, reachable=True)
    assert len(replica.log) == (7 if wakes_as_master else 10)


def test_a_new_master_waits_until_its_replicas_have_connected() -> None:
    shard = Shard("a", SHARD.copies, {"a": "a1", "b": "b1"}, epoch=4)
    master = replace(a_master(*"ab"), acked={}, on_time=frozenset(), settled=False)
    seen = {"a": master, "b": a_replica("b1"), "c": None}
    assert decide(shard, 1, TERM, seen, JoiningCopies()) == []
    [step] = decide(shard, 1, TERM, {**seen, "a": replace(master, settled=True)}, JoiningCopies())
    assert isinstance(step, Store)
    [step] = decide(shard, 1, TERM, {**seen, "b": a_replica("b2")}, JoiningCopies())
    assert isinstance(step, Store), "it was restarted, and must copy all data"


# --- all copies were restarted -----------------------------------------------------------------------------------


def restarted(*epochs: int | None, durable: bool = True) -> str:
    """Copies a, b and c have copy lists of these epochs in their files; None: it does not respond. Who continues?"""
    seen = {
        copy: None if epoch is None else Observation(f"{copy}9", is_master=False, durable=durable, epoch=epoch)
        for copy, epoch in zip("abc", epochs, strict=True)
    }
    shard = Shard("a", SHARD.copies, {"a": "a1", "b": "b1"}, epoch=4)
    steps = decide(shard, 2, TERM, seen, JoiningCopies())
    return "".join(step.shard.master for step in steps if isinstance(step, Store))


def test_the_last_master_continues_after_a_restart_of_all_copies() -> None:
    assert restarted(4, None, None) == "a"
    assert restarted(4, 4, 4) == "a"
    assert restarted(None, 4, 4) == "", "only the last master has everything for certain"


def test_a_master_whose_disk_was_lost_does_not_continue() -> None:
    """Its replicas would delete their data."""
    assert restarted(0, None, None) == ""
    assert restarted(0, 3, None) == "b"
    assert restarted(0, 0, 4) == "", "c was not in sync, so a person decides"
    assert restarted(0, 0, 0) == "a", "there was no data yet"
    assert restarted(4, 5, 4) == "", "a backup of other voters, or these voters have forgotten an epoch"


def test_without_durable_files_the_newest_one_continues() -> None:
    assert restarted(4, None, 4, durable=False) == "", "b may still run"
    assert restarted(4, 4, None, durable=False) == "a"
    assert restarted(3, 3, 4, durable=False) == "c"


def test_a_restarted_empty_copy_never_becomes_the_master() -> None:
    """It would delete a backup that was restored on another copy, or that is restored later."""
    copies = [
        Observation("new", is_master=False, epoch=epoch, empty=empty)
        for epoch, empty in ((0, True), (0, False), (3, False))
    ]
    masters = Counter()
    for durable, *found in product((True, False), *[[None, *copies]] * 3):
        seen = {copy: each and replace(each, durable=durable) for copy, each in zip("abc", found, strict=True)}
        for in_sync in ("a", "ab", "bc", "abc"):
            shard = Shard(in_sync[0], SHARD.copies, dict.fromkeys(in_sync, "old"), epoch=4)
            for step in decide(shard, 2, TERM, seen, JoiningCopies()):
                assert isinstance(step, Store)
                assert not seen[step.shard.master].empty
                masters[step.shard.master] += 1
    assert min(masters[copy] for copy in "abc") > 5


def test_the_copy_with_a_backup_continues_when_all_others_are_there() -> None:
    empty = Observation("new", is_master=False, empty=True)
    backup = Observation("new", is_master=False)
    assert decide(SHARD, 2, TERM, {"a": empty, "b": backup, "c": None}, JoiningCopies()) == []
    [step] = decide(SHARD, 2, TERM, {"a": empty, "b": backup, "c": empty}, JoiningCopies())
    assert isinstance(step, Store)
    assert step.shard.master == "b"
