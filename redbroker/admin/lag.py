"""How far groups are behind, one row per group and topic, the largest lag first."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from redbroker.admin.groups import not_found

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster


async def lag_rows(cluster: Cluster, names: list[str]) -> list[dict[str, Any]]:
    """The current lag; raises GROUP_ID_NOT_FOUND if a named group does not exist.

    Without names, a group that cannot be read has a row with the error.
    """
    rows: list[dict[str, Any]] = [] if names else await cluster.report("groups.lag")
    for name in names:
        if (found := await cluster.report("group.lag", name)) is None:
            raise await not_found(cluster, name)
        rows += found
    return sorted(rows, key=by_lag)


def by_lag(row: Mapping[str, Any]) -> Any:
    """Sort rows that cannot be read first, then by lag."""
    return row["lag"] is not None, -(row["lag"] or 0), row["group"], row["topic"] or ""
