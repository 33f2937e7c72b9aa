"""The checker of a service's promise rejects wrong histories, and a report or a loss excuses only what it is about."""

from __future__ import annotations

from dataclasses import asdict, fields
from typing import Any

import pytest

from tests.system.faults.checker import check
from tests.system.faults.drawn_options import HandlerOptions, JobOptions, draw_service, name_service
from tests.system.faults.drawn_service import DrawnService
from tests.system.faults.history import History

Ops = list[dict[str, Any]]
A = "s/writer/1"
B = "s/writer/2"
ONCE = HandlerOptions(has_results=True, exactly_once=True)
WITHOUT_DLQ = JobOptions(has_dlq=False)
LOGS = {
    "records": "s:0",
    "results": "s.results:0",
    "sends": "s.sends:0",
    "letters": "s.dlq:0",
    "jobs": "s.jobs:0",
    "job-letters": "s.jobs.dlq:0",
}


def op(f: str, type_: str, at: float = 0, **words: Any) -> dict[str, Any]:
    return {"at": at, "by": "runs", "f": f, "type": type_, **words}


def sent(value: str, kind: str = "record", at: float = 0, until: float | None = None, outcome: str = "ok") -> Ops:
    return [
        op("service-send", "invoke", at, kind=kind, value=value),
        op("service-send", outcome, until or at, kind=kind, value=value),
    ]


def called(value: str, call: str, outcome: str = "ok", kind: str = "record", at: float = 50, offset: int = 0) -> Ops:
    position = f"{LOGS[f'{kind}s']}:{offset}"
    return [
        op("service-call", "invoke", at, kind=kind, value=value, call=call, position=position),
        op("service-call", outcome, at, kind=kind, value=value, call=call),
    ]


def went_back(topics: list[str] | None, groups: list[str] | None, since: float = 40, at: float = 60) -> Ops:
    return [op("went-back", "info", at, since=since, topics=topics, groups=groups)]


def logged(text: str, at: float = 50) -> Ops:
    return [op("log", "info", at, level="error", text=text)]


def given_up(offset: int, at: float = 50) -> Ops:
    return logged(f"s.jobs:0:{offset} failed for the last time. To keep such jobs, set dlq=True. The error: x", at)


def find(ops: Ops, handler: HandlerOptions | None = None, queue: JobOptions | None = None, **logs: list[str]) -> Any:
    """Return the fatal anomalies of a history with these final logs."""
    options = {"handler": asdict(handler or HandlerOptions()), "jobs": asdict(queue or JobOptions())}
    final = [op("service", "ok", name="s", **options)]
    for name, values in logs.items():
        role = name.replace("_", "-")
        final.append(op("service-log", "ok", service="s", role=role, log=LOGS[role], records=list(enumerate(values))))
    return check(ops + final).fatal()


def test_a_record_needs_a_success_or_a_dead_letter() -> None:
    failed = sent(A) + called(A, "r#1", "fail")
    assert find(sent(A), records=[A]) == {"record-unhandled": 1}
    assert find(failed, records=[A]) == {"record-unhandled": 1}
    assert find(failed, records=[A], letters=[B]) == {"record-unhandled": 1}
    assert find(failed, records=[A], letters=[A]) == {}
    assert find(failed + called(A, "r#2"), records=[A]) == {}


def test_only_a_loss_of_its_topic_at_its_time_may_take_an_acknowledged_record() -> None:
    ops = sent(A) + called(A, "r#1") + sent(B, at=50)
    assert find(ops, records=[A]) == {"record-lost": 1}
    assert find(ops + went_back(["s.results"], ["s"]), records=[A]) == {"record-lost": 1}
    assert find(ops + went_back(["s"], [], since=51), records=[A]) == {"record-lost": 1}
    assert find(ops + went_back(["s"], []), records=[A]) == {}


def test_a_record_with_the_offset_of_a_lost_one_needs_its_own_call() -> None:
    ops = sent(A, at=45) + called(A, "r#1") + went_back(["s"], []) + sent(B, at=70)
    assert find(ops, records=[B]) == {"record-unhandled": 1}
    assert find(ops + called(B, "r#2", at=70), records=[B]) == {}


@pytest.mark.parametrize(
    ("handler", "role"),
    [
        (HandlerOptions(has_results=True), "results"),
        (HandlerOptions(sends="record"), "sends"),
        (HandlerOptions(sends="job"), "jobs"),
        (HandlerOptions(sends="delayed job"), "jobs"),
    ],
)
def test_a_success_needs_its_outputs(handler: HandlerOptions, role: str) -> None:
    ops = sent(A) + called(A, "r#1") + called(f"{A} r#1", "r#2", kind="job")
    assert find(ops, handler, records=[A]) == {"effect-missing": 1}
    assert find(ops, handler, records=[A], **{role: [f"{A} r#1"]}) == {}


