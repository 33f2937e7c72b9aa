"""SyncGroup: members wait for the leader's assignment, and can ask for it again."""

import asyncio

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.sync_group import API
from tests.support.memberships import Membership, joined
from tests.support.signs import still_waits
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow


async def two_that_joined(workers: list[DirectWorker]) -> tuple[Membership, Membership]:
    """Return the leader and another member of a group that waits for its assignment."""
    leader = await joined(workers[0])
    follower = Membership(workers[1], "group")
    joining = asyncio.create_task(follower.join())
    await leader.receives(ErrorCode.REBALANCE_IN_PROGRESS)
    await asyncio.gather(leader.join(), joining)
    return leader, follower


@pytest.mark.parametrize("version", range(6))
async def test_a_member_can_request_its_assignment_again(workers: list[DirectWorker], version: int) -> None:
    member = await joined(workers[0])
    member.worker = workers[1]
    member.join_response = None
    response = await member.sync(version=version)
    assert response.assignment == member.id.encode()
    assert (response.protocol_type, response.protocol_name) == (("consumer", "range") if version == 5 else (None, None))


async def test_a_rebalance_ends_the_wait(workers: list[DirectWorker]) -> None:
    leader, follower = await two_that_joined(workers)
    waiting = asyncio.create_task(follower.sync())
    assert await still_waits(waiting, follower.worker.engine.notifications)
    await leader.leave()
    assert (await asyncio.wait_for(waiting, 2)).error_code == ErrorCode.REBALANCE_IN_PROGRESS


async def test_a_draining_worker_ends_the_wait(workers: list[DirectWorker]) -> None:
    leader, follower = await two_that_joined(workers)
    waiting = asyncio.create_task(follower.sync())
    assert await still_waits(waiting, follower.worker.engine.notifications)
    follower.worker.broker.drain()
    assert (await asyncio.wait_for(waiting, 2)).error_code == ErrorCode.NOT_COORDINATOR
    follower.worker = leader.worker
    again = asyncio.create_task(follower.sync())
    await leader.sync()
    assert (await asyncio.wait_for(again, 2)).assignment == follower.id.encode()


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"group_id": ""}, ErrorCode.INVALID_GROUP_ID),
        ({"group_id": "unknown"}, ErrorCode.UNKNOWN_MEMBER_ID),
        ({"member_id": "unknown"}, ErrorCode.UNKNOWN_MEMBER_ID),
        ({"generation_id": 3}, ErrorCode.ILLEGAL_GENERATION),
        ({"protocol_type": "connect", "protocol_name": "range"}, ErrorCode.INCONSISTENT_GROUP_PROTOCOL),
        ({"protocol_type": "consumer", "protocol_name": "sticky"}, ErrorCode.INCONSISTENT_GROUP_PROTOCOL),
    ],
)
async def test_a_request_of_an_unknown_or_old_member_is_rejected(
    worker: DirectWorker, fields: dict[str, object], error: ErrorCode
) -> None:
    member = await joined(worker)
    given = {"group_id": "group", "generation_id": member.generation, "member_id": member.id, **fields}
    assert (await worker.send(API, 5, **given)).error_code == error
