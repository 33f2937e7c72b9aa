"""LeaveGroup removes one or several members."""

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.consumer_group_heartbeat import API as HEARTBEAT
from redbroker.broker.api.leave_group import API
from tests.broker.api.calls import quick_at_both_ends
from tests.support.memberships import all_joined, joined
from tests.support.worker import DirectWorker

Leaver = API.request.struct("members")


@pytest.mark.parametrize("version", range(3))
async def test_before_v3_one_member_leaves(worker: DirectWorker, version: int) -> None:
    member = await joined(worker)
    for error in (ErrorCode.NONE, ErrorCode.UNKNOWN_MEMBER_ID):
        response = await worker.send(API, version, group_id="group", member_id=member.id)
        assert response.error_code == error


@pytest.mark.parametrize("version", range(3, 6))
async def test_from_v3_on_each_member_has_its_own_error(workers: list[DirectWorker], version: int) -> None:
    first, second = await all_joined(workers)
    leavers = [Leaver(first.id), Leaver("unknown"), Leaver(second.id)]
    response = await workers[0].send(API, version, group_id="group", members=leavers)
    assert response.error_code == ErrorCode.NONE
    assert [each.member_id for each in response.members] == [first.id, "unknown", second.id]
    assert [each.error_code for each in response.members] == [0, ErrorCode.UNKNOWN_MEMBER_ID, 0]
    group = await workers[1].engine.groups.get("group")
    assert group is None or group.state == "Empty"


async def test_an_operator_removes_a_static_member_by_its_instance_id(worker: DirectWorker) -> None:
    member = await joined(worker, instance="pod-1")
    wrong = await worker.send(API, 3, group_id="group", members=[Leaver("unknown", "pod-1")])
    assert wrong.members[0].error_code == ErrorCode.FENCED_INSTANCE_ID
    assert await member.beat() == ErrorCode.NONE
    response = await worker.send(API, 3, group_id="group", members=[Leaver("", "pod-1")])
    assert [(each.group_instance_id, each.error_code) for each in response.members] == [("pod-1", 0)]
    assert await member.beat() == ErrorCode.UNKNOWN_MEMBER_ID


@pytest.mark.parametrize("version", quick_at_both_ends(range(6)))
async def test_an_empty_group_id_is_rejected(worker: DirectWorker, version: int) -> None:
    response = await worker.send(API, version, group_id="", member_id="unknown", members=[Leaver("unknown")])
    assert response.error_code == ErrorCode.INVALID_GROUP_ID


async def test_an_operator_removes_members_of_the_consumer_protocol(worker: DirectWorker) -> None:
    # Java's removeMembersFromConsumerGroup sends the instance id of static members, and the member id of others.
    await worker.topic("orders", 2)
    for member, instance in (("a", "pod-1"), ("b", None)):
        response = await worker.send(
            HEARTBEAT,
            1,
            group_id="group",
            member_id=member,
            instance_id=instance,
            member_epoch=0,
            rebalance_timeout_ms=60_000,
            subscribed_topic_names=["orders"],
            topic_partitions=[],
        )
        assert response.error_code == ErrorCode.NONE
    away = await worker.send(HEARTBEAT, 1, group_id="group", member_id="a", instance_id="pod-1", member_epoch=-2)
    assert away.error_code == ErrorCode.NONE
    response = await worker.send(
        API, 5, group_id="group", members=[Leaver("", "pod-1"), Leaver("b"), Leaver("", "pod-2")]
    )
    assert [each.error_code for each in response.members] == [0, 0, ErrorCode.UNKNOWN_MEMBER_ID]
    group = await worker.engine.groups.get("group")
    assert group is not None
    assert (group.state, dict(group.members)) == ("Empty", {})
