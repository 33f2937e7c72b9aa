"""Transactions of a producer: all records or none, under time-outs, fencing and wrong use."""

import asyncio
from typing import Any

import pytest

from redbroker import Connection, Producer
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.errors import Aborted, DeliveryError, Fenced
from tests.engine.transactions.test_transactions import failing_appends
from tests.support.errors import raises_code
from tests.support.reading import reader
from tests.support.servers import Server


async def committed(connection: Connection, *topics: str) -> list[Any]:
    """The values that a consumer with read_committed finds."""
    async with reader(connection, *topics) as consumer:
        found = [each.value for each in await consumer.getmany(10_000, timeout_ms=300)]
        while more := await consumer.getmany(10_000, timeout_ms=50):
            found += [each.value for each in more]
        async with asyncio.timeout(30):  # on a busy machine, a poll can time out before the end
            while not consumer.assignment():
                found += [each.value for each in await consumer.getmany(10_000, timeout_ms=50)]
            for partition, end in (await consumer.end_offsets()).items():
                while await consumer.position(partition) < end:
                    found += [each.value for each in await consumer.getmany(10_000, timeout_ms=50)]
        return sorted(found)


async def test_all_records_of_a_transaction_are_visible_or_none(connection: Connection) -> None:
    await connection.engine.topics.create("orders", 3)
    async with Producer(connection) as producer:
        for number in range(9):
            try:
                async with producer.transaction() as t:
                    for partition in range(3):
                        t.send("orders", b"%d %d" % (number, partition), partition=partition)
                    sent = await t.send("new", b"%d" % number)
                    assert sent.topic == "new"
                    if number % 3 == 0:
                        raise ValueError(number)
            except ValueError:
                continue
        kept = [number for number in range(9) if number % 3]
        assert await committed(connection, "orders") == [
            b"%d %d" % (each, place) for each in kept for place in range(3)
        ]
        assert await committed(connection, "new") == [b"%d" % each for each in kept]
        await producer.send("orders", b"plain")
        assert (await committed(connection, "orders"))[-1] == b"plain"


async def test_many_batches_in_one_transaction(connection: Connection) -> None:
    async with Producer(connection, batch_bytes=200) as producer:
        for _ in range(2):
            async with producer.transaction() as t:
                for number in range(500):
                    t.send("orders", b"%05d" % number, partition=0)
        assert await committed(connection, "orders") == sorted([b"%05d" % number for number in range(500)] * 2)


async def test_a_transaction_without_records_needs_no_request(connection: Connection) -> None:
    async with Producer(connection, transactional_id="shop") as producer:
        async with producer.transaction() as t:
            t.send("orders", b"a")
        before = await connection.engine.transactions.get("shop")
        async with producer.transaction():
            pass
        assert await connection.engine.transactions.get("shop") == before


async def test_a_transaction_that_is_open_for_too_long_is_aborted(connection: Connection) -> None:
    async with Producer(connection, transactional_id="shop") as producer:
        with pytest.raises(Aborted, match="nothing of it is stored"):
            async with producer.transaction() as t:
                await t.send("orders", b"late")
                await time_out(connection)
        with pytest.raises(Aborted):
            async with producer.transaction() as t:
                await t.send("orders", b"late")
                await time_out(connection)
                t.send("orders", b"later")
        async with producer.transaction() as t:
            t.send("orders", b"in time")
        assert await committed(connection, "orders") == [b"in time"]


