"""`ItemsByOwner` against a model that counts everything again."""

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from redbroker.security.items_by_owner import ItemsByOwner
from tests.support.repetitions import quick_examples


@quick_examples(20)
@given(st.lists(st.tuples(st.integers(0, 12), st.sampled_from("abc"))))
def test_the_counts_are_right_after_every_change(steps: list[tuple[int, str]]) -> None:
    holders: ItemsByOwner[int] = ItemsByOwner()
    model: dict[int, str] = {}
    for item, holder in steps:  # an item that is there leaves
        if item in model:
            del model[item]
            holders.remove(item)
            holders.remove(item)
        else:
            model[item] = holder
            holders.add(item, holder)
        counts = Counter(model.values())
        assert len(holders) == len(model) and (item in holders) == (item in model)
        assert {each: holders.count(each) for each in "abc"} == {each: counts[each] for each in "abc"}
        if model:
            biggest, items = holders.find_largest_owner()
            assert counts[biggest] == max(counts.values())
            assert list(items) == [each for each, by in model.items() if by == biggest], "the oldest first"
