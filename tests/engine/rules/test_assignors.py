"""The server-side assignors."""

import time
from collections import Counter
from collections.abc import Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.engine.rules.assignors import (
    ASSIGNORS,
    Partitions,
    Subscriber,
    assign_by_range,
    choose_assignor,
    uniform,
)
from tests.support.repetitions import quick_examples
from tests.support.subsets import subsets

pytestmark = pytest.mark.slow

TOPICS = ("a", "b", "c", "d")

counts = st.dictionaries(st.sampled_from(TOPICS), st.integers(1, 12), min_size=1)
member_numbers = st.sets(st.integers(0, 30), min_size=1, max_size=8)
some_topics = subsets(TOPICS, max_size=4)
some_partitions = subsets([(topic, number) for topic in (*TOPICS, "gone") for number in range(16)])


@st.composite
def questions(draw: st.DrawFn, *, alike: bool = False) -> tuple[dict[str, Subscriber], dict[str, int]]:
    """Members and topics. `alike`: all members have the same subscription."""
    partitions = draw(counts)
    names = draw(member_numbers)
    everyone = draw(some_topics)
    return {
        f"m{name:02}": Subscriber(
            (everyone if alike else draw(some_topics)).intersection(partitions),
            f"i{name}" if draw(st.booleans()) else None,
        )
        for name in names
    }, partitions


@st.composite
def histories(draw: st.DrawFn, members: Mapping[str, Subscriber]) -> dict[str, Partitions]:
    """Any earlier target: it may contain deleted topics, former members, and partitions twice."""
    return {name: draw(some_partitions) for name in (*members, "left") if draw(st.booleans())}


def expected(members: Mapping[str, Subscriber], partitions: Mapping[str, int]) -> set[tuple[str, int]]:
    read = {topic for member in members.values() for topic in member.topics}
    return {(topic, number) for topic in read for number in range(partitions[topic])}


def loads(target: Mapping[str, Partitions]) -> list[int]:
    return [len(each) for each in target.values()]


@pytest.mark.parametrize("assignor", ASSIGNORS.values(), ids=ASSIGNORS)
@quick_examples(20)
@given(st.data())
def test_every_partition_gets_exactly_one_subscriber(assignor, data) -> None:  # type: ignore[no-untyped-def]
    members, partitions = data.draw(questions())
    target = assignor(members, partitions, data.draw(histories(members)))
    assert target.keys() == members.keys()
    times = Counter(each for has in target.values() for each in has)
    assert times == dict.fromkeys(expected(members, partitions), 1)
    assert all(topic in members[member].topics for member, has in target.items() for topic, _ in has)


@pytest.mark.parametrize("assignor", ASSIGNORS.values(), ids=ASSIGNORS)
@quick_examples(20)
@given(st.data())
def test_equal_arguments_have_equal_results(assignor, data) -> None:  # type: ignore[no-untyped-def]
    members, partitions = data.draw(questions())
    history = data.draw(histories(members))
    backwards = dict(reversed(members.items()))
    assert assignor(members, partitions, history) == assignor(backwards, partitions, history)


@quick_examples(20)
@given(st.data())
def test_uniform_is_even_for_equal_subscriptions(data) -> None:  # type: ignore[no-untyped-def]
    members, partitions = data.draw(questions(alike=True))
    target = uniform(members, partitions, data.draw(histories(members)))
    assert max(loads(target)) - min(loads(target)) <= 1


@quick_examples(20)
@given(st.data())
def test_uniform_is_as_even_as_the_subscriptions_allow(data) -> None:  # type: ignore[no-untyped-def]
    """No partition could move from a member to one with two fewer, not even through other members."""
    members, partitions = data.draw(questions())
    target = uniform(members, partitions, data.draw(histories(members)))
    gives_to = {
        giver: {taker for taker in members if any(topic in members[taker].topics for topic, _ in target[giver])}
        for giver in members
    }
    for giver in members:
        seen = {giver}
        new = {giver}
        while new:
            new = set().union(*(gives_to[each] for each in new)) - seen
            seen |= new
        assert all(len(target[giver]) - len(target[taker]) <= 1 for taker in seen)


@quick_examples(20)
@given(st.data())
def test_uniform_keeps_a_balanced_assignment(data) -> None:  # type: ignore[no-untyped-def]
    members, partitions = data.draw(questions())
    target = uniform(members, partitions, {})
    assert uniform(members, partitions, target) == target


