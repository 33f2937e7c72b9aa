"""DescribeTransactions: Returns the last transaction of transactional ids (KIP-664).

* An unknown id is TRANSACTIONAL_ID_NOT_FOUND, an empty one INVALID_REQUEST.
* The partitions include those of the committed offsets, as in Kafka: the topic is then `__consumer_offsets`. RedBroker
  does not have this topic, so its partition is always 0.
"""

from functools import partial
from typing import Any
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.pacing import map_concurrently
from redbroker.broker.requests.transaction_errors import translate_transaction_error
from redbroker.engine.rules.transaction import Transaction
from redbroker.security.permissions import Permission

API = api(
    key=65,
    name="DescribeTransactions",
    versions="0",
    flexible="0+",
    resource_permissions=(Permission.DESCRIBE_TRANSACTIONAL_ID, Permission.DESCRIBE_TOPIC),
    request="""
        transactional_ids []str
    """,
    response="""
        throttle_time_ms i32
        transaction_states []
            error_code   i16
            transactional_id str
            transaction_state str
            transaction_timeout_ms i32
            transaction_start_time_ms i64
            producer_id  i64
            producer_epoch i16
            topics       []
                topic    str
                partitions []i32
    """,
)
Response = API.Response
TransactionEntry = API.response.struct("transaction_states")
TopicResult = API.response.struct("transaction_states.topics")

OFFSETS_TOPIC = "__consumer_offsets"


@API
async def describe_transactions(request: Any, ctx: RequestContext) -> Any:
    """Load the last transaction of each distinct transactional id concurrently, and return them."""
    transactional_ids = list(dict.fromkeys(request.transactional_ids))
    entries = await map_concurrently(transactional_ids, partial(describe_transaction, ctx=ctx))
    return Response(transaction_states=entries)


async def describe_transaction(transactional_id: str, ctx: RequestContext) -> Any:
    """Return the entry of one transactional id: its last transaction, or its error."""
    try:
        ctx.require(Permission.DESCRIBE_TRANSACTIONAL_ID, transactional_id)
        transaction = await ctx.engine.transactions.get(transactional_id)
        if transaction is None:
            raise KafkaError(ErrorCode.TRANSACTIONAL_ID_NOT_FOUND)
    except KafkaError as error:
        return TransactionEntry(translate_transaction_error(error, API.name, ctx.version), transactional_id)
    return TransactionEntry(
        error_code=ErrorCode.NONE,
        transactional_id=transactional_id,
        transaction_state=transaction.state,
        transaction_timeout_ms=transaction.timeout_ms,
        transaction_start_time_ms=transaction.started_ms,
        producer_id=transaction.producer.id,
        producer_epoch=transaction.producer.epoch,
        topics=build_topic_results(transaction, ctx),
    )


def build_topic_results(transaction: Transaction, ctx: RequestContext) -> list[Any]:
    """Return the partitions of an open transaction, by topic. Topics that the client may not describe are omitted.

    If the transaction commits offsets of groups, they appear as partition 0 of `__consumer_offsets`.
    """
    partitions_by_topic: dict[str, list[int]] = {}
    for topic_id, partition in sorted(transaction.partitions):
        topic = ctx.engine.topics.by_id(UUID(topic_id))
        if topic is not None and ctx.allows(Permission.DESCRIBE_TOPIC, topic.name, quiet=True):
            partitions_by_topic.setdefault(topic.name, []).append(partition)
    if transaction.groups and ctx.allows(Permission.DESCRIBE_TOPIC, OFFSETS_TOPIC, quiet=True):
        partitions_by_topic[OFFSETS_TOPIC] = [0]
    return [TopicResult(name, partitions) for name, partitions in partitions_by_topic.items()]


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(
        transaction_states=[TransactionEntry(error.code, name) for name in dict.fromkeys(request.transactional_ids)]
    )
