"""InitProducerId: Returns the producer id and epoch of an idempotent or transactional producer (KIP-98).

* Without a transactional id, the response always contains a new id with epoch 0, even if the request contains an id
  (v3+). Kafka does the same. The worker creates ids without asking Redis.
* With a transactional id, earlier producers with this id are fenced, and their open transaction is aborted. Kafka first
  returns CONCURRENT_TRANSACTIONS for it; here the response waits for the markers.
* v3 adds the id and epoch that the producer had before an error (KIP-360). If another producer has the transactional id
  since, the error is PRODUCER_FENCED, and its transaction stays open. Only one of both is INVALID_REQUEST.
* A transactional id that is empty or above 1,000 bytes is INVALID_REQUEST, a timeout above transaction_timeout_ms_max
  INVALID_TRANSACTION_TIMEOUT.
* v2 is flexible, v4 and v5 add error codes.
"""

from __future__ import annotations

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.transaction_errors import transaction_error
from redbroker.machines.transaction import ProducerEpoch
from redbroker.security.permissions import Permission

API = api(
    key=22,
    name="InitProducerId",
    versions="0-5",
    flexible="2+",
    resource_permissions=(Permission.IDEMPOTENT_WRITE_CLUSTER, Permission.WRITE_TRANSACTIONAL_ID),
    request="""
        transactional_id         str  ?0+
        transaction_timeout_ms   i32
        producer_id              i64  3+  =-1
        producer_epoch           i16  3+  =-1
    """,
    response="""
        throttle_time_ms         i32
        error_code               i16
        producer_id              i64  =-1
        producer_epoch           i16
    """,
)
Response = API.Response

NONE = -1


@API
async def init_producer_id(request: Any, ctx: RequestContext) -> Any:
    name = request.transactional_id
    if name is not None:
        ctx.require(Permission.WRITE_TRANSACTIONAL_ID, name)
    elif not ctx.allows_any(Permission.WRITE_TOPIC):  # a client that may write to any topic may be idempotent (KIP-679)
        ctx.require(Permission.IDEMPOTENT_WRITE_CLUSTER)
    if (request.producer_id == NONE) != (request.producer_epoch == NONE):
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The producer id and the epoch must both be set, or neither.")
    if name is None:
        return Response(producer_id=ctx.engine.new_producer_id(), producer_epoch=0)
    known = None if request.producer_id == NONE else ProducerEpoch(request.producer_id, request.producer_epoch)
    producer = await ctx.engine.transactions.init_producer(name, request.transaction_timeout_ms, known)
    return Response(producer_id=producer.id, producer_epoch=producer.epoch)


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    return Response(error_code=transaction_error(error, API.name, version), producer_epoch=NONE)
