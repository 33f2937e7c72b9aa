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

import enum
import re
from collections.abc import Mapping, Sequence

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import get_existing_topic
from redbroker.engine.metadata.rendezvous import Worker
from redbroker.engine.rules.classic_group import INITIAL_DELAY_MS
from redbroker.security.permissions import Permission
from redbroker.settings.config import Settings
from redbroker.settings.kafka_configs.types import ConfigDescription, ConfigSource, SourcedValue
from redbroker.settings.kafka_configs.values import (
    build_static_configs,
    describe_broker,
    describe_group,
    describe_topic,
    resolve_topic_default,
)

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


def format_log_dir(settings: Settings) -> str:
    """Return the name of the only log directory: the storage URL without credentials and options."""
    without_query = settings.storage_url.partition("?")[0]
    # Remove the credentials before the fragment, because a password may contain "#".
    without_credentials = re.sub(r"//.*@", "//", without_query)
    return without_credentials.partition("#")[0]


def build_worker_configs(ctx: RequestContext, worker: Worker | None = None) -> dict[str, str]:
    """Return this worker's static broker configs. The node id, addresses and rack are those of `worker`, if given."""
    directory = format_log_dir(ctx.settings)
    durability = ctx.engine.durability
    configs = build_static_configs(
        ctx.settings,
        log_dir=directory,
        log_dirs=directory,
        process_roles="broker,controller",
        authorizer_class_name="" if ctx.broker.authorizer.rules is None else AUTHORIZER,
        default_replication_factor=str(durability.replication_factor),
        offsets_topic_replication_factor=str(durability.replication_factor),
        min_insync_replicas=str(ctx.settings.min_insync_replicas or durability.copies_if_unset),
        group_initial_rebalance_delay_ms=str(INITIAL_DELAY_MS),  # unless the setting replaces it
    )
    if worker is not None:
        node_id = str(worker.node_id)
        listeners = format_listeners(worker)
        configs |= {"node.id": node_id, "broker.id": node_id, "listeners": listeners, "advertised.listeners": listeners}
        configs.pop("broker.rack", None)
        if worker.rack:
            configs["broker.rack"] = worker.rack
    return configs


def format_listeners(worker: Worker) -> str:
    """Format the addresses of a worker as Kafka's config `listeners`, for example `PLAINTEXT://host:9092`."""
    # A worker without named listeners has only the default one, which is called "kafka".
    addresses = worker.listeners or (("kafka", worker.host, worker.port),)
    urls = []
    for name, host, port in addresses:
        scheme = "PLAINTEXT" if name == "kafka" else name.upper()
        urls.append(f"{scheme}://{host}:{port}")
    return ",".join(urls)


def get_cluster_defaults(ctx: RequestContext, static_values: Mapping[str, str]) -> dict[str, str]:
    """Return the dynamic broker configs. If no client has set min.insync.replicas, add the value that is in effect."""
    min_insync_replicas = resolve_topic_default("min.insync.replicas", {}, static_values)
    return {"min.insync.replicas": min_insync_replicas, **ctx.engine.topics.configs.broker}


def describe_topic_configs(overrides: Mapping[str, str], ctx: RequestContext) -> list[ConfigDescription]:
    """Return all configs of a topic, sorted by name. `overrides` are those that are set on the topic itself."""
    static_values = build_worker_configs(ctx)
    cluster_defaults = get_cluster_defaults(ctx, static_values)
    return sorted(describe_topic(overrides, cluster_defaults, static_values))


def describe_resource(resource_type: int, name: str, ctx: RequestContext) -> list[ConfigDescription]:
    """Return all configs of a resource, sorted by name. Raise KafkaError if there is no such resource."""
    if resource_type == ConfigResourceType.TOPIC:
        topic = get_existing_topic(ctx, name)
        return describe_topic_configs(topic.configs, ctx)
    stored_configs = ctx.engine.topics.configs
    if resource_type == ConfigResourceType.GROUP:
        if not name:
            raise build_request_error("Group name must not be empty")
        group_configs = stored_configs.get_group_configs(name)
        return sorted(describe_group(group_configs, stored_configs.broker, build_worker_configs(ctx)))
    # Only BROKER is left. `find_worker` raises for all other types.
    worker = find_worker(resource_type, name, ctx)
    static_values = build_worker_configs(ctx, worker)
    configs = sorted(describe_broker(get_cluster_defaults(ctx, static_values), static_values))
    if worker is None:
        # The empty name means the defaults of the cluster. As in Kafka, these are only the dynamic configs, and each
        # has only its first synonym, which is the dynamic value itself.
        dynamic_configs = [config for config in configs if config.source is ConfigSource.DYNAMIC_DEFAULT_BROKER]
        return [config._replace(synonyms=config.synonyms[:1]) for config in dynamic_configs]
    return [mark_as_node_config(config) if config.name in stored_configs.broker else config for config in configs]


def mark_as_node_config(config: ConfigDescription) -> ConfigDescription:
    """Return a copy of a config with the source DYNAMIC_BROKER, as if a client had set it for a single node.

    Dynamic configs always apply to all workers. But tools that ask for a node filter by this source.
    """
    node_synonym = SourcedValue(config.name, config.value, ConfigSource.DYNAMIC_BROKER)
    return config._replace(source=node_synonym.source, synonyms=(node_synonym, *config.synonyms))


def find_worker(resource_type: int, name: str, ctx: RequestContext) -> Worker | None:
    """Return the live worker whose node id is `name`, the name of a BROKER resource.

    Return None for the empty name, which means the defaults of the cluster. Raise INVALID_REQUEST if the resource has
    another type, or if there is no such worker.
    """
    if resource_type in (ConfigResourceType.BROKER_LOGGER, ConfigResourceType.CLIENT_METRICS):
        raise build_request_error(
            f"{ConfigResourceType(resource_type).name} resources have no configs here. TOPIC, BROKER and GROUP have."
        )
    if resource_type != ConfigResourceType.BROKER:
        raise build_request_error(f"Unknown resource type {resource_type}.")
    if not name:
        return None
    if not re.fullmatch(r"-?\d{1,10}", name, re.ASCII):
        raise build_request_error(f"Node id must be an integer, but it is: {name[:100]}")
    for worker in ctx.engine.workers.live():
        if worker.node_id == int(name):
            return worker
    raise build_request_error(f"There is no live broker with the id {name}.")


def require_config_permission(
    ctx: RequestContext, permissions: Sequence[Permission], resource_type: int, name: str
) -> None:
    """Raise KafkaError if the client lacks the permission for the configs of this resource.

    `permissions` has three items: the permission for a topic, for a group, and for the cluster.
    """
    topic_permission, group_permission, cluster_permission = permissions
    if resource_type == ConfigResourceType.TOPIC:
        ctx.require(topic_permission, name)
    elif resource_type == ConfigResourceType.GROUP:
        ctx.require(group_permission, name)
    else:
        ctx.require(cluster_permission)


def build_request_error(message: str) -> KafkaError:
    return KafkaError(ErrorCode.INVALID_REQUEST, message)
