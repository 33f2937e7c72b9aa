"""CreateTopics creates topics, and returns an error and a message for each invalid one."""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.create_topics import API
from tests.broker.api.calls import codes
from tests.support.worker import DirectWorker, only

pytestmark = pytest.mark.slow


NEW = API.request.struct("topics")
CONFIG = API.request.struct("topics.configs")
ASSIGNMENT = API.request.struct("topics.assignments")


def new(name: str, partitions: int = -1, factor: int = -1, **more: Any) -> Any:
    return NEW(name=name, num_partitions=partitions, replication_factor=factor, **more)


async def create(worker: DirectWorker, *topics: Any, version: int = 7, validate_only: bool = False) -> list[Any]:
    response = await worker.send(API, version, topics=list(topics), validate_only=validate_only)
    return list(response.topics)


async def test_the_response_contains_partitions_copies_configs_and_id(worker: DirectWorker) -> None:
    """The replication factor 3 is accepted, and the response contains the real one."""
    wanted = new("orders", 3, 3, configs=[CONFIG("retention.ms", "1000")])
    (made,) = await create(worker, wanted)
    topic = worker.engine.topics.get("orders")
    assert topic is not None and codes([made]) == ["NONE"]
    assert (made.num_partitions, made.replication_factor, made.topic_id) == (3, 1, topic.id)
    configs = {each.name: each for each in made.configs}
    assert (configs["retention.ms"].value, configs["retention.ms"].config_source) == ("1000", 1)
    assert (configs["cleanup.policy"].value, configs["cleanup.policy"].config_source) == ("delete", 5)


@pytest.mark.parametrize("version", range(API.low, API.high + 1))
async def test_every_version_creates_topics(worker: DirectWorker, version: int) -> None:
    (made,) = await create(worker, new(f"v{version}", 2, 1), version=version)
    topic = worker.engine.topics.get(f"v{version}")
    assert codes([made]) == ["NONE"] and topic is not None and topic.partitions == 2


async def test_minus_one_means_the_default_number_of_partitions(worker: DirectWorker) -> None:
    (made,) = await create(worker, new("orders"))
    assert made.num_partitions == worker.engine.settings.num_partitions


async def test_an_invalid_topic_does_not_affect_the_others(worker: DirectWorker) -> None:
    results = await create(
        worker,
        new("good", 1),
        new("no partitions", 1),
        new("zero", 0),
        new("negative", -2),
        new("factor-zero", 1, 0),
        new("factor-five", 1, 5),
        new("config", 1, configs=[CONFIG("retention.milliseconds", "1")]),
        new("value", 1, configs=[CONFIG("retention.ms", "soon")]),
        new("null", 1, configs=[CONFIG("retention.ms", None)]),
        new("huge", 2**31 - 1),
        new("x" * 250, 1),
        new("", 1),
        new("..", 1),
    )
    assert codes(results) == [
        "NONE",
        "INVALID_TOPIC_EXCEPTION",
        "INVALID_PARTITIONS",
        "INVALID_PARTITIONS",
        "INVALID_REPLICATION_FACTOR",
        "INVALID_REPLICATION_FACTOR",
        "INVALID_CONFIG",
        "INVALID_CONFIG",
        "INVALID_CONFIG",
        "POLICY_VIOLATION",
        "INVALID_TOPIC_EXCEPTION",
        "INVALID_TOPIC_EXCEPTION",
        "INVALID_TOPIC_EXCEPTION",
    ]
    assert all(result.error_message for result in results[1:])
    assert set(worker.engine.topics.all()) == {"good"}


async def test_a_topic_that_occurs_twice_is_not_created(worker: DirectWorker) -> None:
    results = await create(worker, new("orders", 1), new("orders", 2), new("other", 1))
    assert sorted((result.name, result.error_code) for result in results) == [("orders", 42), ("other", 0)]
    assert set(worker.engine.topics.all()) == {"other"}


async def test_an_existing_topic_does_not_change(worker: DirectWorker) -> None:
    await create(worker, new("orders", 1))
    (again,) = await create(worker, new("orders", 5))
    topic = worker.engine.topics.get("orders")
    assert codes([again]) == ["TOPIC_ALREADY_EXISTS"] and topic is not None and topic.partitions == 1
    assert again.num_partitions == -1


async def test_validate_only_checks_everything_and_creates_nothing(worker: DirectWorker) -> None:
    results = await create(worker, new("good", 2), new("zero", 0), validate_only=True)
    assert codes(results) == ["NONE", "INVALID_PARTITIONS"]
    assert results[0].num_partitions == 2 and results[0].configs
    assert not worker.engine.topics.all()


async def test_a_manual_assignment_sets_the_number_of_partitions(worker: DirectWorker) -> None:
    here = worker.broker.node_id
    (made,) = await create(worker, new("orders", assignments=[ASSIGNMENT(1, [here]), ASSIGNMENT(0, [here])]))
    assert (made.error_code, made.num_partitions) == (0, 2)


@pytest.mark.parametrize(
    ("assignments", "partitions", "expected"),
    [
        ([(0, [9_999])], -1, "INVALID_REPLICA_ASSIGNMENT"),
        ([(0, [])], -1, "INVALID_REPLICA_ASSIGNMENT"),
        ([(0, [None, None])], -1, "INVALID_REPLICA_ASSIGNMENT"),
        ([(1, [None])], -1, "INVALID_REPLICA_ASSIGNMENT"),
        ([(0, [None]), (0, [None])], -1, "INVALID_REPLICA_ASSIGNMENT"),
        ([(0, [None])], 1, "INVALID_REQUEST"),
    ],
    ids=["dead node", "no node", "node twice", "gap", "partition twice", "count too"],
)
async def test_an_invalid_manual_assignment_is_rejected(
    worker: DirectWorker, assignments: list[tuple[int, list[int | None]]], partitions: int, expected: str
) -> None:
    here = worker.broker.node_id
    wanted = [ASSIGNMENT(index, [here if node is None else node for node in nodes]) for index, nodes in assignments]
    assert codes(await create(worker, new("orders", partitions, assignments=wanted))) == [expected]


async def test_an_oversized_name_is_rejected_in_every_version(worker: DirectWorker) -> None:
    for version in range(API.low, API.high + 1):
        response = await worker.send(API, version, topics=[new("é" * 16_000, 1)])
        assert only(response, "topics").error_code == ErrorCode.INVALID_TOPIC_EXCEPTION


async def test_many_topics_in_one_request_are_returned_in_order(worker: DirectWorker) -> None:
    results = await create(worker, *(new(f"topic-{number:03}", 1) for number in range(100)))
    assert [result.name for result in results] == [f"topic-{number:03}" for number in range(100)]
    assert set(codes(results)) == {"NONE"} and len(worker.engine.topics.all()) == 100


async def test_a_topic_that_another_worker_has_deleted_can_be_created_at_once(workers: list[DirectWorker]) -> None:
    for number in range(10):
        assert codes(await create(workers[number % 2], new("orders", 1))) == ["NONE"]
        assert codes(await create(workers[1 - number % 2], new("orders", 1))) == ["TOPIC_ALREADY_EXISTS"]
        await workers[number % 2].engine.topics.delete("orders")
