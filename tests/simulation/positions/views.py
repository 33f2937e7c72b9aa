"""Reads what an operator, an alert and an autoscaler see of the group."""

from typing import Any

from prometheus_client.parser import text_string_to_metric_families

from redbroker.admin.cluster import Cluster
from redbroker.admin.lag import load_lag_rows
from redbroker.admin.reports import catalog
from tests.simulation.positions.history import Look
from tests.simulation.positions.service import GROUP, TOPIC

WAITING_KINDS = ("outage", "crashed", "stuck", "behind", "stopped")
"""The problems that count due records."""


async def read_reports(cluster: Cluster, look: Look) -> None:
    """Add the lag, the snapshot of the group, the map of services, and the list of problems to a look."""
    await cluster.reload_topics()
    rows = await load_lag_rows(cluster, [GROUP])
    _add_rows(look, "lag", [row for row in rows if row["topic"] == TOPIC])

    snapshot = await cluster.load_report(catalog.GROUP_SNAPSHOT, GROUP)
    partition_rows = [row for row in snapshot["partitions"] if row["topic"] == TOPIC]
    _add_rows(look, "snapshot", partition_rows)
    for row in partition_rows:
        look.due_by_partition[row["partition"]] = row["due"]
        if row["committed"] is not None:
            look.committed[row["partition"]] = row["committed"]

    service_map = await cluster.load_report(catalog.ALL_SERVICES)
    links = [link for link in service_map["links"] if link["group"] == GROUP and link["topic"] == TOPIC]
    look.due["map"] = links[0]["due"] if links else None
    look.problems = service_map["problems"]
    look.lost["problems"] = 0
    for problem in service_map["problems"]:
        if any(reader["group"] == GROUP for reader in problem["readers"]):
            _add_problem(look, "problems", problem["kind"], problem["count"])


def read_metrics(text: str, look: Look) -> None:
    """Add a scrape of the worker to a look."""
    samples_by_name = {}
    for family in text_string_to_metric_families(text):
        samples_by_name[family.name] = [sample for sample in family.samples if sample.labels.get("group") == GROUP]

    def add_up(name: str) -> float | None:
        samples = samples_by_name.get(name, [])
        values = [sample.value for sample in samples if sample.labels.get("topic", TOPIC) == TOPIC]
        return sum(values) if values else None

    look.due["metrics"] = add_up("redbroker_group_due_records")
    look.due_s["metrics"] = add_up("redbroker_group_due_seconds")
    look.lag["metrics"] = add_up("redbroker_group_lag_records")
    look.lost["alerts"] = 0
    for sample in samples_by_name.get("redbroker_problem", []):
        if sample.labels["topic"] == TOPIC:
            _add_problem(look, "alerts", sample.labels["kind"], sample.value)


def _add_rows(look: Look, view: str, rows: list[Any]) -> None:
    is_known = bool(rows) and all(row["due"] is not None for row in rows)
    look.due[view] = sum(row["due"] for row in rows) if is_known else None
    look.due_s[view] = max(row["due_s"] for row in rows) if is_known else None
    look.lag[view] = sum(row["lag"] for row in rows) if is_known else None


def _add_problem(look: Look, view: str, kind: str, count: float | None) -> None:
    if kind == "deleted_unread":
        look.lost[view] += count or 0
    elif kind in WAITING_KINDS and count is not None:
        look.due[f"{view} ({kind})"] = count
