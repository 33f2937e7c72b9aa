"""IncrementalAlterConfigs: Changes single configs of a topic, a group or the cluster (KIP-339).

* Operations: SET (0), DELETE (1: use the default value), and for lists APPEND (2) and SUBTRACT (3). For other types,
  APPEND and SUBTRACT are INVALID_CONFIG. An item that is already in the list is not added again.
* Each resource has its own error. If one of its configs is invalid, none of them changes. With validate_only, the
  worker only checks the request.
* A resource or a config that occurs twice, an unknown operation, and a null value except for DELETE are
  INVALID_REQUEST. An unknown config and an invalid value are INVALID_CONFIG.
* For brokers, an invalid value is INVALID_REQUEST, and unknown configs are stored.
* v1 is flexible.
"""

import enum
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.config_changes import (
    ConfigChanges,
    CurrentConfigs,
    alter_resources,
    build_alter_response,
    require_value,
)
from redbroker.broker.requests.config_resources import ALTER_PERMISSIONS, build_request_error
from redbroker.settings.kafka_configs.types import ConfigType

API = api(
    key=44,
    name="IncrementalAlterConfigs",
    versions="0-1",
    flexible="1+",
    resource_permissions=ALTER_PERMISSIONS,
    request="""
        resources        []
            resource_type i8
            resource_name str
            configs      []
                name     str
                config_operation i8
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


class ConfigOperation(enum.IntEnum):
    """The change of one config."""

    SET = 0
    DELETE = 1
    APPEND = 2
    SUBTRACT = 3


@API
async def incremental_alter_configs(request: Any, ctx: RequestContext) -> Any:
    """Apply the operations to the configs of each resource, and return its error, if any."""
    return await alter_resources(request, API.response, plan_changes, ctx)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return build_alter_response(request, API.response, [error] * len(request.resources))


def plan_changes(resource: Any, current: CurrentConfigs) -> ConfigChanges:
    """Return the changes that the operations of a resource make to its configs. Raise KafkaError if one is invalid."""
    changes = ConfigChanges(set={}, unset=[])
    for entry in resource.configs:
        if entry.config_operation not in set(ConfigOperation):
            raise build_request_error(f"Unknown operation type {entry.config_operation}.")
        if entry.config_operation == ConfigOperation.DELETE:
            if entry.name in current.overrides:
                changes.unset.append(entry.name)
            continue
        value = require_value(entry.value, entry.name)
        if entry.config_operation != ConfigOperation.SET:
            value = apply_list_operation(entry.name, ConfigOperation(entry.config_operation), value, current)
        changes.set[entry.name] = value
    return changes


def apply_list_operation(name: str, operation: ConfigOperation, value: str, current: CurrentConfigs) -> str:
    """Return the new value of a list config: with the items of `value` appended, or without them.

    Raise INVALID_CONFIG if the config is not a list.
    """
    definition = current.definitions.get(name)
    if definition is None or definition.type is not ConfigType.LIST:
        raise KafkaError(
            ErrorCode.INVALID_CONFIG, f"Can't {operation.name} to key {name[:249]} because its type is not LIST."
        )
    current_items = split_list(current.get_value(name))
    requested_items = split_list(value)
    if operation is ConfigOperation.APPEND:
        return ",".join(dict.fromkeys([*current_items, *requested_items]))
    removed_items = set(requested_items)
    return ",".join(item for item in current_items if item not in removed_items)


def split_list(value: str) -> list[str]:
    """Return the items of a comma-separated list, without spaces around them and without empty ones."""
    return [item.strip() for item in value.split(",") if item.strip()]
