"""The checker of a service's promise rejects wrong histories, and a report or a loss excuses only what it is about."""

import math
from dataclasses import asdict, fields
from typing import Any

import pytest

from tests.system.faults.checker import check
from tests.system.faults.drawn_options import HandlerOptions, JobOptions, choose_key, draw_service, name_service
from tests.system.faults.drawn_service import DrawnService
from tests.system.faults.history import History

pytestmark = pytest.mark.slow

Ops = list[dict[str, Any]]
A = "s/writer/1"
B = "s/writer/2"
ONCE = HandlerOptions(has_results=True, exactly_once=True, has_dlq=True)
SAME_KEY = next(value for number in range(2, 99) if choose_key(value := f"s/writer/{number}") == choose_key(A))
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


def called(
    value: str, call: str, outcome: str = "ok", kind: str = "record", at: float = 50, offset: int = 0, **words: Any
) -> Ops:
    position = f"{LOGS[f'{kind}s']}:{offset}"
    return [
        op("service-call", "invoke", at, kind=kind, value=value, call=call, position=position, **words),
        op("service-call", outcome, at, kind=kind, value=value, call=call),
    ]


def went_back(topics: list[str] | None, groups: list[str] | None, since: float = 40, at: float = 60) -> Ops:
    return [op("went-back", "info", at, since=since, down=at - 1, topics=topics, groups=groups)]


def lost(topic: str, value: str, groups: list[str] | None = None) -> Ops:
    """The log of a topic is cut at offset 5, and has lost a value at offset 7. These groups have gone back, too."""
    truncation = {"offset": 5, "records": [[7, value]]}
    return [*went_back([topic], groups or []), op("lost-records", "info", 60, logs={f"{topic}:0": truncation})]


def lost_writes(log: str, first: int = 5, last: int = 7, at: float = 61) -> Ops:
    text = f"{log} has lost records that this process has sent, although … removed the offsets {first} to {last}."
    return logged(text, at)


def lost_commit(
    log: str = "s:0", offset: int = 1, at: float = 69, then: str = "Its records may be handled again"
) -> Ops:
    return logged(f"{log}: Redis has lost the commit of offset {offset} in group 'g'. {then}.", at)


def truncated(log: str, offset: int, end: int) -> Ops:
    text = f"{log}: a restart or failover truncated the log to offset {offset}, but records before offset {end} were"
    return logged(text, at=61)


def stored_report(log: str, offset: int, count: int) -> Ops:
    return [op("stored-report", "ok", 500, log=log, offset=offset, count=count)]


def stopped(at: float, process: str = "runs") -> Ops:
    return [op("close", "ok", at, by=process)]


def killed(at: float, process: str = "runs") -> Ops:
    return [op("killed", "info", at, by="nemesis", process=process)]


def logged(text: str, at: float = 50) -> Ops:
    return [op("log", "info", at, level="error", text=text)]


def given_up(offset: int, at: float = 50) -> Ops:
    return logged(f"s.jobs:0:{offset} failed for the last time. To keep such jobs, set dlq=True. The error: x", at)


def find(ops: Ops, handler: HandlerOptions | None = None, queue: JobOptions | None = None, **logs: list[str]) -> Any:
    """Return the fatal anomalies of a history with these final logs."""
    options = {"handler": asdict(handler or HandlerOptions(has_dlq=True)), "jobs": asdict(queue or JobOptions())}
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
    ("report", "is_excused"),
    [
        ([], False),
        (lost_writes("s.results:0"), True),
        (lost_writes("s.results:0", last=6), False),
        (lost_writes("s.results:0", first=6), False),
        (lost_writes("s.results:0", first=4), False),
        (lost_writes("s.results:1"), False),
        (lost_writes("s.sends:0"), False),
        (lost_writes("s.results:0", at=30), False),
        (lost_writes("s.results:0", at=200), False),
        (truncated("s.results:0", 5, 8), True),
        (truncated("s.results:0", 5, 7), False),
        (logged("s.results:0: Redis has lost at least 3 offsets, from offset 5 on.", at=61), True),
        (logged("s.results:0: Redis has lost at least 2 offsets, from offset 5 on.", at=61), False),
        (stored_report("s.results:0", 5, 3), True),
        (stored_report("s.results:0", 5, 2), False),
        (stored_report("s.results:0", 2, 9), False),
        (stored_report("s:0", 5, 3), False),
    ],
)
@pytest.mark.parametrize("groups", [[], ["s"]])
def test_a_lost_result_needs_a_report_of_its_offset_and_cut(groups: list[str], report: Ops, is_excused: bool) -> None:
    ops = sent(A) + called(A, "r#1") + lost("s.results", f"{A} r#1", groups) + report
    assert find(ops, ONCE, records=[A]) == ({} if is_excused else {"effect-missing": 1})