async def test_a_producer_continues_after_a_time_out_during_its_first_request(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    transactions = connection.engine.transactions
    add = transactions.add

    async def repeated_late(*words: Any) -> int:
        monkeypatch.undo()
        await add(*words)  # a failover loses the reply
        await time_out(connection)
        return await add(*words)

    async with Producer(connection, transactional_id="shop") as producer:
        monkeypatch.setattr(transactions, "add", repeated_late)
        with raises_code(ErrorCode.PRODUCER_FENCED):
            async with producer.transaction() as t:
                await t.send("orders", b"late")
        async with producer.transaction() as t:
            await t.send("orders", b"in time")
        assert await committed(connection, "orders") == [b"in time"]


async def time_out(connection: Connection) -> None:
    """End the transaction of `shop` as the workers do after its time-out."""
    known = await connection.engine.transactions.get("shop")
    assert known is not None
    assert await connection.engine.transactions.abort("shop", known.number)


async def test_a_producer_continues_after_a_backup_of_redis_was_restored(valkey: Server) -> None:
    async with Producer(valkey.unix_url, transactional_id="shop") as producer:
        for number in range(4):
            async with producer.transaction() as t:
                t.send("orders", b"%d" % number)
            if number == 1:
                backup = [(key, valkey.command("DUMP", key)) for key in valkey.command("KEYS", "*")]
        valkey.commands(("FLUSHALL",), *(("RESTORE", key, 0, value) for key, value in backup))
        with pytest.raises(Aborted):
            async with producer.transaction() as t:
                t.send("orders", b"aborted")
        async with producer.transaction() as t:
            t.send("orders", b"4")
        async with Connection(valkey.unix_url) as connection:
            assert await committed(connection, "orders") == [b"0", b"1", b"4"]


async def test_a_second_producer_with_the_same_id_fences_the_first(connection: Connection) -> None:
    async with (
        Producer(connection, transactional_id="shop") as old,
        Producer(connection, transactional_id="shop") as new,
    ):
        with pytest.raises(Fenced, match="Another producer has begun to use transactional id 'shop'"):
            async with old.transaction() as t:
                await t.send("orders", b"old")
                async with new.transaction() as other:
                    other.send("orders", b"new")
        with pytest.raises(Fenced):
            async with old.transaction() as t:
                t.send("orders", b"old")
        assert await committed(connection, "orders") == [b"new"]


async def test_a_random_transactional_id_ends_with_its_producer(connection: Connection) -> None:
    list_ids = connection.engine.transactions.list_ids
    before = set(await list_ids())
    for settings in ({}, {"transactional_id": "shop"}):
        async with Producer(connection, **settings) as producer:
            async with producer.transaction() as t:
                t.send("orders", b"tea")
            assert len(await list_ids()) == len(before) + 1
    assert set(await list_ids()) - before == {"shop"}


async def test_a_record_that_cannot_be_stored_aborts_the_transaction(connection: Connection) -> None:
    await connection.engine.topics.create("small", 1, {"max.message.bytes": 1_000})
    async with Producer(connection) as producer:
        with pytest.raises(DeliveryError, match=r"max\.message\.bytes"):
            async with producer.transaction() as t:
                t.send("small", b"a")
                t.send("small", bytes(2_000))
        with raises_code(ErrorCode.INVALID_TOPIC_EXCEPTION):
            async with producer.transaction() as t:
                t.send("small", b"b")
                t.send("no topic!", b"c")
        assert await committed(connection, "small") == []


async def test_an_abort_between_two_attempts_does_not_affect_the_next_transaction(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    def unreachable(entries: list[Any], **_: Any) -> list[Any]:
        reply = asyncio.get_running_loop().create_future()
        reply.set_result(KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER))
        return [reply for _ in entries]

    await connection.engine.topics.create("orders", 1)
    async with Producer(connection, retry_backoff_ms=200, delivery_timeout_ms=2_000) as producer:
        with pytest.raises(ValueError, match="on purpose"), monkeypatch.context() as patched:
            patched.setattr(connection.engine.log, "submit", unreachable)
            async with producer.transaction() as t:
                t.send("orders", b"a")
                await asyncio.sleep(0.1)  # the batch has failed, and waits for the next attempt
                raise ValueError("on purpose")
        async with producer.transaction() as t:
            t.send("orders", b"b")
        assert await committed(connection, "orders") == [b"b"]


@pytest.mark.virtual_time
async def test_wrong_use_is_explained(connection: Connection) -> None:
    async with Producer(connection, max_block_ms=50) as producer:
        async with producer.transaction() as t:
            with pytest.raises(RuntimeError, match="cannot be nested"):
                async with producer.transaction():
                    pass
            with pytest.raises(KafkaError, match=r"Another task has had a transaction of .* open for max_block_ms"):
                await asyncio.create_task(producer.transaction().__aenter__())
        with pytest.raises(RuntimeError, match="This transaction is not open"):
            t.send("orders", b"a")
        with pytest.raises(RuntimeError, match="not open"):
            producer.transaction().send("orders", b"a")
        with pytest.raises(RuntimeError, match="This transaction has ended"):
            async with t:
                pass
    with pytest.raises(RuntimeError, match="This producer is not open"):
        producer.transaction()


async def test_transactions_of_several_tasks_follow_each_other(connection: Connection) -> None:
    async with Producer(connection) as producer:

        async def write(number: int) -> None:
            async with producer.transaction() as t:
                await t.send("orders", b"%d" % number)
                await t.send("orders", b"%d" % number)

        await asyncio.gather(*map(write, range(10)))
        assert await committed(connection, "orders") == sorted([b"%d" % number for number in range(10)] * 2)


async def test_a_cancelled_commit_is_resolved_by_the_next_transaction(connection: Connection) -> None:
    async with Producer(connection) as producer:

        async def write(text: bytes) -> None:
            async with producer.transaction() as t:
                t.send("orders", text + b"1")
                t.send("invoices", text + b"2")

        for steps in range(40):
            task = asyncio.create_task(write(b"%02d " % steps))
            for _ in range(steps):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait({task})
        await write(b"last ")
        found = await committed(connection, "orders")
        assert found[-1] == b"last 1"
        assert [each[:-1] for each in found] == [each[:-1] for each in await committed(connection, "invoices")]


@pytest.mark.virtual_time
async def test_transactions_work_again_after_an_outage(connection: Connection, monkeypatch: pytest.MonkeyPatch) -> None:
    transactions = connection.engine.transactions
    unreachable = KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE)

    async def fail(*args: Any, **settings: Any) -> Any:
        raise unreachable

    async with Producer(connection, delivery_timeout_ms=300, retry_backoff_ms=200) as producer:
        for method in ("add", "end"):
            with monkeypatch.context() as outage:
                outage.setattr(transactions, method, fail)
                with pytest.raises(KafkaError) as caught:
                    async with producer.transaction() as t:
                        t.send("orders", method.encode(), partition=0)
                assert isinstance(caught.value, Aborted) == (method == "add")  # otherwise the outcome is unknown
            async with producer.transaction() as t:
                t.send("orders", b"after " + method.encode(), partition=0)
        assert await committed(connection, "orders") == [b"after add", b"after end"]


