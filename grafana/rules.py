"""Write the alerts of alerts.py in the formats of Prometheus and of its Kubernetes operator."""

from __future__ import annotations

import json
import textwrap
from pathlib import Path

from grafana.alerts import ALERTS

HERE = Path(__file__).parent
RULE = HERE.parent / "deploy" / "kubernetes" / "options" / "monitoring" / "alerts.yaml"
GENERATED = "# Generated from grafana/alerts.py by `python -m grafana`.\n"
RUNBOOK = "docs/guides/runbooks.md#"


def alerts() -> str:
    """The rules for Prometheus. Their strings are JSON, which is valid YAML."""
    lines = ["groups:", "  - name: redbroker", "    rules:"]
    for each in ALERTS:
        lines += [
            f"      - alert: {each.name}",
            f"        expr: {json.dumps(each.query)}",
            f"        for: {each.lasting}",
            f"        labels: {{severity: {each.severity}}}",
            f"        annotations: {{summary: {json.dumps(each.summary)}, runbook: {RUNBOOK}{each.name.lower()}}}",
        ]
    return "\n".join(lines) + "\n"


def alert_files() -> dict[Path, str]:
    """The generated files and their text."""
    head = "apiVersion: monitoring.coreos.com/v1\nkind: PrometheusRule\nmetadata: {name: redbroker}\nspec:\n"
    return {
        HERE / "alerts.yml": GENERATED + alerts(),
        RULE: GENERATED + head + textwrap.indent(alerts(), "  "),
    }
