"""EraseKey: Erases the records of a key from a topic, with their copies. Kafka does not have this API.

* It needs Delete on the topic, also with `dry_run`. That includes the copies in the retry and dead-letter topics of
  other teams. The result omits the names of the groups and topics that the client may not describe.
* An erasure can take minutes. `json` is null until it has ended: then repeat the request, with the same `request_id`.
  Another worker begins the erasure again, which does no harm.
"""

from typing import Any

import orjson

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.state.erasures import RunningErasures
from redbroker.security.permissions import Permission

API = api(
    key=21_079,
    name="EraseKey",
    versions="0",
    flexible="0+",
    resource_permissions=(Permission.DELETE_TOPIC,),
    request="""
        topic             str
        request_id        str
        dry_run           bool
        keys              []
            key           bytes
    """,
    response="""
        throttle_time_ms  i32
        error_code        i16
        error_message     str    0+  ?0+ =null
        json              bytes  0+  ?0+ =null
    """,
)

KEYS_MAX = 2
"""The forms of one key."""


@API
async def erase_key(request: Any, ctx: RequestContext) -> Any:
    """Begin the erasure unless it runs, and return its result if it ends within a short time."""
    ctx.require(Permission.DELETE_TOPIC, request.topic)
    keys = tuple(bytes(struct.key) for struct in request.keys)
    if not (0 < len(keys) <= KEYS_MAX and all(keys)):
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"A request has 1 to {KEYS_MAX} forms of a key. None may be empty.")
    topic = await ctx.engine.topics.find(request.topic)
    if topic is None:
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"there is no topic {request.topic}")
    erasure = await ctx.engine.part(RunningErasures).follow(
        user=ctx.session.principal,
        request=(request.request_id, topic.id, keys, request.dry_run),
        erase=lambda: ctx.cluster.erase_key(topic, keys, dry_run=request.dry_run),
    )
    return API.Response(json=None if erasure is None else orjson.dumps(erasure))
