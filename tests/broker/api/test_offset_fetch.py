"""OffsetFetch: every version, unknown groups, and all offsets of a group."""

import uuid

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.offset_fetch import API
from redbroker.engine.groups.offsets import Commit
from tests.support.memberships import joined
from tests.support.worker import DirectWorker

OldTopic = API.request.struct("topics")
Group = API.request.struct("groups")
Topic = API.request.struct("groups.topics")


async def committed(worker: DirectWorker, group: str = "group") -> None:
    """Create a topic with three partitions, and commit offset 5 in partition 0 and offset 6 in partition 2."""
    await worker.topic(partitions=3)
    await worker.engine.offsets.commit(group, [Commit("orders", 0, 5, 2, "five"), Commit("orders", 2, 6)])


@pytest.mark.parametrize("version", range(1, 8))
async def test_before_v8_the_response_contains_one_group(worker: DirectWorker, version: int) -> None:
    await committed(worker)
    wanted = [OldTopic("orders", [0, 1]), OldTopic("nothing", [4])]
    response = await worker.send(API, version, group_id="group", topics=wanted, require_stable=True)
    assert response.error_code == ErrorCode.NONE
    assert [each.name for each in response.topics] == ["orders", "nothing"]
    first, second = response.topics[0].partitions
    assert (first.committed_offset, first.metadata, first.error_code) == (5, "five", 0)
    assert first.committed_leader_epoch == (2 if version >= 5 else -1)
    [third] = response.topics[1].partitions
    for nothing in (second, third):
        assert (nothing.committed_offset, nothing.metadata, nothing.error_code) == (-1, "", 0)


@pytest.mark.parametrize("version", [8, 9])
async def test_several_groups_are_returned_in_order(worker: DirectWorker, version: int) -> None:
    await committed(worker)
    groups = [Group("group", topics=[Topic("orders", partition_indexes=[0, 1])]), Group("other", topics=None)]
    response = await worker.send(API, version, groups=groups)
    assert [(each.group_id, each.error_code) for each in response.groups] == [("group", 0), ("other", 0)]
    offsets = [each.committed_offset for each in response.groups[0].topics[0].partitions]
    assert offsets == [5, -1]
    assert response.groups[1].topics == []


async def test_v10_uses_topic_ids(worker: DirectWorker) -> None:
    await committed(worker)
    topic = worker.engine.topics.all()["orders"]
    unknown = uuid.uuid4()
    wanted = [Topic(topic_id=topic.id, partition_indexes=[2]), Topic(topic_id=unknown, partition_indexes=[0])]
    [result] = (await worker.send(API, 10, groups=[Group("group", topics=wanted)])).groups
    assert [each.topic_id for each in result.topics] == [topic.id, unknown]
    assert result.topics[0].partitions[0].committed_offset == 6
    gone = result.topics[1].partitions[0]
    assert (gone.committed_offset, gone.error_code) == (-1, ErrorCode.UNKNOWN_TOPIC_ID)


@pytest.mark.parametrize("version", range(2, 11))
async def test_null_topics_mean_all_offsets(worker: DirectWorker, version: int) -> None:
    await committed(worker)
    response = await worker.send(API, version, group_id="group", topics=None, groups=[Group("group", topics=None)])
    [topic] = response.topics if version < 8 else response.groups[0].topics
    assert {each.partition_index: each.committed_offset for each in topic.partitions} == {0: 5, 2: 6}


@pytest.mark.parametrize("version", range(1, 11))
async def test_an_unknown_group_has_no_offsets_and_no_error(worker: DirectWorker, version: int) -> None:
    topic = await worker.topic()
    wanted = Topic("orders", topic.id, [0])
    response = await worker.send(
        API,
        version,
        group_id="unknown",
        topics=[OldTopic("orders", [0])],
        groups=[Group("unknown", topics=[wanted])],
    )
    result = response if version < 8 else response.groups[0]
    assert result.error_code == ErrorCode.NONE
    [partition] = result.topics[0].partitions
    assert (partition.committed_offset, partition.error_code) == (-1, 0)


async def test_an_empty_group_id_is_rejected(worker: DirectWorker) -> None:
    for version in range(1, 11):
        response = await worker.send(
            API,
            version,
            group_id="",
            topics=[OldTopic("orders", [0])],
            groups=[Group("", topics=[]), Group("fine", topics=[])],
        )
        if version == 1:
            assert response.topics[0].partitions[0].error_code == ErrorCode.INVALID_GROUP_ID, version
        elif version < 8:
            assert response.error_code == ErrorCode.INVALID_GROUP_ID, version
        else:
            assert [group.error_code for group in response.groups] == [ErrorCode.INVALID_GROUP_ID, 0], version


async def test_offsets_of_a_deleted_topic_are_omitted_if_the_version_has_topic_ids(worker: DirectWorker) -> None:
    await committed(worker)
    await worker.topic("kept")
    await worker.engine.offsets.commit("group", [Commit("kept", 0, 1)])
    await worker.engine.topics.delete("orders")
    [result] = (await worker.send(API, 10, groups=[Group("group", topics=None)])).groups
    assert [len(each.partitions) for each in result.topics] == [1]


async def test_a_member_can_read_its_offsets_at_every_worker(workers: list[DirectWorker]) -> None:
    await committed(workers[0])
    await joined(workers[0])
    response = await workers[1].send(API, 7, group_id="group", topics=[OldTopic("orders", [0])])
    assert response.topics[0].partitions[0].committed_offset == 5
