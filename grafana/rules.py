"""Write the alerts of alerts.py as rules for Prometheus, and their causes as a configuration for Alertmanager.

Queries and summaries are written as JSON, which is valid YAML.
"""

import json
import textwrap
from pathlib import Path

from grafana.alerts import ALERTS, OF_PROBLEM, Alert, Cause, redis_fails
from grafana.installations import (
    ONLY_INSTALLATION,
    WORKERS_NAMESPACE,
    add_workers_namespace,
    move_namespace,
    query_only_installation,
    separate_installations,
)

HERE = Path(__file__).parent
RULE = HERE.parent / "deploy" / "kubernetes" / "options" / "monitoring" / "alerts.yaml"
GENERATED = "# Generated from grafana/alerts.py by `python -m grafana`.\n"
RUNBOOK = "docs/guides/runbooks.md#"
CAUSE_NAMES = {cause.alert for alert in ALERTS for cause in alert.causes}
CAUSE_OUTLASTS = "3m"
"""A cause fires so much longer than its query has a result, so that its symptoms end first."""
STORAGE_NAMES = {cause.alert for cause in redis_fails()}
STORAGE_OUTLASTS = "4m"
"""Some symptoms of a failing Redis, such as AppUnhealthy, are causes themselves. They must also end first."""
URGENT_INTERVAL = "5s"
OURS = "system=redbroker"
"""Other rules in the same Alertmanager may have the same names, such as RedisDown."""
SAME_INSTALLATION = f"cluster, {WORKERS_NAMESPACE}"
ORIGIN = (
    "{{ $cluster := or $labels.cluster $externalLabels.cluster }}"
    "{{ $namespace := or $labels.namespace $labels.workers_namespace }}"
    "{{ if or $cluster $namespace }}"
    "[{{ $cluster }}{{ if and $cluster $namespace }}/{{ end }}{{ $namespace }}] "
    "{{ end }}"
)
"""The beginning of each summary: `[cluster/namespace] `, with what there is of the two."""
ROUTE = """\
# To be notified, add your mail, chat or pager to the receiver: see docs/guides/monitoring.md.
receivers:
  - name: redbroker

route:
  receiver: redbroker
  routes:
    - matchers: [{ours}]
      receiver: redbroker
      group_by: [alertname, {installation}]
      group_wait: 30s  # time for the cause of an alert to arrive
      group_interval: 1m
      routes:
        - matchers: [{urgent}]
          group_wait: 5s

# While a source fires, its targets are not sent. The first two labels of `equal` keep installations apart.
inhibit_rules:
"""


def format_rule(alert: Alert) -> list[str]:
    """Return the lines of one rule for Prometheus."""
    query = separate_installations(alert.query)
    # Not a template in `labels`: if its result is empty, the series ALERTS gets the template itself.
    query = add_workers_namespace(query) if alert.has_service_labels else move_namespace(query)
    lines = [f"      - alert: {alert.name}", f"        expr: {json.dumps(query)}"]
    lines.append(f"        for: {alert.lasting}")
    if alert.name in CAUSE_NAMES:
        outlasts = STORAGE_OUTLASTS if alert.name in STORAGE_NAMES else CAUSE_OUTLASTS
        lines.append(f"        keep_firing_for: {outlasts}")
    runbook = RUNBOOK + alert.name.lower()
    severity = "" if alert.severity == OF_PROBLEM else f"severity: {alert.severity}, "
    lines.append(f"        labels: {{{severity}system: redbroker}}")
    lines.append(f"        annotations: {{summary: {json.dumps(ORIGIN + alert.summary)}, runbook: {runbook}}}")
    return lines


def format_rules() -> str:
    """Return the rules for Prometheus. The urgent ones have a group with a short interval of its own."""
    usual = ["  - name: redbroker", "    rules:"]
    usual.append(f"      - record: {ONLY_INSTALLATION}")
    usual.append(f"        expr: {json.dumps(query_only_installation())}")
    urgent = ["  - name: redbroker-urgent", f"    interval: {URGENT_INTERVAL}", "    rules:"]
    for alert in ALERTS:
        group = urgent if alert.is_urgent else usual
        group.extend(format_rule(alert))
    return "\n".join(["groups:", *usual, *urgent]) + "\n"


def match_names(names: list[str]) -> str:
    """Return the matcher for the alerts with these names."""
    return f'alertname=~"{"|".join(names)}"'


def format_alertmanager() -> str:
    """Return the configuration of Alertmanager, with one inhibit rule for each cause."""
    symptoms_by_cause: dict[Cause, list[str]] = {}
    for alert in ALERTS:
        for cause in alert.causes:
            symptoms_by_cause.setdefault(cause, []).append(alert.name)
    lines = []
    for cause, symptoms in sorted(symptoms_by_cause.items()):
        sources = filter(None, [OURS, f"alertname={cause.alert}", cause.when])
        targets = filter(None, [OURS, match_names(symptoms), cause.only])
        lines.append("  - source_matchers:")
        lines.extend(f"      - {matcher}" for matcher in sources)
        lines.append("    target_matchers:")
        lines.extend(f"      - {matcher}" for matcher in targets)
        lines.append(f"    equal: [{', '.join([SAME_INSTALLATION, *cause.same])}]")
    urgent = match_names([alert.name for alert in ALERTS if alert.is_urgent])
    route = ROUTE.format(ours=OURS, installation=SAME_INSTALLATION, urgent=f"'{urgent}'")
    return route + "\n".join(lines) + "\n"


def alert_files() -> dict[Path, str]:
    """The generated files and their text."""
    head = "apiVersion: monitoring.coreos.com/v1\nkind: PrometheusRule\nmetadata: {name: redbroker}\nspec:\n"
    return {
        HERE / "alerts.yml": GENERATED + format_rules(),
        HERE / "alertmanager.yml": GENERATED + format_alertmanager(),
        RULE: GENERATED + head + textwrap.indent(format_rules(), "  "),
    }
