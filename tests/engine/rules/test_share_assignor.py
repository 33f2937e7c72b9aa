"""The assignor of share groups: Kafka's own results, and properties of any assignment."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from redbroker.engine.rules.assignors import Partitions, Subscriber
from redbroker.engine.rules.share_assignor import simple
from tests.support.repetitions import quick_examples


def members(count: int, *topics: str) -> dict[str, Subscriber]:
    return {f"m{number}": Subscriber(frozenset(topics)) for number in range(count)}


def readers(target: dict[str, Partitions]) -> Counter[tuple[str, int]]:
    return Counter(each for given in target.values() for each in given)


subscriptions = st.dictionaries(
    st.sampled_from("abcdefgh"), st.frozensets(st.sampled_from(["t", "u", "v"])).map(Subscriber), min_size=1
)
counts = st.fixed_dictionaries({"t": st.integers(0, 9), "u": st.integers(0, 9), "v": st.integers(0, 9)})


@quick_examples(20)
@given(subscriptions, counts, st.lists(st.tuples(subscriptions, counts), max_size=3))
def test_any_assignment_is_complete_balanced_and_stable(subscribers, partitions, history):
    current: dict[str, Partitions] = {}
    for before, partitions_before in history:
        current = simple(before, partitions_before, current)
    target = simple(subscribers, partitions, current)
    assert target.keys() == subscribers.keys()
    assert all(each[0] in subscribers[member].topics for member, given in target.items() for each in given)
    assert simple(subscribers, partitions, target) == target
    equal = len({each.topics for each in subscribers.values()}) == 1
    for topics in [set(next(iter(subscribers.values())).topics)] if equal else [{topic} for topic in partitions]:
        subscribed = [member for member, each in subscribers.items() if topics & each.topics]
        wanted = [(topic, number) for topic in topics for number in range(partitions[topic])]
        if not subscribed or not wanted:
            continue
        copies = {readers(target)[each] for each in wanted}
        assert copies == {-(-len(subscribed) // len(wanted))}
        numbers = [sum(each[0] in topics for each in target[member]) for member in subscribed]
        assert min(numbers) > 0
        assert max(numbers) - min(numbers) <= 1


@given(st.integers(1, 12), st.integers(1, 20), st.integers(0, 11))
def test_members_keep_their_partitions_when_another_one_joins_or_leaves(count, partitions, gone):
    """If each partition has one reader before and after, only the necessary partitions move."""
    numbers = {"t": max(partitions, count + 1)}
    before = simple(members(count, "t"), numbers, {})
    joined = simple(members(count + 1, "t"), numbers, before)
    assert all(joined[member] <= given for member, given in before.items())
    left = members(count, "t")
    if count > 1:
        del left[f"m{gone % count}"]
        after = simple(left, numbers, before)
        assert all(before[member] <= after[member] for member in left)
