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

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.transaction_errors import translate_transaction_error
from redbroker.engine.rules.producer_epoch import ProducerEpoch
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

NOT_SET = -1


@API
async def init_producer_id(request: Any, ctx: RequestContext) -> Any:
    """Return a producer id and epoch. With a transactional id, this fences earlier producers with the same id."""
    transactional_id = request.transactional_id
    if transactional_id is not None:
        ctx.require(Permission.WRITE_TRANSACTIONAL_ID, transactional_id)
    elif not ctx.allows_any(Permission.WRITE_TOPIC):  # a client that may write to any topic may be idempotent (KIP-679)
        ctx.require(Permission.IDEMPOTENT_WRITE_CLUSTER)
    has_producer_id = request.producer_id != NOT_SET
    has_epoch = request.producer_epoch != NOT_SET
    if has_producer_id != has_epoch:
        raise KafkaError(ErrorCode.INVALID_REQUEST, "The producer id and the epoch must both be set, or neither.")
    if transactional_id is None:
        return Response(producer_id=ctx.engine.new_producer_id(), producer_epoch=0)
    previous_producer = ProducerEpoch(request.producer_id, request.producer_epoch) if has_producer_id else None
    producer = await ctx.engine.transactions.init_producer(
        transactional_id, request.transaction_timeout_ms, previous_producer
    )
    return Response(producer_id=producer.id, producer_epoch=producer.epoch)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(error_code=translate_transaction_error(error, API.name, version), producer_epoch=NOT_SET)
