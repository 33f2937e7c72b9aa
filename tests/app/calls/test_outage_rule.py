"""The rule of outages, against a model that keeps the whole history of the calls."""

from __future__ import annotations

from typing import NamedTuple

from hypothesis import given
from hypothesis import strategies as st

from redbroker.app.calls.outage_rule import Call, OutageRule


class Ended(NamedTuple):
    work: int
    began: int
    ended: int
    has_succeeded: bool


def count_contradictions(failures: list[Ended], history: list[Ended]) -> int:
    """Count how often a whole successful call lies between two of these failures, each in a period of its own."""
    count = 0
    since = failures[0].ended
    for failure in failures[1:]:
        if any(call.has_succeeded and since < call.began and call.ended < failure.began for call in history):
            count += 1
            since = failure.ended
    return count


@given(st.lists(st.tuples(st.integers(0, 4), st.booleans(), st.booleans()), min_size=20, max_size=80))
def test_work_is_at_fault_exactly_if_successes_contradict_it(steps: list[tuple[int, bool, bool]]) -> None:
    rule = OutageRule()
    running: dict[int, tuple[Call, int]] = {}
    history: list[Ended] = []
    failures: dict[int, list[Ended]] = {}
    recovered = -1
    for time, (work, succeeds, has_untried) in enumerate(steps):
        if work not in running:
            running[work] = rule.begin_call(), time
            continue
        call, began = running.pop(work)
        history.append(Ended(work, began, time, succeeds))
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
        own.append(history[-1])
        newest_success = max((ended.began for ended in history if ended.has_succeeded), default=-1)
        has_new_suspect = any(others[0].ended > newest_success for others in failures.values() if others is not own)
        contradictions = count_contradictions(own, history)
        is_at_fault = contradictions >= 2 or (contradictions == 1 and not has_untried and not has_new_suspect)
        assert rule.fail(work, call, has_untried=has_untried) == is_at_fault
        if is_at_fault:
            del failures[work]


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
