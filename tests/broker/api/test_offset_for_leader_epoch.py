"""OffsetForLeaderEpoch returns the end of an epoch, and checks the client's current epoch."""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.offset_for_leader_epoch import API
from tests.broker.api.calls import put
from tests.support.worker import DirectWorker, a_batch, only

Topic = API.request.struct("topics")
Partition = API.request.struct("topics.partitions")


async def ask(
    worker: DirectWorker, version: int, epoch: int, current: int = -1, topic: str = "orders", partition: int = 0
) -> Any:
    wanted = Partition(partition=partition, leader_epoch=epoch, current_leader_epoch=current)
    response = await worker.send(API, version, topics=[Topic(topic=topic, partitions=[wanted])])
    return only(response, "topics", "partitions")


async def written(worker: DirectWorker, count: int = 3) -> int:
    """Create a topic with `count` records, and return its leader epoch."""
    topic = await worker.topic()
    await put(worker, a_batch(*[b"v"] * count))
    [bounds] = await worker.engine.log.bounds([(topic, 0)])
    return bounds.leader_epoch  # type: ignore[union-attr]


@pytest.mark.parametrize("version", range(API.low, API.high + 1))
async def test_the_current_epoch_ends_at_the_log_end_offset(worker: DirectWorker, version: int) -> None:
    epoch = await written(worker)
    assert epoch > 0
    response = await ask(worker, version, epoch, current=epoch)
    assert (response.error_code, response.leader_epoch, response.end_offset) == (ErrorCode.NONE, epoch, 3)


async def test_a_future_epoch_has_no_end(worker: DirectWorker) -> None:
    epoch = await written(worker)
    response = await ask(worker, 4, epoch + 5)
    assert (response.error_code, response.leader_epoch, response.end_offset) == (ErrorCode.NONE, -1, -1)


async def test_an_old_current_epoch_is_fenced_and_a_newer_one_unknown(worker: DirectWorker) -> None:
    epoch = await written(worker)
    assert (await ask(worker, 3, epoch, current=epoch - 1)).error_code == ErrorCode.FENCED_LEADER_EPOCH
    assert (await ask(worker, 3, epoch, current=epoch + 1)).error_code == ErrorCode.UNKNOWN_LEADER_EPOCH


async def test_each_unknown_topic_and_partition_has_an_error(worker: DirectWorker) -> None:
    await written(worker)
    assert (await ask(worker, 4, 1, topic="missing")).error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    assert (await ask(worker, 4, 1, partition=1)).error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
    assert (await ask(worker, 4, 1, partition=-1)).error_code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
