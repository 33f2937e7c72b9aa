"""Makes a whole trace, as the command does."""

from collections.abc import Callable

from redbroker.admin.cluster import Cluster
from redbroker.admin.trace.lines import Timeline
from redbroker.admin.trace.query import Query
from redbroker.admin.trace.search import Budget, Search, open_search
from redbroker.admin.trace.timeline import build_timeline


async def trace(cluster: Cluster, value: str, may_read: Callable[[str], bool] | None = None) -> Timeline:
    search = await search_all(cluster, value, may_read)
    return await build_timeline(cluster, search, may_read=may_read or cluster.is_readable)


async def search_all(cluster: Cluster, value: str, may_read: Callable[[str], bool] | None = None) -> Search:
    search = await open_search(cluster, Query(value), may_read=may_read or cluster.is_readable)
    while search.can_step:
        await search.step(Budget())
    return search
