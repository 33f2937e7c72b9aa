"""DeleteTopics deletes topics by name and, from v6 on, by id."""

from typing import Any
from uuid import uuid4

import pytest

from redbroker.broker.api.delete_topics import API
from tests.broker.api.calls import codes, quick_at_both_ends
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow


WANTED = API.request.struct("topics")


async def delete(worker: DirectWorker, *wanted: Any) -> list[Any]:
    return list((await worker.send(API, 6, topics=list(wanted))).responses)


@pytest.mark.parametrize("version", quick_at_both_ends(range(API.low, 6)))
async def test_topics_are_deleted_by_name(worker: DirectWorker, version: int) -> None:
    await worker.topic("orders", 2)
    response = await worker.send(API, version, topic_names=["orders", "unknown"])
    assert codes(response.responses) == ["NONE", "UNKNOWN_TOPIC_OR_PARTITION"]
    assert [result.name for result in response.responses] == ["orders", "unknown"]
    assert worker.engine.topics.get("orders") is None


async def test_topics_are_deleted_by_id_and_by_name(worker: DirectWorker) -> None:
    orders = await worker.topic("orders")
    users = await worker.topic("users")
    results = await delete(worker, WANTED(topic_id=orders.id), WANTED(name="users"))
    assert codes(results) == ["NONE", "NONE"]
    assert [(result.name, result.topic_id) for result in results] == [("orders", orders.id), ("users", users.id)]
    assert not worker.engine.topics.all()


async def test_unknown_names_and_ids_have_different_errors(worker: DirectWorker) -> None:
    unknown = uuid4()
    results = await delete(worker, WANTED(topic_id=unknown), WANTED(name="unknown"), WANTED(name="not a name"))
    assert codes(results) == ["UNKNOWN_TOPIC_ID", "UNKNOWN_TOPIC_OR_PARTITION", "INVALID_TOPIC_EXCEPTION"]
    assert results[0].topic_id == unknown and results[0].name is None
    assert all(result.error_message for result in results)


async def test_a_topic_must_have_either_a_name_or_an_id(worker: DirectWorker) -> None:
    orders = await worker.topic("orders")
    results = await delete(worker, WANTED(), WANTED(name="orders", topic_id=orders.id))
    assert codes(results) == ["INVALID_REQUEST", "INVALID_REQUEST"]


async def test_a_topic_that_occurs_by_name_and_by_id_is_not_deleted(worker: DirectWorker) -> None:
    orders = await worker.topic("orders")
    results = await delete(worker, WANTED(name="orders"), WANTED(topic_id=orders.id))
    assert codes(results) == ["INVALID_REQUEST", "INVALID_REQUEST"]
    assert worker.engine.topics.get("orders") is not None


async def test_an_unknown_topic_that_occurs_twice_is_an_invalid_request(worker: DirectWorker) -> None:
    unknown = uuid4()
    wanted = [WANTED(name="missing"), WANTED(name="missing"), WANTED(topic_id=unknown), WANTED(topic_id=unknown)]
    assert codes(await delete(worker, *wanted)) == ["INVALID_REQUEST"] * 4


async def test_a_worker_deletes_by_id_a_topic_that_another_has_just_created(workers: list[DirectWorker]) -> None:
    made = await workers[0].topic("orders")
    assert codes(await delete(workers[1], WANTED(topic_id=made.id))) == ["NONE"]
    await workers[0].engine.topics.reload()
    assert not workers[0].engine.topics.all()
