"""The list of consumer groups, and the page of one group."""

from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from starlette.routing import Route

from redbroker.admin.folding import find_own_retry_topics, fold_lag_rows
from redbroker.admin.groups import build_not_found_error
from redbroker.admin.lag_notes import list_lag_notes
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.groups import is_application, load_snapshot
from redbroker.admin.reports.lag import LagRow, build_lag_rows, get_due_s
from redbroker.admin.services import list_processes, list_running_labels
from redbroker.admin.visible_renames import describe_rename, load_visible_renames
from redbroker.admin.wording import format_ranges
from redbroker.base.errors import KafkaError
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_console, get_user
from redbroker.console.listing import Listing
from redbroker.console.problem_report import load_problem_report, load_work_problem_report
from redbroker.console.rendering import render_page
from redbroker.console.values import escape_invisible
from redbroker.engine.log.log import gather_results

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.admin.reports.groups import GroupPartitionRow
    from redbroker.console.access import ConsoleUser
    from redbroker.console.context import Console


GROUPS_MAX = 100
"""Groups on a page."""
PARTITIONS_MAX = 300
"""Partitions on the page of a group: those that are furthest behind."""
MEMBERS_MAX = 100
KEYS_MAX = 100
TREND_WIDTH = 80
TREND_HEIGHT = 20
COLUMNS: Mapping[str, Callable[[Any], Any]] = {
    "name": lambda row: row["group"],
    "state": lambda row: row["state"],
    "topics": lambda row: len(row["topics"]),
    "lag": lambda row: row["lag"] or 0,
    "behind": lambda row: row["lag_s"] or 0,
}


async def show_groups(request: Request) -> Response:
    """Show the list of groups with their lag: `/groups?q=…&sort=…&page=…`."""
    console = get_console(request)
    user = get_user(request)
    listing = Listing(request, GROUPS_MAX, COLUMNS, sort="-lag")
    all_groups = await console.engine.groups.list()
    states = {group.name: group.state for group in all_groups}
    names = [name for name in states if user.sees_group(name)]
    lags = await _load_lag_rows(console, [name for name in names if listing.matches(name)])
    rows = listing.select_page(_build_group_row(name, states[name], lag_rows, user) for name, lag_rows in lags.items())
    stored_groups = await gather_results(console.engine.groups.get(row["group"]) for row in rows)
    # The member count is None if the group could not be read, and 0 if it no longer exists.
    for row, group in zip(rows, stored_groups, strict=True):
        row["services"] = []
        if isinstance(group, KafkaError):
            row["members"] = None
        elif group:
            row["members"] = len(group.members)
            row["services"] = sorted({label.service for label in list_running_labels(group) if label})
        else:
            row["members"] = 0
        sees_all_topics = user.sees_whole_group(row["group"], console.history.lag_rows)
        row["trend"] = format_trend_line(console.history.get_lag(row["group"])) if sees_all_topics else ""
    problem_report = await load_work_problem_report(request)
    return render_page(
        request, "groups/groups.html", rows=rows, problem_report=problem_report, listing=listing, total=len(names)
    )


async def _load_lag_rows(console: Console, names: list[str]) -> dict[str, list[LagRow] | None]:
    """Return the lag rows of each group, or None where they are unknown.

    They come from the newest sample. Up to `GROUPS_MAX` groups that it lacks are read from Redis.
    """
    await console.history.refresh()
    by_group: defaultdict[str, list[LagRow]] = defaultdict(list)
    for row in console.history.lag_rows:
        by_group[row["group"]].append(row)
    unsampled_names = [name for name in names if name not in by_group][:GROUPS_MAX]
    for name, lag in zip(unsampled_names, await console.engine.lags.read(unsampled_names), strict=True):
        if not isinstance(lag, KafkaError):
            by_group[name] = [*build_lag_rows(name, lag)]
    return {name: by_group.get(name) for name in names}


def _build_group_row(name: str, state: str, lags: Sequence[LagRow] | None, user: ConsoleUser) -> dict[str, Any]:
    """Return the row of a group in the list, with the sum of its lag in the topics that the user may see.

    `lag` and `lag_s` are None if the lag is unknown, or if a topic cannot be read.
    """
    visible_rows = fold_lag_rows(row for row in lags or () if row["topic"] and user.sees_lag(row))
    error = next((row["error"] for row in visible_rows if row["error"]), None)
    is_lag_known = lags is not None and error is None
    return {
        "group": name,
        "state": state,
        "error": error,
        "topics": sorted(row["topic"] or "" for row in visible_rows),
        "lag": sum(row["lag"] or 0 for row in visible_rows) if is_lag_known else None,
        "in_retries": sum(row["in_retries"] or 0 for row in visible_rows) if is_lag_known else None,
        "lag_s": max(map(get_due_s, visible_rows), default=0.0) if is_lag_known else None,
        "notes": list_lag_notes(name, visible_rows),
    }


