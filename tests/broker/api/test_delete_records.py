"""DeleteRecords only increases the log start offset."""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.delete_records import API
from redbroker.engine.metadata.topic import Topic
from tests.broker.api.calls import put
from tests.support.worker import DirectWorker, a_batch

WANTED = API.request.struct("topics")
CUT = API.request.struct("topics.partitions")


async def fill(worker: DirectWorker, topic: Topic, batches: int = 10, partition: int = 0) -> None:
    for _ in range(batches):
        await put(worker, a_batch(b"value"), partition, topic.name)


async def cut(worker: DirectWorker, topic: str, *cuts: tuple[int, int], version: int = 2) -> list[tuple[int, str]]:
    wanted = WANTED(topic, [CUT(partition, offset) for partition, offset in cuts])
    response = await worker.send(API, version, topics=[wanted])
    results: list[Any] = response.topics[0].partitions
    return [(result.low_watermark, ErrorCode(result.error_code).name) for result in results]


@pytest.mark.parametrize("version", range(API.low, API.high + 1))
async def test_records_before_the_offset_are_deleted(worker: DirectWorker, version: int) -> None:
    topic = await worker.topic("orders")
    await fill(worker, topic)
    assert await cut(worker, "orders", (0, 4), version=version) == [(4, "NONE")]
    assert await cut(worker, "orders", (0, 2), version=version) == [(4, "NONE")], "the start never decreases"
    (bounds,) = await worker.engine.log.bounds([(topic, 0)])
    assert (bounds.log_start_offset, bounds.high_watermark) == (4, 10)  # type: ignore[union-attr]


async def test_minus_one_deletes_all_records_and_later_ones_are_kept(worker: DirectWorker) -> None:
    topic = await worker.topic("orders")
    await fill(worker, topic)
    assert await cut(worker, "orders", (0, -1)) == [(10, "NONE")]
    await fill(worker, topic, 1)
    (bounds,) = await worker.engine.log.bounds([(topic, 0)])
    assert (bounds.log_start_offset, bounds.high_watermark) == (10, 11)  # type: ignore[union-attr]


async def test_offsets_beyond_the_log_and_below_minus_one_are_out_of_range(worker: DirectWorker) -> None:
    await fill(worker, await worker.topic("orders"))
    for offset in (11, 2**62, -2, -(2**63)):
        assert await cut(worker, "orders", (0, offset)) == [(-1, "OFFSET_OUT_OF_RANGE")]


async def test_unknown_topics_and_partitions_do_not_affect_the_others(worker: DirectWorker) -> None:
    await fill(worker, await worker.topic("orders", 2), partition=1)
    assert await cut(worker, "unknown", (0, 1)) == [(-1, "UNKNOWN_TOPIC_OR_PARTITION")]
    assert await cut(worker, "orders", (7, 1), (-1, 1), (1, 5)) == [
        (-1, "UNKNOWN_TOPIC_OR_PARTITION"),
        (-1, "UNKNOWN_TOPIC_OR_PARTITION"),
        (5, "NONE"),
    ]


async def test_a_partition_that_occurs_twice_does_not_change(worker: DirectWorker) -> None:
    topic = await worker.topic("orders")
    await fill(worker, topic)
    assert await cut(worker, "orders", (0, 3), (0, 5)) == [(-1, "INVALID_REQUEST")] * 2
    assert await cut(worker, "missing", (0, 3), (0, 5)) == [(-1, "INVALID_REQUEST")] * 2
    (bounds,) = await worker.engine.log.bounds([(topic, 0)])
    assert bounds.log_start_offset == 0  # type: ignore[union-attr]


async def test_records_of_a_compacted_topic_can_only_be_deleted_if_its_policy_includes_delete(
    worker: DirectWorker,
) -> None:
    await fill(worker, await worker.topic("state", cleanup_policy="compact"))
    await fill(worker, await worker.topic("both", cleanup_policy="compact,delete"))
    assert await cut(worker, "state", (0, 3)) == [(-1, "POLICY_VIOLATION")]
    assert await cut(worker, "both", (0, 3)) == [(3, "NONE")]
