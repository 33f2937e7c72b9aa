"""AlterConfigs: Replaces all configs of a topic, a group or the cluster. Newer clients use IncrementalAlterConfigs.

* A config that is not in the request gets its default value. Broker configs that are read-only in Kafka stay, because
  programs do not expect to reset them.
* Each resource has its own error. If one of its configs is invalid, none of them changes. With validate_only, the
  worker only checks the request.
* A resource or a config that occurs twice and a null value are INVALID_REQUEST. An unknown config and an invalid value
  are INVALID_CONFIG.
* Broker configs differ, as in Kafka: an invalid value and a read-only config are INVALID_REQUEST, and unknown configs
  are stored.
* v2 is flexible. v1 has the same fields as v0.
"""

from typing import Any

from redbroker.base.errors import KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.config_changes import (
    ConfigChanges,
    CurrentConfigs,
    alter_resources,
    build_alter_response,
    require_value,
)
from redbroker.broker.requests.config_resources import ALTER_PERMISSIONS
from redbroker.settings.kafka_configs.tables import CLUSTER_RULE_CONFIGS

API = api(
    key=33,
    name="AlterConfigs",
    versions="0-2",
    flexible="2+",
    resource_permissions=ALTER_PERMISSIONS,
    request="""
        resources        []
            resource_type i8
            resource_name str
            configs      []
                name     str
                value    str   0+  ?0+
        validate_only    bool
    """,
    response="""
        throttle_time_ms i32
        responses        []
            error_code   i16
            error_message str  0+  ?0+
            resource_type i8
            resource_name str
    """,
)


@API
async def alter_configs(request: Any, ctx: RequestContext) -> Any:
    """Replace the configs of each resource, and return its error, if any."""
    return await alter_resources(request, API.response, plan_replacement, ctx)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return build_alter_response(request, API.response, [error] * len(request.resources))


def plan_replacement(resource: Any, current: CurrentConfigs) -> ConfigChanges:
    """Return the changes that set the configs in the request, and unset all others.

    Clients may read all configs of a broker and write them back, including the read-only ones. Therefore a read-only
    config is ignored if its value does not change. `CLUSTER_RULE_CONFIGS` can be changed in RedBroker, but are
    read-only in Kafka. Clients do not expect to reset them, so they are never unset.
    """
    requested = {entry.name: require_value(entry.value, entry.name) for entry in resource.configs}
    to_set = {name: value for name, value in requested.items() if not is_unchanged_read_only(name, value, current)}
    to_unset = [name for name in current.overrides if name not in to_set and name not in CLUSTER_RULE_CONFIGS]
    return ConfigChanges(to_set, to_unset)


def is_unchanged_read_only(name: str, value: str, current: CurrentConfigs) -> bool:
    """Return True if the config is read-only in Kafka, and already has this value."""
    definition = current.definitions.get(name)
    if definition is None:
        return False
    is_read_only_in_kafka = not definition.dynamic or name in CLUSTER_RULE_CONFIGS
    return is_read_only_in_kafka and value == current.get_value(name)
