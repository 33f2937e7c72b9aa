"""Changes of a topic: add partitions, delete old messages after a preview, or delete the topic."""

import re
from typing import TYPE_CHECKING, Any, NamedTuple

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.admin import partitions, topics
from redbroker.admin.cluster import RefusedError
from redbroker.admin.counts import count_records_between
from redbroker.admin.losses import format_losses, has_losses
from redbroker.admin.positions import Position
from redbroker.admin.topic_plans import plan_topic_deletion, plan_trim
from redbroker.admin.topics import load_all_bounds
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.types import TopicPartition
from redbroker.base.units import AtMost
from redbroker.console.access import Permission
from redbroker.console.context import get_cluster, get_user, load_topic
from redbroker.console.faults import format_error, get_http_status
from redbroker.console.forms import read_form
from redbroker.console.rendering import render_page

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.engine.metadata.topic import Topic


class TrimRow(NamedTuple):
    """What a deletion of old messages would do in one partition."""

    partition: int
    first_kept_offset: int
    deleted_count: int


async def show_change_forms(request: Request) -> Response:
    """Show the forms for all changes of a topic: `/topics/NAME/change`.

    With `?before=…&partition=…`, also show which messages a deletion before this position would remove.
    """
    topic = await load_topic(request)
    cluster = get_cluster(request)
    query = request.query_params
    if "before" not in query:
        return await render_change_forms(request)
    typed_partition = query.get("partition", "").strip()
    try:
        if typed_partition and not re.fullmatch(r"\d{1,9}", typed_partition, re.ASCII):
            raise UsageError(f"{typed_partition!r} is not a partition. Write its number, or nothing for all.")
        position = Position.parse(query["before"].strip())
        numbers = [int(typed_partition)] if typed_partition else range(topic.partitions)
        plan = await plan_trim(cluster, topic, position, numbers)
    except (KafkaError, UsageError) as error:
        return await render_change_forms(request, failed="messages", error=error)
    # Deleting all messages also removes the delayed jobs of a queue, which the warnings describe. So partitions that
    # lose no message are listed then, too.
    preview = [
        TrimRow(partition, offset, plan.deleted_counts[partition])
        for (_, partition), offset in plan.offsets.items()
        if plan.deleted_counts[partition] or (plan.emptied and plan.warnings)
    ]
    return await render_change_forms(request, preview=preview, effects=plan.warnings, empties=bool(plan.emptied))


async def render_change_forms(
    request: Request,
    *,
    failed: str = "",
    error: Exception | None = None,
    preview: list[TrimRow] | None = None,
    **page_values: Any,
) -> Response:
    """Return the page with the forms that add partitions, delete messages, and delete the topic.

    After a rejected change, `failed` names the form that shows `error`: `partitions`, `messages` or `topic`. `preview`
    lists what a deletion of messages would remove.
    """
    topic = await load_topic(request)
    cluster = get_cluster(request)
    user = get_user(request)
    deletion = await plan_topic_deletion(cluster, [topic])
    return render_page(
        request,
        "topics/topic_change.html",
        get_http_status(error),
        topic=topic,
        deletion=deletion,
        losses=format_losses(deletion.warnings),
        **page_values,
        may_grow=user.may_change(Permission.ALTER_TOPIC, topic.name),
        may_delete=user.may_change(Permission.DELETE_TOPIC, topic.name),
        failed=failed,
        error=format_error(error),
        preview=preview,
        query=request.query_params,
        typed=await read_form(request),
    )


