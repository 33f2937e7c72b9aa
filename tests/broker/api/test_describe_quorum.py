"""DescribeQuorum shows the voters and their leader."""

import time
from typing import Any

import anyio
import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode
from redbroker.broker.api.describe_quorum import API
from redbroker.settings.config import Settings
from tests.support.quorum import Quorum
from tests.support.servers import Server
from tests.support.worker import DirectWorker, only

pytestmark = pytest.mark.slow


TIMEOUT_S = 10


async def describe(worker: DirectWorker) -> Any:
    struct = API.request.struct
    wanted = struct("topics")("__cluster_metadata", [struct("topics.partitions")(0)])
    return await worker.send(API, 2, topics=[wanted])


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


async def test_without_voters_the_master_is_the_only_one_and_its_offset_grows(workers: list[DirectWorker]) -> None:
    before = -1
    for number in range(3):
        response = await describe(workers[0])
        partition = only(response, "topics", "partitions")
        voter = only(partition, "current_voters")
        assert (partition.error_code, partition.leader_id, voter.replica_id) == (ErrorCode.NONE, 10_000, 10_000)
        assert partition.high_watermark == voter.log_end_offset > before
        before = partition.high_watermark
        await workers[1].topic(f"topic{number}")
    listener = only(response, "nodes", "listeners")
    assert f"{listener.host}:{listener.port}" in workers[0].settings.storage_url


async def test_without_voters_none_leads_while_the_master_is_away() -> None:
    with Server() as server:
        settings = Settings(storage_url=server.url, storage_retry_ms=100)
        async with open_engine(settings) as engine:
            server.kill()
            response = await describe(DirectWorker(engine, settings))
    partition = only(response, "topics", "partitions")
    assert (partition.error_code, partition.leader_id) == (ErrorCode.NOT_LEADER_OR_FOLLOWER, -1)
