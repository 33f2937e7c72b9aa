"""Config resources: topics, workers and groups. DescribeConfigs reads their configs, and AlterConfigs changes them.

* TOPIC: the topic's own configs.
* BROKER: all workers have the same dynamic configs, because any worker serves any partition. A client can change them
  with any node id, or with the empty name (Kafka's default for the cluster). The source of such a config is
  DYNAMIC_BROKER in the response for a node and DYNAMIC_DEFAULT_BROKER otherwise, because tools filter by source.
* As in Kafka, the cluster always has a default for min.insync.replicas. If no client has set it, it is the value in
  effect, and it is not stored.
* The static configs of a BROKER are read-only. The node id, addresses and rack are those of the node in the request.
  The others are those of the worker that answers.
* As in Kafka, clients can also set unknown broker configs. They have no effect, and their values are not returned.
* GROUP: the group need not exist. Its members use changed configs from their next heartbeat on.
* BROKER_LOGGER, CLIENT_METRICS and unknown types are INVALID_REQUEST.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import existing_topic, in_turns, refresh_topics, repeated, short_message
from redbroker.engine.metadata.rendezvous import Worker
from redbroker.machines.classic_group import INITIAL_DELAY_MS
from redbroker.security.permissions import Permission
from redbroker.settings.config import Settings
from redbroker.settings.kafka_configs.tables import BROKER_CONFIGS, GROUP_CONFIGS, TOPIC_CONFIGS
from redbroker.settings.kafka_configs.types import Config, ConfigSource, Described, Source
from redbroker.settings.kafka_configs.values import (
    HIDDEN,
    describe_broker,
    describe_group,
    describe_topic,
    static_configs,
    topic_default,
)
from redbroker.wire.schema import Struct

DESCRIBE_PERMISSIONS = (
    Permission.DESCRIBE_CONFIGS_TOPIC,
    Permission.DESCRIBE_CONFIGS_GROUP,
    Permission.DESCRIBE_CONFIGS_CLUSTER,
)
ALTER_PERMISSIONS = (Permission.ALTER_CONFIGS_TOPIC, Permission.ALTER_CONFIGS_GROUP, Permission.ALTER_CONFIGS_CLUSTER)


class ConfigResourceType(enum.IntEnum):
    """Kafka's types of config resources."""

    TOPIC = 2
    BROKER = 4
    BROKER_LOGGER = 8
    CLIENT_METRICS = 16
    GROUP = 32


AUTHORIZER = "org.apache.kafka.metadata.authorizer.StandardAuthorizer"
"""Tools look for Kafka's name to find out whether there are ACLs."""


class Changes(NamedTuple):
    """The changes that a request makes to the own configs of a resource."""

    set: dict[str, str]
    unset: list[str]


class Current(NamedTuple):
    """The configs of a resource before a change: definitions of all configs, its own values, and its default values."""

    table: Mapping[str, Config]
    own: Mapping[str, str]
    default: Callable[[str], str]

    def value(self, name: str) -> str:
        """Return the own value, or else the default."""
        return self.own[name] if name in self.own else self.default(name)


Plan = Callable[[Any, Current], Changes]
"""Returns the changes that a resource in a request makes to the current configs, or raises KafkaError."""


def log_dir(settings: Settings) -> str:
    """Return the name of the only log directory: the storage URL without credentials and options."""
    url = re.sub(r"//.*@", "//", settings.storage_url.partition("?")[0])  # first, because a password may contain "#"
    return url.partition("#")[0]