async def add_partitions(request: Request) -> Response:
    """Raise the number of partitions to the field `count`: `POST /topics/NAME/partitions`."""
    topic = await load_topic(request, Permission.ALTER_TOPIC, change=True)
    form = await read_form(request)
    typed_count = form.get("count", "").strip()
    try:
        if not re.fullmatch(r"\d{1,9}", typed_count, re.ASCII):
            raise UsageError(f"{typed_count!r} is not a number of partitions.")
        await partitions.add_partitions(get_cluster(request), topic.name, int(typed_count))
    except RefusedError as refusal:
        hinted_refusal = partitions.add_force_hint(refusal, topic.name, int(typed_count))
        return await render_change_forms(request, failed="partitions", error=hinted_refusal)
    except (KafkaError, UsageError) as error:
        return await render_change_forms(request, failed="partitions", error=error)
    return RedirectResponse(f"/topics/{topic.name}/partitions", 303)


async def delete_messages(request: Request) -> Response:
    """Delete the messages that the preview has shown: `POST /topics/NAME/delete-messages`."""
    topic = await load_topic(request, Permission.DELETE_TOPIC, change=True)
    form = await read_form(request)
    require_same_topic(topic, form)
    cluster = get_cluster(request)
    targets = parse_targets(topic, form.get("targets", ""))
    old_bounds = await load_all_bounds(cluster, topic)
    old_starts = {partition: old_bounds[partition].log_start_offset for partition in targets}
    deleted_count = sum((await count_records_between(cluster, topic, old_starts, targets)).values())
    offsets = {TopicPartition(topic.name, partition): offset for partition, offset in targets.items()}
    # The form has `empties` if the user has asked to delete all messages. A queue then also loses its delayed jobs.
    await topics.trim(cluster, offsets, emptied=offsets if "empties" in form else ())
    limit_flag = "&at_most=1" if isinstance(deleted_count, AtMost) and deleted_count else ""
    return RedirectResponse(f"/topics/{topic.name}/change?result={deleted_count}{limit_flag}", 303)


def require_same_topic(topic: Topic, form: Mapping[str, str]) -> None:
    """Raise `UsageError` if the topic was deleted and created again since the form was shown: its id then differs."""
    if form.get("id") != str(topic.id):
        raise UsageError(f"{topic.name} was created again meanwhile. So nothing was deleted; preview again.")


def parse_targets(topic: Topic, field_value: str) -> dict[int, int]:
    """Return the first offset to keep in each partition, from a form field `PARTITION:OFFSET PARTITION:OFFSET …`.

    The preview of the deletion has written the field. Raise `UsageError` if it is invalid.
    """
    if not re.fullmatch(r"(\d{1,9}:\d{1,18} ?)*", field_value, re.ASCII):
        raise UsageError("The form is damaged. Preview the deletion again.")
    targets = {}
    for pair in field_value.split():
        partition, _, offset = pair.partition(":")
        targets[int(partition)] = int(offset)
    if targets and max(targets) >= topic.partitions:
        raise UsageError(topic.partition_error(max(targets)))
    return targets


async def delete_topic(request: Request) -> Response:
    """Delete a topic, if the form confirms its name: `POST /topics/NAME/delete`."""
    topic = await load_topic(request, Permission.DELETE_TOPIC, change=True)
    form = await read_form(request)
    if form.get("name", "").strip() != topic.name:
        error = UsageError(f"Nothing was deleted. Type {topic.name} to confirm.")
        return await render_change_forms(request, failed="topic", error=error)
    require_same_topic(topic, form)
    cluster = get_cluster(request)
    plan = await plan_topic_deletion(cluster, [topic])
    if has_losses(plan.warnings, confirmed=form.get("losses", "")):
        error = UsageError("Nothing was deleted, because more would be lost than this page has shown. Look again.")
        return await render_change_forms(request, failed="topic", error=error)
    await topics.delete_topic(cluster, topic.name)
    return RedirectResponse(f"/topics?result={topic.name}", 303)


routes = [
    Route("/topics/{topic}/change", show_change_forms),
    Route("/topics/{topic}/partitions", add_partitions, methods=["POST"]),
    Route("/topics/{topic}/delete-messages", delete_messages, methods=["POST"]),
    Route("/topics/{topic}/delete", delete_topic, methods=["POST"]),
]
