"""The list of consumer groups, and the page of one group."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from starlette.routing import Route

from redbroker.admin.groups import build_not_found_error
from redbroker.admin.reports import Question
from redbroker.admin.reports.groups import is_application, load_snapshot
from redbroker.admin.reports.lag import LagRow, build_lag_rows
from redbroker.base.errors import KafkaError
from redbroker.console.access import Permission
from redbroker.console.context import cluster_of, console_of, visitor_of
from redbroker.console.listing import Listing
from redbroker.console.rendering import page
from redbroker.engine.log.log import values
from redbroker.operations.wording import format_ranges

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.console.access import Visitor
    from redbroker.console.context import Console


GROUPS_MAX = 100
"""Groups on a page."""
PARTITIONS_MAX = 300
"""Partitions on the page of a group: those that are furthest behind."""
MEMBERS_MAX = 100
TREND_WIDTH = 80
TREND_HEIGHT = 20
COLUMNS: Mapping[str, Callable[[Any], Any]] = {
    "name": lambda row: row["group"],
    "state": lambda row: row["state"],
    "topics": lambda row: len(row["topics"]),
    "lag": lambda row: row["lag"] or 0,
    "behind": lambda row: row["lag_s"] or 0,
}


async def groups(request: Request) -> Response:
    """`/groups?q=…&sort=…&page=…`."""
    console = console_of(request)
    visitor = visitor_of(request)
    listing = Listing(request, GROUPS_MAX, COLUMNS, "-lag")
    listed = {each.name: each.state for each in await console.engine.groups.list()}
    names = [name for name in listed if visitor.sees_group(name)]
    lags = await _lags(console, [name for name in names if listing.fits(name)])
    rows = listing.page(_summary(name, listed[name], found, visitor) for name, found in lags.items())
    members = await values(console.engine.groups.get(row["group"]) for row in rows)
    for row, group in zip(rows, members, strict=True):
        row["members"] = None if isinstance(group, KafkaError) else len(group.members) if group else 0
        whole = visitor.sees_whole_group(row["group"], console.history.lag_rows)
        row["trend"] = trend(console.history.lag(row["group"])) if whole else ""
    return page(request, "groups/groups.html", rows=rows, listing=listing, total=len(names))


async def _lags(console: Console, names: list[str]) -> dict[str, list[LagRow] | None]:
    """The rows of `redbroker lag` for each group. None if they are unknown."""
    await console.history.refresh()
    by_group: defaultdict[str, list[LagRow]] = defaultdict(list)
    for row in console.history.lag_rows:
        by_group[row["group"]].append(row)
    new = [name for name in names if name not in by_group][:GROUPS_MAX]
    for name, lag in zip(new, await console.engine.lags.read(new), strict=True):
        if not isinstance(lag, KafkaError):
            by_group[name] = [*build_lag_rows(name, lag)]
    return {name: by_group.get(name) for name in names}


def _summary(name: str, state: str, lags: Sequence[LagRow] | None, visitor: Visitor) -> dict[str, Any]:
    """One row per group. `lag` is None if it is unknown, or if a topic cannot be read."""
    seen = [row for row in lags or () if row["topic"] and visitor.sees_lag(row)]
    error = next((row["error"] for row in seen if row["error"]), None)
    known = lags is not None and error is None
    return {
        "group": name,
        "state": state,
        "error": error,
        "topics": sorted(row["topic"] or "" for row in seen),
        "lag": sum(row["lag"] or 0 for row in seen) if known else None,
        "lag_s": max((row["lag_s"] or 0.0 for row in seen), default=0.0) if known else None,
    }


def trend(samples: Sequence[tuple[float, float | None, float | None]]) -> str:
    """The lag in records as the points of an SVG line; empty if there are fewer than two samples."""
    known = [(time_s, records) for time_s, records, _ in samples if records is not None]
    if len(known) < 2:
        return ""
    step = max(1, len(known) // TREND_WIDTH)
    shown = [*known[:-1:step], known[-1]]
    first_s = shown[0][0]
    last_s = shown[-1][0]
    most = max(1.0, *(records for _, records in shown))
    return " ".join(
        f"{(time_s - first_s) / (last_s - first_s) * TREND_WIDTH:.1f},{(1 - records / most) * TREND_HEIGHT:.1f}"
        for time_s, records in shown
    )


async def group(request: Request) -> Response:
    """`/group?name=…`. A group id may contain any character, so it is no part of the path."""
    console = console_of(request)
    visitor = visitor_of(request)
    name = request.query_params.get("name", "")
    visitor.require(Permission.DESCRIBE_GROUP, name)
    found = await load_snapshot(console.engine, Question(name, sees_topic=visitor.sees_topic))
    if found is None:
        raise await build_not_found_error(cluster_of(request), name)
    partitions = found["partitions"]
    members = [dict(member) for member in found["members"][:MEMBERS_MAX]]
    for row, member in zip(members, found["members"], strict=False):
        for role in ("assigned", "standby"):
            row[role] = {topic: format_ranges(numbers) for topic, numbers in member[role].items()}
    behind = sorted(partitions, key=lambda row: -row["lag"])[:PARTITIONS_MAX]
    return page(
        request,
        "groups/group.html",
        group=found,
        members=members,
        partitions=sorted(behind, key=lambda row: (row["topic"], row["partition"])),
        partition_count=len(partitions),
        lag=found["lag"],
        lag_s=found["lag_s"],
        charted=visitor.sees_whole_group(name, console.history.lag_rows),
        may_move=visitor.changes(Permission.READ_GROUP, name),
        may_delete=visitor.changes(Permission.DELETE_GROUP, name),
        is_application=await is_application(console.engine, Question(name)),
    )


routes = [Route("/groups", groups), Route("/group", group)]
