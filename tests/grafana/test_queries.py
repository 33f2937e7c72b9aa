"""What panels show for given series, computed by promtool. A series has a value every 5 s."""

import json
import subprocess
from pathlib import Path

import pytest

from grafana.panel_json import build_panel
from grafana.panel_types import BAD, BAD_IF_ZERO, COMPLETE, GOOD, INCOMPLETE, WARNING, Chart, Number
from grafana.panels import DASHBOARDS
from grafana.panels.groups import GROUPS
from grafana.panels.queues import QUEUES
from grafana.panels.shared import events_per_step
from grafana.prometheus import filled

pytestmark = [pytest.mark.slow, pytest.mark.needs("prometheus", "promtool")]

Series = dict[str, str]
"""The values of each series, in the notation of promtool: `7+2x3` is 7 9 11 13, and `_` is a missing one."""
Expectation = tuple[str, int, float | None]
"""A query, the second at which it is evaluated, and its value; None if it has no result."""


def check(folder: Path, series: Series, expectations: list[Expectation]) -> None:
    test = {
        "interval": "5s",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {
                "expr": f"sum({filled(query)})",
                "eval_time": f"{second}s",
                "exp_samples": [] if value is None else [{"value": value}],
            }
            for query, second, value in expectations
        ],
    }
    (folder / "test.yml").write_text(json.dumps({"evaluation_interval": "5s", "tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", folder / "test.yml"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def query_of(board: str, title: str) -> str:
    [[query]] = [panel.queries.values() for panel in DASHBOARDS[board].panels if panel.title == title]
    return query


def appended(worker: str, topic_id: str = "1") -> str:
    labels = f'topic="t", topic_id="{topic_id}", partition="0", instance="{worker}"'
    return f"redbroker_partition_appended_bytes_total{{{labels}}}"


STEADY = dict.fromkeys(range(20, 150, 5), 10)
TRAFFIC: dict[str, tuple[Series, dict[int, float]]] = {
    "another worker reports": ({appended("a"): "9000+50x9 stale", appended("b"): "_x10 9500+50x30"}, STEADY),
    "two workers report": ({appended("a"): "9000+50x15 stale", appended("b"): "_x10 9500+50x30"}, STEADY),
    "the first worker reports again": (
        {appended("a"): "9000+50x9 stale _ 9600+50x30", appended("b"): "_x10 9500 9550 stale"},
        STEADY,
    ),
    "a worker repeats its last value": ({appended("a"): "9000+50x9 9450x30", appended("b"): "_x10 9500+50x30"}, STEADY),
    "what no worker has reported is counted later": (
        {appended("a"): "9000+50x9 stale", appended("b"): "_x12 9600+50x30"},
        {45: 10, 50: 7.5, 55: 5, 60: 10, 65: 10, 70: 12.5, 75: 15, 80: 10},
    ),
    "Redis loses its newest records": ({appended("a"): "9000+50x9 9100+50x30"}, {45: 10, 50: 0, 65: 0, 70: 10}),
    "the topic is created again": (
        {appended("a"): "9000+50x10 stale", appended("b", topic_id="2"): "_x10 0+50x30"},
        STEADY,
    ),
    "old records are no traffic": ({appended("a"): "_x10 9000x30"}, dict.fromkeys(range(50, 150, 5), 0)),
}
"""A writer appends 10 bytes per second. What happens meanwhile, and the rate that the panel shows at each second."""


@pytest.mark.parametrize("event", TRAFFIC)
def test_the_rate_of_a_topic(tmp_path: Path, event: str) -> None:
    series, rates = TRAFFIC[event]
    check(tmp_path, series, [(query_of("topics", "Bytes in"), second, rate) for second, rate in rates.items()])


def test_out_is_what_groups_commit_and_queues_finish(tmp_path: Path) -> None:
    at = 'topic="t", partition="0"'
    series = {
        f'redbroker_group_committed_offset{{group="readers", {at}}}': "900+50x9 0x9",  # then it is moved back
        f'redbroker_group_committed_offset{{group="queue", {at}}}': "7x20",  # a slow job holds it back
        f'redbroker_share_finished_records_total{{group="queue", {at}}}': "7+5x20",
        f"redbroker_partition_appended_records_total{{{at}}}": "2000x20",
        f"redbroker_partition_appended_bytes_total{{{at}}}": "200000x20",
    }
    records = query_of("topics", "Records out")
    check(
        tmp_path, series, [(records, 40, 11), (records, 55, 1), (query_of("topics", "Bytes out, estimated"), 40, 1100)]
    )


def test_bytes_out_include_groups_that_are_summed_up(tmp_path: Path) -> None:
    series = {
        'redbroker_group_committed_offset{group="detailed", topic="t", partition="0"}': "0+5x20",
        'redbroker_group_committed_offset{group="summed", topic="t", partition="-1"}': "0+50x20",
    }
    for partition, nbytes in enumerate((100_000, 300_000)):
        at = f'topic="t", partition="{partition}"'
        series[f"redbroker_partition_appended_records_total{{{at}}}"] = "1000x20"
        series[f"redbroker_partition_appended_bytes_total{{{at}}}"] = f"{nbytes}x20"
    check(tmp_path, series, [(query_of("topics", "Bytes out, estimated"), 40, 1 * 100 + 10 * 200)])


WORKER = {
    'up{job="redbroker", instance="a"}': "1x40",
    'redbroker_worker_ready{instance="a"}': "1x40",
    'redbroker_workers{instance="a"}': "1x40",
    'redbroker_redis_node_up{instance="a", node="r"}': "1x40",
}
SERVICE = {
    'up{job="redbroker-apps", instance="s"}': "1x40",
    'redbroker_client_up{instance="s"}': "1x40",
    'redbroker_streams_tasks{instance="s", application="shop"}': "1x40",
}
ENDS = "1x9 stale"
FAILS = "1x9 0x30"
WORKER_NUMBERS = ["Masters that reject writes", "Longest wait of a record", "Oldest waiting job", "Copying is behind"]
SERVICE_NUMBERS = ["Longest stall or outage", "Oldest event in an outbox", "New dead letters", "Unhealthy"]
OUTAGES: dict[str, tuple[Series, list[str]]] = {
    "Redis is down": ({'redbroker_redis_node_up{instance="a", node="r"}': FAILS}, WORKER_NUMBERS),
    "a second worker is not scraped": ({'redbroker_workers{instance="a"}': "1x9 2x30"}, WORKER_NUMBERS),
    "a worker has old values": ({"redbroker_observation_age_seconds": "1x9 99x30"}, WORKER_NUMBERS),
    "an event loop is blocked": ({'redbroker_client_up{instance="s"}': FAILS}, [*SERVICE_NUMBERS, "Records behind"]),
    "an outbox has no database": ({'redbroker_client_outbox_up{instance="s"}': FAILS}, ["Oldest event in an outbox"]),
}
"""What goes down after 45 s, and the numbers that must become unknown."""
NUMBERS = [panel for board in DASHBOARDS.values() for panel in board.panels if isinstance(panel, Number)]


@pytest.mark.parametrize("outage", OUTAGES)
def test_a_number_is_unknown_while_its_source_is_down(tmp_path: Path, outage: str) -> None:
    changes, titles = OUTAGES[outage]
    queries = [query for number in NUMBERS if number.title in titles for query in number.queries.values()]
    assert len(queries) >= len(titles)
    expectations: list[Expectation] = [(query, 45, 0) for query in queries]
    check(tmp_path, WORKER | SERVICE | changes, [*expectations, *((query, 50, None) for query in queries)])


def test_no_number_is_green_when_all_processes_have_vanished(tmp_path: Path) -> None:
    expectations: list[Expectation] = []
    for number in NUMBERS:
        [query] = number.queries.values()
        expectations.append((query, 50, 0 if number.colours == BAD_IF_ZERO else None))
    check(tmp_path, dict.fromkeys(WORKER | SERVICE, ENDS), expectations)


SENDER = {
    'up{job="redbroker-apps", instance="s"}': "1x40",
    'redbroker_client_up{instance="s"}': "1x40",
    'redbroker_client_healthy{instance="s"}': "1x40",
}


@pytest.mark.parametrize("series", [WORKER, SENDER], ids=["only a worker", "only a service that sends"])
def test_no_number_is_red_for_a_part_that_a_system_does_not_have(tmp_path: Path, series: Series) -> None:
    expectations: list[Expectation] = []
    for number in NUMBERS:
        [query] = number.queries.values()
        red_values = "== 0" if number.colours.lowest == BAD else "> 0"
        if {BAD, WARNING} & {number.colours.lowest, *number.colours.steps.values()}:
            expectations.append((f"({query}) {red_values}", 50, None))
    check(tmp_path, series, expectations)


@pytest.mark.parametrize(("values", "count"), [("5x40", 0), ("5x35 6x4", 1), ("_x35 2x5", 2)])
def test_only_the_dead_letters_of_the_time_range_are_new(tmp_path: Path, values: str, count: int) -> None:
    series = {
        'redbroker_client_records_dead_total{instance="s", topic="t", group="g"}': values,
        'redbroker_partition_end_offset{topic="mails.dlq", partition="0"}': values,
        'redbroker_share_waiting_seconds{group="mails", topic="mails", partition="0"}': "0x40",
        # A subscription is no queue.
        'redbroker_partition_end_offset{topic="billing.dlq", partition="0"}': "0+1x40",
    }
    queries = [query_of("overview", "New dead letters"), query_of("queues", "Jobs that became dead letters")]
    check(tmp_path, WORKER | SERVICE | series, [(query, 200, count) for query in queries])


def test_a_group_that_has_only_offsets_has_no_members(tmp_path: Path) -> None:
    series = {'redbroker_group_lag_records{group="g", topic="t", partition="0"}': "5x9"}
    check(tmp_path, series, [(query_of("groups", "Members"), 40, 0)])


def test_the_overview_begins_with_the_problems_and_says_if_they_are_unknown(tmp_path: Path) -> None:
    [query] = DASHBOARDS["overview"].answer[0].queries.values()
    series = {
        "redbroker_problems_age_seconds": "1 1 stale",
        'redbroker_problem{id="a", severity="warning", topic="t"}': "7 stale",
        'redbroker_problem{id="a", severity="warning", topic="u"}': "7 stale",
        'redbroker_problem{id="b", severity="dismissed"}': "1 1 stale",
    }
    expectations: list[Expectation] = []
    for second, severity, value in ((0, "warning", 7), (5, "none", 0), (10, "unknown", 0)):
        row = f'({query}) and on (severity) label_replace(vector(0), "severity", "{severity}", "", "")'
        expectations += [(f"count({query})", second, 1), (row, second, value)]
    check(tmp_path, series, expectations)


def test_the_longest_wait_is_of_work_that_is_due_and_not_dismissed(tmp_path: Path) -> None:
    series = {
        'redbroker_group_lag_seconds{group="planned"}': "9000x9",
        'redbroker_group_due_seconds{group="planned"}': "0x9",
        'redbroker_group_due_seconds{group="retired"}': "800x9",
        'redbroker_problem{kind="stopped", severity="dismissed", group="retired"}': "_ 1x9",
    }
    query = query_of("overview", "Longest wait of a record")
    check(tmp_path, WORKER | series, [(query, 0, 800), (query, 5, 0)])


def select_rows(query: str, **labels: str) -> str:
    """Return the query for only those series that have these labels."""
    row = "vector(0)"
    for label, value in labels.items():
        row = f'label_replace({row}, "{label}", "{value}", "", "")'
    return f"({query}) and on ({', '.join(labels)}) {row}"


TRENDS = {
    "keeps up": ("3x30", "50+1x30", "0+50x30"),
    "catches up": ("400+5x30", "9000-50x30", "0+50x30"),
    "falls behind": ("400+1x30", "9000+50x30", "0+50x30"),
    "stays behind": ("400x30", "9000x30", "0+50x30"),
    "stands still": ("400+5x30", "9000x30", "70x30"),
    "accepted": ("400+5x30", "9000x30", "70x30"),
}
"""The wait, the due records and the committed offset of a group with each trend."""


def test_the_table_of_groups_says_whether_each_catches_up(tmp_path: Path) -> None:
    series = {'redbroker_problem{kind="stopped", severity="dismissed", group="accepted"}': "1x30"}
    for group, (wait, due, committed) in TRENDS.items():
        series[f'redbroker_group_due_seconds{{group="{group}"}}'] = wait
        series[f'redbroker_group_due_records{{group="{group}"}}'] = due
        series[f'redbroker_group_committed_offset{{group="{group}", topic="t", partition="0"}}'] = committed
    [trend] = [column for column in GROUPS.columns if column.title == "Trend"]
    expectations: list[Expectation] = [
        (f"round({GROUPS.queries['Caught up in']})", 150, (9000 - 30 * 50) / 10),
        (query_of("groups", "Groups behind"), 150, 4),
    ]
    for code, word in trend.words.items():
        expectations.append((select_rows(GROUPS.queries["Trend"], group=word.text), 150, code))
    check(tmp_path, WORKER | series, expectations)


def test_a_table_has_no_values_while_its_source_is_down(tmp_path: Path) -> None:
    series = {
        'redbroker_redis_node_up{instance="a", node="r"}': FAILS,
        'redbroker_group_due_seconds{group="g"}': "3x40",
        'redbroker_group_due_records{group="g"}': "8x40",
    }
    rows = GROUPS.queries["Behind by"]
    due = GROUPS.queries["Records due"]
    expectations: list[Expectation] = [(rows, 45, 3), (due, 45, 8), (f"{rows} >= 0", 50, None), (due, 50, None)]
    check(tmp_path, WORKER | series, [*expectations, (f"count({rows})", 50, 1)])


@pytest.mark.parametrize(("lowest_first", "total"), [(False, 500 + 99), (True, 0 + 1)])
def test_a_chart_draws_only_its_top_series(tmp_path: Path, lowest_first: bool, total: int) -> None:
    series = {f'redbroker_group_members{{group="{number}"}}': f"{number}x12" for number in range(100)}
    series['redbroker_group_members{group="peak"}'] = "50x5 500 50x6"
    chart = Chart("", "short", {"{{group}}": "max by (group) (redbroker_group_members)"}, "", 2, lowest_first)
    [target] = build_panel(chart, [])["targets"]
    check(tmp_path, series, [(target["expr"], 30, total)])


@pytest.mark.parametrize(
    ("values", "count"),
    [("5x20", 0), ("5x9 6x9", 1), ("_x10 2x9", 2), ("5x9 1x9", 1), ("5x5 stale _x3 6x9", 1)],
    ids=["old events", "one event", "a new process", "a restart", "failed scrapes"],
)
def test_each_event_is_counted_once(tmp_path: Path, values: str, count: int) -> None:
    query = events_per_step("redbroker_client_records_dead_total")
    series = {'redbroker_client_records_dead_total{instance="s"}': values}
    check(tmp_path, SERVICE | series, [(query, 0, None), (query, 50, count), (query, 55, 0)])


def test_a_bar_of_hours_counts_the_events_of_processes_that_have_ended(tmp_path: Path) -> None:
    """Grafana takes steps of three hours for a week."""
    query = events_per_step("redbroker_client_records_dead_total").replace("$__interval", "3h")
    series = {
        'up{job="redbroker-apps"}': "1x4400",
        'redbroker_client_records_dead_total{instance="replaced"}': "5x9 7x9 stale",
        'redbroker_client_records_dead_total{instance="short-lived"}': "_x100 1x9 stale",
    }
    check(tmp_path, series, [(query, 3 * 3600 + 10, 3), (query, 6 * 3600 + 10, None)])


@pytest.mark.parametrize(
    ("kind", "subject", "count", "sentence", "dashboard"),
    [
        ("dead_letters", "topic", 1, "The topic a.b has open dead letters", "topics"),
        ("stopped", "queue", 0, "The queue a.b has stopped, and work waits", "queues"),
        ("of_a_newer_worker", "service", 0, "The service a.b has a problem", "apps"),
    ],
)
def test_a_problem_is_a_sentence(
    tmp_path: Path, kind: str, subject: str, count: int, sentence: str, dashboard: str
) -> None:
    series = {f'redbroker_problem{{id="x", kind="{kind}", subject="{subject}", name="a.b", severity="warning"}}': "1"}
    row = select_rows(query_of("overview", "Problems"), sentence=sentence, dashboard=dashboard)
    check(tmp_path, series, [(row, 0, count)])


def test_a_master_that_is_down_is_one_problem_with_or_without_the_list(tmp_path: Path) -> None:
    series = {
        'redbroker_redis_node_up{node="r"}': "1 0 0",
        'redbroker_problem{id="x", kind="redis_down", subject="redis", name="r", severity="critical"}': "_ _ 1",
    }
    rows = select_rows(query_of("overview", "Problems"), sentence="Redis at r does not reply", severity="critical")
    check(tmp_path, series, [(f"count({rows})", 0, None), (f"count({rows})", 5, 1), (f"count({rows})", 10, 1)])


@pytest.mark.parametrize("board", ["overview", "groups"])
def test_the_time_behind_has_a_gap_while_redis_is_down(tmp_path: Path, board: str) -> None:
    series = {'redbroker_redis_node_up{node="r"}': "1 0", 'redbroker_group_due_seconds{group="g"}': "3 3"}
    check(tmp_path, series, [(query_of(board, "Time behind"), 0, 3), (query_of(board, "Time behind"), 5, None)])


def test_a_number_is_incomplete_and_not_green_while_one_of_two_services_is_down(tmp_path: Path) -> None:
    series = {
        'up{job="redbroker-apps", instance="t"}': FAILS,
        'redbroker_client_stalled_seconds{instance="s"}': "70x40",
    }
    expectations: list[Expectation] = []
    for number in [number for number in NUMBERS if number.title in SERVICE_NUMBERS]:
        [query] = number.queries.values()
        value = 70 if number.title == "Longest stall or outage" else 0
        for second, coverage in ((45, COMPLETE), (50, INCOMPLETE)):
            expectations += [(select_rows(query, coverage=coverage), second, value), (f"count({query})", second, 1)]
        [override] = build_panel(number, [])["fieldConfig"]["overrides"]
        assert override["matcher"]["options"] == INCOMPLETE
        assert GOOD not in [step["color"] for step in override["properties"][0]["value"]["steps"]]
    check(tmp_path, SERVICE | series, expectations)


@pytest.mark.parametrize(
    ("severity", "first"),
    [
        ("critical", "Redis at r is full, and rejects new records"),
        ("warning", "The outbox of the service s does not send its events"),
    ],
)
def test_the_storage_is_listed_before_its_symptoms_unless_they_are_worse(
    tmp_path: Path, severity: str, first: str
) -> None:
    series = {
        'redbroker_problem{id="a", kind="outbox", subject="service", name="s", severity="critical"}': "609",
        f'redbroker_problem{{id="b", kind="memory_high", subject="redis", name="r", severity="{severity}"}}': "1",
    }
    rows = query_of("overview", "Problems")
    first_row = select_rows(f"topk(1, 0 * {rows})", sentence=first)  # of equal values, `topk` keeps the first
    nearly_full = select_rows(rows, sentence="Redis at r is nearly full")
    expectations: list[Expectation] = [(first_row, 0, 0), (f"count({rows})", 0, 2)]
    check(tmp_path, series, [*expectations, (nearly_full, 0, 0 if severity == "warning" else None)])


@pytest.mark.parametrize(
    ("running_s", "finished", "sentence", "state"),
    [
        (360, "7x30", "The queue q finishes no jobs, and one has run for minutes", "stands still"),
        (360, "7+1x30", "The queue q is behind", "behind"),
        (0, "7x30", "The queue q is behind", "behind"),
    ],
    ids=["a job hangs", "a long job beside others", "a limit"],
)
def test_a_queue_that_hangs_is_not_just_behind(
    tmp_path: Path, running_s: int, finished: str, sentence: str, state: str
) -> None:
    series = {
        'redbroker_problem{id="a", kind="behind", subject="queue", name="q", group="q", severity="warning"}': "9x30",
        'redbroker_share_waiting_seconds{group="q"}': "400x30",
        'redbroker_queue_running_seconds{group="q"}': f"{running_s}x30",
        'redbroker_share_finished_records_total{group="q"}': finished,
    }
    columns = {column.title: column for column in QUEUES.columns}
    assert columns["Oldest running"].colours.lowest != GOOD
    codes = {word.text: code for code, word in columns["State"].words.items()}
    row = select_rows(query_of("overview", "Problems"), sentence=sentence)
    check(tmp_path, WORKER | series, [(row, 150, 9), (QUEUES.queries["State"], 150, codes[state])])


@pytest.mark.parametrize(("wait_s", "count"), [(29, 0), (138, 1)])
def test_each_group_that_does_not_keep_up_counts_as_behind(tmp_path: Path, wait_s: int, count: int) -> None:
    series = {'redbroker_group_due_seconds{group="g"}': f"{wait_s}x9"}
    check(tmp_path, WORKER | series, [(query_of("groups", "Groups behind"), 40, count)])
