"""CreatePartitions only adds partitions."""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.create_partitions import API
from tests.broker.api.calls import quick_at_both_ends
from tests.support.worker import DirectWorker

WANTED = API.request.struct("topics")
ASSIGNMENT = API.request.struct("topics.assignments")


async def grow(worker: DirectWorker, *wanted: Any, version: int = 3, validate_only: bool = False) -> list[str]:
    response = await worker.send(API, version, topics=list(wanted), validate_only=validate_only)
    return [ErrorCode(result.error_code).name for result in response.results]


def partitions(worker: DirectWorker, name: str = "orders") -> int:
    topic = worker.engine.topics.all()[name]
    return topic.partitions


@pytest.mark.parametrize("version", quick_at_both_ends(range(API.low, API.high + 1)))
async def test_partitions_are_added(worker: DirectWorker, version: int) -> None:
    await worker.topic("orders", 2)
    assert await grow(worker, WANTED("orders", 5, None), version=version) == ["NONE"]
    assert partitions(worker) == 5
    topic = worker.engine.topics.all()["orders"]
    (bounds,) = await worker.engine.log.bounds([(topic, 4)])
    assert bounds.high_watermark == 0  # type: ignore[union-attr]


async def test_a_number_of_partitions_that_is_not_higher_is_rejected(worker: DirectWorker) -> None:
    await worker.topic("orders", 2)
    for count in (2, 1, 0, -1, -(2**31)):
        assert await grow(worker, WANTED("orders", count, None)) == ["INVALID_PARTITIONS"]
    assert await grow(worker, WANTED("orders", 2**31 - 1, None)) == ["POLICY_VIOLATION"]
    assert partitions(worker) == 2


async def test_unknown_and_duplicate_topics_do_not_affect_the_others(worker: DirectWorker) -> None:
    await worker.topic("orders", 1)
    await worker.topic("users", 1)
    wanted = [WANTED("unknown", 2, None), WANTED("users", 2, None), WANTED("users", 3, None), WANTED("orders", 2, None)]
    assert await grow(worker, *wanted) == ["UNKNOWN_TOPIC_OR_PARTITION", "INVALID_REQUEST", "NONE"]
    assert (partitions(worker), partitions(worker, "users")) == (2, 1)


async def test_validate_only_changes_nothing(worker: DirectWorker) -> None:
    await worker.topic("orders", 1)
    assert await grow(worker, WANTED("orders", 4, None), validate_only=True) == ["NONE"]
    assert await grow(worker, WANTED("orders", 1, None), validate_only=True) == ["INVALID_PARTITIONS"]
    assert partitions(worker) == 1


async def test_assignments_must_match_the_new_partitions_and_contain_live_nodes(worker: DirectWorker) -> None:
    await worker.topic("orders", 1)
    here = worker.broker.node_id
    for wrong in ([[here]], [[here], [here + 1_000]], [[here], []], []):
        assert await grow(worker, WANTED("orders", 3, [ASSIGNMENT(ids) for ids in wrong])) == [
            "INVALID_REPLICA_ASSIGNMENT"
        ]
    assert await grow(worker, WANTED("orders", 3, [ASSIGNMENT([here]), ASSIGNMENT([here])])) == ["NONE"]
    assert partitions(worker) == 3
