"""Queries of all panels and alerts, run by a Prometheus that scrapes workers and an app under load."""

import json
import math
import re
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from examples.load import Load
from examples.processes import Process, stop_all
from grafana.__main__ import files
from grafana.alerts import ALERTS
from grafana.panels import DASHBOARDS
from grafana.prometheus import Prometheus
from tests.support.app_load import AppLoad
from tests.support.certificates import Authority
from tests.support.installations import INSTALLATIONS, share_prometheus
from tests.support.quorum import a_quorum
from tests.support.servers import wait_until
from tests.support.tiered import TIERED
from tests.support.tools import need

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]
QUERIES = {
    f"{name}: {panel.title} ({legend})": query
    for name, board in DASHBOARDS.items()
    for panel in board.panels
    for legend, query in panel.queries.items()
}
EMPTY = {
    "overview: Request errors ({{api}} {{error}})": "there are no errors",
    "groups: Groups, the furthest behind first (Caught up in)": "no group is behind",
    "redis: Redis redirects and errors ({{error}})": "a single master does not redirect",
    "tiering: Duration of a read ({{instance}})": "all consumers read the newest records",
    "tiering: Reads without a request (share)": "all consumers read the newest records",
    "workers: Throttled clients ({{quota}})": "there are no quotas",
    "workers: Connections closed by the worker ({{reason}})": "no client was idle",
    "workers: Failed requests ({{api}} {{error}})": "there are no errors",
    "queues: Queues, the longest wait first (Change in 5 min)": "the test is shorter",
    "streams: Applications, the worst first (Change in 5 min)": "the test is shorter",
    "streams: Stalled steps ({{application}} {{step}})": "nothing stalls",
    "apps: Stalls and outages ({{group}} {{step}})": "nothing stalls",
    "apps: Stalls and outages ({{group}} outage)": "there is no outage",
    "apps: Stalls and outages ({{instance}} send)": "nothing stalls",
    "security: Workers, the worst first (Failed TLS)": "no client uses TLS",
    "security: Failed TLS handshakes ({{result}})": "no client uses TLS",
}
"""Panels that can be empty, and the reason."""


def test_generated_files_are_up_to_date() -> None:
    for path, text in files().items():
        assert path.read_text() == text, f"{path} is out of date: make dashboards"


def test_every_alert_has_a_runbook() -> None:
    headings = set(re.findall(r"^#+ (\w+)$", (ROOT / "docs" / "guides" / "runbooks.md").read_text(), re.M))
    assert {alert.name for alert in ALERTS} <= headings


def test_one_event_causes_no_alert_that_waits() -> None:
    """Otherwise a failover of some seconds would, because it counts as long as the query covers it."""
    for alert in ALERTS:
        if alert.lasting != "0m":
            covered = re.findall(r"(?:rate|increase)\([^\[]+\[(\d+)m\]", alert.query)
            assert all(int(minutes) < int(alert.lasting[:-1]) for minutes in covered), alert.name


def test_panels_in_runbooks_exist() -> None:
    runbooks = "".join((ROOT / "docs" / "guides" / name).read_text() for name in ("troubleshooting.md", "runbooks.md"))
    named = set(re.findall(r"(?<![*\w])\*(\w[^*\n]*)\*(?![*\w])", runbooks))
    titles = {panel.title.partition(",")[0] for board in DASHBOARDS.values() for panel in board.panels}
    assert "Event loop delay" in named
    assert named <= titles


