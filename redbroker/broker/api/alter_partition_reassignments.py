"""AlterPartitionReassignments: Accepts the replicas that a partition has, and rejects all others (KIP-455).

* Success means that Metadata has exactly these replicas, in this order. Tools wait (docs/internals/decisions/0037).
* The checks are Kafka's, in its order: the partition, the replicas, and from v1 on, if the client asks for it, an
  unchanged replication factor. Other replicas that pass them are INVALID_REPLICA_ASSIGNMENT, too.
* Null replicas cancel a reassignment. The error is always NO_REASSIGNMENT_IN_PROGRESS.
"""

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import refresh_topics
from redbroker.broker.requests.pacing import iterate_in_turns
from redbroker.broker.requests.replica_assignments import build_assignment_error, check_replicas
from redbroker.security.permissions import Permission

API = api(
    key=45,
    name="AlterPartitionReassignments",
    versions="0-1",
    flexible="0+",
    request_permission=Permission.ALTER_CLUSTER,
    request="""
        timeout_ms       i32   0+  =60000
        allow_replication_factor_change bool 1+ =true
        topics           []
            name         str
            partitions   []
                partition_index i32
                replicas []i32 0+ ?0+ =null
    """,
    response="""
        throttle_time_ms i32
        allow_replication_factor_change bool 1+ =true
        error_code       i16
        error_message    str   0+  ?0+ =null
        responses        []
            name         str
            partitions   []
                partition_index i32
                error_code i16
                error_message str 0+ ?0+ =null
    """,
)
Response = API.Response
TopicResult = API.response.struct("responses")
PartitionResult = API.response.struct("responses.partitions")

MESSAGES_MAX = 1_000
"""Further errors have no message, so that the response to a large request stays small."""


@API
async def alter_partition_reassignments(request: Any, ctx: RequestContext) -> Any:
    """Return for each partition whether it already has the requested replicas. Nothing is ever moved.

    Only the first `MESSAGES_MAX` errors have a message, so that the response to a large request stays small.
    """
    await refresh_topics(ctx)
    await ctx.broker.copies.refresh()
    response = Response(allow_replication_factor_change=request.allow_replication_factor_change)
    error_count = 0
    async for topic in iterate_in_turns(request.topics):
        results = []
        async for reassignment in iterate_in_turns(topic.partitions):
            result = PartitionResult(reassignment.partition_index)
            try:
                check_reassignment(topic.name, reassignment, request.allow_replication_factor_change, ctx)
            except KafkaError as error:
                error_count += 1
                result.error_code = error.code
                result.error_message = format_error_message(error) if error_count <= MESSAGES_MAX else None
            results.append(result)
        response.responses.append(TopicResult(topic.name, results))
    return response


def check_reassignment(topic_name: str, reassignment: Any, factor_may_change: bool, ctx: RequestContext) -> None:
    """Raise KafkaError unless the partition already has exactly the requested replicas."""
    topic = ctx.engine.topics.get(topic_name)
    index = reassignment.partition_index
    workers = ctx.engine.workers
    if topic is None or not 0 <= index < topic.partitions:
        message = f"The partition {topic_name[:249]}-{index} does not exist."
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, message)
    if reassignment.replicas is None:
        raise KafkaError(ErrorCode.NO_REASSIGNMENT_IN_PROGRESS, "No partition reassignment is in progress.")
    leader = workers.leader(topic_name, index, ctx.session.listener)
    current_replicas = ctx.broker.copies.get_replicas(topic, index, leader.node_id).all
    live_node_ids = {worker.node_id for worker in workers.live()}
    check_replicas(reassignment.replicas, {*current_replicas, *live_node_ids})
    if not factor_may_change and len(reassignment.replicas) != len(current_replicas):
        message = f"The replication factor would change from {len(current_replicas)} to {len(reassignment.replicas)}."
        raise KafkaError(ErrorCode.INVALID_REPLICATION_FACTOR, message)
    if list(reassignment.replicas) != current_replicas:
        raise build_assignment_error(
            f"The replicas stay {current_replicas}: every worker serves every partition, and Redis has the copies;"
            " fix: to spread the load, start or stop workers. For more copies, add replicas to Redis."
        )


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    topic_results = []
    for topic in request.topics:
        results = [PartitionResult(partition.partition_index, error.code) for partition in topic.partitions]
        topic_results.append(TopicResult(topic.name, results))
    return Response(error_code=error.code, error_message=format_error_message(error), responses=topic_results)
