"""What DescribeGroups and the Describe APIs of the other group types have in common.

The size of a response is limited to `fetch_bytes_max`. Groups beyond the limit are INVALID_REQUEST. The client can then
ask for fewer groups.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.broker.authorizer import ResourceType
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.groups import find_rejected_groups
from redbroker.broker.requests.pacing import iterate_in_turns
from redbroker.engine.groups.errors import to_coordinator_error_code
from redbroker.engine.rules.assigned_group import AssignedGroup
from redbroker.engine.rules.assignors import Partitions
from redbroker.engine.rules.reconciliation import partitions_to_json
from redbroker.security.permissions import Permission
from redbroker.wire.schema import Struct

CHUNK = 50
"""The number of groups that are loaded at a time. The metadata of a group's members may take megabytes."""
TOO_LARGE = KafkaError(ErrorCode.INVALID_REQUEST, "The response would be too large. Ask for fewer groups at a time.")


async def build_group_entries(
    names: Sequence[str],
    ctx: RequestContext,
    *,
    describe: Callable[[str, Any, RequestContext], Any],
    build_error_entry: Callable[[str, KafkaError], Any],
    estimate_bytes: Callable[[Any], int],
    include_operations: bool,
) -> list[Any]:
    """Load the groups in chunks, and return an entry of the response for each distinct name.

    `describe` gets the loaded group, or None if there is none. It returns the entry, or raises a KafkaError. When the
    entries have used up `fetch_bytes_max`, the groups of later chunks are not loaded, and have an error. With
    `include_operations`, entries without an error contain the operations that the client may do on the group.
    """
    entries: list[Any] = []
    remaining_bytes = ctx.settings.fetch_bytes_max
    distinct_names = list(dict.fromkeys(names))
    async for chunk in iterate_in_turns(split_into_chunks(distinct_names, CHUNK)):
        if remaining_bytes > 0:
            errors = await find_rejected_groups(ctx, Permission.DESCRIBE_GROUP, chunk)
        else:
            errors = dict.fromkeys(chunk, TOO_LARGE)
        accepted_names = [name for name in chunk if name not in errors]
        loaded_groups = await ctx.engine.groups.describe(accepted_names)
        groups_by_name = dict(zip(accepted_names, loaded_groups, strict=True))
        for name in chunk:
            group_or_error = errors.get(name) or groups_by_name[name]
            if isinstance(group_or_error, KafkaError):
                entry = build_error_entry(name, group_or_error)
            else:
                try:
                    entry = describe(name, group_or_error, ctx)
                except KafkaError as error:
                    entry = build_error_entry(name, error)
            if include_operations and not entry.error_code:
                entry.authorized_operations = ctx.get_authorized_operations(ResourceType.GROUP, name)
            remaining_bytes -= estimate_bytes(entry)
            entries.append(entry)
    return entries


async def build_describe_response(
    request: Any,
    response_struct: Struct,
    ctx: RequestContext,
    describe: Callable[[str, Any, RequestContext], Any],
    estimate_bytes: Callable[[Any], int],
) -> Any:
    """Load the groups, and return the response of ConsumerGroupDescribe, ShareGroupDescribe or StreamsGroupDescribe."""
    entries = await build_group_entries(
        request.group_ids,
        ctx,
        describe=describe,
        build_error_entry=partial(build_group_error_entry, response_struct),
        estimate_bytes=estimate_bytes,
        include_operations=request.include_authorized_operations,
    )
    return response_struct.cls(groups=entries)


def build_describe_error_response(response_struct: Struct, request: Any, error: KafkaError, version: int) -> Any:
    """Return the response if a whole request for consumer, share or streams groups fails: each group has the error."""
    entries = [build_group_error_entry(response_struct, name, error) for name in dict.fromkeys(request.group_ids)]
    return response_struct.cls(groups=entries)


def build_group_error_entry(response_struct: Struct, name: str, error: KafkaError) -> Any:
    """Return the entry of a consumer, share or streams group that cannot be described because of this error."""
    GroupEntry = response_struct.struct("groups")
    return GroupEntry(
        error_code=to_coordinator_error_code(error), error_message=format_error_message(error), group_id=name
    )


def require_group(name: str, group: Any, group_type: str, ctx: RequestContext) -> None:
    """Raise an error if there is no group of this type, or if the client may not describe all of its topics."""
    if group is None or group.type != group_type:
        message = f"Group {name} is not a {group_type} group." if group else f"Group {name} not found."
        raise KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, message)
    if isinstance(group, AssignedGroup):
        require_topics(group.topics, ctx)


def require_topics(names: Iterable[str], ctx: RequestContext) -> None:
    """Raise an error unless the client may describe all these topics of a group."""
    if not all(ctx.allows(Permission.DESCRIBE_TOPIC, name) for name in names):
        message = "The group uses topics that the client may not describe."
        raise KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED, message)


def build_assignment(
    response_struct: Struct, field_path: str, partitions: Partitions, topic_names: Mapping[str, str] | None = None
) -> Any:
    """Return the struct at `field_path` of a response, with these partitions grouped by topic.

    `topic_names` has the name of each topic by its id in hex. If it is given, the entries also contain the names, and
    topics that are not in it are omitted.
    """
    Assignment = response_struct.struct(field_path)
    TopicPartitions = response_struct.struct(f"{field_path}.topic_partitions")
    entries = [
        TopicPartitions(topic_id=UUID(topic_hex), partitions=indexes)
        for topic_hex, indexes in partitions_to_json(partitions).items()
        if topic_names is None or topic_hex in topic_names
    ]
    if topic_names is not None:
        for entry in entries:
            entry.topic_name = topic_names[entry.topic_id.hex]
    return Assignment(topic_partitions=entries)
