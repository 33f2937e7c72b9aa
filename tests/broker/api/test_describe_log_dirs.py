"""DescribeLogDirs returns the sizes of partitions in Redis."""

import pytest

from redbroker.broker.api.describe_log_dirs import API
from redbroker.engine.log.log import Append
from tests.broker.api.calls import quick_at_both_ends
from tests.support.storages import on_masters
from tests.support.worker import DirectWorker, a_batch, only

WANTED = API.request.struct("topics")


@pytest.mark.parametrize("version", quick_at_both_ends(range(API.low, API.high + 1)))
async def test_the_size_of_a_partition_is_that_of_its_batches(worker: DirectWorker, version: int) -> None:
    topic = await worker.topic("orders", 2)
    batch = a_batch(b"x" * 1_000)
    await worker.engine.log.append([Append.of(topic, 1, batch)], acks=1, timeout_ms=5_000)
    directory = only(await worker.send(API, version, topics=None), "results")
    sizes = {each.partition_index: each.partition_size for each in only(directory, "topics").partitions}
    assert sizes == {0: 0, 1: len(batch)}
    assert directory.error_code == 0 and directory.log_dir


async def test_only_wanted_and_existing_partitions_are_returned(worker: DirectWorker) -> None:
    await worker.topic("orders", 3)
    await worker.topic("users", 1)
    wanted = [WANTED("orders", [2, 2, 7, -1]), WANTED("unknown", [0])]
    directory = only(await worker.send(API, 4, topics=wanted), "results")
    topic = only(directory, "topics")
    assert (topic.name, [each.partition_index for each in topic.partitions]) == ("orders", [2])
    assert only(await worker.send(API, 4, topics=[]), "results").topics == []


async def test_the_total_size_is_the_memory_limit_of_the_masters(worker: DirectWorker) -> None:
    unlimited = only(await worker.send(API, 4, topics=[]), "results")
    assert (unlimited.total_bytes, unlimited.usable_bytes) == (-1, -1)
    await on_masters(worker.engine.storage, "CONFIG", "SET", "maxmemory", 1 << 30)
    try:
        limited = only(await worker.send(API, 4, topics=[]), "results")
    finally:
        await on_masters(worker.engine.storage, "CONFIG", "SET", "maxmemory", 0)
    assert limited.total_bytes == 1 << 30
    assert 0 < limited.usable_bytes < 1 << 30


async def test_all_workers_together_return_each_partition_once(workers: list[DirectWorker]) -> None:
    await workers[0].topic("orders", 16)
    result: list[int] = []
    for worker in workers:
        await worker.engine.topics.reload()
        directory = only(await worker.send(API, 4, topics=None), "results")
        led = [each.partition_index for each in only(directory, "topics").partitions]
        assert led and all(
            worker.engine.workers.leader("orders", index).node_id == worker.broker.node_id for index in led
        )
        result += led
    assert sorted(result) == list(range(16))
