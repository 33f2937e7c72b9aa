"""Each problem that needs a person has an alert, which stands as long as the problem. A series has 5 s steps."""

from pathlib import Path
from typing import get_args

import pytest

from redbroker.admin.reports.problem_rows import QUIET, Kind
from redbroker.metrics import format_labels
from tests.grafana.test_alerts import check_firing
from tests.support.firing import RULES, evaluate_rules, list_firing
from tests.support.installations import share_prometheus

pytestmark = pytest.mark.slow

KNOWN = "redbroker_problems_age_seconds"
WORKER = f'{KNOWN} 1\nredbroker_worker_info 1\nredbroker_redis_evicted_keys_total{{node="n"}} 5\n'
ALERTS_BY_PROBLEM = {
    "redis_down critical redis": "RedisDown",
    "redis_rejects_writes critical redis": "RedisRejectsWrites",
    "replica_missing critical redis": "WritesStopped",
    "replica_missing warning redis": "ReplicaMissing",
    "open_slot critical redis": "WritesStopped",
    "voters critical cluster": "WritesStopped",
    "voters warning cluster": "ClusterAtRisk",
    "redis_lost_data critical cluster": "RedisLostData",
    "redis_lost_data critical redis": "RedisEvicts",
    "memory_high critical redis": "RedisRejectsWrites",
    "memory_high warning redis": "ClusterAtRisk",
    "worker_ended warning worker": "WorkersMissing",
    "certificate critical worker": "ClusterAtRisk",
    "certificate warning worker": "ClusterAtRisk",
    "outage critical service g": "ServiceHasOutage",
    "outage warning service g": "ServiceHasOutage",
    "failing critical service g": "ServiceLeavesWork",
    "failing warning queue g": "ServiceLeavesWork",
    "stalled warning group g": "ServiceLeavesWork",
    "stalled warning service": "ServiceLeavesWork",
    "dropped warning queue g": "ServiceLeavesWork",
    "crash_loop critical service g": "ServiceKeepsCrashing",
    "crashed critical service g": "ServiceCrashed",
    "outbox critical service": "ServiceOutboxBehind",
    "records_lost critical cluster": "RecordsLost",
    "deleted_unread critical group g": "RecordsDeletedUnread",
    "deleted_unread warning group g": "RecordsDeletedUnread",
    "deleted_soon warning group g": "RecordsDeletedSoon",
    "stuck warning group g": "GroupStandsStill GroupLagsBehind",
    "waiting_keys warning group g": "AppKeyWaits",
    "behind warning group g": "GroupLagsBehind",
    "behind warning queue g": "QueueFallsBehind",
    "stopped warning service g": "GroupStandsStill GroupLagsBehind",
    "stopped warning service": "ServiceOutboxBehind",
    "dead_letters warning topic g": "AppBuriesRecords",
    "dead_letters warning topic": "DeadLettersArrive",
    "unexpected_events warning group g": "UnexpectedEvents",
    "skipped_records warning group g": "AppSkipsRecords",
    "late_records warning group g": "LateRecords",
}
"""A problem is its kind, severity and subject, and the group of its reader if it has one."""
OTHER_KINDS = {
    "cluster_fault": "only readers without a permission see it",
    "left_topic": "it is harmless",
    "unknown": "it has a test of its own",
}


def format_problem(words: str, **labels: str) -> str:
    own_labels = dict(zip(("kind", "severity", "subject", "group"), words.split(), strict=False))
    return "redbroker_problem" + format_labels(**({"id": words, "name": "n"} | own_labels | labels))


def test_each_kind_is_in_the_table() -> None:
    assert set(get_args(Kind)) <= {words.split()[0] for words in ALERTS_BY_PROBLEM} | OTHER_KINDS.keys()


