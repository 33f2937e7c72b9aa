"""DeleteGroups deletes only groups without members."""

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import list_groups
from redbroker.broker.api.delete_groups import API
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.share_group import ShareHeartbeat
from tests.support.memberships import joined
from tests.support.worker import DirectWorker, only

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("version", range(4))
async def test_each_group_has_its_own_error(worker: DirectWorker, version: int) -> None:
    await worker.topic()
    await worker.engine.offsets.commit("done", [Commit("orders", 0, 1)])
    await joined(worker, "busy")
    names = ["done", "busy", "unknown", "", "done"]
    results = (await worker.send(API, version, groups_names=names)).results
    assert {each.group_id: each.error_code for each in results} == {
        "done": ErrorCode.NONE,
        "busy": ErrorCode.NON_EMPTY_GROUP,
        "unknown": ErrorCode.GROUP_ID_NOT_FOUND,
        "": ErrorCode.INVALID_GROUP_ID,
    }
    assert len(results) == 4
    assert [bool(each.error_message) for each in results] == [each.error_code > 0 and version >= 3 for each in results]
    assert not await worker.engine.offsets.fetch("done", None)
    assert [each.group_id for each in (await worker.send(list_groups.API, 5)).groups] == ["busy"]


async def test_a_share_group_with_the_same_name_begins_again(worker: DirectWorker) -> None:
    topic = await worker.topic("jobs", 2)
    groups = worker.engine.groups
    shares = worker.engine.shares
    await groups.share_heartbeat("g", ShareHeartbeat("a", 0, topics=("jobs",)))
    for number in range(2):
        await shares.of(topic, number, "g").move(0)
    assert only(await worker.send(API, 3, groups_names=["g"]), "results").error_code == ErrorCode.NON_EMPTY_GROUP
    assert (await shares.of(topic, 1, "g").describe()).next_offset == 0
    await groups.share_heartbeat("g", ShareHeartbeat("a", -1))
    assert only(await worker.send(API, 3, groups_names=["g"]), "results").error_code == 0
    assert [(await shares.of(topic, number, "g").describe()).next_offset for number in range(2)] == [-1, -1]


async def test_any_worker_deletes_a_group_whose_members_have_left(workers: list[DirectWorker]) -> None:
    member = await joined(workers[0])
    await member.leave()
    await workers[0].topic()
    await workers[0].engine.offsets.commit("group", [Commit("orders", 0, 1)])
    [result] = (await workers[1].send(API, 2, groups_names=["group"])).results
    assert result.error_code == ErrorCode.NONE
