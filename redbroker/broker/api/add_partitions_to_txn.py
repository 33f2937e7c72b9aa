"""AddPartitionsToTxn: Adds partitions to a transaction, and begins one if none is open (KIP-98).

* v0-3 come from producers. All partitions are added, or none: if one is unknown or forbidden, it has its error, and the
  others have OPERATION_NOT_ATTEMPTED.
* v4-5 come from brokers, and contain several transactions. With `verify_only`, nothing is added, and a partition that
  is not in the transaction has the error TRANSACTION_ABORTABLE.
* Producers with the second protocol (KIP-890) do not use this API: Produce adds their partitions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.topic_lookup import find_topics, with_partition
from redbroker.broker.requests.transaction_errors import transaction_error
from redbroker.engine.metadata.topic import Topic
from redbroker.machines.transaction import ONGOING, ProducerEpoch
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
    if ctx.version >= BATCHED_SINCE:
        ctx.require(Permission.CLUSTER_ACTION_CLUSTER)
        return Response(
            results_by_transaction=[
                TransactionResult(
                    each.transactional_id,
                    await add(
                        each.transactional_id,
                        each.producer_id,
                        each.producer_epoch,
                        each.topics,
                        ctx,
                        verify_only=each.verify_only,
                    ),
                )
                for each in request.transactions
            ]
        )
    name = request.v3_and_below_transactional_id
    ctx.require(Permission.WRITE_TRANSACTIONAL_ID, name)
    results = await add(
        name, request.v3_and_below_producer_id, request.v3_and_below_producer_epoch, request.v3_and_below_topics, ctx
    )
    return Response(results_by_topic_v3_and_below=results)


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    if version >= BATCHED_SINCE:
        return Response(error_code=error.code)
    code = transaction_error(error, API.name, version)
    return Response(results_by_topic_v3_and_below=failed(request.v3_and_below_topics, code))


def failed(topics: Sequence[Any], code: ErrorCode) -> list[Any]:
    """Return the same error for every partition."""
    return [TopicResult(each.name, [PartitionResult(index, code) for index in each.partitions]) for each in topics]


async def add(
    name: str, producer_id: int, epoch: int, wanted: Sequence[Any], ctx: RequestContext, *, verify_only: bool = False
) -> list[Any]:
    """Add partitions to one transaction, or only check them. Return the result of each."""
    results = failed(wanted, ErrorCode.NONE)
    permission = None if ctx.version >= BATCHED_SINCE else Permission.WRITE_TOPIC
    topics = await find_topics(ctx, permission, [each.name for each in wanted])
    partitions = []
    for found, topic_result in zip(topics, results, strict=True):
        for result in topic_result.results_by_partition:
            if isinstance(topic := with_partition(found, result.partition_index), ErrorCode):
                result.partition_error_code = topic
            else:
                partitions.append((topic, result.partition_index))
    everything = [result for each in results for result in each.results_by_partition]
    if len(partitions) < len(everything):
        for result in everything:
            result.partition_error_code = result.partition_error_code or ErrorCode.OPERATION_NOT_ATTEMPTED
        return results
    producer = ProducerEpoch(producer_id, epoch)
    try:
        if verify_only:
            await verify(name, producer, partitions, everything, ctx)
        else:
            ctx.connection.know_transaction(name, await ctx.engine.transactions.add(name, producer, partitions))
    except KafkaError as error:
        return failed(wanted, transaction_error(error, API.name, ctx.version))
    return results


async def verify(
    name: str,
    producer: ProducerEpoch,
    partitions: Sequence[tuple[Topic, int]],
    results: Sequence[Any],
    ctx: RequestContext,
) -> None:
    """Set an error for each partition that is not in the open transaction."""
    known = await ctx.engine.transactions.get(name)
    if known is None or known.producer.id != producer.id:
        raise KafkaError(ErrorCode.INVALID_PRODUCER_ID_MAPPING)
    if known.producer != producer:
        raise KafkaError(ErrorCode.PRODUCER_FENCED)
    for (topic, number), result in zip(partitions, results, strict=True):
        if known.state != ONGOING or (topic.hex.decode(), number) not in known.partitions:
            result.partition_error_code = ErrorCode.TRANSACTION_ABORTABLE
