"""The share of failed work counts records and jobs, and follows a change soon."""

from redbroker import Retry, TryAgain
from redbroker.app.calls.failures import FAILURES_MAX, LATE_ATTEMPT_S, RECENT_S, REPORTED_ATTEMPT, Failures
from redbroker.base.troubles import Owner, Troubles
from redbroker.client.clock import ManualClock


def create_failures() -> tuple[Failures, ManualClock]:
    clock = ManualClock()
    return Failures(Owner("billing", "orders"), Troubles(clock.now_s), clock.now_s), clock


def measure(failures: Failures) -> list[tuple[int, int, float]]:
    failures.drop_old()
    return [(share.failed, share.succeeded, share.most_s) for share in failures.list_shares()]


def test_a_record_counts_once_and_only_until_it_succeeds() -> None:
    failures, _ = create_failures()
    for _ in range(20):
        failures.note("bill", 1, KeyError("IT"), attempt=1, delay_s=1)
    assert measure(failures) == [(1, 0, 0)]
    failures.forget("bill", 1)
    assert measure(failures) == []
    assert not failures.has_any


def test_successes_before_a_bad_deploy_do_not_hide_it() -> None:
    failures, clock = create_failures()
    failures.note("bill", "an old one", ValueError(), attempt=1, delay_s=None)
    failures.success_counts["bill"] += 1_000_000
    for work in range(FAILURES_MAX + 30):
        clock.advance(1)
        failures.note("bill", work, KeyError("IT"), attempt=1, delay_s=None)
    assert measure(failures) == [(FAILURES_MAX, 0, 30)]
    assert failures.list_shares()[0].error == "KeyError"
    failures.success_counts["bill"] += 200
    assert measure(failures) == [(FAILURES_MAX, 200, 0)]
    clock.advance(RECENT_S)
    assert measure(failures) == []


def test_a_burst_does_not_last_by_growing_old() -> None:
    failures, clock = create_failures()
    for work in range(50):
        failures.note("bill", work, KeyError("IT"), attempt=1, delay_s=None)
    clock.advance(60)
    assert measure(failures) == [(50, 0, 0)]


def test_retries_are_listed_from_the_fifth_attempt_unless_they_are_planned() -> None:
    failures, clock = create_failures()
    retry = Retry(attempts=None, backoff_s=60)
    failures.note_retry("bill", 1, KeyError("IT"), retry, REPORTED_ATTEMPT - 1)
    failures.note("bill", 2, TryAgain("1s"), attempt=1, delay_s=1)
    failures.note_retry("bill", 2, TryAgain("1s"), retry, REPORTED_ATTEMPT)
    assert not failures.troubles.list_lasting()
    assert not measure(failures)
    for work in (3, 4):
        failures.note_retry("bill", work, KeyError("IT"), retry, REPORTED_ATTEMPT)
    failures.forget("bill", 3)
    assert [trouble.amount for trouble in failures.troubles.list_lasting()] == [1]
    clock.advance(retry.pause_s(REPORTED_ATTEMPT) + LATE_ATTEMPT_S)  # another process has made the attempt
    assert not failures.troubles.list_lasting()


def test_the_retries_of_many_bad_keys_do_not_become_all_work() -> None:
    failures, clock = create_failures()
    for work in range(4 * FAILURES_MAX):
        failures.success_counts["bill"] += 2
        failures.note("bill", work, KeyError("IT"), attempt=1, delay_s=30)
    clock.advance(30)
    for work in range(4 * FAILURES_MAX):
        failures.note("bill", work, KeyError("IT"), attempt=2, delay_s=30)
    assert measure(failures) == [(FAILURES_MAX, 2 * FAILURES_MAX - 2, 0)]
