"""What AlterConfigs and IncrementalAlterConfigs share: they check, store and log changes of configs.

`config_resources.py` describes the resources that have configs.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import find_duplicates, get_existing_topic, refresh_topics
from redbroker.broker.requests.config_resources import (
    ALTER_PERMISSIONS,
    ConfigResourceType,
    build_request_error,
    build_worker_configs,
    describe_resource,
    find_worker,
    require_config_permission,
)
from redbroker.broker.requests.pacing import iterate_in_turns
from redbroker.engine.metadata.configs import DLQ, DLQ_TRUSTED, KEEP, list_queue_topics
from redbroker.security.permissions import Permission
from redbroker.settings.kafka_configs.tables import BROKER_CONFIGS, GROUP_CONFIGS, TOPIC_CONFIGS
from redbroker.settings.kafka_configs.types import Config
from redbroker.settings.kafka_configs.values import (
    HIDDEN,
    resolve_topic_default,
)
from redbroker.wire.schema import Struct


class ConfigChanges(NamedTuple):
    """The configs that a request sets on a resource, and those that it resets to their defaults."""

    set: dict[str, str]
    unset: list[str]


class CurrentConfigs(NamedTuple):
    """The configs of a resource before a change."""

    definitions: Mapping[str, Config]
    """All configs that this type of resource has."""
    overrides: Mapping[str, str]
    """The values that are set on the resource itself."""
    get_default: Callable[[str], str]

    def get_value(self, name: str) -> str:
        """Return the value that is set on the resource, or else the default."""
        return self.overrides[name] if name in self.overrides else self.get_default(name)


PlanChanges = Callable[[Any, CurrentConfigs], ConfigChanges]
"""Returns the changes that a resource in a request makes to the current configs, or raises KafkaError."""


async def alter_resources(request: Any, response_struct: Struct, plan_changes: PlanChanges, ctx: RequestContext) -> Any:
    """Change one resource after the other. Return the response of AlterConfigs or IncrementalAlterConfigs.

    An error affects only its resource. With `validate_only` in the request, nothing is changed.
    """
    await refresh_topics(ctx)
    duplicates = find_duplicates((resource.resource_type, resource.resource_name) for resource in request.resources)
    errors: list[KafkaError | None] = []
    async for resource in iterate_in_turns(request.resources):
        try:
            require_config_permission(ctx, ALTER_PERMISSIONS, resource.resource_type, resource.resource_name)
            if (resource.resource_type, resource.resource_name) in duplicates:
                raise build_request_error("Each resource must appear at most once.")
            if find_duplicates(entry.name for entry in resource.configs):
                raise build_request_error("Error due to duplicate config keys")
            current, store_changes = prepare_resource(resource.resource_type, resource.resource_name, ctx)
            changes = plan_changes(resource, current)
            if resource.resource_type == ConfigResourceType.GROUP:
                await require_keep_permission(resource.resource_name, changes, current, ctx)
                changes = add_dlq_trust(changes, current, ctx)
            if request.validate_only:
                await store_changes(changes.set, changes.unset, validate_only=True)
            else:
                async with ctx.audit_block("change configs", **build_audit_fields(resource, changes, current)):
                    await store_changes(changes.set, changes.unset)
            errors.append(None)
        except KafkaError as error:
            errors.append(error)
    return build_alter_response(request, response_struct, errors)


async def require_keep_permission(
    queue: str, changes: ConfigChanges, current: CurrentConfigs, ctx: RequestContext
) -> None:
    """Raise TOPIC_AUTHORIZATION_FAILED if the client changes a queue's `keep`, but may not configure its topics.

    `keep` is a config of the job queue's group, where all versions look for it. But it deletes records of the topics,
    so it needs the same permission as their `retention.ms`: Create for a new topic, and otherwise AlterConfigs.
    """
    stored_keep = current.overrides.get(KEEP)
    remaining_keep = None if KEEP in changes.unset else stored_keep
    new_keep = changes.set.get(KEEP, remaining_keep)
    if new_keep == stored_keep:
        return
    for topic_name in list_queue_topics(ctx.engine.topics.all(), queue):
        if stored_keep is None and await is_creating(topic_name, ctx):
            continue
        ctx.require(Permission.ALTER_CONFIGS_TOPIC, topic_name)


def add_dlq_trust(changes: ConfigChanges, current: CurrentConfigs, ctx: RequestContext) -> ConfigChanges:
    """Return the changes of a job queue's group, with `DLQ_TRUSTED` set to what the client's permissions justify.

    That config is "false" if the dead-letter topic in `DLQ` was named by a client that may neither write to it nor
    create it. Otherwise a member with more permissions would copy this client's jobs there. The name is stored in each
    case, because a service that only sends jobs names the topic, too. A trusted name stays trusted. If the name is
    trusted or removed, the old flag goes, unless the client sets it itself.
    """
    before = current.overrides
    after = {name: value for name, value in before.items() if name not in changes.unset} | changes.set
    if DLQ not in changes.set and after.get(DLQ_TRUSTED) == before.get(DLQ_TRUSTED):
        return changes
    topic_name = after.get(DLQ)
    was_trusted = topic_name == before.get(DLQ) and before.get(DLQ_TRUSTED) != "false"
    if topic_name and not was_trusted and not may_fill(topic_name, ctx):
        return changes._replace(set=changes.set | {DLQ_TRUSTED: "false"})
    if DLQ_TRUSTED in before and DLQ_TRUSTED not in changes.set:
        return changes._replace(unset=[*changes.unset, DLQ_TRUSTED])
    return changes


def may_fill(topic_name: str, ctx: RequestContext) -> bool:
    """Return whether the client may create a topic with this name, or write to it."""
    return may_create(topic_name, ctx) or ctx.allows(Permission.WRITE_TOPIC, topic_name, quiet=True)


def may_create(topic_name: str, ctx: RequestContext) -> bool:
    """Return whether the client may create a topic with this name."""
    may_create_any = ctx.allows(Permission.CREATE_CLUSTER, quiet=True)
    return may_create_any or ctx.allows(Permission.CREATE_TOPIC, topic_name, quiet=True)


async def is_creating(topic_name: str, ctx: RequestContext) -> bool:
    """Return whether the client counts as the creator of a topic: it may create it, and it has never had a record."""
    if not may_create(topic_name, ctx):
        return False
    await ctx.engine.topics.reload()  # another worker may have just created it
    topic = ctx.engine.topics.get(topic_name)
    if topic is None:
        return False
    all_bounds = await ctx.engine.log.bounds([(topic, partition) for partition in range(topic.partitions)])
    for bounds in all_bounds:
        if isinstance(bounds, KafkaError):
            raise bounds
        if bounds.log_end_offset > 0:
            return False
    return True


def build_audit_fields(resource: Any, changes: ConfigChanges, current: CurrentConfigs) -> dict[str, str]:
    """Return what the audit log says about a change. Values of unknown configs are hidden: they may be passwords."""
    assignments = []
    for name, value in changes.set.items():
        logged_value = value if name in current.definitions else HIDDEN
        assignments.append(f"{name}={logged_value}")
    type_name = ConfigResourceType(resource.resource_type).name
    fields = {}
    if type_name != "BROKER":  # add a field `topic` or `group` with the name
        fields[type_name.lower()] = resource.resource_name
    fields["resource"] = f"{type_name.title()}:{resource.resource_name}"
    fields["set"] = " ".join(assignments)
    fields["unset"] = " ".join(changes.unset)
    return fields


def build_alter_response(request: Any, response_struct: Struct, errors: Sequence[KafkaError | None]) -> Any:
    """Return the response to a change of configs. `errors` has an error or None for each resource of the request."""
    Result = response_struct.struct("responses")
    results = []
    for resource, error in zip(request.resources, errors, strict=True):
        code = error.code if error else ErrorCode.NONE
        message = format_error_message(error) if error else None
        results.append(Result(code, message, resource.resource_type, resource.resource_name))
    return response_struct.cls(responses=results)


def prepare_resource(
    resource_type: int, name: str, ctx: RequestContext
) -> tuple[CurrentConfigs, Callable[..., Awaitable[object]]]:
    """Return the current configs of a resource, and the function that stores changes of them.

    That function is called as `await store(to_set, to_unset, validate_only=False)`. Raise KafkaError if there is no
    such resource.
    """
    topics = ctx.engine.topics
    if resource_type == ConfigResourceType.TOPIC:
        topic = get_existing_topic(ctx, name)
        broker_configs = topics.configs.broker
        static_values = build_worker_configs(ctx)

        def get_topic_default(config_name: str) -> str:
            return resolve_topic_default(config_name, broker_configs, static_values)

        return CurrentConfigs(TOPIC_CONFIGS, topic.configs, get_topic_default), partial(topics.configure, topic.name)

    if resource_type == ConfigResourceType.GROUP:
        if not name:
            raise build_request_error("Default group resources are not allowed.")
        values = {config.name: config.value or "" for config in describe_resource(resource_type, name, ctx)}
        group_configs = topics.configs.get_group_configs(name)
        current = CurrentConfigs(GROUP_CONFIGS, group_configs, lambda config_name: values[config_name])
        return current, partial(topics.configs.change_group, name)

    # Only BROKER is left. `find_worker` raises for all other types.
    worker = find_worker(resource_type, name, ctx)
    static_values = build_worker_configs(ctx, worker)

    def get_broker_default(config_name: str) -> str:
        return static_values.get(config_name, BROKER_CONFIGS[config_name].default or "")

    return CurrentConfigs(BROKER_CONFIGS, topics.configs.broker, get_broker_default), topics.configs.change_broker


def require_value(value: str | None, name: str) -> str:
    """Return the value of a config, or raise INVALID_REQUEST if it is null."""
    if value is None:
        raise build_request_error(f"Null value not supported for : {name[:249]}")
    return value