@quick_examples(20)
@given(st.data())
def test_only_the_partitions_of_a_leaving_member_move(data) -> None:  # type: ignore[no-untyped-def]
    members, partitions = data.draw(questions(alike=True))
    before = uniform(members, partitions, {})
    leaver = data.draw(st.sampled_from(sorted(members)))
    rest = {name: each for name, each in members.items() if name != leaver}
    after = uniform(rest, partitions, before)
    assert all(before[member] <= after[member] for member in rest)


@quick_examples(20)
@given(st.data())
def test_only_the_share_of_a_joining_member_moves(data) -> None:  # type: ignore[no-untyped-def]
    members, partitions = data.draw(questions(alike=True))
    before = uniform(members, partitions, {})
    newcomer = Subscriber(next(iter(members.values())).topics)
    after = uniform({**members, "new": newcomer}, partitions, before)
    assert all(after[member] <= before[member] for member in members)


@quick_examples(20)
@given(st.data())
def test_new_partitions_move_no_old_ones_for_equal_subscriptions(data) -> None:  # type: ignore[no-untyped-def]
    members, partitions = data.draw(questions(alike=True))
    before = uniform(members, partitions, {})
    grown = {topic: count + data.draw(st.integers(0, 9)) for topic, count in partitions.items()}
    after = uniform(members, grown, before)
    assert all(before[member] <= after[member] for member in members)


@quick_examples(20)
@given(st.data())
def test_range_assigns_contiguous_ranges_that_differ_by_one_at_most(data) -> None:  # type: ignore[no-untyped-def]
    members, partitions = data.draw(questions())
    target = assign_by_range(members, partitions, {})
    for topic in partitions:
        shares = [
            sorted(number for name, number in target[member] if name == topic)
            for member in members
            if topic in members[member].topics
        ]
        assert all(share == list(range(share[0], share[0] + len(share))) for share in shares if share)
        assert not shares or max(map(len, shares)) - min(map(len, shares)) <= 1


def test_range_co_partitions_topics_of_the_same_size() -> None:
    both = frozenset({"clicks", "views"})
    target = assign_by_range({"m1": Subscriber(both), "m2": Subscriber(both)}, {"clicks": 3, "views": 3}, {})
    assert target["m1"] == {("clicks", 0), ("clicks", 1), ("views", 0), ("views", 1)}
    assert target["m2"] == {("clicks", 2), ("views", 2)}


def test_range_sorts_by_instance_id_so_a_restart_changes_nothing() -> None:
    topic = frozenset({"orders"})
    before = assign_by_range({"zz": Subscriber(topic, "pod-0"), "aa": Subscriber(topic, "pod-1")}, {"orders": 3}, {})
    after = assign_by_range({"bb": Subscriber(topic, "pod-0"), "yy": Subscriber(topic, "pod-1")}, {"orders": 3}, {})
    assert (before["zz"], before["aa"]) == (after["bb"], after["yy"])
    assert before["zz"] == {("orders", 0), ("orders", 1)}


def test_uniform_moves_partitions_through_a_member_in_between() -> None:
    """The member `both` connects the others: it gives up a partition of `b` and gets one of `a`."""
    members = {
        "rich": Subscriber(frozenset({"a"})),
        "both": Subscriber(frozenset({"a", "b"})),
        "poor": Subscriber(frozenset({"b"})),
    }
    held = {"rich": frozenset({("a", 0), ("a", 1), ("a", 2)}), "both": frozenset({("b", 0), ("b", 1)})}
    assert sorted(loads(uniform(members, {"a": 3, "b": 2}, held))) == [1, 2, 2]


def test_the_assignor_with_most_votes_is_used_and_uniform_if_votes_are_equal() -> None:
    assert choose_assignor([]) == "uniform"
    assert choose_assignor([None, "range", "range", "uniform"]) == "range"
    assert choose_assignor(["range", "uniform"]) == "uniform"
    assert choose_assignor(["sticky", None]) == "uniform"


@pytest.mark.parametrize("assignor", ASSIGNORS.values(), ids=ASSIGNORS)
def test_two_hundred_members_and_two_thousand_partitions_are_assigned_quickly(assignor) -> None:  # type: ignore[no-untyped-def]
    partitions = {f"t{number:02}": 50 for number in range(40)}
    topics = sorted(partitions)
    members = {f"m{each:03}": Subscriber(frozenset(topics[each % 21 : each % 21 + 20])) for each in range(200)}
    began = time.process_time()
    target = assignor(members, partitions, {})
    assert sum(loads(target)) == 2000
    assert time.process_time() - began < 2
