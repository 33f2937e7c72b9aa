"""When alerts fire and which labels they have, by promtool, and which of them a real Alertmanager silences."""

import itertools
import json
import re
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from graphlib import TopologicalSorter
from pathlib import Path

import httpx
import pytest
import yaml

from grafana.alerts import ALERTS
from tests.support.firing import RULES, build_rule_settings, evaluate_rules
from tests.support.installations import INSTALLATIONS, OTHER_CLUSTER, SHOP, add_labels, place, share_prometheus
from tests.support.servers import free_port, wait_until
from tests.support.tools import need

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]
CONFIGURATION = ROOT / "grafana" / "alertmanager.yml"
STEP_S = 5


def build_test(
    series: Mapping[str, str], expected: Mapping[int, Sequence[str]], installations: Sequence[str]
) -> dict[str, object]:
    """Return a test for promtool, in which each of these installations has the expected alerts."""
    firing = 'ALERTS{alertstate="firing", system="redbroker", workers_namespace!="broken"}'
    by_workers = f'label_replace({firing}, "namespace", "$1", "workers_namespace", "(.*)")'
    query = f"count without (alertstate, severity, system, workers_namespace) ({by_workers})"
    checks = []
    for at_s, alerts in expected.items():
        samples = []
        for alert, installation in itertools.product(alerts, installations):
            name, labels = add_labels(alert, installation).split("{")
            samples.append({"labels": f'{{alertname="{name}", {labels}', "value": 1})
        checks.append({"expr": query, "eval_time": f"{at_s}s", "exp_samples": samples})
    return {
        "interval": f"{STEP_S}s",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": checks,
    }


