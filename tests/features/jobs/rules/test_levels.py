"""How often each priority comes first."""

from collections import Counter

from redbroker.features.jobs.rules.levels import PriorityOrder


def test_each_level_comes_first_as_often_as_its_weight() -> None:
    turns = PriorityOrder(3)
    orders = [tuple(turns.choose_order()) for _ in range(42)]
    assert Counter(orders) == {(0, 1, 2): 32, (1, 0, 2): 8, (2, 0, 1): 2}
    assert orders[:2] == [(0, 1, 2)] * 2


def test_a_queue_without_priorities_has_one_level() -> None:
    turns = PriorityOrder(1)
    assert [tuple(turns.choose_order()) for _ in range(3)] == [(0,)] * 3
