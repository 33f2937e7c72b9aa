"""What DescribeGroups and the Describe APIs of the other group types have in common.

The size of a response is limited to `fetch_bytes_max`. Groups beyond the limit are INVALID_REQUEST. The client can then
ask for fewer groups.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.broker.authorizer import ResourceType
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import in_turns, short_message
from redbroker.broker.requests.groups import rejected_groups
from redbroker.engine.groups.errors import coordinator_error
from redbroker.machines.assigned_group import AssignedGroup
from redbroker.machines.assignors import Partitions
from redbroker.machines.reconciliation import partitions_to_json
from redbroker.security.permissions import Permission
from redbroker.wire.schema import Struct

CHUNK = 50
"""The number of groups that are loaded at a time. The metadata of a group's members may take megabytes."""
TOO_LARGE = KafkaError(ErrorCode.INVALID_REQUEST, "The response would be too large. Ask for fewer groups at a time.")


async def described_groups(
    names: Sequence[str],
    ctx: RequestContext,
    describe: Callable[[str, Any, RequestContext], Any],
    rejected: Callable[[str, KafkaError], Any],
    nbytes: Callable[[Any], int],
    *,
    operations: bool,
) -> list[Any]:
    """Return an entry for each group, with its authorized operations if `operations`.

    `describe` returns the entry of a group (None: there is none), or raises a KafkaError. `rejected` returns the entry
    of an error, and `nbytes` the approximate size of an entry.
    """
    entries: list[Any] = []
    remaining_bytes = ctx.settings.fetch_bytes_max
    async for chunk in in_turns(split_into_chunks(list(dict.fromkeys(names)), CHUNK)):
        errors = dict.fromkeys(chunk, TOO_LARGE)
        if remaining_bytes > 0:
            errors = await rejected_groups(ctx, Permission.DESCRIBE_GROUP, chunk)
        accepted = [name for name in chunk if name not in errors]
        groups = dict(zip(accepted, await ctx.engine.groups.describe(accepted), strict=True))
        for name in chunk:
            found = errors.get(name) or groups[name]
            try:
                entry = rejected(name, found) if isinstance(found, KafkaError) else describe(name, found, ctx)
            except KafkaError as error:
                entry = rejected(name, error)
            if operations and not entry.error_code:
                entry.authorized_operations = ctx.authorized_operations(ResourceType.GROUP, name)
            remaining_bytes -= nbytes(entry)
            entries.append(entry)
    return entries


async def groups_response(
    request: Any,
    response: Struct,
    ctx: RequestContext,
    describe: Callable[[str, Any, RequestContext], Any],
    nbytes: Callable[[Any], int],
) -> Any:
    """Return the response of ConsumerGroupDescribe, ShareGroupDescribe or StreamsGroupDescribe."""
    rejected = partial(rejected_entry, response)
    operations = request.include_authorized_operations
    groups = await described_groups(request.group_ids, ctx, describe, rejected, nbytes, operations=operations)
    return response.cls(groups=groups)


def error_response(response: Struct, request: Any, error: KafkaError, version: int) -> Any:
    """Return the response of these APIs if the whole request fails."""
    return response.cls(groups=[rejected_entry(response, name, error) for name in dict.fromkeys(request.group_ids)])


def rejected_entry(response: Struct, name: str, error: KafkaError) -> Any:
    """Return their entry of a group with an error."""
    Described = response.struct("groups")
    return Described(error_code=coordinator_error(error), error_message=short_message(error), group_id=name)


def require_group(name: str, group: Any, wanted: str, ctx: RequestContext) -> None:
    """Raise an error if there is no group of this type, or if the client may not describe all of its topics."""
    if group is None or group.type != wanted:
        message = f"Group {name} is not a {wanted} group." if group else f"Group {name} not found."
        raise KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, message)
    if isinstance(group, AssignedGroup):
        require_topics(group.topics, ctx)


def require_topics(names: Iterable[str], ctx: RequestContext) -> None:
    """Raise an error unless the client may describe all these topics of a group."""
    if not all(ctx.allows(Permission.DESCRIBE_TOPIC, name) for name in names):
        message = "The group uses topics that the client may not describe."
        raise KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED, message)


def assignment_of(
    response: Struct, field: str, partitions: Partitions, topic_names: Mapping[str, str] | None = None
) -> Any:
    """Return a `field` of a response with these partitions, without those of unknown topics if it contains names."""
    TopicPartitions = response.struct(f"{field}.topic_partitions")
    entries = [
        TopicPartitions(topic_id=UUID(topic), partitions=numbers)
        for topic, numbers in partitions_to_json(partitions).items()
        if topic_names is None or topic in topic_names
    ]
    if topic_names is not None:
        for entry in entries:
            entry.topic_name = topic_names[entry.topic_id.hex]
    return response.struct(field)(topic_partitions=entries)
