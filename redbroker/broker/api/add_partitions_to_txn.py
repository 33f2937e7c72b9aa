"""AddPartitionsToTxn: Adds partitions to a transaction, and begins one if none is open (KIP-98).

* v0-3 come from producers. All partitions are added, or none: if one is unknown or forbidden, it has its error, and the
  others have OPERATION_NOT_ATTEMPTED.
* v4-5 come from brokers, and contain several transactions. With `verify_only`, nothing is added, and a partition that
  is not in the transaction has the error TRANSACTION_ABORTABLE.
* Producers with the second protocol (KIP-890) do not use this API: Produce adds their partitions.
"""

from collections.abc import Sequence
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import check_partition, find_topics
from redbroker.broker.requests.transaction_errors import translate_transaction_error
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.producer_epoch import ProducerEpoch
from redbroker.engine.rules.transaction import ONGOING
from redbroker.security.permissions import Permission

API = api(
    key=24,
    name="AddPartitionsToTxn",
    versions="0-5",
    flexible="3+",
    resource_permissions=(Permission.WRITE_TRANSACTIONAL_ID, Permission.WRITE_TOPIC, Permission.CLUSTER_ACTION_CLUSTER),
    request="""
        transactions                    []   4+
            transactional_id            str  4+
            producer_id                 i64  4+
            producer_epoch              i16  4+
            verify_only                 bool 4+
            topics                      []   4+
                name                    str  4+
                partitions              []i32 4+
        v3_and_below_transactional_id   str  0-3
        v3_and_below_producer_id        i64  0-3
        v3_and_below_producer_epoch     i16  0-3
        v3_and_below_topics             []   0-3
            name                        str  0-3
            partitions                  []i32 0-3
    """,
    response="""
        throttle_time_ms                i32
        error_code                      i16  4+
        results_by_transaction          []   4+
            transactional_id            str  4+
            topic_results               []   4+
                name                    str  4+
                results_by_partition    []   4+
                    partition_index     i32  4+
                    partition_error_code i16 4+
        results_by_topic_v3_and_below   []   0-3
            name                        str  0-3
            results_by_partition        []   0-3
                partition_index         i32  0-3
                partition_error_code    i16  0-3
    """,
)
Response = API.Response
TransactionResult = API.response.struct("results_by_transaction")
TopicResult = API.response.struct("results_by_transaction.topic_results")
PartitionResult = API.response.struct("results_by_transaction.topic_results.results_by_partition")

BATCHED_SINCE = 4


@API
async def add_partitions_to_txn(request: Any, ctx: RequestContext) -> Any:
    """Add partitions to the transaction of a producer, or from v4 on to several transactions, one after the other."""
    if ctx.version >= BATCHED_SINCE:
        ctx.require(Permission.CLUSTER_ACTION_CLUSTER)
        transaction_results = []
        for transaction in request.transactions:
            producer = ProducerEpoch(transaction.producer_id, transaction.producer_epoch)
            topic_results = await add_to_transaction(
                transaction.transactional_id, producer, transaction.topics, ctx, verify_only=transaction.verify_only
            )
            transaction_results.append(TransactionResult(transaction.transactional_id, topic_results))
        return Response(results_by_transaction=transaction_results)
    transactional_id = request.v3_and_below_transactional_id
    ctx.require(Permission.WRITE_TRANSACTIONAL_ID, transactional_id)
    producer = ProducerEpoch(request.v3_and_below_producer_id, request.v3_and_below_producer_epoch)
    topic_results = await add_to_transaction(transactional_id, producer, request.v3_and_below_topics, ctx)
    return Response(results_by_topic_v3_and_below=topic_results)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    if version >= BATCHED_SINCE:
        return Response(error_code=error.code)
    code = translate_transaction_error(error, API.name, version)
    return Response(results_by_topic_v3_and_below=build_topic_results(request.v3_and_below_topics, code))


def build_topic_results(requested_topics: Sequence[Any], code: ErrorCode) -> list[Any]:
    """Return a result for each topic, in which every partition has this error code."""
    topic_results = []
    for topic in requested_topics:
        results = [PartitionResult(index, code) for index in topic.partitions]
        topic_results.append(TopicResult(topic.name, results))
    return topic_results


async def add_to_transaction(
    transactional_id: str,
    producer: ProducerEpoch,
    requested_topics: Sequence[Any],
    ctx: RequestContext,
    *,
    verify_only: bool = False,
) -> list[Any]:
    """Add partitions to one transaction, and return the result of each topic.

    If one partition is unknown or forbidden, none is added. With `verify_only`, add nothing, and only check that the
    partitions are already in the transaction.
    """
    topic_results = build_topic_results(requested_topics, ErrorCode.NONE)
    # From v4 on, the client is a broker, whose permission on the cluster includes all topics.
    permission = None if ctx.version >= BATCHED_SINCE else Permission.WRITE_TOPIC
    topics = await find_topics(ctx, permission, [topic.name for topic in requested_topics])
    valid_partitions = []
    partition_results = []
    for topic_or_error, topic_result in zip(topics, topic_results, strict=True):
        for result in topic_result.results_by_partition:
            partition_results.append(result)
            topic = check_partition(topic_or_error, result.partition_index)
            if isinstance(topic, ErrorCode):
                result.partition_error_code = topic
            else:
                valid_partitions.append((topic, result.partition_index))
    # If a partition was rejected, the valid ones are not attempted either.
    if len(valid_partitions) < len(partition_results):
        for result in partition_results:
            if not result.partition_error_code:
                result.partition_error_code = ErrorCode.OPERATION_NOT_ATTEMPTED
        return topic_results
    try:
        if verify_only:
            await verify_partitions(transactional_id, producer, valid_partitions, partition_results, ctx)
        else:
            transaction_number = await ctx.engine.transactions.add(transactional_id, producer, valid_partitions)
            ctx.connection.remember_transaction(transactional_id, transaction_number)
    except KafkaError as error:
        return build_topic_results(requested_topics, translate_transaction_error(error, API.name, ctx.version))
    return topic_results


async def verify_partitions(
    transactional_id: str,
    producer: ProducerEpoch,
    partitions: Sequence[tuple[Topic, int]],
    results: Sequence[Any],
    ctx: RequestContext,
) -> None:
    """Set TRANSACTION_ABORTABLE in the result of each partition that is not in the open transaction.

    Raise KafkaError if the transactional id does not belong to this producer and epoch.
    """
    transaction = await ctx.engine.transactions.get(transactional_id)
    if transaction is None or transaction.producer.id != producer.id:
        raise KafkaError(ErrorCode.INVALID_PRODUCER_ID_MAPPING)
    if transaction.producer != producer:
        raise KafkaError(ErrorCode.PRODUCER_FENCED)
    for (topic, partition_index), result in zip(partitions, results, strict=True):
        if transaction.state != ONGOING or (topic.hex.decode(), partition_index) not in transaction.partitions:
            result.partition_error_code = ErrorCode.TRANSACTION_ABORTABLE