def test_only_exactly_once_forbids_a_second_effect() -> None:
    ops = sent(A) + called(A, "r#1") + called(A, "r#2")
    twice = [f"{A} r#1", f"{A} r#2"]
    assert find(ops, HandlerOptions(has_results=True), records=[A], results=twice) == {}
    assert find(ops, ONCE, records=[A], results=twice[:1]) == {}
    assert find(ops, ONCE, records=[A], results=twice) == {"effect-doubled": 1}
    assert find(ops, ONCE, records=[A], results=twice[:1], letters=[A]) == {"effect-doubled": 1}
    assert find(ops, ONCE, records=[A], letters=[A, A]) == {"effect-doubled": 1}


def test_a_failed_call_has_no_result_and_with_exactly_once_sends_nothing() -> None:
    ops = sent(A) + called(A, "r#1", "fail") + called(A, "r#2")
    output = [f"{A} r#1"]
    assert find(ops, HandlerOptions(has_results=True), records=[A], results=output) == {"effect-of-failure": 1}
    assert find(ops, HandlerOptions(sends="record"), records=[A], sends=output) == {}
    once = HandlerOptions(sends="record", exactly_once=True)
    assert find(ops, once, records=[A], sends=output) == {"effect-of-failure": 1}


@pytest.mark.parametrize(
    ("loss", "is_excused"),
    [
        (went_back(["s.results"], []), True),
        (went_back(["s.results"], [], since=70, at=80), False),
        (went_back(["s.results"], [], since=10, at=20), False),
        (went_back(["s.results"], ["s"]), False),
        (went_back(["s"], []), False),
        (went_back(["s.s.retry-1"], []), False),
        (went_back(None, None), False),
    ],
)
def test_a_loss_excuses_a_missing_result_only_if_it_leaves_the_commit(loss: Ops, is_excused: bool) -> None:
    anomalies = find(sent(A) + called(A, "r#1") + loss, ONCE, records=[A])
    assert anomalies == ({} if is_excused else {"effect-missing": 1})


def test_a_lost_retry_excuses_only_the_record_that_has_failed() -> None:
    ops = sent(A) + called(A, "r#1", "fail") + went_back(["s.s.retry-1"], [])
    assert find(ops, records=[A]) == {}
    assert find(ops + sent(B), records=[A, B]) == {"record-unhandled": 1}
    assert find(ops, HandlerOptions(keeps_order=True), records=[A]) == {"record-unhandled": 1}


@pytest.mark.parametrize(
    ("loss", "is_excused"),
    [
        (went_back([], ["s"]), True),
        (went_back([], ["s"], since=10, at=20), False),
        (went_back([], ["other"]), False),
        (went_back(["s"], []), False),
        (went_back(None, None), False),
    ],
)
def test_a_loss_excuses_a_second_result_only_if_it_takes_just_the_commit(loss: Ops, is_excused: bool) -> None:
    ops = sent(A) + called(A, "r#1") + loss + called(A, "r#2", at=70)
    anomalies = find(ops, ONCE, records=[A], results=[f"{A} r#1", f"{A} r#2"])
    assert anomalies == ({} if is_excused else {"effect-doubled": 1})


def lost_writes(topic: str, at: float = 61, by: str = "runs") -> Ops:
    return [op("log", "info", at, by=by, text=f"{topic}:0 has lost records that this process has sent, although")]


@pytest.mark.parametrize(
    ("later", "is_excused"),
    [
        (went_back(None, None) + lost_writes("s.results"), True),
        (went_back(None, None) + lost_writes("s.sends"), False),
        (went_back(None, None) + lost_writes("s.s.retry-1"), False),
        (went_back(None, None) + lost_writes("s.results", by="other"), False),
        (went_back(None, None) + lost_writes("s.results", at=200), False),
        (lost_writes("s.results", at=30) + went_back(None, None), False),
        (went_back(None, None, since=70, at=80) + lost_writes("s.results", at=81), False),
        (lost_writes("s.results"), False),
    ],
)
def test_a_report_of_lost_writes_excuses_only_that_process_topic_and_time(later: Ops, is_excused: bool) -> None:
    anomalies = find(sent(A) + called(A, "r#1") + later, ONCE, records=[A])
    assert anomalies == ({} if is_excused else {"effect-missing": 1})


