"""Moves the committed offsets of a group, and deletes groups. Each has a page that first shows what it will change."""

from __future__ import annotations

import re
from datetime import UTC
from typing import TYPE_CHECKING, Any
from urllib.parse import urlencode

import orjson
from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin.effects import effects
from redbroker.admin.groups import (
    Move,
    apply_plan,
    delete_groups,
    get_target_offsets,
    plan_seek,
    require_deletable,
    require_no_streams,
    select_partitions,
    snapshot,
)
from redbroker.admin.lookups import get_topic
from redbroker.admin.moments import parse_time_ms
from redbroker.admin.positions import Position
from redbroker.admin.reports import catalog
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.console.access import Permission
from redbroker.console.context import cluster_of, visitor_of
from redbroker.console.faults import sentence_of
from redbroker.console.forms import form_of
from redbroker.console.rendering import page

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.admin.cluster import Cluster
    from redbroker.console.access import Visitor


MEMBERS_MAX = 100
ROWS_MAX = 300
"""Partitions that a preview lists. Its sums contain all."""


async def show_seek(request: Request, refused: str = "") -> Response:
    """`/group/seek?name=G&topic=T&partitions=0,3-5&to=offset&value=120`: a form, and with `to`, a preview."""
    cluster = cluster_of(request)
    visitor = visitor_of(request)
    chosen = {key: request.query_params.get(key, "").strip() for key in ("topic", "partitions", "to", "value")}
    name = request.query_params.get("name", "")
    visitor.require_change(Permission.READ_GROUP, name)
    group = await snapshot(cluster, name)
    topics = sorted({row["topic"] for row in group["partitions"] if visitor.sees_topic(row["topic"])})
    values: dict[str, Any] = {
        "group": group,
        "topics": topics,
        "chosen": chosen,
        "rows": [],
        "left_out": [],
        "blocked": "",
        "members": [],
        "plan": "",
        "refused": refused,
        "note": "",
    }
    try:
        await require_no_streams(cluster, name, f"streams reset {name} --to start")
        await cluster.load_report(catalog.GROUP_REQUIRE_EMPTY, name)
    except UsageError as error:
        values["blocked"] = str(error)
    except KafkaError as error:
        if error.code != ErrorCode.NON_EMPTY_GROUP:
            raise
        values |= {"blocked": error.message, "members": group["members"][:MEMBERS_MAX]}
    if chosen["to"] and not values["blocked"]:
        try:
            values |= await _preview(cluster, visitor, name, chosen)
        except UsageError as error:
            values["refused"] = refused or str(error)
    return page(request, "groups/group_seek.html", 409 if refused else 200, **values)


async def _preview(cluster: Cluster, visitor: Visitor, name: str, chosen: Mapping[str, str]) -> dict[str, Any]:
    """What the chosen move would change."""
    position = position_of(chosen["to"], chosen["value"])
    words = []
    if topic := chosen["topic"]:
        visitor.require(Permission.READ_TOPIC, topic)
        known = get_topic(cluster, topic)
        numbers = partition_numbers(chosen["partitions"], known.partitions)
        words = [f"{topic}:{number}" for number in numbers]
    elif chosen["partitions"]:
        raise UsageError("Choose the topic of these partitions.")
    partitions, left_out = await select_partitions(cluster, name, words)
    if not all(map(visitor.sees_topic, partitions)):
        raise UsageError("This group also reads topics that you may not see. Choose one of the others.")
    for each in partitions:
        visitor.require(Permission.READ_TOPIC, each)
    rows = await plan_seek(cluster, name, position, partitions)
    changes = [row["change"] or 0 for row in rows]
    offsets = get_target_offsets(rows)
    return {
        "effects": await effects(cluster, "seek", name, offsets, emptied=offsets if position.kind == "end" else ()),
        "rows": rows[:ROWS_MAX],
        "count": len(rows),
        "left_out": [*filter(visitor.sees_topic, left_out)],
        "note": position.future_warning,
        "again": -sum(change for change in changes if change < 0),
        "skipped": sum(change for change in changes if change > 0),
        "plan": orjson.dumps([[row["topic"], row["partition"], row["from"], row["to"]] for row in rows]).decode(),
    }


