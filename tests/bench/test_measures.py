"""Each measure has a workload that returns it, so that a full run does not stop in the middle."""

from bench.harness import Results, add_round, choose
from bench.measures import MEASURES
from bench.runs import Sample
from bench.workloads import WORKLOADS


def test_each_measure_belongs_to_one_workload() -> None:
    measured = [name for workload in WORKLOADS for name in workload.measures]
    assert sorted(measured) == sorted(MEASURES)


def test_an_earlier_commit_has_a_ratio_of_its_own() -> None:
    results: Results = {}
    [workload] = choose(WORKLOADS, ["one_record"])
    values = {"dev": 6, "earlier": 3, "kafka": 12}
    add_round(results, workload, {each: {"one_record": Sample(values[each])} for each in workload.contenders})
    assert (results["one_record"]["dev"].earlier_ratio, results["one_record"]["dev"].kafka_ratio) == (2, 0.5)