def static(ctx: RequestContext, worker: Worker | None = None) -> dict[str, str]:
    """Return this worker's static broker configs. If there is a `worker`, its addresses replace this worker's."""
    where = log_dir(ctx.settings)
    durability = ctx.engine.durability
    configs = static_configs(
        ctx.settings,
        log_dir=where,
        log_dirs=where,
        process_roles="broker,controller",
        authorizer_class_name="" if ctx.broker.authorizer.rules is None else AUTHORIZER,
        default_replication_factor=str(durability.replication_factor),
        offsets_topic_replication_factor=str(durability.replication_factor),
        min_insync_replicas=str(ctx.settings.min_insync_replicas or durability.copies_if_unset),
        group_initial_rebalance_delay_ms=str(INITIAL_DELAY_MS),  # unless the setting replaces it
    )
    if worker is not None:
        node_id = str(worker.node_id)
        addresses = worker.listeners or (("kafka", worker.host, worker.port),)
        listeners = ",".join(
            f"{'PLAINTEXT' if name == 'kafka' else name.upper()}://{host}:{port}" for name, host, port in addresses
        )
        configs |= {"node.id": node_id, "broker.id": node_id, "listeners": listeners, "advertised.listeners": listeners}
        configs.pop("broker.rack", None)
        configs |= {"broker.rack": worker.rack} if worker.rack else {}
    return configs


def cluster_defaults(ctx: RequestContext, fixed: Mapping[str, str]) -> dict[str, str]:
    """Return the dynamic broker configs, always with min.insync.replicas. `fixed` has the static ones."""
    return {"min.insync.replicas": topic_default("min.insync.replicas", {}, fixed), **ctx.engine.topics.configs.broker}


def topic_configs(overrides: Mapping[str, str], ctx: RequestContext) -> list[Described]:
    """Return all configs of a topic with these own configs, sorted by name."""
    fixed = static(ctx)
    return sorted(describe_topic(overrides, cluster_defaults(ctx, fixed), fixed))


def describe(resource_type: int, name: str, ctx: RequestContext) -> list[Described]:
    """Return all configs of a resource, sorted by name, or raise KafkaError."""
    if resource_type == ConfigResourceType.TOPIC:
        return topic_configs(existing_topic(ctx, name).configs, ctx)
    if resource_type == ConfigResourceType.GROUP:
        if not name:
            raise invalid("Group name must not be empty")
        configs = ctx.engine.topics.configs
        return sorted(describe_group(configs.of_group(name), configs.broker, static(ctx)))
    worker = find_worker(resource_type, name, ctx)
    fixed = static(ctx, worker)
    described = sorted(describe_broker(cluster_defaults(ctx, fixed), fixed))
    if worker is None:  # as in Kafka, the cluster has only dynamic configs
        own = [each for each in described if each.source is ConfigSource.DYNAMIC_DEFAULT_BROKER]
        return [each._replace(synonyms=each.synonyms[:1]) for each in own]
    return [on_node(each) if each.name in ctx.engine.topics.configs.broker else each for each in described]


def on_node(config: Described) -> Described:
    """Return a config that a client has set as the response for a node contains it."""
    own = Source(config.name, config.value, ConfigSource.DYNAMIC_BROKER)
    return config._replace(source=own.source, synonyms=(own, *config.synonyms))


def find_worker(resource_type: int, name: str, ctx: RequestContext) -> Worker | None:
    """Return the live worker with this node id, or None for the defaults of the cluster. Raise KafkaError otherwise."""
    if resource_type in (ConfigResourceType.BROKER_LOGGER, ConfigResourceType.CLIENT_METRICS):
        raise invalid(
            f"{ConfigResourceType(resource_type).name} resources have no configs here. TOPIC, BROKER and GROUP have."
        )
    if resource_type != ConfigResourceType.BROKER:
        raise invalid(f"Unknown resource type {resource_type}.")
    if not name:
        return None
    if not re.fullmatch(r"-?\d{1,10}", name, re.ASCII):
        raise invalid(f"Node id must be an integer, but it is: {name[:100]}")
    for worker in ctx.engine.workers.live():
        if worker.node_id == int(name):
            return worker
    raise invalid(f"There is no live broker with the id {name}.")


