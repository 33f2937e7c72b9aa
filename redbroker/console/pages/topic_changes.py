"""Changes of a topic: add partitions, delete old messages after a preview, or delete the topic."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin import topics
from redbroker.admin.effects import effects
from redbroker.admin.positions import Position
from redbroker.admin.topics import bounds_of, count_all_records, plan_trim
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.types import TopicPartition
from redbroker.console.access import Permission
from redbroker.console.context import cluster_of, topic_of, visitor_of
from redbroker.console.faults import sentence_of, status_of
from redbroker.console.forms import form_of
from redbroker.console.rendering import page

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.engine.metadata.topic import Topic


async def change(request: Request) -> Response:
    """`/topics/NAME/change`: the forms for all changes. With `?before=…&partition=…`, also a preview of a deletion."""
    topic = await topic_of(request)
    cluster = cluster_of(request)
    query = request.query_params
    if "before" not in query:
        return await forms(request)
    text = query.get("partition", "").strip()
    try:
        if text and not re.fullmatch(r"\d{1,9}", text, re.ASCII):
            raise UsageError(f"{text!r} is not a partition. Write its number, or nothing for all.")
        position = Position.parse(query["before"].strip())
        targets, lost = await plan_trim(cluster, topic, position, [int(text)] if text else range(topic.partitions))
    except (KafkaError, UsageError) as error:
        return await forms(request, failed="messages", error=error)
    offsets = {TopicPartition(topic.name, index): to for index, to in targets.items()}
    empties = position.kind == "end"
    said = await effects(cluster, "trim", topic.name, offsets, emptied=offsets if empties else ())
    preview = [(index, to, lost[index]) for index, to in targets.items() if lost[index] or (empties and said)]
    return await forms(request, preview=preview, effects=said, empties=empties)


async def forms(
    request: Request, *, failed: str = "", error: Exception | None = None, preview: Any = None, **more: Any
) -> Response:
    """Return the forms. `failed` names the one with an `error`. `preview`: (partition, first offset kept, messages)."""
    topic = await topic_of(request)
    cluster = cluster_of(request)
    visitor = visitor_of(request)
    return page(
        request,
        "topics/topic_change.html",
        status_of(error),
        topic=topic,
        records=await count_all_records(cluster, topic),
        warnings=await effects(cluster, "delete topic", topic.name),
        **more,
        may_grow=visitor.changes(Permission.ALTER_TOPIC, topic.name),
        may_delete=visitor.changes(Permission.DELETE_TOPIC, topic.name),
        failed=failed,
        error=sentence_of(error),
        preview=preview,
        query=request.query_params,
    )


async def add_partitions(request: Request) -> Response:
    """`POST /topics/NAME/partitions`."""
    topic = await topic_of(request, Permission.ALTER_TOPIC, change=True)
    form = await form_of(request)
    text = form.get("count", "").strip()
    try:
        if not re.fullmatch(r"\d{1,9}", text, re.ASCII):
            raise UsageError(f"{text!r} is not a number of partitions.")
        await topics.add_partitions(cluster_of(request), topic.name, int(text))
    except (KafkaError, UsageError) as error:
        return await forms(request, failed="partitions", error=error)
    return RedirectResponse(f"/topics/{topic.name}/partitions", 303)


async def delete_messages(request: Request) -> Response:
    """`POST /topics/NAME/delete-messages`: delete what the preview has shown."""
    topic = await topic_of(request, Permission.DELETE_TOPIC, change=True)
    form = await form_of(request)
    require_same(topic, form)
    cluster = cluster_of(request)
    targets = read_targets(topic, form.get("targets", ""))
    before = await bounds_of(cluster, topic)
    offsets = {TopicPartition(topic.name, number): to for number, to in targets.items()}
    starts = await topics.trim(cluster, offsets, emptied=offsets if "empties" in form else ())
    deleted = sum(start - before[at.partition].log_start_offset for at, start in starts.items())
    return RedirectResponse(f"/topics/{topic.name}/change?result={deleted}", 303)


def require_same(topic: Topic, form: Mapping[str, str]) -> None:
    """Raise if the page was about another topic, which had the same name."""
    if form.get("id") != str(topic.id):
        raise UsageError(f"{topic.name} was created again meanwhile. So nothing was deleted; preview again.")


def read_targets(topic: Topic, text: str) -> dict[int, int]:
    """Read `PARTITION:OFFSET PARTITION:OFFSET …`, as the preview has written it."""
    if not re.fullmatch(r"(\d{1,9}:\d{1,18} ?)*", text, re.ASCII):
        raise UsageError("The form is damaged. Preview the deletion again.")
    found = {int(index): int(offset) for index, _, offset in (each.partition(":") for each in text.split())}
    if found and max(found) >= topic.partitions:
        raise UsageError(topic.partition_error(max(found)))
    return found


async def delete(request: Request) -> Response:
    """`POST /topics/NAME/delete`: needs the name of the topic in the form, too."""
    topic = await topic_of(request, Permission.DELETE_TOPIC, change=True)
    form = await form_of(request)
    if form.get("name", "").strip() != topic.name:
        error = UsageError(f"Nothing was deleted. Type {topic.name} to confirm.")
        return await forms(request, failed="topic", error=error)
    require_same(topic, form)
    await topics.delete_topic(cluster_of(request), topic.name)
    return RedirectResponse(f"/topics?result={topic.name}", 303)


routes = [
    Route("/topics/{topic}/change", change),
    Route("/topics/{topic}/partitions", add_partitions, methods=["POST"]),
    Route("/topics/{topic}/delete-messages", delete_messages, methods=["POST"]),
    Route("/topics/{topic}/delete", delete, methods=["POST"]),
]
