"""The sticky assignor of streams groups."""

import time
from collections import Counter
from collections.abc import Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.engine.rules.streams_groups.assignor import Candidate, Task, Tasks, assign
from tests.support.repetitions import quick_examples
from tests.support.subsets import subsets

pytestmark = pytest.mark.slow


IDS = ("0", "1", "2")
TASK = ("0", 0)
ONE = frozenset({TASK})

counts = st.dictionaries(st.sampled_from(IDS), st.integers(1, 9), min_size=1)
TASKS = [(name, number) for name in (*IDS, "gone") for number in range(10)]
some_tasks = subsets(TASKS, max_size=4)
candidates = st.builds(
    Candidate,
    st.sampled_from("pqrs"),
    st.builds(Tasks, some_tasks, some_tasks),
    subsets([(task, count) for task in TASKS for count in range(4)], max_size=3).map(sorted).map(dict),
)
groups = st.dictionaries(st.sampled_from("abcdefg"), candidates, min_size=1)
"""Members with any history: they may have tasks that no longer exist, and tasks that others have, too."""


def every_task(tasks: Mapping[str, int]) -> list[Task]:
    return [(name, number) for name, count in tasks.items() for number in range(count)]


def running(target: Mapping[str, Tasks]) -> dict[str, Candidate]:
    """Members that have reached their target, each in its own process."""
    return {name: Candidate(name, tasks) for name, tasks in target.items()}


def fresh(count: int) -> dict[str, Candidate]:
    return running({f"m{each}": Tasks() for each in range(count)})


@quick_examples(20)
@given(groups, counts, st.sets(st.sampled_from(IDS)), st.integers(0, 4))
def test_each_task_is_active_once_and_standby_in_other_processes(
    members: dict[str, Candidate], tasks: dict[str, int], stateful: set[str], replicas: int
) -> None:
    target = assign(members, tasks, stateful, replicas)
    assert target.keys() == members.keys()
    assert Counter(task for each in target.values() for task in each.active) == Counter(every_task(tasks))
    copies = min(replicas, len({each.process_id for each in members.values()}) - 1)
    standby = [task for task in every_task(tasks) if task[0] in stateful] * copies
    assert Counter(task for each in target.values() for task in each.standby) == Counter(standby)
    held = [(members[name].process_id, task) for name, roles in target.items() for role in roles for task in role]
    assert len(held) == len(set(held))
    assert max(len(each.active) for each in target.values()) <= -(-sum(tasks.values()) // len(members))
    assert assign(dict(reversed(members.items())), dict(reversed(tasks.items())), stateful, replicas) == target


@quick_examples(20)
@given(groups, counts)
def test_processes_with_one_member_differ_by_one_task(members: dict[str, Candidate], tasks: dict[str, int]) -> None:
    alone = {name: each._replace(process_id=name) for name, each in members.items()}
    loads = [len(each.active) for each in assign(alone, tasks, set(IDS), 1).values()]
    assert max(loads) - min(loads) <= 1


@quick_examples(20)
@given(st.integers(2, 7), counts, st.integers(0, 2))
def test_active_tasks_move_only_from_who_leaves_or_to_who_joins(count: int, tasks: dict[str, int], copies: int) -> None:
    before = assign(fresh(count), tasks, set(IDS), copies)
    same = assign(running(before), tasks, set(IDS), copies)
    assert all(same[name].active == before[name].active for name in before)
    fewer = assign(running(dict(list(before.items())[1:])), tasks, set(IDS), copies)
    assert all(fewer[name].active >= before[name].active for name in fewer)
    more = assign(running(before | {"new": Tasks()}), tasks, set(IDS), copies)
    assert all(more[name].active <= before[name].active for name in before)


def test_a_process_gets_tasks_for_each_of_its_members() -> None:
    members = {"a": Candidate("p"), "b": Candidate("p"), "c": Candidate("p"), "d": Candidate("q")}
    assert [len(each.active) for each in assign(members, {"0": 8}, set(), 0).values()] == [2, 2, 2, 2]


def test_each_subtopology_is_spread_when_a_member_joins() -> None:
    tasks = {"0": 2, "1": 2}
    target = assign(running(assign(fresh(1), tasks, set(), 0) | {"new": Tasks()}), tasks, set(), 0)
    assert target["new"].active == {("0", 1), ("1", 1)}


def test_a_task_goes_to_the_member_with_the_best_state() -> None:
    members = {
        "a": Candidate("a"),
        "b": Candidate("b", offsets={TASK: 5}),
        "c": Candidate("c", offsets={TASK: 9}),
        "d": Candidate("d", Tasks(standby=ONE), {TASK: 1}),
        "e": Candidate("e", Tasks(standby=ONE), {TASK: 2}),
        "f": Candidate("f", Tasks(active=ONE)),
    }
    while len(members) > 1:
        *_, second, best = members
        target = assign(members, {"0": 1}, {"0"}, 1)
        assert (target[best], target[second]) == (Tasks(active=ONE), Tasks(standby=ONE))
        del members[best]


def test_of_two_members_with_the_state_the_one_with_less_to_do_wins() -> None:
    members = {
        "a": Candidate("a", Tasks(active=frozenset({("1", 0)}), standby=ONE), {TASK: 9}),
        "b": Candidate("b"),
        "c": Candidate("c", offsets={TASK: 1}),
    }
    assert TASK in assign(members, {"0": 1, "1": 5}, {"0"}, 0)["c"].active


def test_a_member_that_gives_up_a_task_keeps_it_as_standby() -> None:
    members = fresh(2) | {"old": Candidate("old", Tasks(frozenset({("0", 0), ("1", 0)})))}
    assert assign(members, {"0": 1, "1": 1}, {"0", "1"}, 1)["old"] == Tasks(ONE, frozenset({("1", 0)}))


def test_no_members_or_no_tasks() -> None:
    assert assign({}, {"0": 3}, {"0"}, 1) == {}
    assert assign(fresh(1), {}, set(), 1) == {"m0": Tasks()}


def test_more_replicas_than_processes_take_no_time() -> None:
    assert list(assign(fresh(2), {"0": 1}, {"0"}, 2**31 - 1).values()) == [Tasks(active=ONE), Tasks(standby=ONE)]


@pytest.mark.parametrize("processes", [1, 25, 200])
def test_a_large_group_is_assigned_quickly(processes: int) -> None:
    members = {f"m{each}": Candidate(f"p{each % processes}") for each in range(200)}
    began = time.process_time()
    target = assign(members, {str(each): 500 for each in range(10)}, set(IDS), 2)
    assert time.process_time() - began < 1
    assert {len(each.active) for each in target.values()} == {25}
