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

from __future__ import annotations

import enum
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.config_resources import (
    ALTER_PERMISSIONS,
    Changes,
    Current,
    alter,
    altered,
    invalid,
    required_value,
)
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
    return await alter(request, API.response, changes_of, ctx)


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    return altered(request, API.response, [error] * len(request.resources))


def changes_of(resource: Any, current: Current) -> Changes:
    """Return the changes that the operations of one resource make to its current configs."""
    changes = Changes({}, [])
    for entry in resource.configs:
        if entry.config_operation not in set(ConfigOperation):
            raise invalid(f"Unknown operation type {entry.config_operation}.")
        if entry.config_operation == ConfigOperation.DELETE:
            if entry.name in current.own:
                changes.unset.append(entry.name)
            continue
        value = required_value(entry.value, entry.name)
        if entry.config_operation != ConfigOperation.SET:
            value = changed_list(entry.name, ConfigOperation(entry.config_operation), value, current)
        changes.set[entry.name] = value
    return changes


def changed_list(name: str, operation: ConfigOperation, value: str, current: Current) -> str:
    """Return the current list after its items in `value` were added or removed."""
    config = current.table.get(name)
    if config is None or config.type is not ConfigType.LIST:
        raise KafkaError(
            ErrorCode.INVALID_CONFIG, f"Can't {operation.name} to key {name[:249]} because its type is not LIST."
        )
    items, changed = (
        [each.strip() for each in text.split(",") if each.strip()] for text in (current.value(name), value)
    )
    if operation is ConfigOperation.APPEND:
        return ",".join(dict.fromkeys([*items, *changed]))
    return ",".join(item for item in items if item not in set(changed))
