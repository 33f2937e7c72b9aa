"""Rewrite the query of an alert, so that it keeps apart the installations that share a Prometheus.

An installation is the labels `cluster` and `namespace` of its workers. Both may be absent. Services often run in other
namespaces. If their `cluster` has only one installation, they belong to it. Else they count for their own namespace.
"""

import re

from grafana.queries import JOB

INSTALLATION = "cluster, namespace"
WORKERS_NAMESPACE = "workers_namespace"
"""The label of an alert for the namespace of its installation. `namespace` is that of one target: users route by it."""
ONLY_INSTALLATION = "redbroker:only_installation"
"""A recorded series for each `cluster` that has exactly one installation."""
SERVICE_METRIC = re.compile(r"redbroker_(client|streams)_")
EARLIER_ALERTS = re.compile(r"last_over_time\(ALERTS\{[^}]*\}\[\w+\]\)|ALERTS\{[^}]*\}")
OPERATION = re.compile(
    r"\b(?P<aggregation>sum|min|max|avg|count|group)(?: by \((?P<by>[^)]*)\) )?\("
    r"|\bon \((?P<on>[^)]*)\)"
    r"|\bscalar\("
)


def query_only_installation() -> str:
    """Return the query of `ONLY_INSTALLATION`. Workers count for a day, so that their loss moves no services."""
    workers = f"last_over_time(up{{{JOB}}}[1d]) or last_over_time(redbroker_worker_info[1d])"
    installations = f"group by ({INSTALLATION}) ({workers})"
    only_one = f"{installations} and on (cluster) count by (cluster) ({installations}) == 1"
    return copy_namespace(only_one, WORKERS_NAMESPACE)


def separate_installations(query: str) -> str:
    """Return the query with the installation in each aggregation and each `on (...)`.

    An aggregation of the metrics of services moves them into their installation. So aggregate them before you compare
    them with those of workers. What is inside `scalar(...)` stays a question about the whole Prometheus.
    """
    operation = OPERATION.search(query)
    if operation is None:
        return query
    before = query[: operation.start()]
    if operation["on"] is not None:
        after = separate_installations(query[operation.end() :])
        return f"{before}on ({add_installation(operation['on'])}){after}"

    end = find_closing_parenthesis(query, operation.end())
    argument = query[operation.end() : end]
    after = separate_installations(query[end + 1 :])
    if operation["aggregation"] is None:
        return f"{before}scalar({argument}){after}"
    argument = separate_installations(argument)
    if SERVICE_METRIC.search(argument):
        argument = move_into_installation(argument)
    return f"{before}{operation['aggregation']} by ({add_installation(operation['by'])}) ({argument}){after}"


def move_into_installation(services: str) -> str:
    """Return the query for these series of services, with the `namespace` of their installation."""
    # Pods of two namespaces can have the same name, and equal series would fail the query.
    distinct = copy_namespace(services, "service_namespace")
    return (
        f"{distinct} * on (cluster) group_left (namespace) {ONLY_INSTALLATION}"
        f" or ({services}) unless on (cluster) {ONLY_INSTALLATION}"
    )


def add_workers_namespace(services: str) -> str:
    """Return the query for these series of services, with the label `WORKERS_NAMESPACE` beside their own namespace."""
    return (
        f"({services}) * on (cluster) group_left ({WORKERS_NAMESPACE}) {ONLY_INSTALLATION}"
        f" or {copy_namespace(services, WORKERS_NAMESPACE)} unless on (cluster) {ONLY_INSTALLATION}"
    )


def move_namespace(query: str) -> str:
    """Return a separated query with the namespace in `WORKERS_NAMESPACE`.

    Only a series that has kept the labels of its target, such as `job`, also keeps `namespace`. So the query must get
    that label back where it reads alerts.
    """
    restored = EARLIER_ALERTS.sub(rf'label_replace(\g<0>, "namespace", "$1", "{WORKERS_NAMESPACE}", "(.+)")', query)
    return f'label_replace({copy_namespace(restored, WORKERS_NAMESPACE)}, "namespace", "", "job", "")'


def copy_namespace(query: str, label: str) -> str:
    """Return the query with its namespace also in this label."""
    return f'label_replace({query}, "{label}", "$1", "namespace", "(.*)")'


def add_installation(labels: str | None) -> str:
    """Return the list of labels, with those of the installation first."""
    return f"{INSTALLATION}, {labels}" if labels else INSTALLATION


def find_closing_parenthesis(query: str, start: int) -> int:
    """Return the index of the parenthesis that closes the one before `start`."""
    depth = 1
    for index in range(start, len(query)):
        if query[index] == "(":
            depth += 1
        elif query[index] == ")":
            depth -= 1
        if depth == 0:
            return index
    raise ValueError(f"a parenthesis is not closed in {query}")
