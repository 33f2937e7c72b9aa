"""WriteTxnMarkers: Ends a transaction in some partitions, without its coordinator (KIP-664).

Administrators use it with `kafka-transactions.sh abort`, if a transaction is open in a partition but its coordinator
does not know it. RedBroker ends such transactions itself, so this is rarely needed.

* The response has one error per partition: UNKNOWN_TOPIC_OR_PARTITION, or INVALID_PRODUCER_EPOCH if the epoch is older
  than the one of the producer.
* The permission to alter the cluster is enough, too.
* The coordinator epoch has no effect, because any worker may write markers.
* v2 adds the transaction version.
"""

from typing import Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.pacing import map_concurrently
from redbroker.broker.requests.topic_lookup import check_partition, find_topics
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.producer_epoch import ProducerEpoch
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


class MarkerWrite(NamedTuple):
    """A marker of the request for one partition, and the result of this partition in the response."""

    marker: Any
    topic: Topic | ErrorCode
    result: Any


@API
async def write_txn_markers(request: Any, ctx: RequestContext) -> Any:
    """Write the markers concurrently, log the ended transactions, and return the error of each partition."""
    if not ctx.allows(Permission.ALTER_CLUSTER, quiet=True):
        ctx.require(Permission.CLUSTER_ACTION_CLUSTER)
    response = build_error_response(request, KafkaError(ErrorCode.NONE), ctx.version)  # is filled in below
    names = []
    for marker in request.markers:
        names += [topic.name for topic in marker.topics]
    topics = await find_topics(ctx, permission=None, keys=names)
    topics_by_name = dict(zip(names, topics, strict=True))
    writes = []
    for marker, marker_result in zip(request.markers, response.markers, strict=True):
        for topic_result in marker_result.topics:
            for result in topic_result.partitions:
                topic = check_partition(topics_by_name[topic_result.name], result.partition_index)
                writes.append(MarkerWrite(marker, topic, result))
    await map_concurrently(writes, lambda write: write_marker(write, ctx))
    for marker, marker_result in zip(request.markers, response.markers, strict=True):
        await log_written_partitions(marker, marker_result, ctx)
    return response


async def write_marker(write: MarkerWrite, ctx: RequestContext) -> None:
    """End the producer's transaction in one partition, or write the error into the result.

    Some errors, such as a timeout, leave it open whether the marker was stored. Those are written to the audit log.
    """
    marker, topic, result = write
    if isinstance(topic, ErrorCode):
        result.error_code = topic
        return
    producer = ProducerEpoch(marker.producer_id, marker.producer_epoch)
    try:
        await ctx.engine.abandoned_transactions.end_by_hand(
            topic, result.partition_index, producer, commits=marker.transaction_result
        )
    except KafkaError as error:
        result.error_code = error.code
        partition = f"{topic.name}:{result.partition_index}"
        await ctx.audit_change(
            get_audit_action(marker), producer_id=str(marker.producer_id), partitions=partition, failure=error
        )


async def log_written_partitions(marker: Any, marker_result: Any, ctx: RequestContext) -> None:
    """Write one line to the audit log with the partitions in which a marker was written, if there are any."""
    partitions = []
    for topic in marker_result.topics:
        partitions += [f"{topic.name}:{result.partition_index}" for result in topic.partitions if not result.error_code]
    if partitions:
        await ctx.audit_change(
            get_audit_action(marker), producer_id=str(marker.producer_id), partitions=" ".join(partitions)
        )


def get_audit_action(marker: Any) -> str:
    """Return what a marker does, for the audit log."""
    return "commit transaction" if marker.transaction_result else "abort transaction"


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return a response in which each partition of each marker has this error."""
    marker_results = []
    for marker in request.markers:
        topic_results = []
        for topic in marker.topics:
            results = [PartitionResult(index, error.code) for index in topic.partition_indexes]
            topic_results.append(TopicResult(topic.name, results))
        marker_results.append(MarkerResult(marker.producer_id, topic_results))
    return API.Response(markers=marker_results)
