"""The checker accepts a right history, and finds each anomaly in one that is wrong in only this way."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from tests.simulation.limits.checker import LimitChecker
from tests.simulation.limits.history import Call, Fault, History, Status
from tests.simulation.limits.program import DrawnJob, Limit, Program

PROGRAM = Program(
    queue_limit=Limit(max_running=1),
    function_limits={"first": Limit(starts=2, span_s=10), "second": Limit(), "third": Limit()},
    functions_with_result=frozenset({"first"}),
    partitions=1,
    has_priorities=False,
    concurrency=4,
    through_worker=(False, True),
    jobs=tuple(
        DrawnJob(number, function, send_s=0, duration_s=1, failures=0, priority="normal", cancel_after_s=None)
        for number, function in enumerate(["first", "first", "second", "first"])
    ),
    faults=(),
)


def build_right_history() -> History:
    """Two jobs use up the rate, the job of another function passes, and the last one waits for the span."""
    history = History(sent_s=dict.fromkeys(range(4), 0.0), ended_s=20)
    for job, began_s in zip(PROGRAM.jobs, [0, 1, 2, 10], strict=True):
        history.calls.append(Call(job.number, job.function, "ann", 1, began_s, began_s + 1, "returned"))
    history.statuses = [Status(3, "waiting", attempt=0), Status(3, "succeeded", attempt=1, result=1)]
    for now_s in range(4, 10):
        history.rows.append((now_s, {"waiting": 1, "running": 0, "retrying": 0, "dead_letters": 0}))
    history.rows.append((20, {"waiting": 0, "running": 0, "retrying": 0, "dead_letters": 0}))
    return history


def move(call: Call, began_s: float) -> None:
    call.began_s = began_s
    call.ended_s = began_s + 1


def hold_up_the_other_function(history: History) -> None:
    move(history.calls[2], 11)
    history.calls.sort(key=lambda call: call.began_s)


def lock_the_waiting_job(history: History) -> None:
    for _, row in history.rows[:-1]:
        row["running"] = 1


def keep_the_result_of_a_stalled_process(history: History) -> None:
    history.faults.append(Fault("stall", "ann", began_s=10.5, duration_s=8, ended_s=18.5))
    history.calls[3].ended_s = 18.5
    history.calls.append(Call(3, "first", "ben", attempt=2, began_s=14.5, ended_s=15.5, outcome="returned"))


CHANGES: dict[str, tuple[str, Callable[[History], object]]] = {
    "a start too early": ("above-rate", lambda history: move(history.calls[3], 9.8)),
    "two jobs at once": ("too-many-running", lambda history: move(history.calls[1], 0.9)),
    "a start too late": ("idle-room", lambda history: move(history.calls[3], 12)),
    "a function waits for another": ("idle-room", hold_up_the_other_function),
    "a job remains": ("unfinished-job", lambda history: history.rows[-1][1].update(waiting=1)),
    "waiting costs an attempt": ("lost-attempt", lambda history: setattr(history.calls[2], "attempt", 2)),
    "a cancel is ignored": ("cancelled-job-ran", lambda history: history.cancelled_s.update({3: 5})),
    "a waiting job is locked": ("locked-while-waiting", lock_the_waiting_job),
    "a waiting job is retrying": ("shown-as-retrying", lambda history: history.rows[0][1].update(retrying=1)),
    "a failed job succeeds": ("changed-end", lambda history: history.statuses.insert(1, Status(3, "failed", 1))),
    "a stalled process wins": ("stale-result", keep_the_result_of_a_stalled_process),
    "a process fails": ("error", lambda history: history.errors.append("ann: KeyError()")),
}


def test_a_right_history_has_no_anomaly() -> None:
    assert LimitChecker(PROGRAM, build_right_history()).check().fatal() == {}


@pytest.mark.parametrize("name", CHANGES)
def test_it_finds_the_anomaly(name: str) -> None:
    anomaly, change = CHANGES[name]
    history = build_right_history()
    change(history)
    assert list(LimitChecker(PROGRAM, history).check().fatal()) == [anomaly]


@pytest.mark.parametrize(
    ("keys", "second_start_s", "anomalies"),
    [("aa", 3, []), ("ab", 0, []), ("aa", 2, ["too-many-of-key"]), ("ab", 3, ["idle-room"]), ("aa", 5, ["idle-room"])],
)
def test_it_judges_each_key_alone(keys: str, second_start_s: float, anomalies: list[str]) -> None:
    jobs = tuple(replace(job, key=key) for job, key in zip(PROGRAM.jobs, keys, strict=False))
    program = replace(PROGRAM, queue_limit=Limit(max_running_per_key=1), jobs=jobs)
    history = History(sent_s={0: 0.0, 1: 0.0}, ended_s=20, rows=build_right_history().rows)
    for number, began_s in enumerate([0, second_start_s]):
        history.calls.append(Call(number, "first", "ann", 1, began_s, began_s + 3, "returned"))
    assert list(LimitChecker(program, history).check().fatal()) == anomalies