def format_trend_line(samples: Sequence[tuple[float, float | None, float | None]]) -> str:
    """Return the lag in records as the points of an SVG line, or an empty string with fewer than two samples.

    Each sample is (time in seconds, lag in records, lag in seconds). Those with an unknown lag are skipped.
    """
    lags = [(time_s, records) for time_s, records, _ in samples if records is not None]
    if len(lags) < 2:
        return ""
    step = max(1, len(lags) // TREND_WIDTH)
    drawn_lags = [*lags[:-1:step], lags[-1]]  # about one per pixel, and always the newest
    first_s = drawn_lags[0][0]
    last_s = drawn_lags[-1][0]
    largest_lag = max(1.0, *(records for _, records in drawn_lags))
    points = []
    for time_s, records in drawn_lags:
        x = (time_s - first_s) / (last_s - first_s) * TREND_WIDTH
        y = (1 - records / largest_lag) * TREND_HEIGHT  # in SVG, y grows downwards
        points.append(f"{x:.1f},{y:.1f}")
    return " ".join(points)


def _find_next_offset(console: Console, row: GroupPartitionRow) -> int:
    """Return the offset at which a group continues in a partition. It need not have a message."""
    if row["committed"] is None and not row["lag"]:
        return row["end"]
    logs = console.history.logs.get(row["topic"], ())
    log = logs[row["partition"]] if row["partition"] < len(logs) else None
    return max(row["committed"] or 0, log.log_start_offset if log else 0)


async def show_group(request: Request) -> Response:
    """Show the members and partitions of a group: `/group?name=…&retries=1`.

    Without `retries`, the page leaves out the retry topics of members, and their partitions in which nothing waits.
    A group id may contain any character, so it is no part of the path.
    """
    console = get_console(request)
    user = get_user(request)
    name = request.query_params.get("name", "")
    user.require(Permission.DESCRIBE_GROUP, name)
    snapshot = await load_snapshot(console.engine, ReportRequest(name, sees_topic=user.sees_topic, allows=user.allows))
    if snapshot is None:
        raise await build_not_found_error(get_cluster(request), name)
    renames = await load_visible_renames(get_cluster(request))
    related_names = {(rename["old"], rename["new"]) for rename in renames if name in (rename["old"], rename["new"])}
    shows_retries = request.query_params.get("retries") == "1"
    topics = sorted({row["topic"] for row in snapshot["partitions"]})
    retry_topics = set(find_own_retry_topics(name, topics))
    folded_topics = set() if shows_retries else retry_topics
    partitions = [row for row in snapshot["partitions"] if row["lag"] or row["topic"] not in folded_topics]
    processes = list_processes(snapshot["members"])
    # Copy the members, and format their partitions as ranges for display.
    sorted_members = [member for process in processes for member in process.members]
    members = [dict(member) for member in sorted_members[:MEMBERS_MAX]]
    for row, member in zip(members, sorted_members, strict=False):
        for role in ("assigned", "standby"):
            # A member that reads nothing but retry topics must not look idle.
            shown_topics = [topic for topic in member[role] if topic not in folded_topics] or member[role]
            row[role] = {topic: format_ranges(member[role][topic]) for topic in shown_topics}
    furthest_behind = sorted(partitions, key=lambda row: -row["lag"])[:PARTITIONS_MAX]
    return render_page(
        request,
        "groups/group.html",
        group=snapshot,
        members=members,
        escape_invisible=escape_invisible,
        waiting_keys=snapshot["waiting_keys"][:KEYS_MAX],
        problem_report=await load_problem_report(request),
        rename_notes=[describe_rename(old, new) for old, new in sorted(related_names)],
        # It is unknown which members without a label share a process.
        process_count=len(processes) if all(process.name for process in processes) else None,
        members_by_id={member["member"]: member for member in snapshot["members"]},
        partitions=sorted(furthest_behind, key=lambda row: (row["topic"], row["partition"])),
        next_offsets={(row["topic"], row["partition"]): _find_next_offset(console, row) for row in furthest_behind},
        partition_count=len(partitions),
        retry_topic_count=len(retry_topics),
        shows_retries=shows_retries,
        is_not_waiting="not_waiting" in request.query_params,
        lag=snapshot["lag"],
        lag_s=max((row["due_s"] for row in snapshot["partitions"]), default=0.0),
        lag_notes=list_lag_notes(name, snapshot["partitions"]),
        charted=user.sees_whole_group(name, console.history.lag_rows),
        may_move=user.may_change(Permission.READ_GROUP, name),
        may_delete=user.may_change(Permission.DELETE_GROUP, name),
        is_application=await is_application(console.engine, ReportRequest(name)),
    )


routes = [Route("/groups", show_groups), Route("/group", show_group)]
