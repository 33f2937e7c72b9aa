"""OffsetCommit stores offsets if the member may commit."""

import uuid
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.base.types import TopicPartition
from redbroker.broker.api import offset_fetch
from redbroker.broker.api.offset_commit import API
from tests.broker.api.calls import quick_at_both_ends
from tests.support.memberships import Membership, all_joined, joined
from tests.support.worker import DirectWorker

Topic = API.request.struct("topics")
Partition = API.request.struct("topics.partitions")


async def commit(
    worker: DirectWorker, version: int = 9, offset: int = 7, name: str = "orders", **fields: Any
) -> ErrorCode:
    """Commit one offset of partition 0, and return the error."""
    topic = worker.engine.topics.get(name)
    wanted = Topic(name, topic.id if topic else uuid.uuid4(), [Partition(0, offset, 3, "meta")])
    response = await worker.send(API, version, **{"group_id": "group", "topics": [wanted], **fields})
    [result] = response.topics
    assert (result.name, result.topic_id) == (
        (wanted.name, uuid.UUID(int=0)) if version < 10 else ("", wanted.topic_id)
    )
    return ErrorCode(result.partitions[0].error_code)


def by(member: Membership, **fields: Any) -> dict[str, Any]:
    """Return the fields of a request that identify the member."""
    return {"generation_id_or_member_epoch": member.generation, "member_id": member.id, **fields}


@pytest.mark.parametrize("version", range(2, 11))
async def test_a_member_commits_in_every_version(worker: DirectWorker, version: int) -> None:
    await worker.topic()
    member = await joined(worker)
    assert await commit(worker, version, **by(member)) == ErrorCode.NONE
    [kept] = (await worker.engine.offsets.fetch("group", None)).items()
    assert kept[0] == TopicPartition("orders", 0)
    assert (kept[1].offset, kept[1].leader_epoch, kept[1].metadata) == (7, 3 if version >= 6 else -1, "meta")


@pytest.mark.parametrize("version", quick_at_both_ends(range(2, 11)))
async def test_a_consumer_that_is_not_a_member_can_commit_if_the_group_is_empty(
    worker: DirectWorker, version: int
) -> None:
    await worker.topic()
    assert await commit(worker, version) == ErrorCode.NONE
    member = await joined(worker)
    assert await commit(worker, version) == ErrorCode.UNKNOWN_MEMBER_ID
    await member.leave()
    assert await commit(worker, version) == ErrorCode.NONE


@pytest.mark.parametrize(
    ("fields", "error"),
    [
        ({"member_id": "unknown"}, ErrorCode.UNKNOWN_MEMBER_ID),
        ({"generation_id_or_member_epoch": 3}, ErrorCode.ILLEGAL_GENERATION),
        ({"group_instance_id": "pod-2"}, ErrorCode.UNKNOWN_MEMBER_ID),
        ({"group_id": ""}, ErrorCode.INVALID_GROUP_ID),
        ({"group_id": "unknown"}, ErrorCode.GROUP_ID_NOT_FOUND),
    ],
)
async def test_an_unknown_or_old_member_cannot_commit(
    worker: DirectWorker, fields: dict[str, Any], error: ErrorCode
) -> None:
    await worker.topic()
    member = await joined(worker)
    assert await commit(worker, **by(member, **fields)) == error
    assert not await worker.engine.offsets.fetch("group", None)


async def test_before_v9_an_unknown_group_returns_illegal_generation(worker: DirectWorker) -> None:
    await worker.topic()
    result = await commit(worker, 8, generation_id_or_member_epoch=5, member_id="unknown")
    assert result == ErrorCode.ILLEGAL_GENERATION


async def test_a_static_member_that_was_replaced_cannot_commit(worker: DirectWorker) -> None:
    await worker.topic()
    old = await joined(worker, instance="pod-1")
    new = await joined(worker, instance="pod-1")
    assert await commit(worker, **by(old, group_instance_id="pod-1")) == ErrorCode.FENCED_INSTANCE_ID
    assert await commit(worker, **by(new, group_instance_id="pod-1")) == ErrorCode.NONE
    new.generation -= 1
    assert await commit(worker, **by(new, group_instance_id="pod-1")) == ErrorCode.ILLEGAL_GENERATION


async def test_a_member_may_commit_while_the_others_join_but_not_before_it_has_synced(
    workers: list[DirectWorker],
) -> None:
    await workers[0].topic()
    leaver, stayer = await all_joined(workers)
    await leaver.leave()
    assert await stayer.beat() == ErrorCode.REBALANCE_IN_PROGRESS
    assert await commit(workers[0], **by(stayer)) == ErrorCode.NONE
    await stayer.join()
    assert await commit(workers[0], **by(stayer)) == ErrorCode.REBALANCE_IN_PROGRESS
    assert await commit(workers[0]) == ErrorCode.UNKNOWN_MEMBER_ID
    await stayer.sync()
    assert await commit(workers[0], **by(stayer)) == ErrorCode.NONE


async def test_unknown_partitions_do_not_affect_the_others(worker: DirectWorker) -> None:
    topic = await worker.topic()
    wanted = [
        Topic("orders", partitions=[Partition(0, 5), Partition(1, 5), Partition(-1, 5)]),
        Topic("nothing", partitions=[Partition(0, 5)]),
    ]
    response = await worker.send(API, 9, group_id="group", topics=wanted)
    unknown = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    assert [[each.error_code for each in result.partitions] for result in response.topics] == [
        [0, unknown, unknown],
        [unknown],
    ]
    kept = await worker.engine.offsets.fetch("group", None)
    assert {key: value.offset for key, value in kept.items()} == {TopicPartition(topic.name, 0): 5}


async def test_an_unknown_topic_id_has_its_own_error(worker: DirectWorker) -> None:
    assert await commit(worker, 10, name="nothing") == ErrorCode.UNKNOWN_TOPIC_ID


async def test_too_much_metadata_is_rejected_and_null_is_stored_as_empty(worker: DirectWorker) -> None:
    await worker.topic(partitions=2)
    wanted = Topic("orders", partitions=[Partition(0, 5, -1, "x" * 5_000), Partition(1, 5, -1, None)])
    response = await worker.send(API, 9, group_id="group", topics=[wanted])
    assert [each.error_code for each in response.topics[0].partitions] == [ErrorCode.OFFSET_METADATA_TOO_LARGE, 0]
    [fetched] = (await worker.send(offset_fetch.API, 7, group_id="group", topics=None)).topics
    assert [(each.partition_index, each.metadata) for each in fetched.partitions] == [(1, "")]
