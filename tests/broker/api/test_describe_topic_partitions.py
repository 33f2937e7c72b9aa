"""DescribeTopicPartitions returns sorted pages, each with a cursor for the next."""

from typing import Any

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import metadata
from redbroker.broker.api.describe_topic_partitions import API
from tests.support.worker import DirectWorker, only

WANTED = API.request.struct("topics")
CURSOR = API.request.struct("cursor")


async def describe(worker: DirectWorker, *names: str, limit: int = 2_000, cursor: tuple[str, int] | None = None) -> Any:
    return await worker.send(
        API,
        0,
        topics=[WANTED(name) for name in names],
        response_partition_limit=limit,
        cursor=CURSOR(*cursor) if cursor else None,
    )


def page(response: Any) -> list[tuple[str, list[int]]]:
    return [(topic.name, [each.partition_index for each in topic.partitions]) for topic in response.topics]


async def test_a_topic_has_its_id_and_the_leaders_of_its_partitions(worker: DirectWorker) -> None:
    made = await worker.topic("orders", 2)
    response = await describe(worker, "orders")
    topic = only(response, "topics")
    here = worker.broker.node_id
    assert (topic.topic_id, topic.is_internal, response.next_cursor) == (made.id, False, None)
    for partition in topic.partitions:
        assert (partition.leader_id, partition.replica_nodes, partition.isr_nodes) == (here, [here], [here])
        assert (partition.leader_epoch, partition.offline_replicas) == (1, [])


async def test_a_topic_with_a_reserved_name_is_internal(worker: DirectWorker) -> None:
    await worker.topic("__consumer_offsets")
    assert only(await describe(worker), "topics").is_internal
    assert only(await worker.send(metadata.API, 13, topics=None), "topics").is_internal


async def test_without_names_all_topics_are_returned_in_order(worker: DirectWorker) -> None:
    for name, partitions in (("c", 1), ("a", 2), ("b", 1)):
        await worker.topic(name, partitions)
    assert page(await describe(worker)) == [("a", [0, 1]), ("b", [0]), ("c", [0])]


async def test_pages_contain_each_partition_once(worker: DirectWorker) -> None:
    for name in ("a", "b", "c"):
        await worker.topic(name, 3)
    seen: list[tuple[str, int]] = []
    cursor = None
    pages = 0
    while pages == 0 or cursor:
        response = await describe(worker, limit=2, cursor=cursor)
        seen += [(name, each) for name, indexes in page(response) for each in indexes]
        cursor = (
            (response.next_cursor.topic_name, response.next_cursor.partition_index) if response.next_cursor else None
        )
        pages += 1
    assert seen == [(name, index) for name in ("a", "b", "c") for index in range(3)]
    assert pages == 5


async def test_a_page_that_ends_with_a_topic_points_to_the_next_one(worker: DirectWorker) -> None:
    await worker.topic("a", 2)
    await worker.topic("b", 2)
    response = await describe(worker, limit=2)
    assert page(response) == [("a", [0, 1])]
    assert (response.next_cursor.topic_name, response.next_cursor.partition_index) == ("b", 0)


async def test_a_limit_below_one_means_one(worker: DirectWorker) -> None:
    await worker.topic("orders", 2)
    for limit in (0, -1, -(2**31)):
        assert page(await describe(worker, limit=limit)) == [("orders", [0])]


async def test_unknown_and_invalid_names_have_errors(worker: DirectWorker) -> None:
    await worker.topic("orders")
    response = await describe(worker, "orders", "unknown", "not a name")
    assert {topic.name: ErrorCode(topic.error_code).name for topic in response.topics} == {
        "orders": "NONE",
        "unknown": "UNKNOWN_TOPIC_OR_PARTITION",
        "not a name": "INVALID_TOPIC_EXCEPTION",
    }


async def test_a_cursor_must_be_a_partition_of_the_wanted_topics(worker: DirectWorker) -> None:
    await worker.topic("orders", 2)
    for cursor in (("other", 0), ("orders", -1)):
        response = await describe(worker, "orders", cursor=cursor)
        assert only(response, "topics").error_code == ErrorCode.INVALID_REQUEST
    assert page(await describe(worker, "orders", cursor=("orders", 2**31 - 1))) == [("orders", [])]
