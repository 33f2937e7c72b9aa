"""OffsetDelete deletes offsets unless a member reads the topic."""

import struct

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.base.types import TopicPartition
from redbroker.broker.api.offset_delete import API
from redbroker.engine.groups.offsets import Commit
from tests.support.memberships import joined
from tests.support.worker import DirectWorker

Topic = API.request.struct("topics")
Partition = API.request.struct("topics.partitions")

READS_ORDERS = struct.pack(">hih6si", 0, 1, 6, b"orders", -1)
"""A subscription to the topic `orders`, in version 0 and without user data."""
AS_VERSION_1 = b"\0\1" + READS_ORDERS[2:]
"""The same in version 1, but without the owned partitions, which some clients omit."""


async def committed(worker: DirectWorker) -> None:
    await worker.topic(partitions=2)
    await worker.topic("other")
    await worker.engine.offsets.commit("group", [Commit("orders", 0, 5), Commit("orders", 1, 6), Commit("other", 0, 7)])


async def test_only_the_offsets_in_the_request_are_deleted(worker: DirectWorker) -> None:
    await committed(worker)
    wanted = [Topic("orders", [Partition(0), Partition(9)]), Topic("nothing", [Partition(0)])]
    response = await worker.send(API, 0, group_id="group", topics=wanted)
    assert response.error_code == ErrorCode.NONE
    unknown = ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    assert [[each.error_code for each in topic.partitions] for topic in response.topics] == [[0, unknown], [unknown]]
    kept = await worker.engine.offsets.fetch("group", None)
    assert set(kept) == {TopicPartition("orders", 1), TopicPartition("other", 0)}


@pytest.mark.parametrize("metadata", [READS_ORDERS, AS_VERSION_1])
async def test_offsets_of_a_topic_that_members_read_are_not_deleted(worker: DirectWorker, metadata: bytes) -> None:
    await committed(worker)
    await joined(worker, metadata=metadata)
    wanted = [Topic("orders", [Partition(0)]), Topic("other", [Partition(0)])]
    response = await worker.send(API, 0, group_id="group", topics=wanted)
    result = [topic.partitions[0].error_code for topic in response.topics]
    assert result == [ErrorCode.GROUP_SUBSCRIBED_TO_TOPIC, ErrorCode.NONE]


@pytest.mark.parametrize(("group", "error"), [("", ErrorCode.INVALID_GROUP_ID), ("no", ErrorCode.GROUP_ID_NOT_FOUND)])
async def test_the_response_for_an_unknown_group_is_only_an_error(
    worker: DirectWorker, group: str, error: ErrorCode
) -> None:
    await worker.topic()
    response = await worker.send(API, 0, group_id=group, topics=[Topic("orders", [Partition(0)])])
    assert (response.error_code, response.topics) == (error, [])