def run_promtool(folder: Path, settings: Mapping[str, object], tests: Sequence[Mapping[str, object]]) -> None:
    """Assert that these tests of the rules pass."""
    need("promtool")
    file = folder / "test.yml"
    file.write_text(json.dumps({**settings, "tests": tests}))
    done = subprocess.run(["promtool", "test", "rules", file], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def check_firing(
    folder: Path, series: Mapping[str, str], expected: Mapping[int, Sequence[str]], every_s: int = STEP_S
) -> None:
    """Assert which alerts fire after so many seconds. Each is written as `Name{labels}`. The series have 5 s steps.

    The same alerts must fire in an installation without labels, and in those of `share_prometheus`.
    """
    tests = [build_test(series, expected, [""]), build_test(share_prometheus(series), expected, INSTALLATIONS)]
    run_promtool(folder, build_rule_settings(RULES, every_s), tests)


def test_failing_writes_fire_after_30_seconds(tmp_path: Path) -> None:
    series = {
        'redbroker_redis_node_up{node="down"}': "0x20",
        'redbroker_redis_rejects_writes{node="full", reason="memory"}': "1x20",
        'redbroker_redis_rejects_writes{node="trimmed", reason="memory"}': "1 stale _ 1 stale _ 1 stale _ 1",
    }
    firing = [
        'RedisDown{node="down"}',
        'RedisRejectsWrites{node="full", reason="memory"}',
        'RedisRejectsWrites{node="trimmed", reason="memory"}',
    ]
    check_firing(tmp_path, series, {25: [], 30: firing})


def test_a_failover_or_restart_of_20_seconds_fires_nothing(tmp_path: Path) -> None:
    series = {
        'redbroker_redis_node_up{node="a"}': "1 0 0 0 0 1x30",
        'redbroker_redis_rejects_writes{node="b", reason="loading"}': "_ 1 1 1 1 stale",
    }
    check_firing(tmp_path, series, {at_s: [] for at_s in range(0, 120, STEP_S)})


def test_an_app_that_is_down_keeps_its_groups_and_the_labels_of_its_target(tmp_path: Path) -> None:
    target = 'job="redbroker-apps", team="shop"'
    series = {
        f'up{{{target}, instance="a"}}': "1 0x200",
        f'redbroker_client_partitions{{{target}, instance="a", group="billing", topic="orders"}}': "4 stale",
        f'redbroker_client_partitions{{{target}, instance="a", group="billing", topic="refunds"}}': "4 stale",
        f'redbroker_streams_tasks{{{target}, instance="a", application="clicks"}}': "4 stale",
        f'up{{{target}, instance="sender"}}': "1 0x200",
        f'up{{{target}, instance="running"}}': "1x200",
        f'redbroker_client_partitions{{{target}, instance="running", group="mail", topic="orders"}}': "4x200",
    }
    firing = [
        f'AppDown{{{target}, instance="a", group="billing"}}',
        f'AppDown{{{target}, instance="a", group="clicks"}}',
        f'AppDown{{{target}, instance="sender"}}',
    ]
    check_firing(tmp_path, series, {120: firing, 960: firing}, every_s=60)


def test_a_stall_names_its_group_and_what_it_waits_for(tmp_path: Path) -> None:
    series = {
        'redbroker_client_stalled_seconds{instance="a", group="g", step="read"}': "70x30",
        'redbroker_client_stalled_seconds{instance="a", group="g", step="commit"}': "70x30",
        'redbroker_streams_stalled_seconds{instance="b", application="s", step="handle"}': "70x30",
        'redbroker_client_outage_seconds{instance="c", group="g"}': "70x30",
        'redbroker_client_outbox_up{instance="d"}': "0x30",
        'redbroker_client_outbox_up{instance="restarted database"}': "1 0x8 1x30",
    }
    firing = [
        'AppStalls{instance="a", group="g", waits_for="broker"}',
        'AppStalls{instance="b", group="s", application="s", waits_for="handler"}',
        'AppStalls{instance="c", group="g", waits_for="outage"}',
        'AppStalls{instance="d", waits_for="outage"}',
    ]
    check_firing(tmp_path, series, {110: firing})


def test_an_outbox_is_behind_if_events_fail_or_are_old(tmp_path: Path) -> None:
    series = {}
    for instance, failed, oldest_s in (("rejected", 1, 5), ("slow", 0, 200), ("busy", 0, 100)):
        series[f'redbroker_client_outbox_up{{instance="{instance}"}}'] = "1x9"
        series[f'redbroker_client_outbox_failed_events{{instance="{instance}"}}'] = f"{failed}x9"
        series[f'redbroker_client_outbox_oldest_seconds{{instance="{instance}"}}'] = f"{oldest_s}x9"
    check_firing(tmp_path, series, {10: [], 15: ['OutboxBehind{instance="rejected"}', 'OutboxBehind{instance="slow"}']})


def test_an_urgent_alert_is_one_step_late_if_its_group_is_evaluated_first(tmp_path: Path) -> None:
    """Prometheus evaluates each group on its own. So the first evaluation may lack `redbroker:only_installation`."""
    series = {
        'redbroker_client_outbox_up{instance="slow"}': "1x9",
        'redbroker_client_outbox_oldest_seconds{instance="slow"}': "200x9",
    }
    placed = place(series, OTHER_CLUSTER, services=SHOP)
    test = build_test(placed, {15: [], 20: ['OutboxBehind{instance="slow"}']}, [OTHER_CLUSTER])
    settings = build_rule_settings(RULES, STEP_S)
    settings["group_eval_order"] = ["redbroker-urgent", "redbroker"]
    run_promtool(tmp_path, settings, [test])


@pytest.mark.parametrize("has_outage", [True, False])
def test_the_symptoms_of_an_outage_end_before_its_alert_but_a_loss_stays(tmp_path: Path, has_outage: bool) -> None:
    series = {
        'redbroker_redis_node_up{node="a"}': "0x24 1x99" if has_outage else "1x120",
        'redbroker_client_records_failed_total{instance="a", topic="t"}': "0+1x24 24x99",
        'redbroker_client_reruns_total{instance="a", cause="lost_lock"}': "0x24 1x99",
        'redbroker_client_reruns_total{instance="a", cause="truncation"}': "0x24 1x99",
    }
    loss = 'AppRepeatsWork{instance="a", cause="truncation"}'
    symptoms = ['AppCannotSend{instance="a", topic="t"}', 'AppRepeatsWork{instance="a", cause="lost_lock"}']
    if has_outage:
        down = 'RedisDown{node="a"}'
        check_firing(tmp_path, series, {150: [down, loss, *symptoms], 270: [down, loss], 390: [loss]}, every_s=15)
    else:
        check_firing(tmp_path, series, {390: [loss, *symptoms]}, every_s=15)


def test_causes_exist_and_form_no_cycle() -> None:
    """Alerts that cause each other would all be silenced."""
    causes = {alert.name: {cause.alert for cause in alert.causes} for alert in ALERTS}
    assert set(TopologicalSorter(causes).static_order()) == causes.keys()


@pytest.fixture
def alertmanager(tmp_path: Path) -> Iterator[httpx.Client]:
    """An Alertmanager with the shipped configuration, and the receiver that the guide shows."""
    need("prometheus-alertmanager")
    guide = (ROOT / "docs" / "guides" / "monitoring.md").read_text()
    [receivers] = re.findall(r"```yaml\n(receivers:.*?)```", guide, re.S)
    own_receivers = receivers.replace(":5001/", f":{free_port()}/")
    file = tmp_path / "alertmanager.yml"
    file.write_text(json.dumps(yaml.safe_load(CONFIGURATION.read_text()) | yaml.safe_load(own_receivers)))
    address = f"127.0.0.1:{free_port()}"
    options = [f"--config.file={file}", f"--storage.path={tmp_path}", f"--web.listen-address={address}"]
    process = subprocess.Popen(["prometheus-alertmanager", *options, "--cluster.listen-address="])

    def is_ready() -> bool:
        try:
            return client.get("status").is_success
        except httpx.TransportError:
            return False

    try:
        with httpx.Client(base_url=f"http://{address}/api/v2/", trust_env=False) as client:
            wait_until(is_ready)
            yield client
    finally:
        process.terminate()
        process.wait(20)


INCIDENTS = {
    "stuck handler": (
        [
            "AppUnhealthy instance=a",
            "GroupStandsStill group=other",
            "AppStalls instance=a group=third waits_for=outage",
            "OutboxBehind instance=a",
            "AppBuriesRecords group=g topic=t",
        ],
        [
            "AppStalls instance=a group=g waits_for=handler",
            "GroupStandsStill group=g",
            "GroupLagsBehind group=g topic=t",
            "AppLagsBehind group=g topic=t",
        ],
    ),
    "service down": (
        ["AppDown instance=a group=g", "AppDown instance=sender", "QueueFallsBehind group=other"],
        ["QueueFallsBehind group=g"],
    ),
    "Redis full": (
        [
            "RedisRejectsWrites node=a reason=memory",
            "RedisMemoryHigh node=b",
            "WorkerDown instance=w",
            "AppStalls instance=c group=g waits_for=outage",
            "AppRepeatsWork instance=a cause=truncation",
        ],
        [
            "RedisMemoryHigh node=a",
            "AppDown instance=b",
            "AppStalls instance=a waits_for=broker",
            "AppCannotSend instance=a topic=t",
        ],
    ),
    "Redis down": (
        [
            "RedisDown node=a",
            "RedisRejectsWrites node=c reason=memory",
            "RedisRejectsWrites node=d reason=replica",
            "RedisLostData",
        ],
        [
            "RedisRejectsWrites node=a reason=loading",
            "RedisRejectsWrites node=b reason=cluster",
            "MetricsStale instance=w",
            "OutboxBehind instance=a",
        ],
    ),
    "replica lost": (
        ["WritesStopped id=replica_missing:a kind=replica_missing node=a", "ReplicaMissing node=b", "RecordsLost"],
        ["ReplicaMissing node=a", "AppCannotSend instance=a", "AppDown instance=a", "ServiceKeepsCrashing name=s"],
    ),
    "one topic lacks copies": (
        ["WritesStopped id=replica_missing:a:topics kind=replica_missing node=a", "AppDown instance=a"],
        ["AppCannotSend instance=a"],
    ),
    "open slot with the metadata": (
        ["WritesStopped id=open_slot:a:1:9:metadata kind=open_slot node=a", "ReplicaMissing node=a"],
        ["AppDown", "ProblemsUnknown"],
    ),
    "other open slot": (
        ["WritesStopped id=open_slot:a:1:594 kind=open_slot", "AppDown", "ServiceKeepsCrashing", "OutboxBehind"],
        ["AppCannotSend instance=a", "RequestErrors", "ProblemsUnknown"],
    ),
    "no failovers": (["NoLeadingVoter", "AppDown"], ["ClusterAtRisk kind=voters severity=critical"]),
    "two outboxes": (
        ["OutboxBehind instance=a", "ServiceOutboxBehind name=stopped severity=warning"],
        ["ServiceOutboxBehind name=a severity=critical"],
    ),
    "voters stop writes": (["WritesStopped kind=voters"], ["NoSpareCopy shard=0", "VoterMissing", "AppCannotSend"]),
    "voter down": (["VoterMissing", "ClusterAtRisk kind=certificate"], ["ClusterAtRisk kind=voters"]),
    "crash loop": (
        ["ServiceKeepsCrashing name=s group=g", "ServiceKeepsCrashing name=sender", "AppDown instance=other"],
        ["AppDown instance=a group=g", "ServiceCrashed name=s group=g", "GroupRebalancesOften group=g"],
    ),
    "what is past silences nothing": (
        [
            "AppBuriesRecords group=g topic=t",
            "RecordsLost",
            "RecordsDeletedUnread group=g topic=t",
            "AppRetriesOften group=g topic=t",
            "GroupLagsBehind group=g topic=t",
            "AppRepeatsWork instance=a cause=truncation",
        ],
        [],
    ),
    "worker down": (["WorkerDown instance=w", "AppStalls instance=a waits_for=broker"], ["WorkersMissing"]),
    "outbox without its database": (["AppStalls instance=a waits_for=outage"], ["OutboxBehind instance=a"]),
    "bucket rejects copies": (["TierErrors what=copy"], ["TierBehind topic=t"]),
    "bucket has a gap": (["TierErrors what=check", "TierBehind topic=t"], []),
    "outbox": (
        ["OutboxBehind instance=a", "AppCannotSend instance=b topic=t"],
        ["AppCannotSend instance=a topic=t"],
    ),
    "rules of another system": (["RedisDown node=a system=cache", "GroupStandsStill group=g"], []),
}
"""The alerts that are sent, and those that are silenced. Each is its name and its labels."""


@pytest.mark.parametrize("label", ["cluster", "workers_namespace"])
def test_a_cause_silences_its_symptoms_and_nothing_else(alertmanager: httpx.Client, label: str) -> None:
    """All incidents happen at once, each in an installation of its own."""
    expected = set()
    for installation, (sent, silenced) in INCIDENTS.items():
        expected.update((installation, alert) for alert in sent)
        for alert in (*sent, *silenced):
            name, *pairs = alert.split()
            labels = {"alertname": name, "system": "redbroker", label: installation}
            labels.update(pair.split("=") for pair in pairs)
            alertmanager.post("alerts", json=[{"labels": labels, "annotations": {"id": alert}}]).raise_for_status()

    def list_sent() -> set[tuple[str, str]]:
        alerts = alertmanager.get("alerts", params={"inhibited": "false"}).json()
        return {(alert["labels"][label], alert["annotations"]["id"]) for alert in alerts}

    wait_until(lambda: list_sent() <= expected)
    assert list_sent() == expected


REDIS_DOWN = {'redbroker_redis_node_up{node="a"}': "0x9"}
UNHEALTHY = {'redbroker_client_healthy{instance="billing-0"}': "0x9"}
STALLED = {'redbroker_client_send_stalled_seconds{instance="mail-0"}': "70x9"}


@pytest.mark.parametrize(
    ("other_workers", "services", "is_silenced"),
    [
        ([], ["staging"], True),
        ([], ["shop", "office"], True),
        (["production"], ["staging"], True),
        (["production"], ["production"], False),
        (["production"], ["shop"], False),
    ],
)
def test_redis_silences_only_the_services_of_its_installation(
    alertmanager: httpx.Client, other_workers: list[str], services: list[str], is_silenced: bool
) -> None:
    """The other installation has lost its workers. Services of two namespaces have pods of the same name."""
    series = place(REDIS_DOWN, 'namespace="staging"')
    for namespace in other_workers:
        series |= place({}, f'namespace="{namespace}"')
    for namespace in services:
        series |= place(UNHEALTHY | STALLED, 'namespace="staging"', services=f'namespace="{namespace}"')
    firing = evaluate_rules(RULES, series, step_s=30, after_s=120)
    assert {alert["alertname"] for alert in firing} == {"RedisDown", "AppUnhealthy", "AppStalls"}
    assert {alert["namespace"] for alert in firing if alert["alertname"] == "AppUnhealthy"} == set(services)

    # Once the alert of the same node is silenced, Alertmanager has seen it.
    [cause] = [alert for alert in firing if alert["alertname"] == "RedisDown"]
    symptom = cause | {"alertname": "RedisMemoryHigh"}
    alertmanager.post("alerts", json=[{"labels": labels} for labels in (*firing, symptom)]).raise_for_status()

    def list_sent() -> set[str]:
        alerts = alertmanager.get("alerts", params={"inhibited": "false"}).json()
        return {alert["labels"]["alertname"] for alert in alerts}

    wait_until(lambda: "RedisMemoryHigh" not in list_sent())
    assert list_sent() == ({"RedisDown"} if is_silenced else {"RedisDown", "AppUnhealthy", "AppStalls"})


@pytest.mark.parametrize(
    ("labels", "external_labels", "origin"),
    [
        ({}, {}, ""),
        ({"namespace": "shop"}, {}, "[shop] "),
        ({}, {"cluster": "eu"}, "[eu] "),
        ({"cluster": "us", "namespace": "shop"}, {"cluster": "eu"}, "[us/shop] "),
    ],
)
def test_a_summary_says_where_it_is_from(
    tmp_path: Path, labels: dict[str, str], external_labels: dict[str, str], origin: str
) -> None:
    target = labels | {"job": "redbroker", "instance": "w"}
    selector = ", ".join(f'{name}="{value}"' for name, value in target.items())
    own_labels = {"severity": "critical", "system": "redbroker"}
    if "namespace" in labels:
        own_labels["workers_namespace"] = labels["namespace"]
    annotations = {"summary": f"{origin}Worker w cannot be scraped.", "runbook": "docs/guides/runbooks.md#workerdown"}
    alert = {"exp_labels": target | own_labels, "exp_annotations": annotations}
    test = {
        "interval": "1m",
        "external_labels": external_labels,
        "input_series": [{"series": f"up{{{selector}}}", "values": "0 0"}],
        "alert_rule_test": [{"alertname": "WorkerDown", "eval_time": "1m", "exp_alerts": [alert]}],
    }
    run_promtool(tmp_path, build_rule_settings(RULES), [test])


def test_a_summary_names_the_namespace_also_if_the_alert_lacks_that_label(tmp_path: Path) -> None:
    labels = {"node": "a", "workers_namespace": "shop", "severity": "critical", "system": "redbroker"}
    summary = "[shop] Redis a does not respond: its partitions cannot be read or written."
    annotations = {"summary": summary, "runbook": "docs/guides/runbooks.md#redisdown"}
    alert = {"exp_labels": labels, "exp_annotations": annotations}
    test = {
        "interval": "1m",
        "input_series": [{"series": 'redbroker_redis_node_up{node="a", namespace="shop"}', "values": "0 0"}],
        "alert_rule_test": [{"alertname": "RedisDown", "eval_time": "1m", "exp_alerts": [alert]}],
    }
    run_promtool(tmp_path, build_rule_settings(RULES), [test])


@pytest.mark.parametrize("name", ["prometheus.yml", "prometheus-secure.yml"])
def test_prometheus_sends_alerts_to_the_alertmanager_of_the_compose_file(name: str) -> None:
    [alertmanagers] = yaml.safe_load((ROOT / "grafana" / name).read_text())["alerting"]["alertmanagers"]
    [target] = alertmanagers["static_configs"][0]["targets"]
    host, port = target.split(":")
    service = yaml.safe_load((ROOT / "docker-compose.yml").read_text())["services"][host]
    assert [mapping.rpartition(":")[2] for mapping in service["ports"]] == [port]
    assert any(volume.startswith("./grafana/alertmanager.yml:") for volume in service["volumes"])
