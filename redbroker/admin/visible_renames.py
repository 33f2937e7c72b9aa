"""The stored renames of groups, as a caller may know them."""

from typing import TYPE_CHECKING

from redbroker.admin.reports import catalog

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine.groups.renames import Rename


async def load_visible_renames(cluster: Cluster) -> list[Rename]:
    """Return the renames of the groups that the caller sees. `new` is empty if the caller does not see that group."""
    renames = await cluster.load_report(catalog.ALL_GROUPS_RENAMES)
    caller = cluster.caller
    return [
        {**rename, "new": rename["new"] if caller.sees_group(rename["new"]) else ""}
        for rename in renames
        if caller.sees_group(rename["old"]) and caller.sees_topic(rename["topic"])
    ]


def describe_rename(old: str, new: str) -> str:
    """Return a sentence about a rename. `new` is empty if it is hidden."""
    return f"The group {old} was renamed to {new or 'a group that you may not see'}."
