"""ElectLeaders: Returns ELECTION_NOT_NEEDED, because every worker can serve every partition.

* The leader of a partition is computed from the live workers. Kafka's tools treat this error as success.
* No partitions mean all. The list in the response is then empty: Kafka omits partitions without an election.
* v1 adds the election type (0 preferred, 1 unclean). Others are INVALID_REQUEST. v2 is flexible.
"""

from collections.abc import Callable
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.request_context import RequestContext
from redbroker.broker.requests.admin import refresh_topics
from redbroker.security.permissions import Permission

API = api(
    key=43,
    name="ElectLeaders",
    versions="0-2",
    flexible="2+",
    request_permission=Permission.ALTER_CLUSTER,
    request="""
        election_type    i8    1+
        topic_partitions []    0+  ?0+
            topic        str
            partitions   []i32
        timeout_ms       i32   0+  =60000
    """,
    response="""
        throttle_time_ms i32
        error_code       i16   1+
        replica_election_results []
            topic        str
            partition_result []
                partition_id i32
                error_code i16
                error_message str 0+ ?0+
    """,
)
Response = API.Response
TopicResult = API.response.struct("replica_election_results")
PartitionResult = API.response.struct("replica_election_results.partition_result")
PREFERRED = 0
UNCLEAN = 1


@API
async def elect_leaders(request: Any, ctx: RequestContext) -> Any:
    """Return ELECTION_NOT_NEEDED for each requested partition that exists. No leader changes."""
    if request.election_type not in (PREFERRED, UNCLEAN):
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"{request.election_type} is not an election type.")
    await refresh_topics(ctx)
    results = build_topic_results(request, lambda name, index: get_election_code(name, index, ctx))
    return Response(replica_election_results=results)


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    results = build_topic_results(request, lambda name, index: error.code)
    return Response(error_code=error.code, replica_election_results=results)


def build_topic_results(request: Any, get_code: Callable[[str, int], ErrorCode]) -> list[Any]:
    """Return the result of each topic. `get_code` returns the error code for a topic name and a partition.

    The results have no error messages, so that the response to a large request stays small.
    """
    topic_results = []
    for requested_topic in request.topic_partitions or ():
        name = requested_topic.topic
        results = [
            PartitionResult(partition_id=index, error_code=get_code(name, index), error_message=None)
            for index in requested_topic.partitions
        ]
        topic_results.append(TopicResult(topic=name, partition_result=results))
    return topic_results


def get_election_code(name: str, index: int, ctx: RequestContext) -> ErrorCode:
    """Return ELECTION_NOT_NEEDED if the partition exists, and otherwise UNKNOWN_TOPIC_OR_PARTITION."""
    topic = ctx.engine.topics.get(name)
    if topic is None or not 0 <= index < topic.partitions:
        return ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    return ErrorCode.ELECTION_NOT_NEEDED
