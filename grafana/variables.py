"""The variables of a dashboard: the data source, the installation, and the labels by which its panels filter.

A dashboard shows one installation at a time, which is a pair of the labels `cluster` and `namespace`. Both may be
absent. Services may run in other namespaces than the workers, so they have a variable of their own.
"""

import re
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

from grafana.installations import SERVICE_METRIC
from grafana.panel_types import Panel
from grafana.queries import APPS, JOB

DATASOURCE = {"type": "prometheus", "uid": "${datasource}"}
DATASOURCE_VARIABLE = {
    "name": "datasource",
    "type": "datasource",
    "query": "prometheus",
    "label": "Prometheus",
    # Grafana takes its default data source only if both are "default". Otherwise it takes the first by name.
    "current": {"text": "default", "value": "default"},
}
IN_CLUSTER = 'cluster=~"$cluster"'
OF_WORKERS = f'{IN_CLUSTER}, namespace=~"$namespace"'
OF_SERVICES = f'{IN_CLUSTER}, namespace=~"$service_namespace"'
OF_BOTH = f'{IN_CLUSTER}, namespace=~"$namespace|$service_namespace"'
HIDDEN = 2

STRING = r'"(?:[^"\\]|\\.)*"'
MATCHERS = rf'\{{(?:{STRING}|[^"}}])*\}}'
METRIC = r"\b(?:(?:redbroker|kafka|process)_\w+|up|ALERTS)\b"
STRING_OR_SELECTOR = re.compile(rf"{STRING}|(?P<selector>{METRIC}(?:{MATCHERS})?|{MATCHERS})")
SELECTOR = re.compile(r"(redbroker_\w+)\{([^}]*)\}")
FILTER = re.compile(r'\b(\w+)=~"\$\1"')
"""A label that is compared with the variable of the same name: `topic=~"$topic"`."""


def is_of_services(selector: str) -> bool:
    """Return whether services export these series, and not workers."""
    return APPS in selector or SERVICE_METRIC.search(selector) is not None


def select_installation(query: str) -> str:
    """Return the query with the filter for the chosen installation in each of its selectors."""

    def add_filter(match: re.Match[str]) -> str:
        selector = match["selector"]
        if selector is None:
            return match[0]
        metric, _, matchers = selector.removesuffix("}").partition("{")
        installation = OF_SERVICES if is_of_services(selector) else OF_WORKERS
        return f"{metric}{{{', '.join(filter(None, [matchers, installation]))}}}"

    return STRING_OR_SELECTOR.sub(add_filter, query)


def build_variables(panels: Sequence[Panel]) -> list[dict[str, Any]]:
    """Return all variables of a dashboard. Each filter offers the values of all metrics that it filters."""
    metrics_by_label: dict[str, set[str]] = defaultdict(set)
    queries = " ".join(query for panel in panels for query in panel.queries.values())
    for metric, matchers in SELECTOR.findall(queries):
        for label in FILTER.findall(matchers):
            metrics_by_label[label].add(metric)
    services = build_choice("service_namespace", "Namespace of services", list_service_namespaces())
    if not is_of_services(queries):
        services["hide"] = HIDDEN  # it is only passed on to other dashboards
    processes = f"{find_workers()} or {find_services()}"
    return [
        DATASOURCE_VARIABLE,
        build_choice("cluster", "Cluster", list_values(processes, "cluster")),
        build_choice("namespace", "Namespace", list_values(find_workers(IN_CLUSTER), "namespace")),
        services,
        *(build_filter(label, metrics) for label, metrics in sorted(metrics_by_label.items())),
    ]


def find_workers(where: str = "") -> str:
    """Return the query for the workers of the last day, so that an installation stays chosen while it is gone."""
    return find_processes(JOB, "redbroker_worker_info", where)


def find_services(where: str = "") -> str:
    """Return the query for the processes of services of the last day."""
    return find_processes(APPS, "redbroker_client_up", where)


def find_processes(job: str, metric: str, where: str) -> str:
    """Return the query for the namespaces of a job. `metric` also finds processes whose job has another name."""
    targets = f"last_over_time(up{{{job}, {where}}}[1d])"
    return f"group by (cluster, namespace) ({targets} or last_over_time({metric}{{{where}}}[1d]))"


def build_option(condition: str, text: str, value: str) -> str:
    """Return the query for one option of a variable, which is offered if `condition` has a result."""
    with_text = f'label_replace(group({condition}), "text", "{text}", "", "")'
    return f'label_replace({with_text}, "value", "{value}", "", "")'


def list_values(series: str, label: str) -> str:
    """Return the query for an option for each value of a label, and one for the series that lack the label."""
    # Grafana drops an empty value. The regular expression `()` matches the same.
    options = f'label_replace(label_replace({series}, "text", "unnamed", "", ""), "value", "()", "", "")'
    for part in ("text", "value"):
        options = f'label_replace({options}, "{part}", "$1", "{label}", "(.+)")'
    return f"group by (text, value) ({options})"


def list_service_namespaces() -> str:
    """Return the query for the options of `service_namespace`. One in brackets sorts first, so it is the default.

    As for alerts, all services of a cluster with one installation belong to it. If it has several, only the services
    beside the workers are known to. The namespaces that have no workers can be chosen.
    """
    workers = find_workers(IN_CLUSTER)
    every_namespace = build_option(f"count({workers}) == 1", "(all)", ".*")
    beside_workers = build_option(f"count({workers}) > 1", "(as workers)", "$namespace")
    elsewhere = f"{find_services(IN_CLUSTER)} unless {workers}"
    return f"{every_namespace} or {beside_workers} or {list_values(elsewhere, 'namespace')}"


def build_query_variable(name: str, query: str) -> dict[str, Any]:
    """Return a variable whose options come from Prometheus."""
    return {
        "name": name,
        "type": "query",
        "datasource": DATASOURCE,
        "query": {"query": query, "refId": name},
        "refresh": 2,  # whenever the time range changes
        "sort": 1,  # alphabetically
    }


def build_choice(name: str, title: str, options: str) -> dict[str, Any]:
    """Return a variable with exactly one value. The series of `options` have the labels `text` and `value`."""
    return build_query_variable(name, f"query_result({options})") | {
        "label": title,
        "regex": '/text="(?<text>[^"]+)"|value="(?<value>[^"]+)"/g',
        "includeAll": False,
        "multi": False,
    }


def build_filter(label: str, metrics: set[str]) -> dict[str, Any]:
    """Return a variable with all values that a label has in these metrics."""
    service_metrics = {metric for metric in metrics if is_of_services(metric)}
    if service_metrics == metrics:
        installation = OF_SERVICES
    elif service_metrics:
        installation = OF_BOTH
    else:
        installation = OF_WORKERS
    names = "|".join(sorted(metrics))
    return build_query_variable(label, f'label_values({{__name__=~"{names}", {installation}}}, {label})') | {
        "label": label.capitalize(),
        "includeAll": True,
        "multi": True,
        "allValue": ".*",
        "current": {"text": "All", "value": "$__all"},
    }
