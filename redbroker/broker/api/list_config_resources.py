"""ListConfigResources: Returns the topics, workers and groups that have configs (KIP-1142).

* v0 is ListClientMetricsResources (KIP-714). RedBroker has no subscriptions for client metrics, so the list is empty.
* v1 adds the resource types. No types mean all. For an unknown type, the error is UNSUPPORTED_VERSION.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import refresh_topics
from redbroker.broker.requests.config_resources import ConfigResourceType
from redbroker.security.permissions import Permission

API = api(
    key=74,
    name="ListConfigResources",
    versions="0-1",
    flexible="0+",
    request_permission=Permission.DESCRIBE_CONFIGS_CLUSTER,
    request="""
        resource_types   []i8  1+
    """,
    response="""
        throttle_time_ms i32
        error_code       i16
        config_resources []
            resource_name str
            resource_type i8   1+  =16
    """,
)
Response = API.Response
Resource = API.response.struct("config_resources")

TYPES_SINCE = 1


@API
async def list_config_resources(request: Any, ctx: RequestContext) -> Any:
    """Return the topics, the live workers and the groups that have configs, if their type is requested."""
    requested_types = set(request.resource_types) if ctx.version >= TYPES_SINCE else {ConfigResourceType.CLIENT_METRICS}
    if unknown_types := requested_types - set(ConfigResourceType):
        raise KafkaError(ErrorCode.UNSUPPORTED_VERSION, f"{min(unknown_types)} is not a type of config resource.")
    await refresh_topics(ctx)
    names_by_type = {
        ConfigResourceType.TOPIC: sorted(ctx.engine.topics.all()),
        ConfigResourceType.BROKER: [str(worker.node_id) for worker in ctx.engine.workers.live()],
        ConfigResourceType.GROUP: ctx.engine.topics.configs.groups(),
    }
    resources = []
    for resource_type, names in names_by_type.items():
        if not requested_types or resource_type in requested_types:
            resources += [Resource(resource_name=name, resource_type=resource_type) for name in names]
    return Response(config_resources=resources)
