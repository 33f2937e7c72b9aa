"""DescribeQuorum shows the voters and their leader."""

from __future__ import annotations

import time
from typing import Any

import anyio

from redbroker.broker.api.describe_quorum import API
from redbroker.errors import ErrorCode
from tests.support.quorum import Quorum
from tests.support.worker import DirectWorker, only

TIMEOUT_S = 10


async def describe(
    worker: DirectWorker, version: int = 2, topic: str = "__cluster_metadata", partition: int = 0
) -> Any:
    struct = API.request.struct
    wanted = struct("topics")(topic, [struct("topics.partitions")(partition)])
    return await worker.send(API, version, topics=[wanted])


async def describe_led(worker: DirectWorker) -> tuple[Any, Any]:
    """The response and its only partition, when a voter leads."""
    with anyio.fail_after(TIMEOUT_S):
        while True:
            response = await describe(worker)
            partition = only(response, "topics", "partitions")
            if partition.error_code != ErrorCode.NOT_LEADER_OR_FOLLOWER:
                return response, partition
            await anyio.sleep(0.1)


async def test_the_voters_are_described_as_controllers(quorum: Quorum, voted: DirectWorker) -> None:
    response, partition = await describe_led(voted)
    voters = {each.replica_id: each for each in partition.current_voters}
    assert list(voters) == [10_001, 10_002, 10_003]
    assert partition.leader_id in voters and partition.leader_epoch > 0
    assert {partition.high_watermark} == {each.log_end_offset for each in voters.values()}
    now_ms = time.time() * 1000
    for each in voters.values():
        assert now_ms - 3_000 < each.last_fetch_timestamp == each.last_caught_up_timestamp <= now_ms
    ports = [only(node, "listeners").port for node in response.nodes]
    assert ports == [voter.port for voter in quorum.voters]


async def test_another_voter_leads_when_the_leader_has_failed(quorum: Quorum, voted: DirectWorker) -> None:
    _, before = await describe_led(voted)
    failed = quorum.voters[before.leader_id - 10_001]
    failed.kill()
    _, after = await describe_led(voted)
    offsets = {each.replica_id: each.log_end_offset for each in after.current_voters}
    assert after.leader_id != before.leader_id and after.leader_epoch > before.leader_epoch
    assert offsets.pop(before.leader_id) == -1
    assert after.high_watermark in offsets.values()


async def test_no_other_topic_has_voters(voted: DirectWorker) -> None:
    for version in range(3):
        response = await describe(voted, version, "orders", 7)
        partition = only(response, "topics", "partitions")
        assert (partition.partition_index, partition.error_code) == (7, ErrorCode.UNKNOWN_TOPIC_OR_PARTITION)


async def test_without_voters_the_api_is_unsupported(worker: DirectWorker) -> None:
    assert (await describe(worker)).error_code == ErrorCode.UNSUPPORTED_VERSION
