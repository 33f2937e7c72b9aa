"""Whatever fails, each order of the saga ends as paid or cancelled, and none that was paid in time is cancelled."""

import random
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.system.saga.checker import Ending, Event, check
from tests.system.saga.stage import DEADLINE_AS_JOB, Stage

MISHAPS = (Stage.kill_one, Stage.fail_over, Stage.build_backlog, Stage.deploy_bug)
LATE_S = 15


def run_and_check(folder: Path, mishaps: list[Callable[[Stage], None]], late_s: float | None = None) -> None:
    with Stage(folder) as stage:
        for cause in mishaps:
            cause(stage)
        ending = stage.finish(is_complete=lambda ending: check(ending).valid)
    verdict = check(ending, late_s)
    print(dict(verdict.counts), *verdict.notes)
    assert verdict.valid, verdict.findings
    assert all(verdict.counts[outcome] for outcome in ("paid in time", "cancelled", "refunded")), verdict.counts


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_no_mishap_cancels_an_order_that_was_paid_in_time(tmp_path: Path) -> None:
    run_and_check(tmp_path, list(MISHAPS))


@pytest.mark.long
@pytest.mark.timeout(900)
def test_no_mishap_delays_a_deadline_by_fifteen_seconds(tmp_path: Path) -> None:
    mishaps = [*MISHAPS, Stage.kill_one] * 3
    random.shuffle(mishaps)
    print([cause.__name__ for cause in mishaps])
    steps = []
    for cause in mishaps:
        steps += [cause, Stage.wait_for_progress]  # so that the delays of two mishaps do not add up
    run_and_check(tmp_path, steps, LATE_S)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_a_deadline_as_a_job_cancels_paid_orders_after_a_bad_deploy(tmp_path: Path) -> None:
    with Stage(tmp_path, DEADLINE_AS_JOB) as stage:
        stage.deploy_bug()
        ending = stage.finish(is_complete=lambda ending: "open" not in ending.states.values())
    assert "cancelled-in-time" in check(ending).fatal()


# --- the checker: orders are placed at 100 s, and are due at 102 s ----------------------------------------------------

PAYMENT = Event(order=1, type="paid", partition=0, offset=5, timestamp_ms=101_000, seen_at=101.0)
DEADLINE = Event(order=1, type="overdue", partition=0, offset=6, timestamp_ms=102_000, seen_at=102.1)
LATE_PAYMENT = PAYMENT._replace(offset=7)
LATE_DEADLINE = DEADLINE._replace(seen_at=120.0)


def build_ending(state: str, events: list[Event], paid_at: float | None = None, refund_count: int = 0) -> Ending:
    history = [
        {"f": "place", "type": "invoke", "at": 100.0, "order": 1, "earliest_timestamp_ms": 102_000},
        {"f": "place", "type": "ok", "at": 100.05, "order": 1},
    ]
    if paid_at is not None:
        history.append({"f": "pay", "type": "ok", "at": paid_at, "order": 1})
    return Ending(pay_within_s=2, history=history, events=events, states={1: state}, refunds=[1] * refund_count)


@pytest.mark.parametrize(
    ("ending", "anomalies"),
    [
        (build_ending("paid", [PAYMENT, DEADLINE], paid_at=101), set()),
        (build_ending("paid", [PAYMENT, DEADLINE], paid_at=102.05), set()),
        (build_ending("cancelled", [DEADLINE]), set()),
        (build_ending("cancelled", [DEADLINE, LATE_PAYMENT], paid_at=103, refund_count=1), set()),
        (build_ending("open", [DEADLINE]), {"undecided"}),
        (build_ending("cancelled", [DEADLINE, LATE_PAYMENT], paid_at=101, refund_count=1), {"cancelled-in-time"}),
        (build_ending("cancelled", [PAYMENT, DEADLINE], paid_at=102.05), {"wrong-state"}),
        (build_ending("paid", [DEADLINE]), {"wrong-state"}),
        (build_ending("cancelled", [DEADLINE, LATE_PAYMENT], paid_at=103), {"wrong-refund"}),
        (build_ending("cancelled", [DEADLINE, LATE_PAYMENT], paid_at=103, refund_count=2), {"wrong-refund"}),
        (build_ending("paid", [PAYMENT, DEADLINE], paid_at=101, refund_count=1), {"wrong-refund"}),
        (build_ending("cancelled", [DEADLINE], paid_at=103), {"lost-payment"}),
        (build_ending("paid", [PAYMENT], paid_at=101), {"lost-deadline"}),
        (build_ending("cancelled", [DEADLINE, DEADLINE._replace(offset=7)]), {"doubled-deadline"}),
        (build_ending("paid", [PAYMENT, DEADLINE._replace(partition=1)], paid_at=101), {"wrong-partition"}),
        (build_ending("cancelled", [DEADLINE._replace(seen_at=101.9)]), {"early-deadline"}),
        (build_ending("cancelled", [DEADLINE._replace(timestamp_ms=100_000)]), {"early-deadline"}),
        (build_ending("cancelled", [LATE_DEADLINE]), {"late-deadline"}),
    ],
)
def test_the_checker_finds_each_anomaly_and_no_other(ending: Ending, anomalies: set[str]) -> None:
    assert set(check(ending, LATE_S).fatal()) == anomalies


@pytest.mark.parametrize(("orders", "copies", "is_valid"), [([1], 2, True), ([1], 3, False), ([], 2, False)])
def test_only_a_kill_before_the_outbox_has_deleted_a_row_may_repeat_it(
    orders: list[int], copies: int, is_valid: bool
) -> None:
    ending = build_ending("cancelled", [DEADLINE._replace(offset=offset) for offset in range(copies)])
    ending.history.append({"f": "kill", "type": "ok", "at": 100.1, "orders_in_outbox": orders})
    assert check(ending).valid == is_valid


@pytest.mark.parametrize(("start_at", "is_valid"), [(110.0, True), (103.0, False)])
def test_a_deadline_is_not_late_while_no_service_runs(start_at: float, is_valid: bool) -> None:
    ending = build_ending("cancelled", [LATE_DEADLINE])
    ending.history.append({"f": "downtime", "type": "invoke", "at": 90.0})
    ending.history.append({"f": "downtime", "type": "ok", "at": start_at})
    assert check(ending, LATE_S).valid == is_valid
