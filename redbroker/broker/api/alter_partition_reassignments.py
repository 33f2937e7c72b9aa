"""AlterPartitionReassignments: Accepts the replicas that a partition has, and rejects all others (KIP-455).

* Success means that Metadata has exactly these replicas, in this order. Tools wait (docs/internals/decisions/0037).
* The checks are Kafka's, in its order: the partition, the replicas, and from v1 on, if the client asks for it, an
  unchanged replication factor. Other replicas that pass them are INVALID_REPLICA_ASSIGNMENT, too.
* Null replicas cancel a reassignment. The error is always NO_REASSIGNMENT_IN_PROGRESS.
"""

from __future__ import annotations

from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import check_replicas, in_turns, invalid_assignment, refresh_topics, short_message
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
    await refresh_topics(ctx)
    await ctx.broker.copies.refresh()
    response = Response(allow_replication_factor_change=request.allow_replication_factor_change)
    errors = 0
    async for topic in in_turns(request.topics):
        results = []
        async for wanted in in_turns(topic.partitions):
            result = PartitionResult(wanted.partition_index)
            try:
                check(topic.name, wanted, request.allow_replication_factor_change, ctx)
            except KafkaError as error:
                errors += 1
                result.error_code = error.code
                result.error_message = short_message(error) if errors <= MESSAGES_MAX else None
            results.append(result)
        response.responses.append(TopicResult(topic.name, results))
    return response


def check(name: str, wanted: Any, factor_may_change: bool, ctx: RequestContext) -> None:
    """Raise KafkaError unless the partition has the wanted replicas."""
    topic = ctx.engine.topics.get(name)
    index = wanted.partition_index
    workers = ctx.engine.workers
    if topic is None or not 0 <= index < topic.partitions:
        raise KafkaError(ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, f"The partition {name[:249]}-{index} does not exist.")
    if wanted.replicas is None:
        raise KafkaError(ErrorCode.NO_REASSIGNMENT_IN_PROGRESS, "No partition reassignment is in progress.")
    current = ctx.broker.copies.of(topic, index, workers.leader(name, index, ctx.session.listener).node_id).all
    check_replicas(wanted.replicas, {*current, *(worker.node_id for worker in workers.live())})
    if not factor_may_change and len(wanted.replicas) != len(current):
        message = f"The replication factor would change from {len(current)} to {len(wanted.replicas)}."
        raise KafkaError(ErrorCode.INVALID_REPLICATION_FACTOR, message)
    if list(wanted.replicas) != current:
        raise invalid_assignment(
            f"The replicas stay {current}: every worker serves every partition, and Redis has the copies; fix: to"
            " spread the load, start or stop workers. For more copies, add replicas to Redis."
        )


@API.on_error
def error_response(request: Any, error: KafkaError, version: int) -> Any:
    results = [
        TopicResult(topic.name, [PartitionResult(each.partition_index, error.code) for each in topic.partitions])
        for topic in request.topics
    ]
    return Response(error_code=error.code, error_message=short_message(error), responses=results)