async def commit_order(producer: Producer, value: bytes) -> None:
    async with producer.transaction() as t:
        t.send("orders", value, partition=0)


async def is_open(connection: Connection) -> bool:
    """Return whether consumers wait for a transaction of `shop`."""
    transaction = await connection.engine.transactions.get("shop")
    return transaction is not None and transaction.is_open


@pytest.mark.virtual_time
@pytest.mark.parametrize("cause", ["exception", "close", "close and exception"])
async def test_an_abort_frees_consumers_at_once_and_fails_the_unsent_records(
    connection: Connection, cause: str
) -> None:
    async with Producer(connection, transactional_id="shop") as producer:
        await commit_order(producer, b"tea")
        with pytest.raises(Aborted if cause == "close" else ValueError):
            async with asyncio.timeout(1), producer.transaction() as t:
                await t.send("orders", b"stored", partition=0)
                unsent = t.send("orders", b"unsent", partition=0)
                if "close" in cause:
                    await producer.close()
                if "exception" in cause:
                    raise ValueError(cause)
        assert unsent.exception() is not None
        assert not await is_open(connection)
    assert await committed(connection, "orders") == [b"tea"]


@pytest.mark.virtual_time
async def test_close_waits_for_a_commit_and_rejects_a_waiting_transaction(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    end = connection.engine.transactions.end

    async def commit_slowly(*args: Any, commit: bool) -> Any:
        await asyncio.sleep(1 if commit else 0)
        return await end(*args, commit=commit)

    monkeypatch.setattr(connection.engine.transactions, "end", commit_slowly)
    async with Producer(connection) as producer:
        committing = asyncio.create_task(commit_order(producer, b"tea"))
        waiting = asyncio.create_task(commit_order(producer, b"too late"))
        await asyncio.sleep(0.5)
    committing.result()
    with pytest.raises(RuntimeError, match="closed"):
        await waiting
    assert await committed(connection, "orders") == [b"tea"]


@pytest.mark.virtual_time
@pytest.mark.parametrize("failure", ["abort", "commit", "cancelled commit"])
async def test_a_transaction_that_could_not_end_is_no_part_of_the_next_one(
    connection: Connection, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, failure: str
) -> None:
    async def fail(*args: Any, **options: Any) -> None:
        raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE)

    expected = {"abort": ValueError, "commit": KafkaError, "cancelled commit": TimeoutError}[failure]
    async with Producer(connection, delivery_timeout_ms=1_000) as producer:
        with pytest.raises(expected), monkeypatch.context() as outage:
            outage.setattr(connection.engine.transactions, "end", fail)
            async with asyncio.timeout(0.5 if failure == "cancelled commit" else None), producer.transaction() as t:
                await t.send("orders", b"not committed", partition=0)
                if failure == "abort":
                    raise ValueError(failure)
        assert ("could not be aborted" in caplog.text) == (failure == "abort")
        await commit_order(producer, b"tea")
    assert await committed(connection, "orders") == [b"tea"]


