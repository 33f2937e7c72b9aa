"""A consumer stores its results and offsets once, whichever request or response is lost."""

import asyncio
from typing import Any

import pytest

from redbroker import Connection, Consumer, Producer
from redbroker.base.errors import ErrorCode, KafkaError
from tests.client.consumer.test_work import results
from tests.support.reading import FIRST, committed, orders, reader

pytestmark = pytest.mark.virtual_time


async def copy_record(consumer: Consumer, producer: Producer) -> None:
    """Copy the next record to `results` in one transaction."""
    async with asyncio.timeout(30):
        async for work in consumer.transactions(producer, max_records=1):
            work.send("results", work.records[0].value, partition=0)
            await work.commit()
            return


@pytest.mark.parametrize("lost", ["request", "response"])
@pytest.mark.parametrize("method", ["init_producer", "add", "end"])
async def test_a_result_is_stored_once_after_an_outage_that_outlasts_the_time_out(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, method: str, lost: str
) -> None:
    send = getattr(connection.engine.transactions, method)

    async def lose(*args: Any, **options: Any) -> None:
        if lost == "response":
            await send(*args, **options)
        raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE)

    await orders(connection, b"a", b"b")
    async with (
        Producer(connection, delivery_timeout_ms=500) as producer,
        reader(connection, "orders", group_id="g") as consumer,
    ):
        monkeypatch.setattr(connection.engine.transactions, method, lose)
        asyncio.get_running_loop().call_later(1.5, monkeypatch.undo)
        for offset in (1, 2):
            await copy_record(consumer, producer)
            assert await committed(connection, "g") == {FIRST: offset}
        assert consumer.commits.reruns["aborted_transaction" if method == "add" else "failed_commit"] > 0
    assert await results(connection, 2) == [b"a", b"b"]


async def test_a_commit_that_arrives_after_its_time_out_does_not_double_the_result(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    transactions = connection.engine.transactions
    delayed = []

    async def delay(*args: Any, commit: bool) -> None:
        delayed.append(args)
        raise KafkaError(ErrorCode.REQUEST_TIMED_OUT)

    async def look_up_and_deliver(name: str, number: int) -> bool:
        monkeypatch.undo()
        outcome = await transactions.is_committed(name, number)
        await asyncio.gather(transactions.end(*delayed[0], commit=True), return_exceptions=True)
        return outcome

    await orders(connection, b"a")
    monkeypatch.setattr(transactions, "end", delay)
    monkeypatch.setattr(transactions, "is_committed", look_up_and_deliver)
    async with (
        Producer(connection, delivery_timeout_ms=500) as producer,
        reader(connection, "orders", group_id="g") as consumer,
    ):
        await copy_record(consumer, producer)
    assert await results(connection, 1) == [b"a"]


async def test_no_result_is_stored_if_its_offset_is_rejected(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def reject(*args: Any, **options: Any) -> list[KafkaError]:
        monkeypatch.undo()
        return [KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED)]

    await orders(connection, b"a")
    monkeypatch.setattr(connection.engine.transactional_writes, "commit_offsets", reject)
    async with Producer(connection) as producer, reader(connection, "orders", group_id="g") as consumer:
        with pytest.raises(KafkaError, match="TOPIC_AUTHORIZATION_FAILED"):
            await copy_record(consumer, producer)
        await copy_record(consumer, producer)
    assert await results(connection, 1) == [b"a"]


@pytest.mark.parametrize("is_known", [True, False], ids=["known topic", "new topic"])
async def test_a_consumer_continues_after_a_result_that_is_too_large(connection: Connection, is_known: bool) -> None:
    await orders(connection, b"a")
    if is_known:
        await connection.engine.topics.create("results", 1)
    async with Producer(connection) as producer, reader(connection, "orders", group_id="g") as consumer:
        loop = consumer.transactions(producer)
        work = await anext(loop)
        work.send("results", b"aborted", partition=0)
        work.send("results", bytes(2_000_000), partition=0)
        with pytest.raises(KafkaError, match="MESSAGE_TOO_LARGE"):
            await work.commit()
        await copy_record(consumer, producer)
    assert await results(connection, 1) == [b"a"]


async def test_offsets_without_results_and_results_of_a_deleted_topic_are_stored(connection: Connection) -> None:
    await orders(connection, b"a", b"b")
    async with Producer(connection) as producer, reader(connection, group_id="g") as consumer:
        consumer.assign([FIRST])
        loop = consumer.transactions(producer, max_records=1)
        await anext(loop)
        work = await anext(loop)
        assert await committed(connection, "g") == {FIRST: 1}
        work.send("results", b"b")
        await connection.engine.topics.delete("orders")
        await work.commit()
    assert await results(connection, 1) == [b"b"]


@pytest.mark.parametrize("instance_id", [None, "one"])
async def test_a_member_has_its_own_transactional_id_and_only_a_static_one_keeps_it(
    connection: Connection, instance_id: str | None
) -> None:
    """The group finds the transaction of a member by this id."""
    list_ids = connection.engine.transactions.list_ids
    await orders(connection, b"a")
    async with (
        Producer(connection) as producer,
        reader(connection, "orders", group_id="g", group_instance_id=instance_id) as consumer,
    ):
        loop = consumer.transactions(producer)
        await (await anext(loop)).commit()
        assert consumer.membership is not None
        assert await list_ids() == [f"g/{instance_id or consumer.membership.member_id}"]
    assert await list_ids() == (["g/one"] if instance_id else [])


async def test_consumers_without_a_membership_do_not_fence_each_other(connection: Connection) -> None:
    await orders(connection, b"a", b"b")
    async with (
        Producer(connection) as producer,
        Producer(connection) as other_producer,
        reader(connection, group_id="g") as consumer,
        reader(connection, group_id="g") as other,
    ):
        consumer.assign([FIRST])
        loop = consumer.transactions(producer, max_records=1)
        await anext(loop)
        work = await anext(loop)
        other.assign([FIRST])
        await copy_record(other, other_producer)
        work.send("results", b"later", partition=0)
        await work.commit()
    assert await results(connection, 2) == [b"b", b"later"]
