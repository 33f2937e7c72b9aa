"""Contenders that take turns are compared within each turn."""

from __future__ import annotations

from bench.contenders import Contender, Dev, Worker
from bench.harness import Failure, Results, measure, passes
from bench.libraries import Celery
from bench.measures import MEASURES
from bench.runs import QUICK, Sample, Sizes, Turns, Workload

NAME = "one_send_script_time"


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