@pytest.mark.parametrize("loss", [[], went_back(None, None), lost("s.results", f"{B} r#2"), lost("s", A)])
def test_a_report_excuses_no_result_that_the_storage_has_not_lost(loss: Ops) -> None:
    ops = sent(A) + called(A, "r#1") + loss + lost_writes("s.results:0") + lost_writes("s:0") + stopped(55)
    assert find(ops, ONCE, records=[A]) == {"effect-missing": 1}


ENDS = [
    (stopped(55), True),
    (stopped(61), False),
    (stopped(55, "other"), False),
    (killed(55), True),
    (killed(70), True),
    (killed(80), False),
    (killed(55, "other"), False),
]


@pytest.mark.parametrize(("end", "is_excused"), ENDS)
def test_a_lost_result_needs_no_report_if_its_process_could_not_notice_it(end: Ops, is_excused: bool) -> None:
    ops = sent(A) + called(A, "r#1") + end
    anomalies = find(ops + lost("s.results", f"{A} r#1"), ONCE, records=[A])
    assert anomalies == ({} if is_excused else {"effect-missing": 1})
    assert find(ops + lost("s.results", f"{A} r#1", ["s"]), ONCE, records=[A]) == {"effect-missing": 1}


@pytest.mark.parametrize("topic", ["s.s.retry-1", "s.dlq"])
def test_a_lost_retry_or_dead_letter_needs_a_report_and_excuses_only_its_record(topic: str) -> None:
    ops = sent(A) + called(A, "r#1", "fail") + lost(topic, A)
    assert find(ops, records=[A]) == {"record-unhandled": 1}
    assert find(ops + stopped(55), records=[A]) == {}
    assert find(ops + lost_writes(f"{topic}:0"), records=[A]) == {}
    assert find(ops + lost_writes(f"{topic}:0") + sent(B), records=[A, B]) == {"record-unhandled": 1}


def test_a_lost_delayed_job_needs_a_report_unless_it_was_due_and_not_fetched() -> None:
    handler = HandlerOptions(sends="delayed job")
    loss = went_back(["s.jobs"], [])
    report = logged("s.jobs:0: Redis has restarted or failed over. If …, delayed jobs that this process has", at=61)
    not_due = sent(A) + called(A, "r#1", at=58.9) + loss
    assert find(not_due, handler, records=[A]) == {"effect-missing": 1}
    assert find(not_due + report, handler, records=[A]) == {}
    assert find(not_due + stopped(59), handler, records=[A]) == {}
    due = sent(A) + called(A, "r#1")
    assert find(due + loss, handler, records=[A]) == {}
    assert find(due + went_back(None, None), handler, records=[A]) == {"effect-missing": 1}
    assert find(due + called(f"{A} r#1", "r#2", "fail", "job") + loss, handler, records=[A]) == {"effect-missing": 1}


def find_with_second_result(between: Ops) -> Any:
    ops = sent(A) + called(A, "r#1") + between + called(A, "r#2", at=70)
    return find(ops, ONCE, records=[A], results=[f"{A} r#1", f"{A} r#2"])


@pytest.mark.parametrize(
    ("report", "is_excused"),
    [
        ([], False),
        (lost_commit(), True),
        (lost_commit(offset=0), False),
        (lost_commit("s:1"), False),
        (lost_commit(at=30), False),
        (lost_commit(at=200), False),
        (lost_commit(then="The results of its records are still committed, so it is repeated"), False),
        *ENDS,
    ],
)
def test_a_second_result_needs_a_report_of_its_lost_commit(report: Ops, is_excused: bool) -> None:
    assert find_with_second_result(went_back([], ["s"]) + report) == ({} if is_excused else {"effect-doubled": 1})


@pytest.mark.parametrize(
    "loss",
    [[], went_back([], ["s"], since=10, at=20), went_back([], ["other"]), went_back(["s"], []), went_back(None, None)],
)
def test_a_report_excuses_no_second_result_unless_just_the_commit_is_lost(loss: Ops) -> None:
    assert find_with_second_result(loss + lost_commit() + stopped(55)) == {"effect-doubled": 1}


@pytest.mark.parametrize(("removed_at", "again_at", "is_excused"), [(65, 62, True), (61, 62, False), (90, 80, False)])
def test_a_second_result_needs_no_report_if_another_process_was_faster_than_the_check(
    removed_at: float, again_at: float, is_excused: bool
) -> None:
    removal = logged("Group 's': member m was removed and lost its partitions, so it joins again.", removed_at)
    repetition = [line | {"by": "other"} for line in called(A, "o#1", at=again_at)]
    ops = sent(A) + called(A, "r#1") + went_back([], ["s"]) + removal + repetition
    anomalies = find(ops, ONCE, records=[A], results=[f"{A} r#1", f"{A} o#1"])
    assert anomalies == ({} if is_excused else {"effect-doubled": 1})


