"""DescribeQuorum: Returns the voters as Kafka returns its controllers. Without voters, it returns the Redis master.

* The worker asks all voters. Clients expect exactly the topic `__cluster_metadata` with partition 0.
* Node ids of voters begin after `VOTER_ID_BASE`, apart from those of workers. Voter 2 is node 10002.
* The leader epoch is the term. An offset is the version of the state that a voter has, or -1 if it does not reply. The
  high watermark is the version that a majority has.
* While no voter leads, the error is NOT_LEADER_OR_FOLLOWER, and clients retry. A command of `redbroker cluster` causes
  this for about a second.
* `redbroker cluster` adds and removes voters. AddRaftVoter is missing, because Kafka's tool needs the folder of a Kafka
  controller for it.
* Without voters, the master that stores the list of topics is the only voter, with the node id `VOTER_ID_BASE`. Its
  offset grows with each change of topics or configs. While it does not reply, no voter leads.
* v1 adds timestamps: when a voter last replied to the leader, and until when it had the newest state. v2 adds messages,
  and the addresses of the voters. These speak the protocol of Redis.
"""

from time import time
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import api
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.request_context import RequestContext
from redbroker.security.permissions import Permission

API = api(
    key=55,
    name="DescribeQuorum",
    versions="0-2",
    flexible="0+",
    request_permission=Permission.DESCRIBE_CLUSTER,
    request="""
        topics           []
            topic_name   str
            partitions   []
                partition_index i32
    """,
    response="""
        error_code       i16
        error_message    str   2+  ?2+ =null
        topics           []
            topic_name   str
            partitions   []
                partition_index i32
                error_code i16
                error_message str 2+ ?2+ =null
                leader_id i32  0+  =-1
                leader_epoch i32 0+ =-1
                high_watermark i64 0+ =-1
                current_voters []
                    replica_id i32
                    replica_directory_id uuid 2+
                    log_end_offset i64
                    last_fetch_timestamp i64 1+ =-1
                    last_caught_up_timestamp i64 1+ =-1
                observers []
                    replica_id i32
                    replica_directory_id uuid 2+
                    log_end_offset i64
                    last_fetch_timestamp i64 1+ =-1
                    last_caught_up_timestamp i64 1+ =-1
        nodes            []    2+
            node_id      i32   2+
            listeners    []    2+
                name     str   2+
                host     str   2+
                port     u16   2+
    """,
)
Response = API.Response
TopicResult = API.response.struct("topics")
PartitionResult = API.response.struct("topics.partitions")
Voter = API.response.struct("topics.partitions.current_voters")
Node = API.response.struct("nodes")
Listener = API.response.struct("nodes.listeners")

METADATA_TOPIC = "__cluster_metadata"
METADATA_PARTITION = 0
VOTER_ID_BASE = 10_000


@API
async def describe_quorum(request: Any, ctx: RequestContext) -> Any:
    """Return the state of RedBroker's voters in the form in which Kafka reports its controllers.

    Voters are the processes that decide on failovers of Redis. Clients expect them as the replicas of the partition
    `__cluster_metadata-0`.
    """
    requested_partitions = []
    for topic in request.topics:
        requested_partitions += [(topic.topic_name, partition.partition_index) for partition in topic.partitions]
    if requested_partitions != [(METADATA_TOPIC, METADATA_PARTITION)]:
        return build_partition_errors(
            request, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, "Only __cluster_metadata-0 has voters."
        )
    timeout_s = ctx.settings.storage_timeout_ms / 1000
    response = await ctx.broker.extensions.describe_voters(request, ctx.engine, timeout_s)
    if response is None:  # the cluster has no voters
        return await describe_master_as_voter(request, ctx)
    return response


@API.on_error
def build_error_response(request: Any, error: KafkaError, version: int) -> Any:
    """Return the response to a request that has failed as a whole."""
    return Response(error_code=error.code, error_message=error.message)


async def describe_master_as_voter(request: Any, ctx: RequestContext) -> Any:
    """Return the response of a cluster without voters: the Redis master that stores the topics is the only voter."""
    try:
        master_address, version = await ctx.engine.topics.stored_version()
    except KafkaError as error:
        return build_partition_errors(request, ErrorCode.NOT_LEADER_OR_FOLLOWER, format_error_message(error))
    now_ms = int(time() * 1000)
    voter = Voter(VOTER_ID_BASE, log_end_offset=version, last_fetch_timestamp=now_ms, last_caught_up_timestamp=now_ms)
    partition = PartitionResult(leader_id=VOTER_ID_BASE, leader_epoch=0, high_watermark=version, current_voters=[voter])
    node = Node(VOTER_ID_BASE, [Listener("REDIS", *master_address)])
    return Response(topics=[TopicResult(METADATA_TOPIC, [partition])], nodes=[node])


def build_partition_errors(request: Any, code: ErrorCode, message: str) -> Any:
    """Return a response in which each requested partition has this error."""
    topic_results = []
    for topic in request.topics:
        results = [PartitionResult(partition.partition_index, code, message) for partition in topic.partitions]
        topic_results.append(TopicResult(topic.topic_name, results))
    return Response(topics=topic_results)
