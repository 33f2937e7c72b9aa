"""FindCoordinator: Returns the worker to which clients send the requests of a group.

* Any worker can serve any group, because groups are in Redis. The coordinator only distributes the work: it is computed
  from the live workers, so all workers return the same.
* Key types: 0 group, 1 transactional id (v1+), 2 share partition `group:topic id:partition` (v6+, KIP-932). Others are
  INVALID_REQUEST. If no worker is alive, the error is COORDINATOR_NOT_AVAILABLE.
* v1 adds the key type and error messages, v3 is flexible, v4 adds several keys in one request (KIP-699), v5 only an
  error code.
"""

import re
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.pacing import iterate_in_turns
from redbroker.security.permissions import Permission

API = api(
    key=10,
    name="FindCoordinator",
    versions="0-6",
    flexible="3+",
    resource_permissions=(Permission.DESCRIBE_GROUP, Permission.DESCRIBE_TRANSACTIONAL_ID),
    request="""
        key                 str     0-3
        key_type            i8      1+
        coordinator_keys    []str   4+
    """,
    response="""
        throttle_time_ms    i32     1+
        error_code          i16     0-3
        error_message       str     1-3  ?1-3  =null
        node_id             i32     0-3
        host                str     0-3
        port                i32     0-3
        coordinators        []      4+
            key             str     4+
            node_id         i32     4+
            host            str     4+
            port            i32     4+
            error_code      i16     4+
            error_message   str     4+   ?4+   =null
    """,
)
Response = API.Response
Coordinator = API.response.struct("coordinators")

GROUP = 0
TRANSACTION = 1
SHARE = 2
KEYS_SINCE = 4
SHARE_SINCE = 6
NO_NODE = {"node_id": -1, "host": "", "port": -1}


@API
async def find_coordinator(request: Any, ctx: RequestContext) -> Any:
    """Return the coordinator of the request's key, or from v4 on of each of its keys."""
    if ctx.version >= KEYS_SINCE:
        coordinators = []
        async for key in iterate_in_turns(request.coordinator_keys):
            fields = look_up_coordinator(key, request.key_type, ctx)
            coordinators.append(Coordinator(key=key, **fields))
        return Response(coordinators=coordinators)
    return Response(**look_up_coordinator(request.key, request.key_type, ctx))


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    fields = build_error_fields(error)
    if version >= KEYS_SINCE:
        return Response(coordinators=[Coordinator(key=key, **fields) for key in request.coordinator_keys])
    return Response(**fields)


def look_up_coordinator(key: str, key_type: int, ctx: RequestContext) -> dict[str, Any]:
    """Return the response's fields for one key: the node, or the error."""
    try:
        check_key(key, key_type, ctx)
        worker = ctx.engine.workers.coordinator(key, ctx.session.listener)
    except KafkaError as error:
        return build_error_fields(error)
    return {"node_id": worker.node_id, "host": worker.host, "port": worker.port}


def check_key(key: str, key_type: int, ctx: RequestContext) -> None:
    """Raise KafkaError if the client may not use this key, or if the version does not support its type.

    `then=` makes the error message name the stronger permission that the next request of the client will need.
    """
    highest_type = SHARE if ctx.version >= SHARE_SINCE else TRANSACTION
    if not GROUP <= key_type <= highest_type:
        raise KafkaError(
            ErrorCode.INVALID_REQUEST, f"{key_type} is not a coordinator key type of version {ctx.version}."
        )
    if key_type == GROUP:
        ctx.require(Permission.DESCRIBE_GROUP, key, then=Permission.READ_GROUP)
    elif key_type == TRANSACTION:
        ctx.require(Permission.DESCRIBE_TRANSACTIONAL_ID, key, then=Permission.WRITE_TRANSACTIONAL_ID)
    else:
        ctx.require(Permission.CLUSTER_ACTION_CLUSTER)
        if not is_share_partition(key):
            raise KafkaError(ErrorCode.INVALID_REQUEST, f"{key!r} is not GROUP:TOPIC_ID:PARTITION.")


def is_share_partition(key: str) -> bool:
    """Return True for `group:topic id:partition`. The name of the group may contain colons."""
    group_and_topic, _, partition = key.rpartition(":")
    group, _, topic_id = group_and_topic.rpartition(":")
    return bool(group) and is_topic_id(topic_id) and partition.isdecimal()


def is_topic_id(string: str) -> bool:
    """Return True for 22 characters of URL-safe base64 without padding, which is how Kafka writes topic ids."""
    return re.fullmatch(r"[A-Za-z0-9_-]{22}", string) is not None


def build_error_fields(error: KafkaError) -> dict[str, Any]:
    """Return the response's fields for a key that has an error instead of a coordinator."""
    return {**NO_NODE, "error_code": error.code, "error_message": error.message}
