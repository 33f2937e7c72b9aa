"""WriteTxnMarkers: Ends a transaction in some partitions, without its coordinator (KIP-664).

Administrators use it with `kafka-transactions.sh abort`, if a transaction is open in a partition but its coordinator
does not know it. RedBroker ends such transactions itself, so this is rarely needed.

* The response has one error per partition: UNKNOWN_TOPIC_OR_PARTITION, or INVALID_PRODUCER_EPOCH if the epoch is older
  than the one of the producer.
* The right to alter the cluster is enough, too.
* The coordinator epoch has no effect, because any worker may write markers.
* v2 adds the transaction version.
"""

from __future__ import annotations

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import for_each
from redbroker.broker.requests.topic_lookup import find_topics, with_partition
from redbroker.engine.metadata.topic import Topic
from redbroker.machines.transaction import ProducerEpoch
from redbroker.security.permissions import Permission

API = api(
    key=27,
    name="WriteTxnMarkers",
    versions="1-2",
    flexible="1+",
    resource_permissions=(Permission.CLUSTER_ACTION_CLUSTER,),
    request="""
        markers                     []
            producer_id             i64
            producer_epoch          i16
            transaction_result      bool
            topics                  []
                name                str
                partition_indexes   []i32
            coordinator_epoch       i32
            transaction_version     i8   2+
    """,
    response="""
        markers                     []
            producer_id             i64
            topics                  []
                name                str
                partitions          []
                    partition_index i32
                    error_code      i16
    """,
)
MarkerResult = API.response.struct("markers")
TopicResult = API.response.struct("markers.topics")
PartitionResult = API.response.struct("markers.topics.partitions")


@API
async def write_txn_markers(request: Any, ctx: RequestContext) -> Any:
    if not ctx.allows(Permission.ALTER_CLUSTER, quiet=True):
        ctx.require(Permission.CLUSTER_ACTION_CLUSTER)
    response = error_response(request, KafkaError(ErrorCode.NONE), ctx.version)
    names = [topic.name for marker in request.markers for topic in marker.topics]
    topics = dict(zip(names, await find_topics(ctx, None, names), strict=True))

    async def write(work: tuple[Any, Topic | ErrorCode, Any]) -> None:
        marker, topic, result = work
        if isinstance(topic, ErrorCode):
            result.error_code = topic
        else:
            producer = ProducerEpoch(marker.producer_id, marker.producer_epoch)
            try:
                await ctx.engine.abandoned_transactions.end_by_hand(
                    topic, result.partition_index, producer, commits=marker.transaction_result
                )
            except KafkaError as error:
                result.error_code = error.code
                place = f"{topic.name}:{result.partition_index}"
                await ctx.changed(
                    change_of(marker), producer_id=str(marker.producer_id), partitions=place, failure=error
                )

    wanted = [
        (marker, with_partition(topics[topic.name], result.partition_index), result)
        for marker, marker_result in zip(request.markers, response.markers, strict=True)
        for topic in marker_result.topics
        for result in topic.partitions
    ]
    await for_each(wanted, write)
    for marker, marker_result in zip(request.markers, response.markers, strict=True):
        ended = [
            f"{topic.name}:{each.partition_index}"
            for topic in marker_result.topics
            for each in topic.partitions
            if not each.error_code
        ]
        if ended:
            await ctx.changed(change_of(marker), producer_id=str(marker.producer_id), partitions=" ".join(ended))
    return response


def change_of(marker: Any) -> str:
    """Return what a marker does, for the audit log."""
    return "commit transaction" if marker.transaction_result else "abort transaction"


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    return API.Response(
        markers=[
            MarkerResult(
                marker.producer_id,
                [
                    TopicResult(topic.name, [PartitionResult(index, error.code) for index in topic.partition_indexes])
                    for topic in marker.topics
                ],
            )
            for marker in request.markers
        ]
    )
