"""ShareGroupHeartbeat and ShareGroupDescribe: members join, get partitions and leave at two workers."""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.list_groups import API as LIST
from redbroker.broker.api.share_group_describe import API as DESCRIBE
from redbroker.broker.api.share_group_heartbeat import API
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.share_group import ShareHeartbeat
from tests.broker.api.calls import assigned
from tests.support.worker import DirectWorker, only

pytestmark = pytest.mark.slow


async def beat(worker: DirectWorker, member: str, epoch: int, *topics: str, **fields: Any) -> Any:
    """Send a heartbeat. A member that joins subscribes to `topics`."""
    names = list(topics) or None
    given = {"group_id": "g", "member_id": member, "member_epoch": epoch, "subscribed_topic_names": names, **fields}
    return await worker.send(API, 1, **given)


async def test_members_of_two_workers_get_their_partitions_at_once(workers: list[DirectWorker]) -> None:
    topic = await workers[0].topic("jobs", 4)
    first = await beat(workers[0], "a", 0, "jobs")
    assert assigned(first) == [0, 1, 2, 3]
    assert first.assignment.topic_partitions[0].topic_id == topic.id
    assert (first.member_id, first.member_epoch, first.heartbeat_interval_ms) == ("a", 1, 5_000)
    assert assigned(await beat(workers[1], "b", 0, "jobs")) == [2, 3]
    assert assigned(await beat(workers[1], "a", 1)) == [0, 1]
    assert (await beat(workers[0], "b", -1)).member_epoch == -1
    assert assigned(await beat(workers[0], "a", 2)) == [0, 1, 2, 3]


async def test_a_heartbeat_without_changes_does_not_load_the_group(worker: DirectWorker) -> None:
    await worker.topic("jobs", 1)
    await beat(worker, "a", 0, "jobs")
    await beat(worker, "a", 1)  # the first heartbeat updates the group's topics
    groups = worker.engine.groups
    handled: list[Any] = []
    handle, groups.handle = groups.handle, lambda name, event: handled.append(event) or handle(name, event)  # type: ignore[method-assign,assignment,func-returns-value]
    response = await beat(worker, "a", 1)
    assert (response.error_code, response.member_epoch, response.assignment) == (0, 1, None)
    assert not handled
    assert assigned(await beat(worker, "a", 1, "jobs")) == [0]
    assert [type(event) for event in handled] == [ShareHeartbeat]


async def test_new_partitions_come_with_the_next_heartbeat(workers: list[DirectWorker]) -> None:
    await workers[0].topic("jobs", 1)
    await beat(workers[0], "a", 0, "jobs")
    await workers[1].engine.topics.grow("jobs", 2)
    await workers[0].engine.topics.reload()
    assert assigned(await beat(workers[0], "a", 1)) == [0, 1]


async def test_a_group_config_sets_the_heartbeat_interval(worker: DirectWorker) -> None:
    await worker.engine.topics.configs.change_group("g", {"share.heartbeat.interval.ms": "7000"})
    assert (await beat(worker, "a", 0, "jobs")).heartbeat_interval_ms == 7_000


async def test_describe_returns_members_and_assignments(worker: DirectWorker) -> None:
    topic = await worker.topic("jobs", 2)
    await beat(worker, "a", 0, "jobs", rack_id="r1")
    await beat(worker, "b", 0, "jobs", "mails")
    found = only(await worker.send(DESCRIBE, 1, group_ids=["g"], include_authorized_operations=True), "groups")
    assert (found.error_code, found.group_state, found.assignor_name) == (0, "Stable", "simple")
    assert (found.group_epoch, found.assignment_epoch) == (2, 2)
    assert found.authorized_operations > 0
    one, two = found.members
    assert (one.member_id, one.rack_id, one.member_epoch) == ("a", "r1", 1)
    assert (one.client_id, one.client_host) == ("test", "/127.0.0.1")
    assert two.subscribed_topic_names == ["jobs", "mails"]
    [has] = one.assignment.topic_partitions
    assert (has.topic_id, has.topic_name, has.partitions) == (topic.id, "jobs", [0, 1])
    [listed] = (await worker.send(LIST, 5, types_filter=["share"])).groups
    assert (listed.group_id, listed.protocol_type, listed.group_state, listed.group_type) == (
        "g",
        "share",
        "Stable",
        "share",
    )


async def test_only_share_groups_are_described(worker: DirectWorker) -> None:
    await worker.engine.offsets.commit("offsets", [Commit("jobs", 0, 1)])
    found = (await worker.send(DESCRIBE, 1, group_ids=["offsets", "unknown", ""])).groups
    assert {each.group_id: (each.error_code, each.error_message) for each in found} == {
        "offsets": (ErrorCode.GROUP_ID_NOT_FOUND, "Group offsets is not a share group."),
        "unknown": (ErrorCode.GROUP_ID_NOT_FOUND, "Group unknown not found."),
        "": (ErrorCode.INVALID_GROUP_ID, "A group id is 1 to 32,767 bytes of UTF-8 without NUL."),
    }


@pytest.mark.parametrize(
    "fields",
    [
        {"member_id": "a\0b"},
        {"group_id": "\0"},
        {"rack_id": "r" * 5_000},
        {"subscribed_topic_names": ["t" * 300_000]},
    ],
)
async def test_invalid_fields_are_rejected_with_a_message(worker: DirectWorker, fields: dict[str, Any]) -> None:
    """The other cases are in `tests/kafka_clients/share_groups`."""
    response = await beat(worker, "a", 0, "jobs", **fields)
    assert response.error_code == ErrorCode.INVALID_REQUEST
    assert response.error_message
