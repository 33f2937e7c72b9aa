"""Builds the response to DescribeQuorum for a cluster with voters. `broker/api/describe_quorum.py` has its fields."""

from time import time
from typing import Any

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.describe_quorum import (
    METADATA_PARTITION,
    METADATA_TOPIC,
    VOTER_ID_BASE,
    Listener,
    Node,
    PartitionResult,
    Response,
    TopicResult,
    Voter,
    build_partition_errors,
)
from redbroker.engine.storage import parse_address
from redbroker.features.quorum.rules.report import QuorumReport

LISTENER = "VOTER"
UNKNOWN_OFFSET = -1


def build_response(request: Any, report: QuorumReport) -> Any:
    """Return the voters as the replicas of the metadata partition, or an error while none of them leads."""
    leader = report.leader
    # The leader is missing if it has just failed, or if a `redbroker cluster` command leads for a moment.
    if leader is None or leader not in report.voters:
        return build_partition_errors(request, ErrorCode.NOT_LEADER_OR_FOLLOWER, "No voter leads now.")
    nodes = []
    for voter_id, address in report.state.voters.items():
        host, port = parse_address(address)
        nodes.append(Node(VOTER_ID_BASE + voter_id, [Listener(LISTENER, host, port)]))
    partition_result = build_partition_result(report, leader)
    return Response(topics=[TopicResult(METADATA_TOPIC, [partition_result])], nodes=nodes)


def build_partition_result(report: QuorumReport, leader: int) -> Any:
    """Return the result of the metadata partition: the leader, and how current the state of each voter is.

    The voters replicate a state whose version grows with each change. The response reports these versions as offsets.
    The high watermark is the newest version that a majority of the voters has.
    """
    now_ms = int(time() * 1000)
    newest_entry = max(voter_status.entry for voter_status in report.voters.values())
    voters = []
    versions = []
    for voter_id in report.state.voters:
        voter = Voter(VOTER_ID_BASE + voter_id, log_end_offset=UNKNOWN_OFFSET)
        if status := report.voters.get(voter_id):  # only voters that have replied have a status
            voter.log_end_offset = status.entry.version
            voter.last_fetch_timestamp = now_ms if voter_id == leader else now_ms - status.silent_ms
            if status.entry == newest_entry:
                voter.last_caught_up_timestamp = voter.last_fetch_timestamp
        voters.append(voter)
        versions.append(voter.log_end_offset)
    majority = len(versions) // 2 + 1
    return PartitionResult(
        partition_index=METADATA_PARTITION,
        leader_id=VOTER_ID_BASE + leader,
        leader_epoch=report.term,
        high_watermark=sorted(versions, reverse=True)[majority - 1],
        current_voters=voters,
    )
