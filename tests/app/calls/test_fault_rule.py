"""A key is at fault if it fails while most other work succeeds, and never in an outage."""

import random
from collections.abc import Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.app.calls.fault_rule import FaultRule


def find_blamed(failures: Iterable[bool]) -> set[int]:
    """Call one key for each of `failures`, and the suspects again whenever the rule names them."""
    rule = FaultRule()
    blamed = set()
    for key, fails in enumerate(failures):
        due_keys = [key] if fails else rule.succeed(key, rule.begin_call())
        for due_key in due_keys + due_keys + rule.list_accused():
            if due_key not in blamed and rule.fail(due_key, rule.begin_call()):
                blamed.add(due_key)
                rule.forget(due_key)
    return blamed


@given(st.integers(0, 50), st.integers(0, 50), st.lists(st.integers(0, 9)))
def test_nothing_is_at_fault_in_a_whole_outage(earlier_count: int, running_count: int, failing_keys: list[int]) -> None:
    rule = FaultRule()
    rule.fail("bad", rule.begin_call())
    for _ in range(earlier_count):
        rule.succeed("good", rule.begin_call())
    running_calls = [rule.begin_call() for _ in range(running_count)]
    for key in failing_keys:
        assert not rule.fail(key, rule.begin_call())
        if running_calls:  # it has got its response before the outage
            rule.succeed("slow", running_calls.pop())


@pytest.mark.slow
@pytest.mark.parametrize(("share", "blamed_max"), [(7, 0), (2, 25)])  # a random walk gives 21 on average
def test_work_that_needs_no_server_rarely_hides_one_of_1000_outages(share: int, blamed_max: int) -> None:
    dice = random.Random(share)
    outages = [[True] + [dice.randrange(share) > 0 for _ in range(60)] for _ in range(1_000)]
    assert sum(bool(find_blamed(outage)) for outage in outages) <= blamed_max


@pytest.mark.parametrize("seed", range(5))
def test_a_fifth_of_the_keys_is_blamed_as_fast_as_it_fails(seed: int) -> None:
    dice = random.Random(seed)
    failures = [dice.random() < 0.2 for _ in range(2_000)]
    assert find_blamed(failures) >= {key for key in range(1_800) if failures[key]}


def test_a_burst_needs_no_more_successes_for_being_long() -> None:
    assert find_blamed([True] * 5_000 + [False] * 110) == set(range(5_000))


def blame(rule: FaultRule, key: str) -> None:
    rule.fail(key, rule.begin_call())
    for _ in range(8):
        rule.succeed("good", rule.begin_call())
    assert [rule.fail(key, rule.begin_call()) for _ in range(2)] == [False, True]


def test_further_work_of_a_faulty_key_counts_until_another_key_fails() -> None:
    rule = FaultRule()
    blame(rule, "bad")
    assert rule.fail("bad", rule.begin_call())
    assert not rule.fail("good", rule.begin_call())
    assert not rule.fail("bad", rule.begin_call())


def test_a_faulty_key_that_succeeds_needs_new_evidence() -> None:
    rule = FaultRule()
    blame(rule, "mixed")
    rule.succeed("mixed", rule.begin_call())
    assert not any(rule.fail("mixed", rule.begin_call()) for _ in range(5))


def test_a_later_attempt_of_faulty_work_counts_at_once_unless_others_fail_too() -> None:
    rule = FaultRule()
    assert rule.fail("faulty", rule.begin_call(), was_at_fault=True)
    assert not rule.fail("good", rule.begin_call())
    assert not rule.fail("also faulty", rule.begin_call(), was_at_fault=True)


def test_the_failures_of_absent_suspects_still_speak_for_an_outage() -> None:
    rule = FaultRule()
    for key in range(10):
        rule.fail(key, rule.begin_call())
        rule.note_absent(key)
    for key in range(100, 108):
        rule.succeed(key, rule.begin_call())
    assert not any(rule.fail(0, rule.begin_call()) for _ in range(3))
