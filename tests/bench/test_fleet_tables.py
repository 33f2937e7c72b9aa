"""docs/internals/large-clusters.md multiplies the newest costs of single processes."""

from bench.fleet_tables import format_fleet_tables
from bench.harness import Results, add_round, as_json
from bench.page import BEGIN, END, LARGE_CLUSTERS, load_runs
from bench.runs import Sample
from bench.workloads import fleet


def test_the_page_has_the_newest_results() -> None:
    shown = LARGE_CLUSTERS.read_text().partition(BEGIN)[2].partition(END)[0]
    assert shown.strip() == format_fleet_tables(load_runs()), "the page is out of date: python -m bench --docs"


def test_the_large_size_is_multiplied_and_the_elected_process_counts_once() -> None:
    [workload] = fleet.ALL
    samples = dict.fromkeys(workload.measures, Sample(7))
    samples["fleet_large_elected_commands"] = Sample(300)
    samples["fleet_large_sender_commands"] = Sample(2)
    samples["fleet_large_pod_commands"] = Sample(20)
    results: Results = {}
    add_round(results, workload, {"valkey": samples})
    lines = format_fleet_tables([{"measures": as_json(results)}, {"measures": {}}]).splitlines()
    assert "| commands a second | 5,800 |" in lines
    assert "| each other sender: commands a second | 7.0 | 2.0 |" in lines
