"""EndTxn: Commits or aborts the open transaction of a producer (KIP-98).

* The outcome is certain when the response is sent. Unless the transaction has many partitions, all markers are nearly
  always written then, too. Kafka writes them after the response.
* From v5 on, the response contains the producer id and epoch for the next transaction (KIP-890).
* Before v5, a request that arrives late could end a later transaction, because the epoch stays the same (KAFKA-17754).
  Therefore a connection must know the open transaction, from an earlier response. If it does not, the response is
  CONCURRENT_TRANSACTIONS, and the client sends the request again.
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
    key=26,
    name="EndTxn",
    versions="0-5",
    flexible="3+",
    request_permission=Permission.WRITE_TRANSACTIONAL_ID,
    resource_field="transactional_id",
    request="""
        transactional_id    str
        producer_id         i64
        producer_epoch      i16
        committed           bool
    """,
    response="""
        throttle_time_ms    i32
        error_code          i16
        producer_id         i64  5+  =-1
        producer_epoch      i16  5+  =-1
    """,
)

BUMPS_SINCE = 5
UNKNOWN = 0
AWAITED_MAX = 10
"""With more partitions, the client does not wait for the markers. Its next transaction waits for them."""


@API
async def end_txn(request: Any, ctx: RequestContext) -> Any:
    name = request.transactional_id
    producer = ProducerEpoch(request.producer_id, request.producer_epoch)
    transactions = ctx.engine.transactions
    bumps = ctx.version >= BUMPS_SINCE
    number = None if bumps else ctx.connection.known_transactions.get(name, UNKNOWN)
    try:
        changed = await transactions.end(
            name, producer, commit=request.committed, bumps=bumps, number=number, awaited_max=AWAITED_MAX
        )
    except KafkaError as error:
        if error.code is ErrorCode.CONCURRENT_TRANSACTIONS and (known := await transactions.get(name)) is not None:
            ctx.connection.know_transaction(name, known.number)
        raise
    return API.Response(producer_id=changed.id, producer_epoch=changed.epoch)


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    return API.Response(error_code=transaction_error(error, API.name, version))
