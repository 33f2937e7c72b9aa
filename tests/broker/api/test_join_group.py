"""JoinGroup: every version, the delay and what ends it, and invalid requests."""

import asyncio
import time
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.join_group import API
from redbroker.settings.config import Settings
from tests.broker.api.calls import quick_at_both_ends
from tests.support.kafka_port import serving
from tests.support.memberships import Membership, all_joined, joined
from tests.support.raw import API_VERSIONS, connected
from tests.support.worker import DirectWorker


@pytest.mark.parametrize("version", quick_at_both_ends(range(4)))
async def test_before_v4_a_member_joins_without_an_id(worker: DirectWorker, version: int) -> None:
    response = await Membership(worker, "group", version=version).send_join()
    assert response.error_code == ErrorCode.NONE
    assert response.member_id.startswith("test-")
    assert response.leader == response.member_id
    assert response.generation_id > 0
    assert response.protocol_name == "range"


@pytest.mark.parametrize("version", range(4, 10))
async def test_from_v4_on_a_new_member_receives_an_id_and_must_join_again(worker: DirectWorker, version: int) -> None:
    member = Membership(worker, "group", version=version)
    first = await member.send_join()
    assert first.error_code == ErrorCode.MEMBER_ID_REQUIRED
    assert first.member_id.startswith("test-")
    member.id = first.member_id
    second = await member.send_join()
    assert second.error_code == ErrorCode.NONE
    assert second.member_id == first.member_id
    assert second.protocol_type == ("consumer" if version >= 7 else None)
    assert not second.skip_assignment


@pytest.mark.parametrize("version", quick_at_both_ends(range(5, 10)))
async def test_a_static_member_needs_no_id(worker: DirectWorker, version: int) -> None:
    response = await Membership(worker, "group", version=version, instance="pod-1").send_join()
    assert response.error_code == ErrorCode.NONE
    assert response.member_id.startswith("pod-1-")
    assert [each.group_instance_id for each in response.members] == ["pod-1"]


async def test_only_the_leader_receives_the_members_and_their_metadata(workers: list[DirectWorker]) -> None:
    metadata = bytes(range(256)) * 256
    members = await all_joined([workers[0], workers[1], workers[0]], metadata=metadata)
    leader = next(each for each in members if each.id == each.join_response.leader)
    assert {each.join_response.leader for each in members} == {leader.id}
    result = {each.member_id: each.metadata for each in leader.join_response.members}
    assert result == {each.id: metadata for each in members}
    assert all(not each.join_response.members for each in members if each is not leader)


@pytest.mark.virtual_time
async def test_after_a_member_has_left_the_others_rebalance_within_a_second(workers: list[DirectWorker]) -> None:
    leaver, stayer = await all_joined(workers)
    began = time.monotonic()
    await leaver.leave()
    assert await stayer.beat() == ErrorCode.REBALANCE_IN_PROGRESS
    await stayer.settle()
    assert time.monotonic() - began < 1
    assert stayer.generation > leaver.generation
    assert stayer.sync_response.assignment == stayer.id.encode()


async def test_leaving_ends_the_delayed_join_of_the_same_member(workers: list[DirectWorker]) -> None:
    waiting, other = await all_joined(workers)
    join = asyncio.create_task(waiting.send_join_with(b"another subscription"))
    await other.receives(ErrorCode.REBALANCE_IN_PROGRESS)
    assert not join.done()
    await waiting.leave()
    assert (await asyncio.wait_for(join, 2)).error_code == ErrorCode.UNKNOWN_MEMBER_ID


async def test_a_draining_worker_sends_members_with_delayed_joins_to_another(workers: list[DirectWorker]) -> None:
    waiting, other = await all_joined(workers)
    join = asyncio.create_task(waiting.send_join_with(b"another subscription"))
    await other.receives(ErrorCode.REBALANCE_IN_PROGRESS)
    waiting.worker.broker.drain()
    response = await asyncio.wait_for(join, 2)
    assert response.error_code == ErrorCode.NOT_COORDINATOR
    assert response.member_id == waiting.id
    waiting.worker = other.worker
    await asyncio.wait_for(asyncio.gather(waiting.settle(), other.settle()), 5)
    assert waiting.generation == other.generation


async def test_a_delayed_join_delays_only_its_own_connection(workers: list[DirectWorker]) -> None:
    waiting, other = await all_joined([workers[1], workers[1]])
    waiting.metadata = b"another subscription"
    async with (
        serving(workers[0].engine, Settings(port=0)) as server,
        connected(server) as busy,
        connected(server) as idle,
    ):
        busy.send(waiting.frame_to_join(1))
        await other.receives(ErrorCode.REBALANCE_IN_PROGRESS)
        idle.send(API_VERSIONS)
        assert (await idle.response())[0] == 99
        busy.send(waiting.frame_to_leave(2))
        assert (await other.send_join()).error_code == ErrorCode.NONE
        correlation_id, body = await busy.response()
        assert (correlation_id, int.from_bytes(body[5:7], "big")) == (1, ErrorCode.NONE)
        assert (await busy.response())[0] == 2


async def test_a_member_whose_client_disconnects_before_it_knows_its_id_is_removed(workers: list[DirectWorker]) -> None:
    settled = await joined(workers[0])
    join = asyncio.create_task(Membership(workers[1], "group", version=3).send_join())
    await settled.receives(ErrorCode.REBALANCE_IN_PROGRESS)
    join.cancel()
    await asyncio.wait([join])
    group = await workers[0].engine.groups.get("group")
    assert group is not None
    assert set(group.members) == {settled.id}


async def test_an_error_response_has_no_protocol_name(worker: DirectWorker) -> None:
    for version in range(10):
        response = await Membership(worker, "group", version=version, fields={"session_timeout_ms": 1}).send_join()
        assert response.error_code == ErrorCode.INVALID_SESSION_TIMEOUT, version
        assert response.protocol_name == (None if version >= 7 else ""), version
        assert (response.leader, response.generation_id, response.members) == ("", -1, []), version


@pytest.mark.parametrize("group", ["", "a\0b", "x" * 40_000])
async def test_an_invalid_group_id_is_rejected(worker: DirectWorker, group: str) -> None:
    version = 9 if len(group) > 32_767 else 3
    assert (await Membership(worker, group, version=version).send_join()).error_code == ErrorCode.INVALID_GROUP_ID


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"protocols": ()}, ErrorCode.INCONSISTENT_GROUP_PROTOCOL),
        ({"protocols": ("sticky",)}, ErrorCode.INCONSISTENT_GROUP_PROTOCOL),
        ({"id": "unknown"}, ErrorCode.UNKNOWN_MEMBER_ID),
    ],
)
async def test_members_that_do_not_match_the_group_are_rejected(
    worker: DirectWorker, fields: dict[str, Any], error: ErrorCode
) -> None:
    settled = await joined(worker)
    assert (await Membership(worker, "group", **fields).send_join()).error_code == error
    assert await settled.beat() == ErrorCode.NONE


async def test_join_group_is_advertised_from_version_0() -> None:
    assert API.advertised == (0, 9)
