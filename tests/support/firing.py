"""Asks promtool which of the shipped alerts fire if the state of one scrape lasts."""

import json
import re
import subprocess
import tempfile
from collections.abc import Mapping
from pathlib import Path

import yaml

from tests.support.tools import need

RULES = Path(__file__).parents[2] / "grafana" / "alerts.yml"


def build_rule_settings(rules: Path, step_s: int = 60) -> dict[str, object]:
    """Return the settings of a test file for promtool, which evaluate the groups in the order of the rules' file.

    By default, promtool takes a random order. An alert could then miss a series that another group records.
    """
    groups = yaml.safe_load(rules.read_text())["groups"]
    return {
        "rule_files": [str(rules)],
        "group_eval_order": [group["name"] for group in groups],
        "evaluation_interval": f"{step_s}s",
    }


def list_firing(scraped_text: str | bytes, after_s: int = 660) -> list[dict[str, str]]:
    """Return the labels of each alert, such as `alertname` and `severity`, before Alertmanager silences symptoms.

    No value changes meanwhile. By default, the state lasts long enough for the alert of each problem.
    """
    text = scraped_text if isinstance(scraped_text, str) else scraped_text.decode()
    step_s = 15 if after_s <= 120 else 60
    used_metrics = set(re.findall(r"redbroker_\w+", RULES.read_text()))
    values = {'up{job="redbroker"}': "1"}
    for line in text.splitlines():
        series, _, value = line.rpartition(" ")
        if series.partition("{")[0] in used_metrics:
            values[series] = f"{float(value):f}"
    steady_series = {name: f"{value}x{after_s // step_s}" for name, value in values.items()}
    return evaluate_rules(RULES, steady_series, step_s, after_s)


def evaluate_rules(rules: Path, series: Mapping[str, str], step_s: int, after_s: int) -> list[dict[str, str]]:
    """Return the labels of each alert that fires at `after_s`. The series have the notation of promtool."""
    need("promtool")
    test = {
        "interval": f"{step_s}s",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        # promtool prints a result only if it is not the expected one. So expect that nothing fires.
        "promql_expr_test": [{"expr": 'ALERTS{alertstate="firing"}', "eval_time": f"{after_s}s"}],
    }
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "test.yml")
        path.write_text(json.dumps({**build_rule_settings(rules, step_s), "tests": [test]}))
        result = subprocess.run(["promtool", "test", "rules", path], capture_output=True, text=True, timeout=120)
    output = result.stdout + result.stderr
    alerts = re.findall(r'\{__name__="ALERTS", (.*?)\} 1E\+00', output)
    assert bool(alerts) == bool(result.returncode), output
    return [dict(re.findall(r'(\w+)="(.*?)"', alert)) for alert in alerts]
