"""Contenders that take turns are compared within each turn. A row that seems slower gets more rounds."""

import pytest

from bench.__main__ import main
from bench.contenders import EARLIER, Contender, Dev, Worker
from bench.harness import Failure, Results, compares_speed, find_slower, measure, passes
from bench.libraries import Celery
from bench.measures import MEASURES
from bench.runs import QUICK, Sample, Samples, Sizes, Turns, Workload
from bench.workloads import WORKLOADS

NAME = "one_send_script_time"


class NamedEarlier(Contender):
    """Has the name of the earlier commit, without installing one."""

    name = EARLIER
    title = "an earlier commit"


def test_turns_alternate_and_go_on_without_a_contender_that_fails() -> None:
    times_ms = {"valkey": [999, 10, 40, 90], "celery": [999, 20, 80, 30], "dev": [999]}
    order = []
    stopped = []

    def run(contender: Contender, sizes: Sizes) -> Turns:
        try:
            for time_ms in times_ms[contender.name]:
                order.append(contender.name[0])
                yield {NAME: Sample(time_ms)}
            raise TimeoutError("no reply")
        finally:
            stopped.append(contender.name)

    results: Results = {}
    workload = Workload(run, [NAME], list(times_ms), turns=3)
    failures = measure(workload, [Worker(), Celery(), Dev()], QUICK, rounds=1, results=results, progress=print)
    assert failures == [Failure("run", "dev", "TimeoutError: no reply")]
    assert "".join(order) == "vcdcvvcvc"
    assert sorted(stopped) == sorted(times_ms)
    assert list(results[NAME]) == ["valkey", "celery"]
    series = results[NAME]["valkey"]
    assert series.median == 40  # without the warm-up
    assert series.ratio == 0.5  # the ratio of the medians would be 4/3
    assert passes(MEASURES[NAME], "valkey", series)


@pytest.mark.parametrize(
    ("name", "values", "is_slower"),
    [
        ("first_requests_p50", [13, 30, 13, 13, 13], True),
        ("first_requests_p50", [30, 30, 30, 30, 12], False),
        ("first_requests_p50", [30, 12], False),
        ("first_requests_p50", [3], False),
        ("one_record", [7, 3, 7, 7, 7], True),
        ("one_record", [3, 9], False),
        ("one_record", [30], False),
        ("idle_service_commands", [3], False),
        ("tier_hot_p99", [3], False),
    ],
)
def test_a_row_is_slower_only_if_five_rounds_agree(name: str, values: list[int], is_slower: bool) -> None:
    remaining = list(values)

    def run(contender: Contender, sizes: Sizes) -> Samples:
        value = 10 if contender.name == EARLIER else remaining.pop(0)
        return {name: Sample(value)}

    results: Results = {}
    workload = Workload(run, [name], ["dev", EARLIER], once=True)
    failures = measure(workload, [Dev(), NamedEarlier()], QUICK, rounds=1, results=results, progress=print)
    assert failures == []
    assert remaining == []
    assert find_slower(results, [name]) == ([name] if is_slower else [])


@pytest.mark.slow
@pytest.mark.parametrize(("time_ms", "exit_code"), [(12, 0), (13, 1)])
def test_a_slower_row_fails_the_run(monkeypatch: pytest.MonkeyPatch, capsys, time_ms: int, exit_code: int) -> None:
    def run(contender: Contender, sizes: Sizes) -> Samples:
        return {NAME: Sample(10 if contender.name == EARLIER else time_ms)}

    monkeypatch.setattr("bench.__main__.WORKLOADS", [Workload(run, [NAME], ["dev", EARLIER])])
    monkeypatch.setattr("bench.__main__.Earlier", lambda _: NamedEarlier())
    monkeypatch.setattr("bench.machine.list_uncompiled_modules", list)
    monkeypatch.setattr("signal.signal", lambda *_: None)  # the handler would outlive this test
    assert main(["--contender", "dev", "--earlier", "old", "--compared"]) == exit_code
    assert capsys.readouterr().out.count(f"{NAME} is clearly slower") == exit_code


def test_the_first_requests_are_among_the_workloads_that_compare_speed() -> None:
    names = [workload.name for workload in WORKLOADS if compares_speed(workload, [Dev(), Worker(), NamedEarlier()])]
    assert "first_requests" in names
    assert "sdk_produce" not in names  # its earlier contender is another one
