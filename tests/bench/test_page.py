"""docs/internals/benchmarks.md shows the newest files of bench/results."""

from bench.harness import Results, add_round, as_json
from bench.headlines import HEADLINES
from bench.measures import FAR_CELERY, FAR_KAFKA, FAR_REDIS, FAR_WORKER
from bench.page import (
    BEGIN,
    DOCS,
    END,
    asking_section,
    distance_section,
    format_headline,
    markdown,
    newest_asking,
    newest_distance,
    newest_queues,
    newest_sends,
    newest_typed,
    queues_section,
    sends_section,
    typed_section,
)
from bench.runs import Sample
from bench.workloads import asking, distance, one_send, queues, typed


def test_the_page_has_the_newest_results() -> None:
    shown = DOCS.read_text().partition(BEGIN)[2].partition(END)[0]
    assert shown.strip() == markdown(), "docs/internals/benchmarks.md is out of date: python -m bench --docs"


def test_a_headline_compares_with_the_best_peer() -> None:
    results: Results = {}
    [workload] = queues.ALL
    rates = {"valkey": 8.0, "dramatiq": 2.0, "taskiq": 4.0, "saq": 1.0}
    add_round(results, workload, {name: dict.fromkeys(workload.measures, Sample(rate)) for name, rate in rates.items()})
    [headline] = [headline for headline in HEADLINES if headline.measure == "queues_run"]
    assert format_headline(headline, [{"measures": as_json(results)}]).endswith("| 8/s | Taskiq: 4/s | **2.00** |")


def test_the_table_with_a_distance_names_it_and_compares_each_row_with_its_own_baseline() -> None:
    results: Results = {}
    values = {FAR_REDIS: 2.0, FAR_WORKER: 8.0, FAR_KAFKA: 4.0, FAR_CELERY: 6.0}
    for workload in distance.ALL:
        found = {each: dict.fromkeys(workload.measures, Sample(values[each])) for each in workload.contenders}
        found.get(FAR_KAFKA, {}).pop("distance_count_p50", None)
        add_round(results, workload, found)
    text = "\n".join(distance_section(newest_distance([{"measures": as_json(results)}])))
    assert "round trip is 2.00 ms" in text
    assert "| a handler with `to=` | Kafka: 4/s | 2/s | 0.50 | 8/s | **2.00** |" in text
    assert "| from send to start, p50 | Celery: 6.0 ms | 2.0 ms | **3.00** | 8.0 ms | 0.75 |" in text
    assert "| from send to its result, p50 |  | 2.0 ms |  |  |  |" in text


def test_the_table_of_queues_says_how_many_times_faster_redbroker_is() -> None:
    results: Results = {}
    [workload] = queues.ALL
    rates = {"valkey": 8.0, "dramatiq": 2.0, "taskiq": 4.0, "saq": 16.0}
    found = {name: dict.fromkeys(workload.measures, Sample(rate)) for name, rate in rates.items()}
    add_round(results, workload, found)
    lines = queues_section(newest_queues([{"measures": as_json(results)}]))
    assert "| measure | RedBroker | Dramatiq | Taskiq | SAQ |" in lines
    assert "| run jobs, 32 at once | 8/s | 2/s (**4.00**) | 4/s (**2.00**) | 16/s (0.50) |" in lines


def test_beside_faststream_a_higher_rate_and_a_lower_latency_are_better() -> None:
    results: Results = {}
    values = {"valkey": 8.0, "faststream": 2.0}
    for workload in typed.ALL:
        samples = {name: dict.fromkeys(workload.measures, Sample(value)) for name, value in values.items()}
        add_round(results, workload, samples)
    lines = typed_section(newest_typed([{"measures": as_json(results)}]))
    assert "| a backlog, `def` | 8/s | 2/s | **4.00** |" in lines
    assert "| with fsync: a lone event, `def`, p50 | 8.00 ms | 2.00 ms | 0.25 |" in lines


def test_a_request_is_compared_with_a_job_and_with_nats() -> None:
    results: Results = {}
    values = {"": 2.0, "_job": 4.0, "_ratio": 0.5}
    own = {f"asking_{row}{suffix}": Sample(value) for row in ("lone", "32") for suffix, value in values.items()}
    add_round(results, asking.ALL[0], {"valkey": own})
    assert asking_section(newest_asking([{"measures": as_json(results)}])) == []
    nats = {"asking_lone": Sample(1.0), "asking_32": Sample(8.0)}
    add_round(results, asking.ALL[0], {"valkey": own, "nats": nats})
    lines = asking_section(newest_asking([{"measures": as_json(results)}]))
    assert "| 1 | 2.00 ms | 4.00 ms | **2.00** | 1.00 ms | 0.50 |" in lines
    assert "| 32 | 2.00 ms | 4.00 ms | **2.00** | 8.00 ms | **4.00** |" in lines


def test_the_table_of_one_send_compares_with_the_other_libraries_even_if_an_earlier_commit_has_run() -> None:
    results: Results = {}
    values = {"valkey": 8.0, "earlier-valkey": 1.0, "celery": 2.0, "dramatiq": 4.0}
    for workload in one_send.ALL:
        samples = {name: dict.fromkeys(workload.measures, Sample(value)) for name, value in values.items()}
        add_round(results, workload, samples)
    lines = sends_section(newest_sends([{"measures": as_json(results)}]))
    assert "| `blocking.send` | 8/s | 2/s | 4/s | **2.00** | Dramatiq |" in lines
    assert "| a script that sends one job and ends | 8 ms | 2 ms | 4 ms | 0.25 | Celery |" in lines
