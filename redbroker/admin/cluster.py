"""The two ways to a cluster: the engine, with the password of Redis, and the Kafka port, with a login."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, TypeAlias

from redbroker.admin.reports import Question

if TYPE_CHECKING:
    from typing_extensions import TypeIs

    from redbroker.admin.remote.through_port import Port
    from redbroker.engine import Engine

Cluster: TypeAlias = "Engine | Port"
"""`Port` has those parts of the engine that commands use for topics, records and groups, under the same names."""
DELIVERY_TIMEOUT_MS = 30_000
"""For so long, commands and the console try to store a record in Redis."""


def is_port(cluster: object) -> TypeIs[Port]:
    """Whether this is the Kafka port. It imports neither class, because a command needs only one."""
    return hasattr(cluster, "bootstrap_server")


async def report(cluster: Cluster, kind: str, name: str = "") -> Any:
    """One of the reports in `redbroker/admin/reports/index.py`, about a topic, group or transactional id."""
    if is_port(cluster):
        return await cluster.connection.report(kind, name)
    from redbroker.admin.reports.index import REPORTS

    return await REPORTS[kind](cluster, Question(name))