@pytest.mark.parametrize(
    ("since", "log", "offset", "is_excused"),
    [(51, "s:0", 1, True), (51, "s:0", 0, False), (51, "s:1", 1, False), (40, "s:0", 1, False), (65, "s:0", 1, False)],
)
def test_a_report_of_a_lost_commit_excuses_only_a_transaction_that_can_be_half_stored(
    since: float, log: str, offset: int, is_excused: bool
) -> None:
    report = logged(f"{log}: Redis has lost the commit of offset {offset}. Its records are handled again.", at=69)
    ops = sent(A) + called(A, "r#1") + went_back(None, None, since, at=68) + report + called(A, "r#2", at=70)
    anomalies = find(ops, ONCE, records=[A], results=[f"{A} r#1", f"{A} r#2"])
    assert anomalies == ({} if is_excused else {"effect-doubled": 1})


def test_a_record_that_its_producer_sends_again_after_a_loss_is_a_second_record() -> None:
    ops = sent(A, at=49, until=61) + called(A, "r#1") + went_back(["s"], []) + called(A, "r#2", at=70)
    assert find(ops, ONCE, records=[A], results=[f"{A} r#1", f"{A} r#2"]) == {}


def test_a_stored_job_needs_a_success_or_a_dead_letter() -> None:
    failed = sent(A, "job") + called(A, "r#1", "fail", "job")
    assert find(failed, jobs=[A]) == {"job-unended": 1}
    assert find(failed, jobs=[A], job_letters=[A]) == {}
    assert find(failed + called(A, "r#2", kind="job"), jobs=[A]) == {}
    assert find(failed + went_back(["s.jobs.dlq"], []), jobs=[A]) == {}
    assert find(failed + went_back(None, None), jobs=[A]) == {"job-unended": 1}


def test_the_lost_dead_letter_of_a_job_needs_a_report_of_that_process_and_topic() -> None:
    failed = sent(A, "job") + called(A, "r#1", "fail", "job") + went_back(None, None)
    assert find(failed + lost_writes("s.jobs.dlq"), jobs=[A]) == {}
    assert find(failed + lost_writes("s.dlq"), jobs=[A]) == {"job-unended": 1}
    assert find(failed + lost_writes("s.jobs.dlq", by="other"), jobs=[A]) == {"job-unended": 1}
    assert find(failed + lost_writes("s.jobs.dlq", at=200), jobs=[A]) == {"job-unended": 1}


def test_a_job_is_stored_if_it_was_acknowledged_and_not_lost() -> None:
    assert find(sent(A, "job")) == {"job-unended": 1}
    assert find(sent(A, "job", outcome="info")) == {}
    assert find(sent(A, "job", outcome="info"), jobs=[A]) == {"job-unended": 1}
    assert find(sent(A, "job", at=50) + went_back(None, None)) == {}
    assert find(sent(A, "job", at=30) + went_back(None, None)) == {"job-unended": 1}
    assert find(sent(A, "job", at=50) + went_back(["s"], ["s"])) == {"job-unended": 1}


def test_a_report_excuses_only_the_job_that_it_names() -> None:
    ops = sent(A, "job") + called(A, "r#1", "fail", "job") + given_up(0)
    assert find(ops, queue=WITHOUT_DLQ, jobs=[A]) == {}
    assert find(ops + sent(B, "job"), queue=WITHOUT_DLQ, jobs=[A, B]) == {"job-unended": 1}
    assert find(ops, jobs=[A]) == {"job-unended": 1}  # this queue keeps dead letters
    assert find(sent(A, "job") + given_up(0), queue=WITHOUT_DLQ, jobs=[A]) == {}


@pytest.mark.parametrize("calls", [[], called(A, "r#1", "fail", "job")])
def test_a_report_does_not_excuse_a_later_job_with_the_same_position(calls: Ops) -> None:
    ops = sent(A, "job", at=45) + calls + given_up(0) + went_back(None, None) + sent(B, "job", at=70)
    assert find(ops, queue=WITHOUT_DLQ, jobs=[B]) == {"job-unended": 1}


@pytest.mark.parametrize(
    "text", ["s:0 was truncated at offset 0", "s:0:0 has failed for the last time, so its subscription stops at it."]
)
def test_other_warnings_excuse_nothing(text: str) -> None:
    assert find(sent(A) + logged(text), records=[A]) == {"record-unhandled": 1}


def test_a_history_without_final_logs_is_rejected() -> None:
    assert check(sent(A)).fatal() == {"nothing-checked": 1}
    assert find(sent(A), records=[]) == {"nothing-checked": 1, "record-lost": 1}


def test_each_option_varies_and_the_sdk_accepts_all_combinations(tmp_path: Any) -> None:
    names = [name_service(seed) for seed in range(40)]
    history = History(tmp_path / "history", "test")
    for name in names:
        DrawnService(name, "redis://127.0.0.1", history)
    history.close()
    services = [draw_service(name) for name in names]
    assert services == [draw_service(name) for name in names]
    for options in ([service.handler for service in services], [service.jobs for service in services]):
        for field in fields(options[0]):
            assert len({getattr(drawn, field.name) for drawn in options}) > 1, field.name
