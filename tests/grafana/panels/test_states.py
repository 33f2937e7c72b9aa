"""What the tables and counts of events show for given series, computed by promtool. A series has a value every 15 s."""

import json
import subprocess
from pathlib import Path
from typing import Any

import pytest

from grafana.panel_types import Events, Ranking
from grafana.panels import DASHBOARDS
from grafana.prometheus import filled

pytestmark = [pytest.mark.slow, pytest.mark.needs("prometheus", "promtool")]

Series = dict[str, str]
"""The values of each series for ten minutes, in the notation of promtool."""
Cells = dict[str, dict[str, float | str]]
"""For some columns, what each row shows after ten minutes. Rows that are left out show a dash."""

ONE = "1x40"
ZERO = "0x40"
ENDS = "1x30 stale"
FAILS = "1x30 0x9"
ONCE = "0x38 1 1"


def run_promtool(folder: Path, series: Series, checks: list[dict[str, Any]]) -> None:
    inputs = [{"series": name, "values": values} for name, values in series.items()]
    test = {"interval": "15s", "input_series": inputs, "promql_expr_test": checks}
    (folder / "test.yml").write_text(json.dumps({"evaluation_interval": "10m", "tests": [test]}))
    done = subprocess.run(["promtool", "test", "rules", folder / "test.yml"], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout[-3000:] + done.stderr[-3000:]


def check_table(folder: Path, board: str, title: str, series: Series, cells: Cells) -> None:
    [table] = [panel for panel in DASHBOARDS[board].panels if isinstance(panel, Ranking) and title in panel.title]
    label = next(iter(table.labels))
    ranks = {word.text: rank for rank, word in table.columns[0].words.items()}
    checks = []
    for column, values in cells.items():
        samples = [
            {"labels": f'{{{label}="{row}"}}', "value": ranks[value] if isinstance(value, str) else value}
            for row, value in values.items()
        ]
        query = f"round(1000 * sum by ({label}) (({filled(table.queries[column])}) > -Inf)) / 1000"
        checks.append({"expr": query, "eval_time": "10m", "exp_samples": samples})
    run_promtool(folder, series, checks)


def run_service(name: str, **changes: str) -> Series:
    """Return the series of a process with one handler. `changes` replace the values of some of its metrics."""
    process = {"up": ONE, "healthy": ONE}
    handler = {
        "in_flight_records": ZERO,
        "records_handled_total": "0+150x40",
        "records_retried_total": ZERO,
        "records_dead_total": ZERO,
    }
    series = {f'up{{job="redbroker-apps", instance="{name}"}}': ONE}
    for metric, values in (process | handler | changes).items():
        labels = "" if metric in process else f', group="{name}", topic="t"'
        series[f'redbroker_client_{metric}{{instance="{name}"{labels}}}'] = values
    return series


def test_each_service_shows_its_own_failure(tmp_path: Path) -> None:
    series = {
        **run_service("fine"),
        **run_service("blocked", up=FAILS, in_flight_records=ENDS),
        **run_service("removed", in_flight_records=ENDS),
        **run_service("stuck", healthy=FAILS, oldest_handler_seconds="400x40"),
        **run_service("long-job", oldest_handler_seconds="400x40"),
        **run_service("slow", lag_seconds="60x40"),
        **run_service("outage", outage_seconds="90x40"),
        **run_service("buries", records_dead_total=ONCE),
        **run_service("buried-earlier", records_dead_total="0 1x39"),
        **run_service("retries", records_retried_total="0+50x40"),
        **run_service("retries-rarely", records_retried_total="0+1x40"),
    }
    states: dict[str, float | str] = {
        "fine": "ok",
        "blocked": "process down",
        "removed": "no process",
        "stuck": "stuck handler",
        "long-job": "ok",
        "slow": "records wait",
        "outage": "outage",
        "buries": "dead letters",
        "buried-earlier": "ok",
        "retries": "fails often",
        "retries-rarely": "ok",
    }
    shares = {"retries": 0.25, "retries-rarely": 0.007}
    cells: Cells = {
        "State": states,
        "Processes": {**dict.fromkeys(states, 1), "blocked": 0, "removed": 0},
        "Handled": dict.fromkeys(states, 10),
        "Failed, last 5 min": {**dict.fromkeys(states, 0), **shares},
        "New dead letters": {**dict.fromkeys(states, 0), "buries": 1},
    }
    check_table(tmp_path, "apps", "Services", series, cells)


def test_a_process_without_handlers_shows_its_failure(tmp_path: Path) -> None:
    series = {
        'up{job="redbroker-apps", instance="never-seen"}': ZERO,
        'up{job="redbroker-apps", instance="late"}': ONE,
        'redbroker_client_outbox_oldest_seconds{instance="late"}': "200x40",
        'up{job="redbroker-apps", instance="fine"}': ONE,
        'redbroker_client_outbox_oldest_seconds{instance="fine"}': "2x40",
        'up{job="redbroker-apps", instance="new"}': "_x39 1 1",
        'redbroker_client_records_failed_total{instance="new", topic="t"}': "_x39 3 3",
        'up{job="redbroker", instance="worker"}': ZERO,
    }
    cells: Cells = {
        "State": {"never-seen": "down", "late": "outbox behind", "fine": "ok", "new": "cannot send"},
        "Could not be sent": {"new": 3},
    }
    check_table(tmp_path, "apps", "Processes", series, cells)


CLUSTER = {"redbroker_worker_ready": ONE, "redbroker_workers": ONE}


def test_queues_rank_by_the_waits_that_are_not_accepted(tmp_path: Path) -> None:
    series = CLUSTER | {
        'redbroker_problem{kind="stopped", severity="dismissed", group="retired"}': ONE,
        'redbroker_group_due_seconds{group="no-queue"}': "999x40",
        'redbroker_group_members{group="no-queue"}': ONE,
        'redbroker_group_members{group="mails"}': "2x40",
        'redbroker_partition_end_offset{topic="mails.dlq", partition="0"}': "7x38 8 8",
    }
    for queue, waiting in (("mails", "500-10x40"), ("retired", "3x40")):
        series[f'redbroker_group_due_seconds{{group="{queue}"}}'] = "400x40"
        for partition in "01":
            labels = f'group="{queue}", topic="{queue}", partition="{partition}"'
            series[f"redbroker_share_waiting_seconds{{{labels}}}"] = "400x40"
            series[f'redbroker_share_records{{{labels}, state="waiting"}}'] = waiting
    cells: Cells = {
        "Longest wait": {"mails": 400},
        "Waiting": {"mails": 200, "retired": 6},
        "Change in 5 min": {"mails": -400, "retired": 0},
        "Processes": {"mails": 2, "retired": 0},
        "New dead letters": {"mails": 1},
    }
    check_table(tmp_path, "queues", "Queues", series, cells)


def test_a_stream_application_stays_listed_while_it_is_down(tmp_path: Path) -> None:
    series = {
        'up{job="redbroker-apps", instance="a"}': FAILS,
        'redbroker_streams_tasks{instance="a", application="down"}': ENDS,
        'redbroker_streams_tasks{instance="b", application="slow"}': ONE,
        'redbroker_streams_lag_seconds{instance="b", application="slow"}': "400x40",
        'redbroker_streams_lag_records{instance="b", application="slow"}': "0+5x40",
        'redbroker_streams_tasks{instance="replaced", application="fine"}': ENDS,
        'redbroker_streams_tasks{instance="c", application="fine"}': ONE,
    }
    cells: Cells = {"State": {"down": "process down", "slow": "behind", "fine": "ok"}, "Change in 5 min": {"slow": 100}}
    check_table(tmp_path, "streams", "Applications", series, cells)


def test_the_errors_of_a_rebalance_are_no_failures_of_a_worker(tmp_path: Path) -> None:
    series = {'up{job="redbroker", instance="down"}': FAILS}
    for worker, error in (("fails", "REQUEST_TIMED_OUT"), ("rebalances", "REBALANCE_IN_PROGRESS")):
        series[f'up{{job="redbroker", instance="{worker}"}}'] = ONE
        series[f'redbroker_requests_total{{instance="{worker}", error="NONE"}}'] = "0+135x40"
        series[f'redbroker_requests_total{{instance="{worker}", error="{error}"}}'] = "0+15x40"
    cells: Cells = {
        "State": {"down": "down", "fails": "requests fail", "rebalances": "ok"},
        "Failed requests": {"fails": 0.1, "rebalances": 0},
    }
    check_table(tmp_path, "workers", "Workers", series, cells)


def test_each_master_shows_its_own_failure(tmp_path: Path) -> None:
    series = {
        'redbroker_redis_node_up{node="down"}': FAILS,
        'redbroker_redis_node_up{node="loading"}': FAILS,
        'redbroker_redis_rejects_writes{node="loading", reason="loading"}': ONE,
        'redbroker_redis_node_up{node="unreported"}': ONE,
        'redbroker_redis_replicas_counted{node="alone"}': ONE,
        'redbroker_redis_replicas{node="alone"}': FAILS,
    }
    for node, used, evictable in (("filling", 90, 0), ("cache", 90, 50), ("alone", 10, 0)):
        series[f'redbroker_redis_node_up{{node="{node}"}}'] = ONE
        for name, value in (("used", used), ("evictable", evictable), ("max", 100)):
            series[f'redbroker_redis_memory_{name}_bytes{{node="{node}"}}'] = f"{value}x40"
    cells: Cells = {
        "State": {
            "down": "down",
            "loading": "rejects writes",
            "unreported": "unknown",
            "filling": "almost full",
            "cache": "ok",
            "alone": "replica missing",
        },
        "Memory used": {"filling": 0.9, "cache": 0.4, "alone": 0.1},
    }
    check_table(tmp_path, "redis", "Masters", series, cells)


def test_an_expired_certificate_explains_why_a_worker_is_down(tmp_path: Path) -> None:
    series = {
        'up{job="redbroker", instance="expired"}': FAILS,
        'redbroker_tls_certificate_expiry_timestamp_seconds{instance="expired"}': "450x30 stale",
        'up{job="redbroker", instance="probed"}': ONE,
        'redbroker_tls_certificate_expiry_timestamp_seconds{instance="probed"}': f"{30 * 86400 + 600}x40",
        'redbroker_tls_handshakes_total{instance="probed", result="disconnected"}': "0+1x40",
        'up{job="redbroker", instance="login"}': ONE,
        'redbroker_audit_events_total{instance="login", event="login_failed"}': ONCE,
    }
    cells: Cells = {
        "State": {"expired": "certificate expired", "probed": "ok", "login": "logins fail"},
        "Failed logins": {"login": 1},
        "Certificate ends in": {"expired": -1, "probed": 30},
    }
    check_table(tmp_path, "security", "Workers", series, cells)


def test_a_tiered_partition_counts_once_while_two_workers_report_it(tmp_path: Path) -> None:
    series = CLUSTER | {'redbroker_partition_bytes{topic="not-tiered", partition="0"}': ONE}
    for worker, partition in ("a0", "b0", "b1"):
        labels = f'{{instance="{worker}", topic="t", partition="{partition}"}}'
        series[f"redbroker_tier_lag_seconds{labels}"] = "400x40"
        series[f"redbroker_tier_bytes{labels}"] = "100x40"
        series[f"redbroker_partition_bytes{labels}"] = "7x40"
    cells: Cells = {"Copying is behind": {"t": 400}, "In the bucket": {"t": 200}, "In Redis": {"t": 14}}
    check_table(tmp_path, "tiering", "Tiered topics", series, cells)


LETTERS: dict[str, tuple[str, str, int]] = {
    "one more": ("7x20 8x19", "_", 1),
    "the first ones": ("_x20 2x20", "_", 2),
    "another worker reports": ("7x20 stale", "_x30 7x10", 0),
    "one comes while no worker reports": ("7x20 stale", "_x30 8x10", 1),
}
"""The end offsets that two workers report, and the dead letters among them that are new."""


@pytest.mark.parametrize("event", LETTERS)
def test_the_bars_of_a_queue_add_up_to_its_dead_letters(tmp_path: Path, event: str) -> None:
    first, second, count = LETTERS[event]
    series = CLUSTER | {
        'redbroker_share_waiting_seconds{group="mails"}': ZERO,
        'redbroker_partition_end_offset{topic="mails.dlq", partition="0", instance="a"}': first,
        'redbroker_partition_end_offset{topic="mails.dlq", partition="0", instance="b"}': second,
    }
    [[query]] = [panel.queries.values() for panel in DASHBOARDS["queues"].panels if isinstance(panel, Events)]
    bars = filled(query.replace("$__interval", "1m"))
    check = {"expr": f"sum(sum_over_time(({bars})[9m:1m]))", "eval_time": "10m", "exp_samples": [{"value": count}]}
    run_promtool(tmp_path, series, [check])
