"""Chooses the retry topic that a rename moves waiting records to, by the same rule as for a record that runs again."""

from collections.abc import Collection
from typing import TYPE_CHECKING

from redbroker.admin.lookups import quote_name
from redbroker.admin.reports import catalog
from redbroker.base.command_lines import continue_message
from redbroker.base.errors import UsageError
from redbroker.base.retry_topics import format_group_retry_topic

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.group_retries import RetryTopic


async def choose_target(cluster: Cluster, retry_topic: RetryTopic, old: str, new: str, *, gets_offsets: bool) -> str:
    """Return a retry topic that the group `new` reads, for the same topic and attempt as one of the group `old`.

    `gets_offsets` says that the rename also gives it the offsets, so that it need not read that topic yet.

    Raises `UsageError` if the group would not read the records.
    """
    source = retry_topic.source
    report = await cluster.load_report(
        catalog.GROUP_RERUN_TOPICS,
        new,
        topic=source,
        attempt=str(retry_topic.attempt),
        gets_offsets="1" if gets_offsets else "",
    )
    if report["refusal"]:
        raise UsageError(
            continue_message(f"The retries of group {quote_name(old)} cannot be moved: {report['refusal']}", ".")
        )
    names = report["topics"]
    group_first_name = format_group_retry_topic(source, new, retry_topic.attempt)
    # A retry topic can begin with the topic, or with the group, for a service whose ACLs allow only its own prefix.
    # The ACLs for the new name may be added later. So the old group's topics show which form the service needs.
    if group_first_name in names and _has_group_first_topic(source, old, cluster.get_topics()):
        return group_first_name
    # The choice does not depend on the caller, so that a repeated rename finds the copies of an interrupted one.
    return names[0]


def _has_group_first_topic(source: str, group: str, existing: Collection[str]) -> bool:
    """Return whether a retry topic of a group for the topic `source` begins with the group."""
    prefix = format_group_retry_topic(source, group, attempt=0).removesuffix("0")
    return any(name.startswith(prefix) for name in existing)