def retried(call: str, number: int = 1, at: float = 71) -> Ops:
    invocation, end = called(A, call, at=at)
    return [invocation | {"position": f"s.s.retry-{number}:0:0"}, end]


FAILED = called(A, "r#1", "fail")
ONLY_RETRY_KEPT = went_back(["s.results", "s.sends", "s.dlq", "s.jobs"], ["s"])
BOTH_RUN = called(A, "r#2", at=70) + retried("r#3")


@pytest.mark.parametrize(
    ("ops", "is_excused"),
    [
        (FAILED + ONLY_RETRY_KEPT + lost_commit() + BOTH_RUN, True),
        *[(FAILED + ONLY_RETRY_KEPT + end + BOTH_RUN, is_excused) for end, is_excused in ENDS],
        (FAILED + ONLY_RETRY_KEPT + BOTH_RUN, False),
        (FAILED + ONLY_RETRY_KEPT + lost_commit("s:1") + BOTH_RUN, False),
        (FAILED + lost_commit() + BOTH_RUN, False),
        (FAILED + went_back(None, None) + lost_commit() + BOTH_RUN, False),
        (FAILED + went_back(["s.results"], []) + lost_commit() + BOTH_RUN, False),
        (called(A, "r#1", "fail", at=10) + ONLY_RETRY_KEPT + lost_commit() + BOTH_RUN, False),
        (called(A, "r#1") + ONLY_RETRY_KEPT + lost_commit() + BOTH_RUN, False),
        (FAILED + ONLY_RETRY_KEPT + lost_commit() + called(A, "r#2", at=70) + called(A, "r#3", at=71), False),
        (FAILED + ONLY_RETRY_KEPT + lost_commit() + retried("r#2", at=70) + retried("r#3"), False),
        (FAILED + ONLY_RETRY_KEPT + lost_commit() + called(A, "r#2", at=70) + retried("r#3", number=2), False),
    ],
)
def test_a_retry_doubles_a_result_only_if_it_has_outlived_its_reported_commit(ops: Ops, is_excused: bool) -> None:
    anomalies = find(sent(A) + ops, ONCE, records=[A], results=[f"{A} r#2", f"{A} r#3"])
    assert anomalies == ({} if is_excused else {"effect-doubled": 1})


def test_a_retry_that_has_outlived_its_commit_explains_only_one_more_result() -> None:
    ops = sent(A) + FAILED + ONLY_RETRY_KEPT + lost_commit() + BOTH_RUN + retried("r#4", at=72)
    assert find(ops, ONCE, records=[A], results=[f"{A} r#2", f"{A} r#3", f"{A} r#4"]) == {"effect-doubled": 1}


def test_a_transaction_that_can_be_half_stored_needs_a_report() -> None:
    loss = went_back(None, None, since=51, at=68)
    assert find_with_second_result(loss + lost_commit()) == {}
    assert find_with_second_result(loss + stopped(55)) == {"effect-doubled": 1}
    assert find_with_second_result(went_back(None, None, since=65, at=68) + lost_commit()) == {"effect-doubled": 1}


@pytest.mark.parametrize(
    ("report", "is_excused"), [([], False), (truncated("s:0", 5, 8), True), (truncated("s:0", 5, 7), False)]
)
def test_a_record_that_its_producer_sends_again_needs_a_report_of_the_first(report: Ops, is_excused: bool) -> None:
    ops = sent(A, at=49, until=61) + called(A, "r#1", offset=7) + lost("s", A) + report + called(A, "r#2", at=70)
    anomalies = find(ops, ONCE, records=[A], results=[f"{A} r#1", f"{A} r#2"])
    assert anomalies == ({} if is_excused else {"effect-doubled": 1})


@pytest.mark.parametrize(
    ("handler", "last_attempt"),
    [
        (HandlerOptions(has_dlq=True), 1),
        (HandlerOptions(has_dlq=True, backoff_s=1), 5),
        (HandlerOptions(attempts=3, backoff_s=1), 3),
    ],
)
def test_a_record_is_a_dead_letter_after_exactly_its_attempts(handler: HandlerOptions, last_attempt: int) -> None:
    def find_after(attempt: int) -> Any:
        return find(sent(A) + called(A, "r#1", "fail", attempt=attempt), handler, records=[A], letters=[A])

    assert find_after(last_attempt - 1) == {"wrong-dead-letter": 1}
    assert find_after(last_attempt) == {}
    assert find_after(last_attempt + 1) == {"too-many-attempts": 1}


