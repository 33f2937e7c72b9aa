"""The checker of job functions finds each of its anomalies, and none in a right history."""

from typing import Any

import pytest

from tests.simulation.job_checker import PARKED_S, JobChecker
from tests.system.faults.verdict import Verdict

Ops = list[dict[str, Any]]


def op(at: float, f: str, type_: str = "ok", value: str = "a", **words: Any) -> dict[str, Any]:
    return {"at": at, "f": f, "type": type_, "value": value, "id": value, **words}


def sent(at: float, value: str = "a", answer: str = "ok", delay_s: float = 0, key: str | None = None) -> Ops:
    return [op(at, "job", "invoke", value, delay_s=delay_s, key=key), op(at + 0.1, "job", answer, value)]


def ran(at: float, value: str = "a") -> Ops:
    return [op(at, "run", "invoke", value, attempt=1, by="ann"), op(at, "run", "ok", value)]


def succeeded(at: float, value: str = "a") -> Ops:
    result = {"value": value, "result": value.upper()}
    return [*ran(at, value), op(at, "result", **result), op(300, "status", state="succeeded", **result)]


def ended(state: str | None) -> Ops:
    return [op(300, "status", state=state, result=None)]


def jump(seconds: float) -> Ops:
    return [op(2, "fault", "invoke", "", seconds=seconds), op(3, "healed", value="")]


def fault(name: str, target: str, begin: float, end: float) -> Ops:
    return [op(begin, "fault", "invoke", "", name=name, target=target), op(end, "healed", value="")]


def queue(waiting: str = "", delayed: str = "", count: int | None = None, dead: int = 0) -> Ops:
    lists = {"waiting": list(waiting), "delayed": list(delayed)}
    counts = {"waiting": len(waiting), "delayed": len(delayed) if count is None else count}
    return [op(301, "queue", value="", lists=lists, counts=counts, dead=dead)]


PARKED = sent(1, delay_s=PARKED_S)
HURRIED = [op(3, "hurry", "invoke"), op(3, "hurry")]
FAILED = [*sent(1), op(2, "run", "invoke", attempt=5), *ended("failed")]
REFUSED = [*sent(1, key="k"), *succeeded(2), *sent(3, "b", key="k")[:1], op(3.1, "job", "fail", "b", id="a")]
CANCELLED = [op(2, "cancel", "invoke"), op(2, "cancel")]
HISTORIES: list[tuple[str | None, Ops]] = [
    (None, sent(1, key="k") + sent(2, "b", "fail", key="k") + succeeded(3)),
    (None, sent(1, delay_s=4) + CANCELLED + ended("cancelled")),
    (None, sent(1, delay_s=4) + jump(2) + succeeded(4)),
    ("unfinished-job", sent(1) + ended("waiting")),
    ("unfinished-job", sent(1) + ended(None)),
    ("doubled-job", [*sent(1), *succeeded(2), op(3, "run", "invoke", attempt=1, id="other")]),
    ("doubled-job", sent(0, "b", key="k") + sent(1, answer="fail", key="k") + ran(2) + succeeded(3, "b")),
    ("early-job", sent(1, delay_s=4) + succeeded(4)),
    ("early-job", sent(1, delay_s=4) + jump(0.5) + succeeded(4)),
    ("wrong-result", [*sent(1), *succeeded(2), op(3, "result", result="B")]),
    ("wrong-result", [*sent(1), op(300, "status", state="succeeded", result="A")]),
    ("changed-result", [*sent(1), *ran(2), *CANCELLED, op(3, "result", result="A"), *ended("cancelled")]),
    ("needless-failure", sent(1) + ran(2) + ended("failed")),
    ("needless-failure", sent(1) + ended("cancelled")),
    ("cancelled-job-ran", sent(1, delay_s=4) + CANCELLED + succeeded(6)),
    ("doubled-key", sent(1, key="k") + sent(2, "b", key="k") + succeeded(3) + succeeded(3, "b")),
    ("refused-key", sent(1, key="k") + succeeded(2) + sent(200, "b", "fail", key="k")),
    ("doubled-tick", [op(1, "tick", time_ms=2), op(1, "tick", time_ms=2, id="other")]),
    (None, [op(1, "tick", time_ms=2), op(2, "clock", from_ms=3, to_ms=1), op(3, "tick", time_ms=2, id="other")]),
    ("doubled-tick", [op(1, "tick", time_ms=2), op(2, "clock", from_ms=9, to_ms=3), op(3, "tick", time_ms=2, id="b")]),
    ("doubled-tick", [op(1, "tick", time_ms=2), op(2, "clock", from_ms=1, to_ms=3), op(3, "tick", time_ms=2, id="b")]),
    (None, PARKED + ended("delayed") + queue(delayed="a")),
    (None, PARKED + HURRIED + succeeded(4) + queue()),
    (None, FAILED + queue(dead=1)),
    ("early-job", PARKED + HURRIED + succeeded(2)),
    ("unfinished-job", sent(1, delay_s=12) + ended("delayed")),
    ("unfinished-job", PARKED + HURRIED + ended("delayed")),
    ("unfinished-job", PARKED + CANCELLED + ended("delayed")),
    ("cancelled-job-ran", PARKED + CANCELLED + HURRIED + succeeded(4)),
    (None, sent(1) + CANCELLED + succeeded(2.01)),
    (None, sent(1) + fault("pause-member", "ann", 1.5, 5) + CANCELLED + succeeded(5)),
    ("cancelled-job-ran", sent(1) + CANCELLED + succeeded(3)),
    ("cancelled-job-ran", sent(1) + fault("pause-member", "ben", 1.5, 5) + CANCELLED + succeeded(5)),
    ("cancelled-job-ran", sent(1) + fault("pause-member", "ann", 3, 5) + CANCELLED + succeeded(5)),
    ("cancelled-job-ran", sent(1) + fault("pause-member", "ann", 1.5, 4) + CANCELLED + succeeded(5)),
    ("refused-key", REFUSED),
    ("refused-key", REFUSED + fault("failover", "redis", 2.5, 2.9)),
    (None, REFUSED + fault("failover", "redis", 1.5, 2.9)),
    ("wrong-list", PARKED + ended("delayed") + queue()),
    ("wrong-list", PARKED + ended("delayed") + queue(delayed="aa")),
    ("wrong-list", PARKED + CANCELLED + ended("cancelled") + queue(delayed="a")),
    ("wrong-list", sent(1) + succeeded(2) + queue(waiting="a")),
    ("wrong-count", PARKED + ended("delayed") + queue(delayed="a", count=2)),
    ("wrong-count", FAILED + queue()),
    ("no-tick", [*sent(1), *succeeded(2), op(400, "settled", value="")]),
]


@pytest.mark.parametrize(("anomaly", "history"), HISTORIES)
def test_it_finds_exactly_this(anomaly: str | None, history: Ops) -> None:
    checker = JobChecker(verdict := Verdict())
    for each in sorted(history, key=lambda each: each["at"]):
        checker.add(each)
    checker.check()
    assert list(verdict.fatal()) == ([anomaly] if anomaly else [])
