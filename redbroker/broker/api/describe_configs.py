"""DescribeConfigs: Returns the configs of topics, workers and groups, and the source of each value.

* The response contains all configs, including defaults. Some clients read all, change one and write all back.
* `configuration_keys` selects configs. Null or an empty list means all. A resource that occurs twice is described
  once, with the keys of both.
* An unknown topic is UNKNOWN_TOPIC_OR_PARTITION. An unknown worker or resource type is INVALID_REQUEST.
* The broker "" means the defaults of the cluster. It has min.insync.replicas and the configs that clients have set.
* v1 adds the source and synonyms (all sources that set the value, the strongest first), v3 the type and the
  documentation, v4 is flexible.
"""

from typing import Any

from anyio.lowlevel import checkpoint

from redbroker.base.errors import KafkaError
from redbroker.broker.api import api
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import refresh_topics
from redbroker.broker.requests.config_resources import (
    DESCRIBE_PERMISSIONS,
    describe_resource,
    require_config_permission,
)
from redbroker.settings.kafka_configs.types import ConfigDescription, ConfigType

API = api(
    key=32,
    name="DescribeConfigs",
    versions="1-4",
    flexible="4+",
    resource_permissions=DESCRIBE_PERMISSIONS,
    request="""
        resources        []
            resource_type i8
            resource_name str
            configuration_keys []str 0+ ?0+
        include_synonyms bool  1+
        include_documentation bool 3+
    """,
    response="""
        throttle_time_ms i32
        results          []
            error_code   i16
            error_message str  0+  ?0+
            resource_type i8
            resource_name str
            configs      []
                name     str
                value    str   0+  ?0+
                read_only bool
                config_source i8 1+ =-1
                is_sensitive bool
                synonyms []    1+
                    name str   1+
                    value str  1+  ?0+
                    source i8  1+
                config_type i8 3+
                documentation str 3+ ?0+
    """,
)
Response = API.Response
Result = API.response.struct("results")
ConfigEntry = API.response.struct("results.configs")
Synonym = API.response.struct("results.configs.synonyms")
SECRET_TYPES = (ConfigType.PASSWORD, ConfigType.UNKNOWN)
"""Types whose values are not returned. An unknown config may be a password."""


@API
async def describe_configs(request: Any, ctx: RequestContext) -> Any:
    """Return the configs of each distinct resource. A resource that occurs twice gets the keys of both entries."""
    await refresh_topics(ctx)
    keys_by_resource: dict[tuple[int, str], set[str] | None] = {}  # None means all configs
    for resource in request.resources:
        resource_id = resource.resource_type, resource.resource_name
        keys = set(resource.configuration_keys) if resource.configuration_keys else None
        earlier_keys = keys_by_resource.get(resource_id, set())
        if keys is None or earlier_keys is None:
            keys_by_resource[resource_id] = None
        else:
            keys_by_resource[resource_id] = earlier_keys | keys
    response = Response()
    for (resource_type, name), keys in keys_by_resource.items():
        response.results.append(build_resource_result(resource_type, name, keys, request, ctx))
        await checkpoint()  # thousands of topics take seconds, so other requests must run in between
    return response


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(
        results=[
            build_error_result(resource.resource_type, resource.resource_name, error) for resource in request.resources
        ]
    )


def build_resource_result(
    resource_type: int, name: str, keys: set[str] | None, request: Any, ctx: RequestContext
) -> Any:
    """Return the result of one resource: its configs in `keys` (all if that is None), or its error."""
    try:
        require_config_permission(ctx, DESCRIBE_PERMISSIONS, resource_type, name)
        configs = describe_resource(resource_type, name, ctx)
    except KafkaError as error:
        return build_error_result(resource_type, name, error)
    entries = [build_config_entry(config, request) for config in configs if keys is None or config.name in keys]
    return Result(error_message=None, resource_type=resource_type, resource_name=name, configs=entries)


def build_config_entry(config: ConfigDescription, request: Any) -> Any:
    """Return a config as the response contains it. The values of a secret and of its synonyms are null."""
    is_secret = config.type in SECRET_TYPES
    synonyms = []
    if request.include_synonyms:
        for synonym in config.synonyms:
            value = None if is_secret else synonym.value
            synonyms.append(Synonym(synonym.name, value, synonym.source))
    return ConfigEntry(
        name=config.name,
        value=None if is_secret else config.value,
        read_only=config.read_only,
        config_source=config.source,
        is_sensitive=is_secret,
        synonyms=synonyms,
        config_type=config.type,
        documentation=config.documentation if request.include_documentation else None,
    )


def build_error_result(resource_type: int, name: str, error: KafkaError) -> Any:
    return Result(
        error_code=error.code,
        error_message=format_error_message(error),
        resource_type=resource_type,
        resource_name=name,
    )