def test_crashes_bury_a_record_only_with_dlq() -> None:
    assert find(sent(A) + killed(50) * 5, records=[A], letters=[A]) == {}
    assert find(sent(A) + killed(50) * 4, records=[A], letters=[A]) == {"wrong-dead-letter": 1}
    for handler in (HandlerOptions(), HandlerOptions(attempts=3, backoff_s=1)):
        assert find(sent(A) + killed(50) * 5, handler, records=[A], letters=[A]) == {"wrong-dead-letter": 1}


def test_a_record_waits_for_the_failed_one_of_its_key() -> None:
    records = [A, SAME_KEY]
    ops = called(A, "r#1", "fail") + called(SAME_KEY, "r#2", at=51) + called(A, "r#3", at=52)
    repeated = ops + called(SAME_KEY, "r#4", at=53)
    assert find(ops, HandlerOptions(), records=records) == {"out-of-order": 1}
    assert find(repeated, HandlerOptions(), records=records) == {"out-of-order": 1}
    assert find(ops, HandlerOptions(batch=3), records=records) == {"out-of-order": 1}
    assert find(repeated, HandlerOptions(batch=3), records=records) == {}
    assert find(ops, HandlerOptions(attempts=3, keep_order=False), records=records) == {}
    assert find([op("service-start", "ok", waits_by_default=False), *ops], HandlerOptions(), records=records) == {}


def test_the_results_of_a_key_are_in_order_except_for_repeats() -> None:
    ops = called(A, "r#1") + called(SAME_KEY, "r#2", at=51)
    handler = HandlerOptions(has_results=True)
    first, second = f"{A} r#1", f"{SAME_KEY} r#2"
    assert find(ops, handler, records=[A, SAME_KEY], results=[first, second, first]) == {}
    assert find(ops, handler, records=[A, SAME_KEY], results=[second, first, second]) == {"out-of-order": 1}


@pytest.mark.parametrize(
    ("change", "retry", "is_excused"),
    [
        ([], {"attempt": 2}, False),
        (killed(30, "other"), {"attempt": 2}, False),
        (stopped(50.5, "other"), {"attempt": 2}, True),
        ([], {"attempt": 2, "by": "other"}, True),
        ([], {"attempt": 1}, True),
    ],
)
def test_only_a_handover_repeats_an_equal_send_and_only_once(change: Ops, retry: Any, is_excused: bool) -> None:
    ops = called(A, "r#1", "fail") + change + called(A, "r#2", at=51, **retry)
    handler = HandlerOptions(sends="same record")
    assert find(ops, handler, records=[A]) == {"effect-missing": 1}
    assert find(ops, handler, records=[A], sends=[A]) == {}
    assert find(ops, handler, records=[A], sends=[A, A]) == ({} if is_excused else {"sent-again": 1})
    assert find(ops, handler, records=[A], sends=[A, A, A]) == {"sent-again": 1}


def test_a_stored_job_needs_a_success_or_a_dead_letter() -> None:
    failed = sent(A, "job") + called(A, "r#1", "fail", "job")
    assert find(failed, jobs=[A]) == {"job-unended": 1}
    assert find(failed, jobs=[A], job_letters=[A]) == {}
    assert find(failed + called(A, "r#2", kind="job"), jobs=[A]) == {}
    assert find(failed + went_back(None, None), jobs=[A]) == {"job-unended": 1}


def test_the_lost_dead_letter_of_a_job_needs_a_report_of_its_offset() -> None:
    failed = sent(A, "job") + called(A, "r#1", "fail", "job")
    loss = lost("s.jobs.dlq", A)
    assert find(failed + loss, jobs=[A]) == {"job-unended": 1}
    assert find(failed + loss + lost_writes("s.jobs.dlq:0"), jobs=[A]) == {}
    assert find(failed + loss + lost_writes("s.jobs.dlq:0", last=6), jobs=[A]) == {"job-unended": 1}
    assert find(failed + lost("s.jobs.dlq", B) + lost_writes("s.jobs.dlq:0"), jobs=[A]) == {"job-unended": 1}
    assert find(failed + loss + stopped(55), jobs=[A]) == {}
    assert find(failed + lost("s.jobs.dlq", A, ["s.jobs"]) + stopped(55), jobs=[A]) == {"job-unended": 1}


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


@pytest.mark.parametrize("text", ["s:0 was truncated at offset 0", "s:0:0 has failed 5 times, and its key waits."])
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
    assert sum(service.handler.attempts_max == math.inf for service in services) > len(services) / 2
    for options in ([service.handler for service in services], [service.jobs for service in services]):
        for field in fields(options[0]):
            assert len({getattr(drawn, field.name) for drawn in options}) > 1, field.name
