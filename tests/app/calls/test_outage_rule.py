"""The rule of outages, against a model that keeps the whole history of the calls."""

from __future__ import annotations

import random
from typing import NamedTuple
from unittest import mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.app.calls.outage_rule import SUCCESSES_MIN, Call, OutageRule

FEW_SUCCESSES = 2
"""Replaces `SUCCESSES_MIN`, so that short histories have verdicts."""


class Ended(NamedTuple):
    work: int
    began: int
    ended: int
    counts: bool


def count_contradictions(failures: list[Ended], history: list[Ended]) -> int:
    """Count how often a whole success that counts lies between two of these failures, each in its own period."""
    count = 0
    since = failures[0].ended
    for failure in failures[1:]:
        if any(call.counts and since < call.began and call.ended < failure.began for call in history):
            count += 1
            since = failure.ended
    return count


def outweighs(outcomes: list[int | None]) -> bool:
    """Whether enough successes follow each new suspect. `outcomes` has None for a success, and else the suspect."""
    return all(
        outcomes[index:].count(None) >= FEW_SUCCESSES + 2 * len({*outcomes[index:]} - {*outcomes[: index + 1], None})
        for index, work in enumerate(outcomes)
        if work is not None and work not in outcomes[:index]
    )


@pytest.mark.slow
@mock.patch("redbroker.app.calls.outage_rule.SUCCESSES_MIN", FEW_SUCCESSES)
@given(st.lists(st.tuples(st.integers(0, 4), st.booleans(), st.booleans()), min_size=20, max_size=80))
def test_work_is_at_fault_exactly_if_successes_contradict_it(steps: list[tuple[int, bool, bool]]) -> None:
    rule = OutageRule()
    running: dict[int, tuple[Call, int]] = {}
    history: list[Ended] = []
    failures: dict[int, list[Ended]] = {}
    recovered = -1
    outcomes: list[int | None] = []  # since the last recovery
    for time, (work, succeeds, has_untried) in enumerate(steps):
        if work not in running:
            running[work] = rule.begin_call(), time
            continue
        call, began = running.pop(work)
        if succeeds and work in failures:
            outcomes.clear()
        if succeeds:
            outcomes.append(None)
        history.append(Ended(work, began, time, counts=succeeds and outweighs(outcomes)))
        if succeeds:
            rule.succeed(call, work)
            rule.forget(work)
            if failures.pop(work, None):
                recovered = max(recovered, began)
            continue
        own = failures.setdefault(work, [])
        # A later recovery explains the failures, unless one has been contradicted since it began.
        counts = [count_contradictions(own[: index + 1], history) for index in range(len(own))]
        if own and own[counts.index(counts[-1])].ended < recovered:
            own.clear()
        if not own:
            outcomes.append(work)
        own.append(history[-1])
        newest_success = max((ended.began for ended in history if ended.counts), default=-1)
        has_new_suspect = any(others[0].ended > newest_success for others in failures.values() if others is not own)
        contradictions = count_contradictions(own, history)
        is_at_fault = contradictions >= 2 or (contradictions == 1 and not has_untried and not has_new_suspect)
        assert rule.fail(work, call, has_untried=has_untried) == is_at_fault
        if is_at_fault:
            del failures[work]


def is_any_blamed(needs_dependency: list[bool]) -> bool:
    """Run each work once during an outage, and the first suspect after each. Return whether that was at fault."""
    rule = OutageRule()
    for work, fails in enumerate(needs_dependency):
        if fails:
            rule.fail(work, rule.begin_call(), has_untried=True)
        else:
            rule.succeed(rule.begin_call(), work)
        if rule.fail(0, rule.begin_call(), has_untried=False):
            return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize(("share", "blamed_max"), [(7, 0), (2, 20)])
def test_work_that_needs_no_dependency_rarely_hides_one_of_1000_outages(share: int, blamed_max: int) -> None:
    dice = random.Random(share)
    outages = [[True] + [dice.randrange(share) > 0 for _ in range(60)] for _ in range(1_000)]
    assert sum(map(is_any_blamed, outages)) <= blamed_max


def test_a_few_successes_show_nothing_and_more_do() -> None:
    assert not is_any_blamed([True] + [False] * (SUCCESSES_MIN - 1))
    assert is_any_blamed([True] + [False] * SUCCESSES_MIN)


def test_a_call_that_was_running_at_the_failure_proves_nothing() -> None:
    rule = OutageRule()
    running = rule.begin_call()
    assert not rule.fail("a", rule.begin_call(), has_untried=False)
    rule.succeed(running)
    assert not rule.fail("a", rule.begin_call(), has_untried=False)
    rule.succeed(rule.begin_call())
    assert rule.fail("a", rule.begin_call(), has_untried=False)


def test_a_later_attempt_of_faulty_work_counts_at_once_unless_others_fail_too() -> None:
    rule = OutageRule()
    assert rule.fail("faulty", rule.begin_call(), has_untried=False, was_at_fault=True)
    assert not rule.fail("good", rule.begin_call(), has_untried=False)
    assert not rule.fail("faulty", rule.begin_call(), has_untried=False, was_at_fault=True)