@pytest.mark.parametrize("problem", ALERTS_BY_PROBLEM)
def test_a_problem_has_an_alert_of_its_severity(problem: str) -> None:
    alerts = list_firing(f"{WORKER}{format_problem(problem)} 1")
    assert sorted(alert["alertname"] for alert in alerts) == sorted(ALERTS_BY_PROBLEM[problem].split())
    assert {alert["severity"] for alert in alerts} == {problem.split()[1]}


def test_quiet_problems_and_lag_that_is_no_problem_fire_nothing() -> None:
    series = [format_problem(words, severity=severity) for words in ALERTS_BY_PROBLEM for severity in QUIET]
    metrics = ("group_lag_seconds", "group_lag_records", "group_committed_offset", "client_lag_seconds")
    series += [f'redbroker_{metric}{{group="g", topic="t"}}' for metric in metrics]
    series.append('redbroker_share_waiting_seconds{group="paused"}')
    assert list_firing(WORKER + "".join(f"{name} 900\n" for name in series), after_s=1_800) == []


@pytest.mark.parametrize(
    ("offsets", "due_s", "expected"),
    [
        ("0+10x30", "100x30", []),
        ("0+10x30", "400x30", ["GroupLagsBehind"]),
        ("0x30", "60+60x30", ["GroupLagsBehind", "GroupStandsStill"]),
    ],
)
def test_the_alerts_of_a_group_without_members_are_true(offsets: str, due_s: str, expected: list[str]) -> None:
    series = {
        KNOWN: "1x30",
        format_problem("stopped warning group g", topic="t"): "1x30",
        'redbroker_group_committed_offset{group="g", topic="t"}': offsets,
        'redbroker_group_due_seconds{group="g", topic="t"}': due_s,
    }
    assert sorted(alert["alertname"] for alert in evaluate_rules(RULES, series, 60, 1_200)) == expected


def test_stopped_writes_and_crash_loops_fire_within_30_seconds() -> None:
    problems = [f"{kind} critical" for kind in ("replica_missing", "open_slot", "voters", "crash_loop")]
    assert len(list_firing("".join(f"{format_problem(words)} 1\n" for words in problems), after_s=30)) == 4


@pytest.mark.parametrize("text", ["redbroker_worker_info 1", f"{WORKER}{format_problem('unknown unknown')} 1"])
def test_a_worker_without_the_complete_list_alerts(text: str) -> None:
    assert [alert["alertname"] for alert in list_firing(text)] == ["ProblemsUnknown"]


@pytest.mark.parametrize(("crashes", "fires"), [("_x24 1x3 stale", False), ("_x24 1x40", True)], ids=["silent", "real"])
def test_a_crash_loop_just_after_an_outage_of_redis_must_last(tmp_path: Path, crashes: str, fires: bool) -> None:
    series = {
        KNOWN: "1x70",
        format_problem("redis_down critical redis"): "_x20 1x3 stale",
        format_problem("crash_loop critical service"): crashes,
    }
    check_firing(tmp_path, series, {130: [], 160: [], 200: ['ServiceKeepsCrashing{name="n"}'] if fires else []})


def test_stopped_writes_outlast_an_app_that_recovers_after_them(tmp_path: Path) -> None:
    series = {
        KNOWN: "1x100",
        format_problem("replica_missing critical redis", id="r"): "1x23 stale",
        'redbroker_client_healthy{instance="a"}': "0x28 1x70",
    }
    cause = 'WritesStopped{id="r", kind="replica_missing", node="n"}'
    check_firing(tmp_path, series, {315: [cause, 'AppUnhealthy{instance="a"}'], 345: [cause], 375: []})


def test_a_change_of_the_controller_neither_ends_an_alert_nor_brings_one_back(tmp_path: Path) -> None:
    series = {
        f'{KNOWN}{{instance="a"}}': "1x23 stale",
        f'{KNOWN}{{instance="b"}}': "_x96 1x60",
        format_problem("dead_letters warning topic repaired", instance="a"): "1x11 stale",
        format_problem("dead_letters warning topic g", instance="a"): "1x23 stale",
        format_problem("dead_letters warning topic g", instance="b"): "_x96 1x23 stale",
        format_problem("dead_letters dismissed topic g", instance="b"): "_x120 1x30",
    }
    expected = {at_s: ['AppBuriesRecords{group="g"}'] for at_s in range(60, 600, 30)}
    check_firing(tmp_path, series, expected | {600: []}, every_s=30)


