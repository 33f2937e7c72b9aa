"""Moves or deletes offsets of a group, and deletes groups. Each has a page that first shows what it will change."""

import re
from datetime import UTC
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

import orjson
from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin import forgetting
from redbroker.admin.group_plans import plan_group_deletion, plan_seek
from redbroker.admin.group_retries import delete_groups_with_retry_topics
from redbroker.admin.groups import (
    Move,
    apply_plan,
    delete_groups,
    load_snapshot,
    require_no_streams,
)
from redbroker.admin.lookups import get_topic
from redbroker.admin.losses import format_losses, has_losses
from redbroker.admin.moments import parse_time_ms
from redbroker.admin.positions import Position
from redbroker.admin.reports import catalog
from redbroker.base.command_lines import format_command
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_user
from redbroker.console.faults import format_error
from redbroker.console.forms import read_form
from redbroker.console.rendering import render_page

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.admin.cluster import Cluster
    from redbroker.console.access import ConsoleUser


MEMBERS_MAX = 100
ROWS_MAX = 300
"""Partitions that a preview lists. Its sums contain all."""


async def show_seek(request: Request, refused: str = "") -> Response:
    """Show the form that moves a group's offsets, and with `to`, a preview.

    The URL is `/group/seek?name=G&topic=T&partitions=0,3-5&to=offset&value=120`. `refused` is the reason why the last
    move was rejected.

    In the template values, `blocked` is the reason why the offsets cannot be moved at all now: the group has members,
    or belongs to a stream application.
    """
    cluster = get_cluster(request)
    user = get_user(request)
    form = {key: request.query_params.get(key, "").strip() for key in ("topic", "partitions", "to", "value")}
    name = request.query_params.get("name", "")
    user.require_change(Permission.READ_GROUP, name)
    group = await load_snapshot(cluster, name)
    topics = sorted({row["topic"] for row in group["partitions"] if user.sees_topic(row["topic"])})
    page_values: dict[str, Any] = {
        "group": group,
        "topics": topics,
        "chosen": form,
        "rows": [],
        "left_out": [],
        "blocked": "",
        "members": [],
        "plan": "",
        "refused": refused,
        "note": "",
    }
    try:
        await require_no_streams(cluster, name, format_command("streams reset", name, options=["--to", "start"]))
        await cluster.load_report(catalog.GROUP_REQUIRE_EMPTY, name)
    except UsageError as error:
        page_values["blocked"] = str(error)
    except KafkaError as error:
        if error.code != ErrorCode.NON_EMPTY_GROUP:
            raise
        page_values |= {"blocked": error.message, "members": group["members"][:MEMBERS_MAX]}
    if form["to"] and not page_values["blocked"]:
        try:
            page_values |= await _build_preview(cluster, user, name, form)
        except UsageError as error:
            page_values["refused"] = refused or str(error)
    return render_page(request, "groups/group_seek.html", 409 if refused else 200, **page_values)


async def _build_preview(
    cluster: Cluster, user: ConsoleUser, group_name: str, form: Mapping[str, str]
) -> dict[str, Any]:
    """Return the template values that show what the move in the form would change, with its `plan` as JSON.

    Raise `UsageError` if the form is wrong, and `KafkaError` if the user may not read a topic.
    """
    position = parse_position(form["to"], form["value"])
    selectors = []
    if topic := form["topic"]:
        user.require(Permission.READ_TOPIC, topic)
        partition_count = get_topic(cluster, topic).partitions
        chosen_partitions = parse_partitions(form["partitions"], partition_count)
        selectors = [f"{topic}:{partition}" for partition in chosen_partitions]
    elif form["partitions"]:
        raise UsageError("Choose the topic of these partitions.")
    plan = await plan_seek(cluster, group_name, position, selectors)
    moves = [[move["topic"], move["partition"], move["from"], move["to"]] for move in plan.moves]
    return {
        "effects": plan.warnings,
        "rows": plan.list_rows()[:ROWS_MAX],
        "count": len(plan.moves),
        "left_out": plan.unmoved_retry_topics,
        "note": position.future_warning,
        "reread": plan.reread_count,
        "skipped": plan.skipped_count,
        "passed_done": plan.passed_done_count,
        "plan": orjson.dumps(moves).decode(),
    }


def parse_position(kind: str, value: str) -> Position:
    """Return the position that the fields `to` and `value` of the form name. Raise `UsageError` if it is invalid.

    `kind` is `start`, `end`, `time`, `offset`, or `shift` for a relative move. Any other kind means the last `value`
    messages. The console's script adds the user's time zone to a time; a time without a zone is UTC.
    """
    if kind in ("start", "end"):
        return Position.parse(kind)
    if kind == "time":
        try:
            return Position("time", parse_time_ms(value, UTC))
        except ValueError:
            return Position.parse(f"@{value}")
    number = value.replace(",", "").replace("−", "-")  # accept thousands separators, and the typographic minus sign
    if not re.fullmatch(r"[+-]?\d{1,18}" if kind == "shift" else r"\d{1,18}", number):
        raise UsageError(f"{value!r} is not a number of messages." if value else "Enter a number.")
    if kind == "offset":
        return Position("offset", int(number))
    return Position("shift" if kind == "shift" else "last", int(number))