@pytest.mark.virtual_time
@pytest.mark.parametrize("code", [ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, ErrorCode.NOT_LEADER_OR_FOLLOWER])
async def test_a_transaction_whose_batch_fails_in_a_failover_can_be_repeated(
    connection: Connection, code: ErrorCode
) -> None:
    async with Producer(connection, delivery_timeout_ms=1_000) as producer:
        with pytest.raises(Aborted), failing_appends(connection.engine, code):
            await commit_order(producer, b"tea")
        await commit_order(producer, b"tea")
    assert await committed(connection, "orders") == [b"tea"]


@pytest.mark.virtual_time
async def test_a_batch_of_a_cancelled_commit_is_not_sent_later(connection: Connection) -> None:
    async with Producer(connection) as producer:
        with pytest.raises(TimeoutError), failing_appends(connection.engine):
            async with asyncio.timeout(0.5), producer.transaction() as t:
                delivery = t.send("orders", b"cancelled", partition=0)
        assert delivery.exception() is not None
        await commit_order(producer, b"tea")
    assert await committed(connection, "orders") == [b"tea"]


@pytest.mark.virtual_time
async def test_a_stored_commit_succeeds_although_its_repetition_is_fenced(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    transactions = connection.engine.transactions

    async def lose_response(*args: Any, commit: bool) -> None:
        monkeypatch.undo()
        await transactions.end(*args, commit=commit)
        await transactions.init_producer("shop", 60_000)
        raise KafkaError(ErrorCode.REQUEST_TIMED_OUT)

    monkeypatch.setattr(transactions, "end", lose_response)
    async with Producer(connection, transactional_id="shop") as producer:
        await commit_order(producer, b"tea")
        monkeypatch.setattr("redbroker.engine.transactions.transactions.FORGOTTEN_MS", 1_000)
        for _ in range(2):
            with pytest.raises(Fenced):
                await producer.transaction().__aenter__()
            await transactions.forget("shop")  # it stays fenced when the id of its successor has expired
            await asyncio.sleep(2)
    assert await committed(connection, "orders") == [b"tea"]


@pytest.mark.virtual_time
async def test_an_idle_producer_is_fenced_at_its_next_commit(connection: Connection) -> None:
    async with Producer(connection, transactional_id="shop") as producer:
        await commit_order(producer, b"tea")
        await connection.engine.transactions.init_producer("shop", 60_000)
        with pytest.raises(Fenced):
            await commit_order(producer, b"fenced")


@pytest.mark.virtual_time
async def test_only_the_default_time_out_is_lowered_to_the_limit_of_the_cluster(valkey: Server) -> None:
    async with Connection(valkey.unix_url, transaction_timeout_ms_max=5_000) as connection:
        async with Producer(connection) as producer:
            await commit_order(producer, b"tea")
        async with Producer(connection, transaction_timeout_ms=5_001) as producer:
            with raises_code(ErrorCode.INVALID_TRANSACTION_TIMEOUT):
                await commit_order(producer, b"tea")