@pytest.mark.needs("prometheus", "promtool")
def test_prometheus_accepts_the_configuration_and_the_rules() -> None:
    for words in (["config", "grafana/prometheus.yml"], ["rules", "grafana/alerts.yml"]):
        done = subprocess.run(["promtool", "check", *words], cwd=ROOT, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.needs("prometheus", "promtool")
def test_prometheus_accepts_the_examples_of_the_guide(tmp_path: Path) -> None:
    guide = (ROOT / "docs" / "guides" / "monitoring.md").read_text()
    [configuration, _] = re.findall(r"```yaml\n(.*?)```", guide, re.S)
    queries = re.findall(r"```promql\n(.*?)```", guide, re.S)
    assert queries
    rules = [{"record": f"example{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "prometheus.yml").write_text(configuration)
    (tmp_path / "alerts.yml").write_text((ROOT / "grafana" / "alerts.yml").read_text())
    (tmp_path / "examples.yml").write_text(json.dumps({"groups": [{"name": "examples", "rules": rules}]}))
    for words in (["config", "prometheus.yml"], ["rules", "examples.yml"]):
        done = subprocess.run(["promtool", "check", *words], cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout + done.stderr


def test_the_guide_names_only_metrics_and_jobs_that_exist() -> None:
    guide = (ROOT / "docs" / "guides" / "monitoring.md").read_text()
    interface = (ROOT / "tests" / "interface" / "outputs.txt").read_text()
    named = set(re.findall(r"\bredbroker_\w*[a-z]\b", guide))
    assert "redbroker_group_lag_records" in named
    assert named <= set(re.findall(r"^(\w+): ", interface, re.M))
    jobs = {job for alert in ALERTS for job in re.findall(r'job="([\w-]+)"', alert.query)}
    assert set(re.findall(r"job_name: (\S+)", guide)) == jobs


def test_panels_and_alerts_use_only_metrics_and_labels_that_exist() -> None:
    """The tests of the interface compare this list with what workers and apps report."""
    interface = (ROOT / "tests" / "interface" / "outputs.txt").read_text()
    labels: dict[str, set[str]] = {}
    for metric, kind, names in re.findall(r"^(\w+): (counter|gauge|histogram) \{(.*)\}$", interface, re.M):
        for suffix in ("_bucket", "_count", "_sum") if kind == "histogram" else ("",):
            labels[metric + suffix] = {"instance", "job", *names.split(", ")}
    labels["redbroker_redis_rejects_writes"].add("reason")  # the list is from a Redis that accepts writes
    for query in [*QUERIES.values(), *(alert.query for alert in ALERTS)]:
        for metric, selector in re.findall(r"\b((?:redbroker|kafka)_\w+)(\{[^}]*\})?", query):
            assert metric in labels, query
            assert set(re.findall(r'(\w+)[=!~]+"', selector)) <= labels[metric], query


@pytest.fixture
def prometheus(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Prometheus]:
    """A Prometheus that has scraped two workers, a client and an app for long enough to compute rates."""
    need("prometheus")
    processes: list[Process] = []
    with a_quorum() as quorum:
        try:
            words = ("worker", "--storage", quorum.url, "--http-port", "0")
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv("REDBROKER_TIER_URL", tmp_path_factory.mktemp("bucket").as_uri())
                processes.append(Process(*words, "--port", "0"))
                certificate = Authority(tmp_path_factory.mktemp("tls")).issue("worker", "127.0.0.1").both
                patch.setenv("REDBROKER_TLS_CERT_FILE", str(certificate))
                patch.setenv("REDBROKER_LISTENERS", "kafka=plaintext://127.0.0.1:0 tls=ssl://127.0.0.1:0")
                processes.append(Process(*words))
            targets = [process.http for process in processes]
            folder = tmp_path_factory.mktemp("prometheus")
            with (
                AppLoad(quorum.url) as app,
                Prometheus(folder, targets, [app.http]) as running,
                Load(processes[0].address, "orders", 4, configs=TIERED) as load,
            ):
                running.wait_for("sum(rate(redbroker_client_records_retried_total[20s])) > 0", 60)
                running.wait_for("count(rate(redbroker_topic_records_out_total[20s]) > 0) > 0", 60)
                running.wait_for("count(redbroker_group_committed_offset > 0) > 0", 60)
                running.wait_for("count(rate(redbroker_share_finished_records_total[20s]))", 60)
                running.wait_for("min(count_over_time(redbroker_worker_ready[20s])) >= 5", 60)
                assert load.received
                yield running
        finally:
            stop_all(processes)


@pytest.mark.timeout(300)
@pytest.mark.long
def test_the_queries_in_a_healthy_cluster(prometheus: Prometheus) -> None:
    """One test, because the cluster needs much processor time as long as it runs."""
    every_panel_has_data(prometheus)
    the_metrics_of_every_alert_exist(prometheus)
    no_alert_fires(prometheus)
    lag_is_not_multiplied_by_the_number_of_workers(prometheus)


def wait_for_data(prometheus: Prometheus, queries: list[str]) -> None:
    """Each query must have a value once. On a busy machine, scrapes fail, and then there is none for a while."""
    deadline_s = time.monotonic() + 40
    while queries := [each for each in queries if not any(map(math.isfinite, prometheus.values(each)))]:
        assert time.monotonic() < deadline_s, "\n".join(queries)
        time.sleep(0.5)


def every_panel_has_data(prometheus: Prometheus) -> None:
    for name in EMPTY:
        prometheus.values(QUERIES[name])  # it is valid
    wait_for_data(prometheus, [query for name, query in QUERIES.items() if name not in EMPTY])


def the_metrics_of_every_alert_exist(prometheus: Prometheus) -> None:
    """The queries are valid, and each metric has data."""
    used = set()
    for alert in ALERTS:
        prometheus.values(alert.query)
        used |= set(re.findall(r"\b((?:redbroker|kafka)_\w+|up)\b(?=[{\[\s)]|$)", alert.query))
    used.remove("redbroker_redis_disk_free_bytes")  # only embedded Valkey has it
    used.remove("redbroker_problem")  # a healthy cluster has none
    used.remove("redbroker_client_write_losses_total")  # it begins with the first loss
    wait_for_data(prometheus, [f"count({metric})" for metric in used])


def no_alert_fires(prometheus: Prometheus) -> None:
    rules = [rule for group in prometheus.get("rules")["groups"] for rule in group["rules"]]
    assert sum(rule["type"] == "alerting" for rule in rules) == len(ALERTS)
    assert not [rule["name"] for rule in rules if rule["health"] == "err"]
    alerts = [alert for rule in rules for alert in rule.get("alerts", ()) if alert["state"] == "firing"]
    firing = {(alert["labels"]["alertname"], alert["labels"].get("group")) for alert in alerts}
    # Every tenth mail becomes a dead letter. Workers may have listed that problem by now.
    assert firing <= {("AppBuriesRecords", "mails")}


def lag_is_not_multiplied_by_the_number_of_workers(prometheus: Prometheus) -> None:
    queries = ('count(redbroker_partition_end_offset{topic="orders"})', "sum(kafka_brokers)")
    both = " and on () min(redbroker_worker_ready) == 1 and on () count(redbroker_worker_ready) == 2"
    wait_until(lambda: [prometheus.values(each + both) for each in queries] == [[4.0], [2.0]])


LETTERS = 'redbroker_partition_end_offset{topic="dlq.t", partition="0"'
BEHIND = 'redbroker_problem{kind="behind", severity="warning", group="g"'
FOUR_COPIES = [f'redbroker_quorum_copy_in_sync{{shard="0", copy="{name}"}} 1x60' for name in "abcd"]
FULL = ['redbroker_redis_memory_max_bytes{node="a"} 100x60', 'redbroker_redis_memory_used_bytes{node="a"} 99x60']
CACHE = 'redbroker_redis_memory_evictable_bytes{node="a"} 70x60'
UP = 'up{job="redbroker", instance="a"} 1x60'
EXPIRED = ['redbroker_tls_certificate_expiry_timestamp_seconds{instance="a"} 5400x89 _x200']
"""A certificate that ends after 90 minutes. Then its worker cannot be scraped."""
RETRIES = [
    f'redbroker_client_records_{what}_total{{topic="t", group="g"}} 0+{each}x40'
    for what, each in (("retried", 2), ("handled", 8))
]
FIRING = [
    ("WorkerDown", ['up{job="redbroker", instance="a"} 1 0x20'], 5),
    ("WorkersMissing", ['up{job="redbroker", instance="a"} 1x20', 'up{job="redbroker", instance="b"} 1 1 _x20'], 9),
    ("LoginsFail", ['redbroker_audit_events_total{event="login_failed", instance="a"} 0+5x40'], 9),
    ("RequestsDenied", ['redbroker_audit_events_total{event="denied", instance="a"} 0+5x40'], 20),
    ("QueueFallsBehind", [f'{BEHIND}, subject="queue"}} _x5 9x40'], 30),
    ("JobRunsTooLong", ['redbroker_queue_running_seconds{group="g"} 0+60x40'], 38),
    ("DeadLettersArrive", ['redbroker_partition_end_offset{topic="dlq.t"} 0x5 1x20'], 8),
    ("GroupLagsBehind", [f"{BEHIND}}} _x5 9x40"], 30),
    (
        "GroupLagsBehind",
        [
            f'{BEHIND}, instance="a"}} 900x8 stale',
            f'{BEHIND}, instance="b"}} _x10 900x20',
        ],
        14,
    ),
    ("TierBehind", ['redbroker_tier_lag_seconds{topic="t", partition="0"} 0+60x40'], 20),
    ("TierNotOwned", ['redbroker_tier_owner{instance="a"} 1 0x20'], 5),
    ("TierErrors", ['redbroker_tier_errors_total{instance="a", what="copy"} 0+1x40'], 20),
    ("CertificateExpires", ['redbroker_tls_certificate_expiry_timestamp_seconds{instance="a"} 1210200x90'], 80),
    ("CertificateExpires", [*EXPIRED, 'up{job="redbroker", instance="a"} 1x90 0x200'], 250),
    ("CertificateExpires", [*EXPIRED], 250),
    (
        "CertificateExpires",
        [
            'up{job="redbroker", instance="a"} 0x90',
            'redbroker_workers_certificate_expiry_timestamp_seconds{worker="a"} 9x90',
        ],
        80,
    ),
    ("WorkersMissing", ['up{job="redbroker", instance="a"} 1x20 _x100'], 90),
    ("WorkersMissing", [UP, 'redbroker_workers_missing{instance="a"} 0x5 1x50'], 40),
    ("RedisDown", ['redbroker_redis_node_up{node="a"} 1 0x60', 'redbroker_redis_rejects_writes{node="a"} 0x60'], 5),
    ("RedisLostData", ['redbroker_redis_losses_total{instance="a"} 0x5 1x20'], 8),
    ("RedisLostData", ['redbroker_client_redis_losses_total{instance="a"} 0x5 1x20'], 8),
    ("RedisMemoryHigh", [*FULL, 'redbroker_redis_memory_evictable_bytes{node="a"} 5x60'], 10),
    ("RedisRejectsWrites", ['redbroker_redis_rejects_writes{node="a", reason="snapshot"} _ 1x20'], 5),
    ("RedisCannotPersist", ['redbroker_redis_aof_ok{node="a"} 1 0x20'], 5),
    ("RedisCannotPersist", ['redbroker_redis_aof_rewrite_ok{node="a"} 1 0x20'], 5),
    (
        "RedisCannotPersist",
        ['redbroker_redis_memory_used_bytes{node="a"} 9x20', 'redbroker_redis_disk_free_bytes{node="a"} 50 8x20'],
        5,
    ),
    ("RedisRestartsOften", ['redbroker_redis_restarts_total{node="a"} 0 1 2 3x20'], 8),
    ("MastersChangeOften", ['redbroker_quorum_elections_total{shard="0"} 7 8 9 10 11x20'], 5),
    ("DeadLettersArrive", [f"{LETTERS}}} _x5 3x20"], 8),
    ("DeadLettersArrive", [UP, f"{LETTERS}}} _x5 3x20"], 8),
    ("AppBuriesRecords", [UP, 'redbroker_client_records_dead_total{topic="t", group="g"} _x5 3x20'], 8),
    ("CompactionFails", ['redbroker_janitor_compactions_failed_total{instance="a"} 0+1x60'], 40),
    ("TierErrors", ['redbroker_tier_errors_total{instance="a", what="check"} 0x5 1x60'], 50),
    ("AppDown", ['up{job="redbroker-apps", instance="a"} 1 0x20'], 5),
    ("AppDown", ['redbroker_client_up{instance="a"} 1 0x20'], 5),
    ("AppUnhealthy", ['redbroker_client_healthy{instance="a"} 1 0x20'], 5),
    ("AppStalls", ['redbroker_client_stalled_seconds{instance="a", step="read"} 0+60x20'], 5),
    ("AppStalls", ['redbroker_client_send_stalled_seconds{instance="a"} 0+60x20'], 5),
    ("AppStalls", ['redbroker_client_storage_wait_seconds{instance="a"} 0+60x20'], 5),
    ("AppStalls", ['redbroker_client_outage_seconds{instance="a", topic="t", group="g"} 0+60x20'], 5),
    ("AppStalls", ['redbroker_streams_stalled_seconds{instance="a", step="commit"} 0+60x20'], 5),
    ("AppRepeatsWork", ['redbroker_client_reruns_total{instance="a", cause="lost_lock"} 0x5 1x20'], 8),
    ("AppRepeatsWork", ['redbroker_streams_reruns_total{instance="a", cause="truncation"} 0x5 1x20'], 8),
    ("AppKeyWaits", ['redbroker_client_waiting_key_seconds{topic="t", group="g"} 0+60x20'], 8),
    ("AppLagsBehind", ['redbroker_client_lag_seconds{topic="t", group="g"} 0+60x40'], 30),
    ("StreamsLagBehind", ['redbroker_streams_lag_seconds{application="a"} 0+60x40'], 30),
    ("AppBuriesRecords", ['redbroker_client_records_dead_total{topic="t", group="g"} 0x5 1x20'], 8),
    ("AppSkipsRecords", ['redbroker_client_records_skipped_total{topic="t", group="g"} 0x5 1x20'], 8),
    ("AppRetriesOften", RETRIES, 30),
    ("AppCannotSend", ['redbroker_client_records_failed_total{topic="t", instance="a"} 0x5 1x20'], 8),
]
"""An alert, the series that cause it, and the minute in which it fires."""
SILENT = [
    # a deployment, in which a member waits for the session of a killed one
    ("AppStalls", ['redbroker_client_stalled_seconds{instance="a", step="join"} 0x5 45 0x55']),
    ("AppRepeatsWork", ['redbroker_client_reruns_total{instance="a", cause="interrupted"} 0x5 1x55']),
    # keys that each wait for a few retries
    ("AppKeyWaits", ['redbroker_client_waiting_key_seconds{topic="t", group="g"} 15x60']),
    # a cache
    ("RedisMemoryHigh", [*FULL, CACHE]),
    ("RedisEvicts", ['redbroker_redis_evicted_keys_total{node="a"} 0+9x60', CACHE]),
    # a failover, or an upgrade of Redis
    (
        "TierNotOwned",
        ['redbroker_tier_owner{instance="a"} 1x5 0x5 1x50', 'redbroker_tier_pauses{instance="a"} 0x5 1x5 0x50'],
    ),
    ("MastersChangeOften", ['redbroker_quorum_elections_total{shard="0"} 7x5 8x5 9x5 10x50']),
    ("MastersChangeOften", ['redbroker_quorum_elections_total{shard="0"} 7x5 8x5 9x5 10x5 11x50', *FOUR_COPIES]),
    ("ReplicasTooSlow", ['redbroker_replication_waits_short_total{instance="a"} 0x5 20 30x50']),
    (
        "RequestErrors",
        [
            'redbroker_requests_total{error="NONE"} 0+100x60',
            'redbroker_requests_total{error="REQUEST_TIMED_OUT"} 0x5 50 80x50',
        ],
    ),
    ("CompactionFails", ['redbroker_janitor_compactions_failed_total{instance="a"} 0x5 9x50']),
    ("TierErrors", ['redbroker_tier_errors_total{instance="a", what="copy"} 0x5 9 12x50']),
    ("RedisRestartsOften", ['redbroker_redis_restarts_total{node="a"} 0x5 1x50']),
    (
        "RedisMemoryFullSoon",
        ['redbroker_redis_memory_max_bytes{node="a"} 100x60', 'redbroker_redis_memory_used_bytes{node="a"} 1 20 40x60'],
    ),
    (
        "RedisDown",
        ['redbroker_redis_node_up{node="a"} 0x60', 'redbroker_redis_rejects_writes{node="a", reason="loading"} 1x60'],
    ),
    # another leader, or an upgrade of workers
    ("DeadLettersArrive", [UP, f'{LETTERS}, instance="a"}} 9x8 stale', f'{LETTERS}, instance="b"}} _x10 9x50']),
    ("WorkersMissing", [UP, 'up{job="redbroker", instance="b"} 1x9 0 1x50']),
    # Prometheus starts, or was away
    ("DeadLettersArrive", [UP, f"{LETTERS}}} 9x60"]),
    ("DeadLettersArrive", ['up{job="redbroker", instance="a"} 1x9 _x9 1x50', f"{LETTERS}}} 9x9 _x10 9x50"]),
    ("AppBuriesRecords", [UP, 'redbroker_client_records_dead_total{topic="t", group="g"} 9x60']),
    # fewer workers
    (
        "WorkersMissing",
        [
            UP,
            'up{job="redbroker", instance="b"} 1x8 stale',
            'redbroker_workers{instance="a"} 2x9 1x50',
            'redbroker_workers_missing{instance="a"} 0x60',
        ],
    ),
    ("CertificateExpires", [*EXPIRED, 'up{job="redbroker", instance="a"} 1x20 _x200']),
]


@pytest.mark.needs("prometheus", "promtool")
def test_an_alert_fires_only_after_its_condition_has_lasted(tmp_path: Path) -> None:
    check_alerts(tmp_path, [(alert, series, {0: False, minutes: True}) for alert, series, minutes in FIRING])


@pytest.mark.needs("prometheus", "promtool")
def test_no_alert_fires_without_a_reason(tmp_path: Path) -> None:
    check_alerts(tmp_path, [(alert, series, dict.fromkeys(range(60), False)) for alert, series in SILENT])


def check_alerts(folder: Path, cases: list[tuple[str, list[str], dict[int, bool]]]) -> None:
    """Whether alerts fire after so many minutes. Run by promtool, Prometheus' tester for rules."""
    groups = yaml.safe_load((ROOT / "grafana" / "alerts.yml").read_text())["groups"]
    shipped_rules = [rule for group in groups for rule in group["rules"]]
    files = []
    for number, (alert, series, fires) in enumerate(cases):
        rules = [rule for rule in shipped_rules if "record" in rule or rule["alert"] == alert]
        (folder / f"{alert}.yml").write_text(json.dumps({"groups": [{"name": "one", "rules": rules}]}))
        alone = dict(re.findall(r"(.*\}) (.*)", "\n".join(series)))
        firing = f'ALERTS{{alertname="{alert}", alertstate="firing", workers_namespace!="broken"}}'
        tests = [
            {
                "interval": "1m",
                "input_series": [{"series": name, "values": values} for name, values in inputs.items()],
                "promql_expr_test": [
                    {
                        "expr": f"count({firing})",
                        "eval_time": f"{at}m",
                        "exp_samples": [{"value": count}] if due else [],
                    }
                    for at, due in fires.items()
                ],
            }
            for inputs, count in ((alone, 1), (share_prometheus(alone), len(INSTALLATIONS)))
        ]
        files.append(folder / f"{number}-{alert}.yml")
        files[-1].write_text(json.dumps({"rule_files": [f"{alert}.yml"], "evaluation_interval": "1m", "tests": tests}))
    done = subprocess.run(["promtool", "test", "rules", *files], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