def parse_partitions(field_value: str, count: int) -> list[int]:
    """Parse a list of partitions: `0, 3-5` becomes [0, 3, 4, 5]. An empty string means all `count` partitions."""
    partitions: set[int] = set()
    for word in filter(None, re.split(r"[\s,;]+", field_value)):
        match = re.fullmatch(r"(?P<first>\d{1,9})(?:[-–](?P<last>\d{1,9}))?", word)
        last = int(match["last"] or match["first"]) if match else 0
        if match is None or last >= count:
            raise UsageError(
                f"{word!r} is not a partition of this topic: use numbers from 0 to {count - 1}, as in 0,3-5."
            )
        first = int(match["first"])
        if first > last:
            raise UsageError(f"The range {word} is reversed: write the lower number first, as in 3-5.")
        partitions.update(range(first, last + 1))
    return sorted(partitions) if partitions else list(range(count))


async def move_offsets(request: Request) -> Response:
    """Commit exactly the plan that the preview has shown, or show why not: `POST /group/seek?…`."""
    cluster = get_cluster(request)
    user = get_user(request)
    form = await read_form(request)
    name = request.query_params.get("name", "")
    user.require_change(Permission.READ_GROUP, name)
    await require_no_streams(cluster, name, format_command("streams reset", name, options=["--to", "start"]))
    moves = _parse_plan(form.get("plan", ""))
    try:
        await apply_plan(cluster, name, moves, remove_delayed=request.query_params.get("to") == "end")
    except UsageError as error:
        return await show_seek(request, str(error))
    except KafkaError as error:
        if error.code != ErrorCode.NON_EMPTY_GROUP:
            raise
        return await show_seek(request, "The group has members again. So nothing was moved.")
    return RedirectResponse(f"/group?{urlencode({'name': name, 'result': len(moves)})}", 303)


def _parse_plan(plan_json: str) -> list[Move]:
    """Parse the plan of a preview: JSON rows of topic, partition, old and new offset. Raise `UsageError` if invalid."""
    moves: list[Move] = []
    try:
        for topic, partition, old_offset, new_offset in orjson.loads(plan_json):
            moves.append(
                {
                    "topic": str(topic),
                    "partition": int(partition),
                    "from": old_offset,
                    "to": int(new_offset),
                    "change": None,
                }
            )
        if not moves:
            raise ValueError
    except ValueError, TypeError:
        raise UsageError("The request has no valid plan. Open the page again.") from None
    return moves


async def show_delete(request: Request, *, is_outdated: bool = False) -> Response:
    """Show what the deletion of a group would lose, or why it cannot be deleted: `/group/delete?name=G`."""
    cluster = get_cluster(request)
    user = get_user(request)
    name = request.query_params.get("name", "")
    user.require_change(Permission.DELETE_GROUP, name)
    group = await load_snapshot(cluster, name)
    try:
        plan = await plan_group_deletion(cluster, [name], with_retry_topics=False)
    except (UsageError, KafkaError) as error:
        return render_page(request, "groups/group_delete.html", group=group, blocked=format_error(error))
    visible_partitions = {partition for partition in plan.partitions if user.sees_topic(partition.topic)}
    return render_page(
        request,
        "groups/group_delete.html",
        is_outdated=is_outdated,
        group=group,
        count=len(visible_partitions),
        topics=sorted({partition.topic for partition in visible_partitions}),
        has_lag=any(row["lag"] for row in group["partitions"]),
        losses=format_losses(plan.warnings),
        others=len(visible_partitions) < len(plan.partitions),
        blocked="",
        effects=plan.warnings,
        retry_topics=plan.retry_topics,
        may_delete_topics=all(user.may_change(Permission.DELETE_TOPIC, topic) for topic in plan.retry_topics),
    )


async def delete_group(request: Request) -> Response:
    """Delete a group, and open the list: `POST /group/delete?name=G`. It is no error if the group is gone already.

    With `&retry_topics=1`, its retry topics are deleted, too, unless more than `&waiting=N` records wait there.
    """
    name = request.query_params.get("name", "")
    form = await read_form(request)
    try:
        plan = await plan_group_deletion(get_cluster(request), [name], with_retry_topics=False)
        if has_losses(plan.warnings, confirmed=form.get("losses", "")):
            return await show_delete(request, is_outdated=True)
        if "retry_topics" in request.query_params:
            shown_count = request.query_params.get("waiting", "")
            lost_max = int(shown_count) if re.fullmatch(r"[0-9]{1,19}", shown_count) else 0
            await delete_groups_with_retry_topics(get_cluster(request), [name], lost_max=lost_max)
        else:
            await delete_groups(get_cluster(request), [name])
    except KafkaError as error:
        if error.code != ErrorCode.GROUP_ID_NOT_FOUND:  # a second click finds the group deleted already
            raise
    return RedirectResponse(f"/groups?{urlencode({'result': name})}", 303)


async def show_forget_topic(request: Request) -> Response:
    """Show what a group loses if it forgets a topic: `/group/forget-topic?name=G&topic=T`."""
    name = request.query_params.get("name", "")
    topic = request.query_params.get("topic", "")
    plan = await forgetting.plan_forgetting(get_cluster(request), name, topic)
    return render_page(request, "groups/group_forget.html", plan=plan, topic=topic)


async def forget_topic(request: Request) -> Response:
    """Delete the offsets of a group in a topic, and open the list: `POST /group/forget-topic?name=G&topic=T`."""
    name = request.query_params.get("name", "")
    await forgetting.forget_topic(get_cluster(request), name, request.query_params.get("topic", ""))
    return RedirectResponse(f"/groups?{urlencode({'q': name})}", 303)  # a group without other offsets may be gone


routes = [
    Route("/group/forget-topic", show_forget_topic),
    Route("/group/forget-topic", forget_topic, methods=["POST"]),
    Route("/group/seek", show_seek),
    Route("/group/seek", move_offsets, methods=["POST"]),
    Route("/group/delete", show_delete),
    Route("/group/delete", delete_group, methods=["POST"]),
]
