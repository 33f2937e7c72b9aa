"""DescribeConfigs: Returns the configs of topics, workers and groups, and the source of each value.

* The response contains all configs, including defaults. Some clients read all, change one and write all back.
* `configuration_keys` selects configs. Null or an empty list means all. A resource that occurs twice is described
  once, with the keys of both.
* An unknown topic is UNKNOWN_TOPIC_OR_PARTITION. An unknown worker or resource type is INVALID_REQUEST.
* The broker "" means the defaults of the cluster. It has min.insync.replicas and the configs that clients have set.
* v1 adds the source and synonyms (all places that set the value, the strongest first), v3 the type and the
  documentation, v4 is flexible.
"""

from __future__ import annotations

from typing import Any

from anyio.lowlevel import checkpoint

from redbroker.base.errors import KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import refresh_topics, short_message
from redbroker.broker.requests.config_resources import DESCRIBE_PERMISSIONS, describe, require_config_right
from redbroker.settings.kafka_configs.types import ConfigType, Described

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
ResultConfig = API.response.struct("results.configs")
Synonym = API.response.struct("results.configs.synonyms")
SECRET = (ConfigType.PASSWORD, ConfigType.UNKNOWN)
"""Types whose values are not returned. An unknown config may be a password."""


@API
async def describe_configs(request: Any, ctx: RequestContext) -> Any:
    await refresh_topics(ctx)
    wanted: dict[tuple[int, str], set[str] | None] = {}
    for resource in request.resources:
        resource_id = resource.resource_type, resource.resource_name
        keys = set(resource.configuration_keys) if resource.configuration_keys else None
        earlier = wanted.get(resource_id, set())
        wanted[resource_id] = None if keys is None or earlier is None else earlier | keys
    response = Response()
    for (resource_type, name), keys in wanted.items():
        response.results.append(result(resource_type, name, keys, request, ctx))
        await checkpoint()  # thousands of topics take seconds, so other requests must run in between
    return response


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    return Response(results=[rejected(each.resource_type, each.resource_name, error) for each in request.resources])


def result(resource_type: int, name: str, keys: set[str] | None, request: Any, ctx: RequestContext) -> Any:
    """Return one resource with the configs in `keys`. None means all."""
    try:
        require_config_right(ctx, DESCRIBE_PERMISSIONS, resource_type, name)
        described = describe(resource_type, name, ctx)
    except KafkaError as error:
        return rejected(resource_type, name, error)
    configs = [result_config(each, request) for each in described if keys is None or each.name in keys]
    return Result(error_message=None, resource_type=resource_type, resource_name=name, configs=configs)


def result_config(config: Described, request: Any) -> Any:
    secret = config.type in SECRET
    return ResultConfig(
        name=config.name,
        value=None if secret else config.value,
        read_only=config.read_only,
        config_source=config.source,
        is_sensitive=secret,
        synonyms=[Synonym(each.name, None if secret else each.value, each.source) for each in config.synonyms]
        if request.include_synonyms
        else [],
        config_type=config.type,
        documentation=config.documentation if request.include_documentation else None,
    )


def rejected(resource_type: int, name: str, error: KafkaError) -> Any:
    return Result(
        error_code=error.code, error_message=short_message(error), resource_type=resource_type, resource_name=name
    )