def position_of(kind: str, value: str) -> Position:
    """Return what a person has chosen. Browsers add the time zone to a time; without scripts, it is UTC."""
    if kind in ("start", "end"):
        return Position.parse(kind)
    if kind == "time":
        try:
            return Position("time", parse_time_ms(value, UTC))
        except ValueError:
            return Position.parse(f"@{value}")
    number = value.replace(",", "").replace("−", "-")
    if not re.fullmatch(r"[+-]?\d{1,18}" if kind == "shift" else r"\d{1,18}", number):
        raise UsageError(f"{value!r} is not a number of messages." if value else "Enter a number.")
    if kind == "offset":
        return Position("offset", int(number))
    return Position("shift" if kind == "shift" else "last", int(number))


def partition_numbers(text: str, count: int) -> list[int]:
    """`0, 3-5` -> [0, 3, 4, 5]; an empty text means all of `count` partitions."""
    found: set[int] = set()
    for word in filter(None, re.split(r"[\s,;]+", text)):
        match = re.fullmatch(r"(\d{1,9})(?:[-–](\d{1,9}))?", word)
        if match is None or int(match[2] or match[1]) >= count:
            raise UsageError(
                f"{word!r} is not a partition of this topic: use numbers from 0 to {count - 1}, as in 0,3-5."
            )
        found |= set(range(int(match[1]), int(match[2] or match[1]) + 1))
    return sorted(found) if found else list(range(count))


async def move(request: Request) -> Response:
    """`POST /group/seek?…` with the plan that the person saw. It is committed as it is, or refused."""
    cluster = cluster_of(request)
    visitor = visitor_of(request)
    form = await form_of(request)
    name = request.query_params.get("name", "")
    visitor.require_change(Permission.READ_GROUP, name)
    await require_no_streams(cluster, name, f"streams reset {name} --to start")
    rows = _plan(form.get("plan", ""))
    try:
        await apply_plan(cluster, name, rows, remove_delayed=request.query_params.get("to") == "end")
    except UsageError as error:
        return await show_seek(request, str(error))
    except KafkaError as error:
        if error.code != ErrorCode.NON_EMPTY_GROUP:
            raise
        return await show_seek(request, "The group has members again. So nothing was moved.")
    return RedirectResponse(f"/group?{urlencode({'name': name, 'result': len(rows)})}", 303)


def _plan(text: str) -> list[Move]:
    """Read the plan that `_preview` has written."""
    try:
        rows = [(str(topic), int(number), old, int(to)) for topic, number, old, to in orjson.loads(text)]
        if not rows:
            raise ValueError
    except (ValueError, TypeError):
        raise UsageError("The request has no valid plan. Open the page again.") from None
    return [{"topic": topic, "partition": at, "from": old, "to": to, "change": None} for topic, at, old, to in rows]


async def show_delete(request: Request) -> Response:
    """`/group/delete?name=G`: what would be lost."""
    cluster = cluster_of(request)
    visitor = visitor_of(request)
    name = request.query_params.get("name", "")
    visitor.require_change(Permission.DELETE_GROUP, name)
    group = await snapshot(cluster, name)
    blocked = ""
    try:
        await require_deletable(cluster, name)
    except (UsageError, KafkaError) as error:
        blocked = sentence_of(error)
    committed = [row for row in group["partitions"] if row["committed"] is not None]
    seen = [row for row in committed if visitor.sees_topic(row["topic"])]
    return page(
        request,
        "groups/group_delete.html",
        group=group,
        count=len(seen),
        topics=sorted({row["topic"] for row in seen}),
        lag=sum(row["lag"] for row in seen),
        others=len(seen) < len(committed),
        blocked=blocked,
        effects=await effects(cluster, "delete group", name),
    )


async def delete(request: Request) -> Response:
    """`POST /group/delete?name=G`."""
    name = request.query_params.get("name", "")
    try:
        await delete_groups(cluster_of(request), [name])
    except KafkaError as error:
        if error.code != ErrorCode.GROUP_ID_NOT_FOUND:  # a second click
            raise
    return RedirectResponse(f"/groups?{urlencode({'result': name})}", 303)


routes = [
    Route("/group/seek", show_seek),
    Route("/group/seek", move, methods=["POST"]),
    Route("/group/delete", show_delete),
    Route("/group/delete", delete, methods=["POST"]),
]
