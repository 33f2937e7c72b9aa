"""EndTxn: Commits or aborts the open transaction of a producer (KIP-98).

* The outcome is certain when the response is sent. Unless the transaction has many partitions, all markers are nearly
  always written then, too. Kafka writes them after the response.
* From v5 on, the response contains the producer id and epoch for the next transaction (KIP-890).
* Before v5, a request that arrives late could end a later transaction, because the epoch stays the same (KAFKA-17754).
  Therefore a connection must know the open transaction, from an earlier response. If it does not, the response is
  CONCURRENT_TRANSACTIONS, and the client sends the request again.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.transaction_errors import translate_transaction_error
from redbroker.engine.rules.producer_epoch import ProducerEpoch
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

BUMPS_EPOCH_SINCE = 5
NO_KNOWN_TRANSACTION = 0
AWAITED_MAX = 10
"""With more partitions, the client does not wait for the markers. Its next transaction waits for them."""


@API
async def end_txn(request: Any, ctx: RequestContext) -> Any:
    """Commit or abort the open transaction, and return the producer id and epoch for the next one.

    From v5 on, each transaction has a new producer epoch. Before, the epoch stays the same, so a request that arrives
    late could end a later transaction. Therefore such a request only ends the transaction whose number its connection
    has remembered from an earlier request. If that is not the open one, the error is CONCURRENT_TRANSACTIONS. The
    connection then remembers the current number, so that the retry of the client can succeed.
    """
    transactional_id = request.transactional_id
    producer = ProducerEpoch(request.producer_id, request.producer_epoch)
    transactions = ctx.engine.transactions
    bumps_epoch = ctx.version >= BUMPS_EPOCH_SINCE
    known_number = None  # with a new epoch for each transaction, a late request cannot end a later one
    if not bumps_epoch:
        known_number = ctx.connection.known_transactions.get(transactional_id, NO_KNOWN_TRANSACTION)
    try:
        next_producer = await transactions.end(
            transactional_id,
            producer,
            commit=request.committed,
            bumps=bumps_epoch,
            number=known_number,
            awaited_max=AWAITED_MAX,
        )
    except KafkaError as error:
        if error.code is ErrorCode.CONCURRENT_TRANSACTIONS:
            transaction = await transactions.get(transactional_id)
            if transaction is not None:
                ctx.connection.remember_transaction(transactional_id, transaction.number)
        raise
    return API.Response(producer_id=next_producer.id, producer_epoch=next_producer.epoch)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return API.Response(error_code=translate_transaction_error(error, API.name, version))
