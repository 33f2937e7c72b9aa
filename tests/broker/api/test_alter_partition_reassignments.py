"""AlterPartitionReassignments succeeds only for the replicas that Metadata has. See also test_admin_like_kafka.py."""

from itertools import permutations
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import metadata
from redbroker.broker.api.alter_partition_reassignments import API, MESSAGES_MAX
from tests.support.worker import DirectWorker, only

pytestmark = pytest.mark.slow


Wanted = API.request.struct("topics.partitions")


async def reassign(worker: DirectWorker, *wanted: tuple[int, list[int]], factor_may_change: bool = True) -> list[Any]:
    topic = API.request.struct("topics")("orders", [Wanted(*each) for each in wanted])
    response = await worker.send(API, 1, topics=[topic], allow_replication_factor_change=factor_may_change)
    return list(only(response, "responses").partitions)


async def replicas(worker: DirectWorker) -> list[list[int]]:
    response = await worker.send(metadata.API, 12, topics=None)
    return [list(each.replica_nodes) for each in only(response, "topics").partitions]


async def test_every_worker_accepts_exactly_the_replicas_in_metadata(workers: list[DirectWorker]) -> None:
    await workers[0].topic("orders", 8)
    nodes = [each.broker.node_id for each in workers]
    wanted = [(index, list(each)) for index in range(8) for count in (1, 2) for each in permutations(nodes, count)]
    for worker in workers:
        results = await reassign(worker, *wanted)
        accepted = [each for each, result in zip(wanted, results, strict=True) if not result.error_code]
        assert accepted == list(enumerate(await replicas(worker)))
        for result in filter(lambda each: each.error_code, results):
            assert result.error_code == ErrorCode.INVALID_REPLICA_ASSIGNMENT
            assert f"The replicas stay {accepted[result.partition_index][1]}" in result.error_message


async def test_a_client_can_forbid_another_replication_factor(workers: list[DirectWorker]) -> None:
    await workers[0].topic("orders")
    [result] = await reassign(workers[0], (0, [each.broker.node_id for each in workers]), factor_may_change=False)
    assert result.error_code == ErrorCode.INVALID_REPLICATION_FACTOR


async def test_with_voters_the_copies_and_their_order_count(voted: DirectWorker) -> None:
    await voted.topic("orders")
    [[leader, first, second]] = await replicas(voted)
    results = await reassign(voted, (0, [leader, first, second]), (0, [first, leader, second]), (0, [leader]))
    assert [each.error_code for each in results] == [ErrorCode.NONE, *[ErrorCode.INVALID_REPLICA_ASSIGNMENT] * 2]


async def test_only_the_first_errors_of_a_large_request_have_messages(worker: DirectWorker) -> None:
    await worker.topic("orders")
    results = await reassign(worker, *[(0, [])] * (2 * MESSAGES_MAX))
    assert {each.error_code for each in results} == {ErrorCode.INVALID_REPLICA_ASSIGNMENT}
    assert sum(bool(each.error_message) for each in results) == MESSAGES_MAX