def require_config_right(ctx: RequestContext, permissions: Sequence[Permission], resource_type: int, name: str) -> None:
    """Raise KafkaError if the client does not have the one of `permissions` that applies to this resource."""
    topic_right, group_right, cluster_right = permissions
    if resource_type == ConfigResourceType.TOPIC:
        ctx.require(topic_right, name)
    elif resource_type == ConfigResourceType.GROUP:
        ctx.require(group_right, name)
    else:
        ctx.require(cluster_right)


async def alter(request: Any, response: Struct, plan: Plan, ctx: RequestContext) -> Any:
    """Change one resource after the other. Return the response of AlterConfigs or IncrementalAlterConfigs."""
    await refresh_topics(ctx)
    duplicates = repeated((each.resource_type, each.resource_name) for each in request.resources)
    errors: list[KafkaError | None] = []
    async for each in in_turns(request.resources):
        try:
            require_config_right(ctx, ALTER_PERMISSIONS, each.resource_type, each.resource_name)
            if (each.resource_type, each.resource_name) in duplicates:
                raise invalid("Each resource must appear at most once.")
            if repeated(entry.name for entry in each.configs):
                raise invalid("Error due to duplicate config keys")
            current, configure = alterable(each.resource_type, each.resource_name, ctx)
            changes = plan(each, current)
            if request.validate_only:
                await configure(changes.set, changes.unset, validate_only=True)
            else:
                values = [f"{name}={value if name in current.table else HIDDEN}" for name, value in changes.set.items()]
                kind = ConfigResourceType(each.resource_type).name
                name = each.resource_name
                named = ({} if kind == "BROKER" else {kind.lower(): name}) | {"resource": f"{kind.title()}:{name}"}
                async with ctx.changing("change configs", **named, set=" ".join(values), unset=" ".join(changes.unset)):
                    await configure(changes.set, changes.unset)
            errors.append(None)
        except KafkaError as error:
            errors.append(error)
    return altered(request, response, errors)


def altered(request: Any, response: Struct, errors: Sequence[KafkaError | None]) -> Any:
    """Return the response with the error of each resource, or None."""
    Result = response.struct("responses")
    results = []
    for each, error in zip(request.resources, errors, strict=True):
        code, message = (error.code, short_message(error)) if error else (ErrorCode.NONE, None)
        results.append(Result(code, message, each.resource_type, each.resource_name))
    return response.cls(responses=results)


def alterable(resource_type: int, name: str, ctx: RequestContext) -> tuple[Current, Callable[..., Awaitable[object]]]:
    """Return the current configs of a resource and the function that changes them, or raise KafkaError."""
    topics = ctx.engine.topics
    if resource_type == ConfigResourceType.TOPIC:
        topic = existing_topic(ctx, name)
        dynamic = topics.configs.broker
        fixed = static(ctx)
        current = Current(TOPIC_CONFIGS, topic.configs, lambda config: topic_default(config, dynamic, fixed))
        return current, partial(topics.configure, topic.name)
    if resource_type == ConfigResourceType.GROUP:
        if not name:
            raise invalid("Default group resources are not allowed.")
        described = {each.name: each.value or "" for each in describe(resource_type, name, ctx)}
        current = Current(GROUP_CONFIGS, topics.configs.of_group(name), lambda config: described[config])
        return current, partial(topics.configs.change_group, name)
    fixed = static(ctx, find_worker(resource_type, name, ctx))
    current = Current(
        BROKER_CONFIGS, topics.configs.broker, lambda config: fixed.get(config, BROKER_CONFIGS[config].default or "")
    )
    return current, topics.configs.change_broker


def required_value(value: str | None, name: str) -> str:
    """Return the value of a config, or raise INVALID_REQUEST if it is null."""
    if value is None:
        raise invalid(f"Null value not supported for : {name[:249]}")
    return value


def invalid(message: str) -> KafkaError:
    return KafkaError(ErrorCode.INVALID_REQUEST, message)
