"""Generate the references of metrics and alerts."""

import ast
import importlib
import inspect
import re
from annotationlib import Format
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import MagicMock

from docs.docstrings import fenced, page, prose, table
from grafana.alerts import ALERTS, OF_PROBLEM, Cause
from redbroker.app.hosting.metrics import AppMetrics
from redbroker.metrics import Metrics

ROOT = Path(__file__).parents[1]
KINDS = ("counter", "gauge", "histogram")
METRIC_FOLDERS = ("broker", "metrics", "features/jobs/admin", "features/quorum", "features/tier")
WRITING_MODULES = ("broker/metrics/*.py", "features/*/metrics.py", "features/*/admin/metrics.py")
SECTIONS = {
    "Workers": "",
    "Topics and partitions": "redbroker_(topic|partition|janitor)",
    "Groups, queues and transactions": "redbroker_(group|share|queue|results|transaction)",
    "Redis": "redbroker_(redis|replication)",
    "Voters": "redbroker_quorum",
    "Tiered storage": "redbroker_tier",
    "Services": "redbroker_client",
    "Streams": "redbroker_streams",
    "Names of Kafka's exporters": "kafka",
}
"""A metric is in the last section whose pattern it begins with."""
ALERTS_INTRODUCTION = """\
These are the rules for Prometheus in `grafana/alerts.yml`. The queries are shown as for a single installation.

## Several installations

An installation is the labels `cluster` and `namespace` of its workers, which must be the same for all of them. A single
installation needs neither. Each rule applies to each installation on its own, and a cause silences only the alerts of
its installation. An alert has them as `cluster` and `workers_namespace`, and its summary begins with them:
`[eu/production]`. Use these two to route or silence all alerts of one installation.

Services belong to an installation by the same labels:

| the service's `cluster` has | the service belongs to |
|---|---|
| one installation | that one, in whichever namespace the service runs |
| several, or none | the installation of the service's `namespace` |

Workers count for a day after their last scrape. The recorded series `redbroker:only_installation` shows the clusters
that have one installation.

- A service that belongs to no installation still alerts, but you may be notified of both a cause and its symptom. To
  prevent that, [relabel its targets](../guides/kubernetes.md#metrics-and-alerts) with the labels of its workers.
- If the services of another installation are scraped, but no workers of it, give these services a `cluster` of their
  own. Otherwise they count for the only installation that Prometheus sees, whose causes would silence them.
- If you remove an installation or change its two labels, WorkersMissing fires under the old values for a day. Silence
  it by these values.
- Most alerts have no label `namespace`. Those that keep all labels of their target do, such as WorkerDown and AppDown.
  On an alert of a service, it is the namespace of that service."""


def metrics_page() -> str:
    """docs/reference/metrics.md. The labels are those of real scrapes, which tests/interface has recorded."""
    scraped = (ROOT / "tests" / "interface" / "outputs.txt").read_text()
    labels = dict(re.findall(r"^((?:redbroker|kafka)_\w+): \w+ \{(.*)\}$", scraped, re.M))
    found = {name: (kind, text) for name, kind, text in metrics()}
    if missing := labels.keys() - found.keys():
        raise LookupError(f"{sorted(missing)} have no help text; fix: let metrics() in {__file__} find them")
    rows: dict[str, list[list[str]]] = {title: [] for title in SECTIONS}
    for name, (kind, text) in sorted(found.items()):
        title = next(title for title in reversed(SECTIONS) if re.match(SECTIONS[title], name))
        rows[title].append([f"`{name}`", kind, labels.get(name, ""), prose(text)])
    return page(
        "Metrics",
        "their help texts",
        "Services export the metrics of the sections Services and Streams; workers export all others."
        " [The guide](../guides/monitoring.md) says how to add them up.",
        *(f"## {title}\n\n{table(['metric', 'type', 'labels', ''], each)}" for title, each in rows.items()),
    )


def metrics() -> Iterator[tuple[str, str, str]]:
    """The name, type and help text of each metric."""
    for family in AppMetrics(MagicMock()).describe():
        yield family.name + "_total" * (family.type == "counter"), family.type, family.documentation
    Metrics().write(own := MagicMock())
    yield from appended(own)
    for path in sorted(path for part in METRIC_FOLDERS for path in (ROOT / "redbroker" / part).rglob("*.py")):
        source = path.read_text()
        for node in ast.walk(ast.parse(source)) if re.search(rf"\.({'|'.join(KINDS)})", source) else ():
            match node:
                case ast.Call(ast.Attribute(_, kind), [ast.Constant(name), ast.Constant(text), *_]) if kind in KINDS:
                    yield name, kind, text
                case ast.Assign([ast.Subscript(at, ast.Constant(name))], ast.Tuple([ast.Constant(text), _])):
                    if ast.unparse(at).endswith("gauges"):
                        yield name, "gauge", text
                case ast.FunctionDef(name) if name.startswith("write_") and any(map(path.match, WRITING_MODULES)):
                    module = importlib.import_module(".".join(path.relative_to(ROOT).with_suffix("").parts))
                    yield from written(getattr(module, name))


def written(write: object) -> Iterator[tuple[str, str, str]]:
    """What a function writes for an empty cluster. This finds the names that it takes from a table."""
    assert callable(write)
    arguments = {name: MagicMock() for name in inspect.signature(write, annotation_format=Format.STRING).parameters}
    write(**arguments)
    return appended(arguments["text"])


def appended(text: MagicMock) -> Iterator[tuple[str, str, str]]:
    """The metrics that were appended to the mock of a `Text`."""
    return ((given[0], kind, given[1]) for kind, given, _ in text.method_calls if kind in KINDS)


def describe_cause(cause: Cause) -> str:
    """A link to the alert, and when it counts as the cause."""
    conditions = [f"same `{label}`" for label in cause.same]
    if cause.when:
        conditions.append(f"if it has `{cause.when}`")
    if cause.only:
        conditions.append(f"only for `{cause.only}`")
    link = f"[{cause.alert}](#{cause.alert.lower()})"
    return f"{link} ({', '.join(conditions)})" if conditions else link


def alerts_page() -> str:
    """docs/reference/alerts.md."""
    blocks = []
    for alert in ALERTS:
        summary = re.sub(r"\{\{ \$(?:labels\.)?(\w+)[^}]*\}\}", lambda found: found[1].upper(), alert.summary)
        summary = re.sub(r"\{\{.*?\}\}", "", summary.replace("{{ else }}", ", or "))
        when = "as soon as" if alert.lasting == "0m" else f"if for {alert.lasting}"
        runbook = f"[What to do](../guides/runbooks.md#{alert.name.lower()})"
        blocks += [f"## {alert.name}", f"{prose(summary)} {runbook}."]
        severity = "The severity of its problem" if alert.severity == OF_PROBLEM else f"Severity `{alert.severity}`"
        blocks += [f"{severity}, {when} this query has a result:", fenced(alert.query, "promql")]
        if alert.causes:
            causes = ", ".join(describe_cause(cause) for cause in alert.causes)
            blocks.append(f"Alertmanager does not send it while one of its causes fires: {causes}.")
    return page("Alerts", "grafana/alerts.py", ALERTS_INTRODUCTION, *blocks)
