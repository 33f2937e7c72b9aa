"""How far groups are behind, one row per group and topic, the largest lag first."""

from typing import TYPE_CHECKING

from redbroker.admin.groups import build_not_found_error
from redbroker.admin.reports import catalog

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.lag import LagRow


async def load_lag_rows(cluster: Cluster, names: list[str]) -> list[LagRow]:
    """Return the current lag of these groups, the largest first. Raises GROUP_ID_NOT_FOUND if one does not exist.

    Without names, return the lag of all groups. Then a group that cannot be read has a row with the error.
    """
    rows = [] if names else await cluster.load_report(catalog.ALL_GROUPS_LAG)
    for name in names:
        group_rows = await cluster.load_report(catalog.GROUP_LAG, name)
        if group_rows is None:
            raise await build_not_found_error(cluster, name)
        rows += group_rows
    return sorted(rows, key=rank_by_lag)


def rank_by_lag(row: LagRow) -> tuple[bool, int, str, str]:
    """Return a sort key that puts rows with an unknown lag first, then the largest lag, then group and topic names."""
    is_known = row["lag"] is not None
    return is_known, -(row["lag"] or 0), row["group"], row["topic"] or ""
