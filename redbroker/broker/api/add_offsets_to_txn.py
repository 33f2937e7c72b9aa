"""AddOffsetsToTxn: Adds the offsets of a consumer group to a transaction, and begins one if none is open (KIP-98).

Producers with the second protocol (KIP-890) do not use this API: TxnOffsetCommit adds the group.
"""

from typing import Any

from redbroker.base.errors import KafkaError
from redbroker.base.types import check_group_id
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.transaction_errors import translate_transaction_error
from redbroker.engine.rules.producer_epoch import ProducerEpoch
from redbroker.security.permissions import Permission

API = api(
    key=25,
    name="AddOffsetsToTxn",
    versions="0-4",
    flexible="3+",
    request_permission=Permission.WRITE_TRANSACTIONAL_ID,
    resource_field="transactional_id",
    resource_permissions=(Permission.READ_GROUP,),
    request="""
        transactional_id    str
        producer_id         i64
        producer_epoch      i16
        group_id            str
    """,
    response="""
        throttle_time_ms    i32
        error_code          i16
    """,
)


@API
async def add_offsets_to_txn(request: Any, ctx: RequestContext) -> Any:
    """Add the group to the producer's transaction.

    The connection remembers the number of this transaction, because EndTxn before v5 may only end a transaction that
    its connection knows.
    """
    ctx.require(Permission.READ_GROUP, request.group_id)
    check_group_id(request.group_id)
    transactional_id = request.transactional_id
    producer = ProducerEpoch(request.producer_id, request.producer_epoch)
    transaction_number = await ctx.engine.transactions.add(transactional_id, producer, groups=[request.group_id])
    ctx.connection.remember_transaction(transactional_id, transaction_number)
    return API.Response()


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return API.Response(error_code=translate_transaction_error(error, API.name, version))
