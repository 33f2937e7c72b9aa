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

from __future__ import annotations

from typing import Any

from redbroker.base.errors import KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.config_resources import (
    ALTER_PERMISSIONS,
    Changes,
    Current,
    alter,
    altered,
    required_value,
)
from redbroker.settings.kafka_configs.tables import OWN_DYNAMIC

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
    return await alter(request, API.response, replace_all, ctx)


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    return altered(request, API.response, [error] * len(request.resources))


def replace_all(resource: Any, current: Current) -> Changes:
    """Set the configs in the request, and unset all others.

    Clients may write back what they read. Therefore a broker's read-only configs are ignored if they do not change.
    """
    wanted = {entry.name: required_value(entry.value, entry.name) for entry in resource.configs}
    changed = {name: value for name, value in wanted.items() if not is_unchanged_constant(name, value, current)}
    return Changes(changed, [name for name in current.own if name not in changed and name not in OWN_DYNAMIC])


def is_unchanged_constant(name: str, value: str, current: Current) -> bool:
    config = current.table.get(name)
    return config is not None and (not config.dynamic or name in OWN_DYNAMIC) and value == current.value(name)