def test_a_repair_ends_the_alert_although_a_process_has_counted_the_event(tmp_path: Path) -> None:
    series = {
        KNOWN: "1x60",
        format_problem("dead_letters warning topic g"): "_x6 1x12 stale",
        'redbroker_client_records_dead_total{group="g"}': "0x5 1x60",
        format_problem("records_lost critical cluster"): "_x6 1x12 stale",
        'redbroker_client_write_losses_total{topic="t"}': "0x5 1x60",
        'redbroker_client_reruns_total{instance="a", cause="truncation"}': "0x5 1x60",
    }
    check_firing(tmp_path, series, {60: ['AppBuriesRecords{group="g"}', "RecordsLost{}"], 120: []}, every_s=30)


def test_an_app_alone_reports_its_lost_records(tmp_path: Path) -> None:
    check_firing(
        tmp_path, {'redbroker_client_write_losses_total{topic="t"}': "0x5 1x9"}, {0: [], 60: ["RecordsLost{}"]}
    )


def test_old_dead_letters_do_not_hide_new_ones(tmp_path: Path) -> None:
    series = {
        format_problem("dead_letters warning topic old"): "1x300 50x200",
        format_problem("dead_letters warning topic steady"): "1+1x500",
    }
    standing = ['AppBuriesRecords{group="old"}', 'AppBuriesRecords{group="steady"}']
    again = 'AppBuriesRecords{group="old", again="true"}'
    check_firing(tmp_path, series, {1_440: standing, 1_560: [*standing, again], 2_400: standing}, every_s=60)


def test_stopped_failovers_are_no_stopped_writes() -> None:
    [alert] = list_firing(f"{WORKER}{format_problem('voters critical cluster', id='voters:failovers')} 1")
    assert (alert["alertname"], alert["severity"]) == ("ClusterAtRisk", "critical")


ALERTS_BY_CAUSE = {
    "crashed": "ServiceCrashed",
    "crash_loop": "ServiceKeepsCrashing",
    "outage": "ServiceHasOutage",
    "waiting_keys": "AppKeyWaits",
}
"""The kinds of problems that explain a lag, and take its place in the list."""


def build_series(problems: dict[str, str], dlq: str = "t.dlq", **metrics: str) -> dict[str, str]:
    """Return the series of one reader, from the values of each kind of problem and each metric, in minutes."""
    series = {f'redbroker_{name}{{group="g", topic="t"}}': values for name, values in metrics.items()}
    for kind, values in problems.items():
        series[format_problem(f"{kind} warning service g", topic="t", name=dlq)] = values
    return series | {KNOWN: "1x30"}


LAG = dict.fromkeys(("group_lag_seconds", "group_lag_records", "group_due_seconds", "client_lag_seconds"), "3600x30")
RETRIES = {"client_records_retried_total": "0+100x30", "client_records_handled_total": "0+100x30"}
DEAD_LETTERS = {"dead_letters": "_x16 1x14"}
TROUBLES = {
    **{
        f"slow with {kind}": build_series(
            {"behind": "1x7 stale " * 3, kind: "stale _x7 1 " * 3}, group_committed_offset="0+9x30", **LAG
        )
        for kind in ALERTS_BY_CAUSE
    },
    **{
        f"group with {kind}": build_series({kind: "1x30"}, group_committed_offset="0x30", **LAG)
        for kind in (*ALERTS_BY_CAUSE, "behind")
    },
    **{
        f"queue with {kind}": build_series({kind: "1x30"}, share_waiting_seconds="3600x30", **LAG)
        for kind in ALERTS_BY_CAUSE
    },
    "dlq named as in Kafka": build_series(DEAD_LETTERS, dlq="dlq.x", client_records_dead_total="0x15 1x14"),
    "one dead letter": build_series(DEAD_LETTERS, client_records_dead_total="0x15 1x14", **RETRIES),
    "many dead letters": build_series(DEAD_LETTERS, client_records_dead_total="0+50x30", **RETRIES),
    "many dead letters, named as in Kafka": build_series(
        DEAD_LETTERS, dlq="dlq.x", client_records_dead_total="0+50x30", **RETRIES
    ),
    "many dead letters, not in the list": build_series({}, client_records_dead_total="0+50x30", **RETRIES),
}


