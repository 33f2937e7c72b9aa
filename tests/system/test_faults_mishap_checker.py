"""The checker of mishaps finds each anomaly in a run that was made for it."""

from collections.abc import Callable

import pytest

from tests.system.faults.mishaps.checker import Ending, check

UNBILLABLE = 50
UNMAILABLE = 150
DECLINED = 7


def make_call(at: float, by: str, order: int, attempt: int = 1) -> dict:
    return {"at": at, "by": by, "f": "call", "type": "invoke", "log": "payments:0", "order": order, "attempt": attempt}


def make_job(at: float, by: str, type_: str) -> dict:
    return {"at": at, "by": by, "f": "job", "type": type_, "order": 1}


def make_change(at: float, type_: str, process: str) -> dict:
    return {"at": at, "by": "stage", "f": "process", "type": type_, "process": process, "is_timed": True}


def make_good_ending() -> Ending:
    """Return a run in which one process of shipping has a partition and a job, and another one waits."""
    history = [
        make_change(0, "begin", "shipping-1"),
        make_change(0, "begin", "shipping-2"),
        {"at": 99, "by": "stage", "f": "order", "type": "ok", "order": 1},
        make_call(100, "shipping-1", 1),
        make_job(100, "shipping-1", "invoke"),
    ]
    effects = {
        "placed": [1, DECLINED, 17, UNBILLABLE, UNMAILABLE],
        "charged": [1],
        "booked": [1],
        "billed": [1, DECLINED, 17, UNMAILABLE],
        "noted": [1, DECLINED, 17, UNMAILABLE],
        "mailed": [1, DECLINED, 17],
        "shipped": [1, 17, UNMAILABLE],
        "labelled": [17, 1, UNMAILABLE],
    }
    return Ending(history, effects, {"billing": [UNBILLABLE], "mails": [UNMAILABLE], "shipping": []})


def take_over(ending: Ending, partition_s: float, job_s: float, age_s: float = 100) -> None:
    ending.history.append(make_change(101, "kill", "shipping-1"))
    ending.history.append(make_call(101 + partition_s, "shipping-2", 17) | {"age_s": age_s})
    ending.history.append(make_job(101 + job_s, "shipping-2", "invoke"))


def wait_in_flow(ending: Ending, age_s: float) -> None:
    ending.history.append({"at": 101, "f": "flow", "type": "invoke"})
    ending.history.append(make_call(110, "shipping-1", 17) | {"age_s": age_s})
    ending.history.append({"at": 120, "f": "flow", "type": "ok"})


def take_stock(ending: Ending, *steps: str) -> None:
    ending.history.extend({"at": 101, "by": "stock-1", "f": "stock", "type": step, "number": 1} for step in steps)


SABOTAGE: list[tuple[str, Callable[[Ending], object]]] = [
    ("effect-missing", lambda ending: ending.effects["booked"].clear()),
    ("effect-doubled", lambda ending: ending.effects["labelled"].append(1)),
    ("effect-unexpected", lambda ending: ending.effects["shipped"].append(DECLINED)),
    ("order-lost", lambda ending: ending.history.append({"at": 1, "f": "order", "type": "ok", "order": 2})),
    ("out-of-order", lambda ending: ending.effects["mailed"].reverse()),
    ("good-dead-letter", lambda ending: ending.dead_letters["shipping"].append(UNMAILABLE)),
    ("dead-letter-missing", lambda ending: ending.dead_letters["mails"].clear()),
    ("dead-letter-doubled", lambda ending: ending.dead_letters["billing"].append(UNBILLABLE)),
    ("attempt-used", lambda ending: ending.history.append(make_call(101, "shipping-1", 17, attempt=2))),
    ("partition-taken", lambda ending: ending.history.append(make_call(101, "shipping-2", 17))),
    ("job-taken", lambda ending: ending.history.append(make_job(101, "shipping-2", "invoke"))),
    ("slow-takeover", lambda ending: take_over(ending, partition_s=5.1, job_s=1)),
    ("slow-takeover", lambda ending: take_over(ending, partition_s=9, job_s=1, age_s=5.1)),
    ("slow-takeover", lambda ending: take_over(ending, partition_s=1, job_s=60)),
    ("slow-takeover", lambda ending: ending.history.append(make_change(101, "kill", "shipping-1"))),
    ("held-up", lambda ending: wait_in_flow(ending, age_s=5.1)),
    ("limited-job-repeated", lambda ending: take_stock(ending, "invoke", "invoke", "ok")),
    ("limited-job-lost", lambda ending: take_stock(ending, "invoke")),
    ("needs-person", lambda ending: ending.history.append(make_change(101, "unready", "orders-3"))),
    ("needs-person", lambda ending: ending.history.append({"f": "repair", "type": "fail", "output": "no command"})),
]


def test_a_good_run_has_no_anomaly() -> None:
    ending = make_good_ending()
    assert check(ending) == []
    take_over(ending, partition_s=4.9, job_s=4.9)
    assert check(ending) == []


def test_a_partition_without_records_waits_for_no_takeover() -> None:
    ending = make_good_ending()
    take_over(ending, partition_s=9, job_s=1, age_s=0.1)
    assert check(ending) == []


@pytest.mark.parametrize(("kind", "sabotage"), SABOTAGE)
def test_the_checker_finds_each_anomaly(kind: str, sabotage: Callable[[Ending], object]) -> None:
    ending = make_good_ending()
    sabotage(ending)
    assert {anomaly.kind for anomaly in check(ending)} == {kind}
