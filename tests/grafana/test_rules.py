"""Users route and silence by the labels of alerts. Those of the last release stay as they are, also in Kubernetes."""

import json
import re
from collections.abc import Mapping
from pathlib import Path

import pytest
import yaml

from tests.grafana.test_panels import FIRING
from tests.grafana.test_problem_queries import ALERTS_BY_PROBLEM, KNOWN, format_problem
from tests.support.firing import RULES, evaluate_rules
from tests.support.installations import add_labels, place
from tests.system.earlier.releases import LAST_RELEASE
from tests.system.faults.versions import find_commit, git

pytestmark = [pytest.mark.slow, pytest.mark.needs("git")]


def list_alerts(folder: Path, rules: str, names: set[str], series: Mapping[str, str], minute: int) -> list[str]:
    """Return the labels of the alerts with these names that fire, as JSON."""
    all_rules = [rule for group in yaml.safe_load(rules)["groups"] for rule in group["rules"]]
    own_rules = [rule for rule in all_rules if "record" in rule or rule["alert"] in names]
    file = folder / "alerts.yml"
    file.write_text(json.dumps({"groups": [{"name": "one", "rules": own_rules}]}))
    alerts = evaluate_rules(file, series, step_s=60, after_s=60 * minute)
    assert {alert["workers_namespace"] for alert in alerts} == {"platform"}
    return sorted(json.dumps(alert, sort_keys=True) for alert in alerts)


def compare_with_release(folder: Path, names: set[str], series: Mapping[str, str], minute: int) -> None:
    """Assert that these alerts fire as in the last release, if workers and services have namespaces of their own."""
    scraped = {}
    for name, values in series.items():
        job = "redbroker-apps" if re.search("redbroker_(client|streams)_", name) else "redbroker"
        scraped[name if "job=" in name else add_labels(name, f'job="{job}"')] = values
    placed = place(scraped, 'namespace="platform"', services='namespace="shop"')
    released_rules = git("show", f"{find_commit(LAST_RELEASE)}:grafana/alerts.yml").stdout.decode()
    released_alerts = list_alerts(folder, released_rules, names, placed, minute)
    assert released_alerts
    assert list_alerts(folder, RULES.read_text(), names, placed, minute) == released_alerts


@pytest.mark.parametrize(("alert", "lines", "minute"), FIRING, ids=[alert for alert, _, _ in FIRING])
def test_an_alert_keeps_its_labels(tmp_path: Path, alert: str, lines: list[str], minute: int) -> None:
    compare_with_release(tmp_path, {alert}, dict(re.findall(r"(.*\}) (.*)", "\n".join(lines))), minute)


def test_the_alerts_of_problems_keep_their_labels(tmp_path: Path) -> None:
    names = set(" ".join(ALERTS_BY_PROBLEM.values()).split())
    series = dict.fromkeys([KNOWN, *map(format_problem, ALERTS_BY_PROBLEM)], "1x20")
    compare_with_release(tmp_path, names, series, minute=15)
