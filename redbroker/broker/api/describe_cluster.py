"""DescribeCluster: Returns the cluster id and the live workers.

* `controller_id` only decides where clients send admin requests. Every worker serves them.
* v1 adds the endpoint type. Workers are brokers (1). For controllers (2), the error is MISMATCHED_ENDPOINT_TYPE, and
  for other numbers UNSUPPORTED_ENDPOINT_TYPE.
* v2 adds fenced brokers. The list contains no dead workers, so none is fenced.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.authorizer import ResourceType
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import RequestContext

API = api(
    key=60,
    name="DescribeCluster",
    versions="0-2",
    flexible="0+",
    request="""
        include_cluster_authorized_operations bool
        endpoint_type    i8    1+  =1
        include_fenced_brokers bool 2+
    """,
    response="""
        throttle_time_ms i32
        error_code       i16
        error_message    str   0+  ?0+ =null
        endpoint_type    i8    1+  =1
        cluster_id       str
        controller_id    i32   0+  =-1
        brokers          []
            broker_id    i32
            host         str
            port         i32
            rack         str   0+  ?0+ =null
            is_fenced    bool  2+
        cluster_authorized_operations i32 0+ =-2147483648
    """,
)
Response = API.Response
Node = API.response.struct("brokers")
BROKERS = 1
CONTROLLERS = 2


@API
async def describe_cluster(request: Any, ctx: RequestContext) -> Any:
    """Return the cluster id, and the live workers with their addresses for the client's listener."""
    if request.endpoint_type == CONTROLLERS:
        raise KafkaError(
            ErrorCode.MISMATCHED_ENDPOINT_TYPE,
            "The request was sent to an endpoint of type BROKER, but it is for an endpoint of type CONTROLLER.",
        )
    if request.endpoint_type != BROKERS:
        raise KafkaError(ErrorCode.UNSUPPORTED_ENDPOINT_TYPE, f"Unsupported endpoint type {request.endpoint_type}.")
    workers = ctx.engine.workers
    listener = ctx.session.listener
    response = Response(
        cluster_id=ctx.engine.cluster_id,
        controller_id=workers.controller(listener).node_id,
        brokers=[
            Node(broker_id=worker.node_id, host=worker.host, port=worker.port, rack=worker.rack)
            for worker in workers.live(listener)
        ],
    )
    if request.include_cluster_authorized_operations:
        response.cluster_authorized_operations = ctx.get_authorized_operations(ResourceType.CLUSTER)
    return response


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(
        error_code=error.code, error_message=format_error_message(error), endpoint_type=request.endpoint_type
    )
