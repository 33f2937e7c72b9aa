"""A plan makes no master worse off than the one that it relieves, and following plans comes to an end."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.admin.doctor.slots.planner import MOVES_MAX, MasterLoad, Move, plan_moves


def build(*sizes_by_master: list[int], capacities: tuple[int, ...] = (1_000,) * 6) -> list[MasterLoad]:
    return [
        MasterLoad(str(index), sum(sizes), capacities[index], dict(enumerate(sizes, start=1_000 * index)))
        for index, sizes in enumerate(sizes_by_master)
    ]


def follow(masters: list[MasterLoad], moves: list[Move]) -> list[MasterLoad]:
    slots = {master.name: dict(master.slot_bytes) for master in masters}
    for move in moves:
        slots[move.target][move.slot] = slots[move.source].pop(move.slot)
    return [
        master._replace(used_bytes=sum(slots[master.name].values()), slot_bytes=slots[master.name])
        for master in masters
    ]


CLUSTERS = st.builds(
    lambda sizes, capacities: build(*sizes, capacities=capacities),
    st.lists(st.lists(st.integers(0, 400), max_size=12), min_size=1, max_size=6),
    st.tuples(*[st.sampled_from([500, 1_000, 4_000])] * 6),
)


@pytest.mark.slow
@given(CLUSTERS)
def test_a_plan_is_short_and_safe_in_any_order(masters: list[MasterLoad]) -> None:
    moves = plan_moves(masters)
    targets = {move.target for move in moves}
    assert len({move.slot for move in moves}) == len(moves) <= MOVES_MAX
    assert targets.isdisjoint(move.source for move in moves)
    for master in follow(masters, moves[::-1]):
        if master.name in targets:
            assert master.share <= 1
            assert master.share < max(earlier.share for earlier in masters)


@pytest.mark.slow
@given(CLUSTERS)
def test_the_advice_ends(masters: list[MasterLoad]) -> None:
    for _ in range(20):
        masters = follow(masters, plan_moves(masters))
    assert not plan_moves(masters)


@given(st.lists(st.integers(0, 8), min_size=2, max_size=6))
def test_equal_slots_are_spread_by_one_plan(counts: list[int]) -> None:
    masters = build([100] * 8, [], *([100] * count for count in counts[2:]))
    sizes = [master.used_bytes for master in follow(masters, plan_moves(masters))]
    assert max(sizes) - min(sizes) <= 100


@pytest.mark.parametrize(
    "masters",
    [
        build([10] * 9, []),
        build([100] * 7, [100] * 5),
        build([800, 20, 20], [10], []),
        build([100] * 8, [100] * 2, capacities=(4_000, 1_000)),
    ],
    ids=["tiny", "nearly even", "one huge slot", "a larger master"],
)
def test_nothing_moves(masters: list[MasterLoad]) -> None:
    assert not plan_moves(masters)


def test_a_target_has_room_for_the_move_itself() -> None:
    masters = build([320] * 3, [400])
    assert plan_moves(masters)
    assert not plan_moves(masters, room_factor=2)