def list_alert_names(series: dict[str, str]) -> set[str]:
    return {alert["alertname"] for alert in evaluate_rules(RULES, series, step_s=60, after_s=1_380)}


@pytest.mark.parametrize("kind", ALERTS_BY_CAUSE)
def test_a_lag_alerts_although_its_problem_changes_its_kind_for_moments(kind: str) -> None:
    assert {"GroupLagsBehind", "AppLagsBehind"} <= list_alert_names(TROUBLES[f"slow with {kind}"])


@pytest.mark.parametrize(
    ("trouble", "symptoms"),
    [
        ("group", {"GroupLagsBehind", "GroupStandsStill", "AppLagsBehind"}),
        ("queue", {"QueueFallsBehind", "AppLagsBehind"}),
    ],
)
@pytest.mark.parametrize("kind", ALERTS_BY_CAUSE)
def test_a_lag_alerts_beside_its_cause(kind: str, trouble: str, symptoms: set[str]) -> None:
    assert list_alert_names(TROUBLES[f"{trouble} with {kind}"]) == {ALERTS_BY_CAUSE[kind], *symptoms}


@pytest.mark.parametrize(
    ("trouble", "expected"),
    [
        ("group with behind", {"GroupLagsBehind", "GroupStandsStill", "AppLagsBehind"}),
        ("dlq named as in Kafka", {"DeadLettersArrive"}),
        ("one dead letter", {"AppBuriesRecords", "AppRetriesOften"}),
        ("many dead letters", {"AppBuriesRecords"}),
        ("many dead letters, named as in Kafka", {"DeadLettersArrive"}),
        ("many dead letters, not in the list", {"AppBuriesRecords"}),
    ],
)
def test_a_trouble_has_only_its_own_alerts(trouble: str, expected: set[str]) -> None:
    assert list_alert_names(TROUBLES[trouble]) == expected


@pytest.mark.parametrize("trouble", TROUBLES)
def test_installations_that_share_a_prometheus_have_the_alerts_of_a_single_one(trouble: str) -> None:
    alone = evaluate_rules(RULES, TROUBLES[trouble], step_s=60, after_s=1_380)
    shared = evaluate_rules(RULES, share_prometheus(TROUBLES[trouble]), step_s=60, after_s=1_380)
    for cluster in ("eu", "us"):
        origin = {"cluster": cluster, "workers_namespace": "production"}
        alerts = [alert for alert in shared if alert["cluster"] == cluster and alert["workers_namespace"] != "broken"]
        assert len(alerts) == len(alone)
        assert [alert for alert in alone if alert | origin not in alerts] == []


@pytest.mark.parametrize(("due_s", "commits"), [("0x30", "0x30"), ("20x30", "0+9x30")], ids=["idle", "busy"])
def test_a_service_that_crashes_but_keeps_up_has_no_alert_about_lag(due_s: str, commits: str) -> None:
    series = build_series({"crash_loop": "1x30"}, group_due_seconds=due_s, group_committed_offset=commits)
    [alert] = evaluate_rules(RULES, series, step_s=60, after_s=1_380)
    assert alert["alertname"] == "ServiceKeepsCrashing"
