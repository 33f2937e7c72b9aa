"""Loops that read, transform and send: each record has its effect once, also after exceptions and rebalances."""

import asyncio
import contextlib
import functools
import subprocess
from collections import Counter
from typing import Any

import pytest

from redbroker import Connection, Producer
from redbroker.base.errors import KafkaError
from redbroker.client.consumer.transactions import MemberTransactions
from redbroker.client.errors import DeliveryError, Fenced, SerializationError
from redbroker.engine.keys import GroupKeys
from tests.support.reading import FIRST, append, committed, orders, reader, values
from tests.support.repetitions import quick_and_long
from tests.support.servers import Server
from tests.support.through import FIRST_EPOCH
from tests.support.waiting import until
from tests.support.warm_python import WARM


async def results(connection: Connection, count: int) -> list[bytes]:
    """The committed records of `results`; there must be exactly so many."""
    async with reader(connection, "results") as consumer:
        found = await values(consumer, count)
        assert await consumer.getmany(timeout_ms=50) == []
        return found


async def test_results_and_offsets_are_committed_together(connection: Connection) -> None:
    await orders(connection, *(b"%d" % number for number in range(10)))
    async with Producer(connection) as producer, reader(connection, "orders", group_id="g") as consumer:
        sizes = []
        async for work in consumer.transactions(producer, max_records=4):
            sizes.append(len(work))
            for record in work:
                work.send("results", record.value + b"!", key=record.key)
            if sum(sizes) == 10:
                await work.commit()
                break
        assert sizes == [4, 4, 2]
        assert await consumer.committed(FIRST) == {FIRST: (10, "", FIRST_EPOCH)}
        with pytest.raises(RuntimeError, match="This transaction has ended"):
            work.send("results", b"late")
    assert await results(connection, 10) == [b"%d!" % number for number in range(10)]


@pytest.mark.parametrize("leaves", ["by an exception", "by break"])
async def test_after_an_early_end_of_the_body_the_same_records_are_read_again(
    connection: Connection, leaves: str
) -> None:
    await orders(connection, b"a", b"b", b"c")
    async with Producer(connection) as producer, reader(connection, "orders", group_id="g") as consumer:
        try:
            async for work in consumer.transactions(producer, max_records=2):
                work.send("results", b"wrong")
                if leaves == "by break":
                    break
                raise ValueError(leaves)
        except ValueError:
            pass
        assert [each.value for each in await consumer.getmany(1)] == [b"a"]  # a plain poll works again
        await consumer.seek(FIRST, 0)
        async for work in consumer.transactions(producer):
            for record in work:
                work.send("results", record.value)
            await work.commit()
            break
    assert await results(connection, 3) == [b"a", b"b", b"c"]


async def test_a_cancelled_loop_loses_nothing(connection: Connection) -> None:
    topic = await orders(connection)
    async with Producer(connection) as producer, reader(connection, "orders", group_id="g") as consumer:
        loop = consumer.transactions(producer, max_records=1)
        for number in range(60):
            await append(connection, topic, b"%d" % number)
        seen = 0
        while seen < 60:
            waiting = asyncio.create_task(anext(loop))
            for _ in range(seen % 20):
                await asyncio.sleep(0)
            waiting.cancel()
            await asyncio.wait({waiting})
            work = await anext(loop) if waiting.cancelled() else waiting.result()
            for record in work:
                assert record.value == b"%d" % seen
                work.send("results", record.value)
                seen += 1
        await work.commit()
    assert await results(connection, 60) == [b"%d" % number for number in range(60)]


async def test_wrong_use_is_explained(connection: Connection) -> None:
    await orders(connection, b"a", b"b")
    async with Producer(connection) as producer:
        async with reader(connection, "orders", group_id="g") as consumer:
            async for work in consumer.transactions(producer, max_records=1):
                for misuse in (consumer.commit, consumer.getmany, consumer.__anext__):
                    with pytest.raises(RuntimeError, match="This consumer is in a transaction"):
                        await misuse()
                with pytest.raises(SerializationError):
                    work.send("results", 5)
                await work.commit()
                break
        async with reader(connection, "orders") as alone:
            with pytest.raises(KafkaError, match="set group_id"):
                alone.transactions(producer)
        async with (
            Connection("embedded:", key_prefix="other") as other,
            reader(other, "orders", group_id="g") as elsewhere,
        ):
            with pytest.raises(ValueError, match="another storage"):
                elsewhere.transactions(producer)


async def test_a_result_that_cannot_be_stored_ends_the_loop(connection: Connection) -> None:
    await orders(connection, b"a")
    await connection.engine.topics.create("results", 1, {"max.message.bytes": 1_000})
    async with Producer(connection) as producer, reader(connection, "orders", group_id="g") as consumer:
        for _ in range(2):
            with pytest.raises(DeliveryError, match=r"max\.message\.bytes"):
                async for work in consumer.transactions(producer):
                    assert [each.value for each in work] == [b"a"]
                    work.send("results", b"small")
                    work.send("results", bytes(2_000))


async def test_more_results_than_the_buffer_holds(connection: Connection) -> None:
    await orders(connection, b"a")
    async with (
        Producer(connection, buffer_bytes=10_000) as producer,
        reader(connection, "orders", group_id="g") as consumer,
    ):
        async for work in consumer.transactions(producer):
            for number in range(500):
                work.send("results", b"%0100d" % number)
            await work.commit()
            break
    assert len(await results(connection, 500)) == 500


async def test_an_aborted_transaction_is_repeated_with_the_same_results(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    await orders(connection, b"a")
    transactions = connection.engine.transactions
    calls = list[str]()
    end = transactions.end

    async def end_late(name: str, *args: Any, **settings: Any) -> Any:
        calls.append(name)
        if len(calls) == 1:
            known = await transactions.get(name)
            assert known is not None and await transactions.abort(name, known.number)
        return await end(name, *args, **settings)

    monkeypatch.setattr(transactions, "end", end_late)
    async with Producer(connection) as producer, reader(connection, "orders", group_id="g") as consumer:
        async for work in consumer.transactions(producer):
            work.send("results", b"once")
            await work.commit()
            break
    assert len(calls) == 2
    assert await results(connection, 1) == [b"once"]


async def test_a_static_member_fences_the_transactions_of_its_predecessor(connection: Connection) -> None:
    await orders(connection, b"a")
    async with (
        Producer(connection) as old,
        Producer(connection) as new,
        reader(connection, "orders", group_id="g", group_instance_id="one") as consumer,
    ):
        async for work in consumer.transactions(old):
            sessions = [producer.sessions.get("g/one") for producer in (old, new)]
            for session in sessions:
                await session.begin()
                await session.abort()
            work.send("results", b"a")
            with pytest.raises(Fenced):
                await work.commit()
            break
    assert (await connection.engine.offsets.fetch("g"))[FIRST].offset == 0


MEMBER = """
import asyncio, sys
from redbroker import Consumer, Producer

async def main():
    fast = {"session_timeout_ms": 500, "heartbeat_interval_ms": 100}
    async with (
        Producer(sys.argv[1]) as producer,
        Consumer("orders", storage=sys.argv[1], group_id="g", auto_offset_reset="earliest", **fast) as consumer,
    ):
        async for work in consumer.transactions(producer, max_records=20):
            for record in work:
                work.send("results", record.value, key=record.value)
                work.send("copies", record.value)

asyncio.run(main())
"""


@pytest.mark.slow
@pytest.mark.parametrize("count", quick_and_long(1_000, 3_000))
async def test_every_record_has_one_result_though_processes_are_killed(valkey: Server, count: int) -> None:
    command = [*WARM, "-c", MEMBER, valkey.unix_url]
    async with Connection(valkey.unix_url) as connection:
        topic = await orders(connection, partitions=4)
        for name in ("results", "copies"):
            await connection.engine.topics.create(name, 3)
        numbers = [b"%d" % number for number in range(count)]
        for place in range(0, count, 50):
            await append(connection, topic, *numbers[place : place + 50], partition=place // 50 % 4)

        async def done(least: int) -> bool:
            return sum((await committed(connection, "g")).values()) >= least

        members = [subprocess.Popen(command) for _ in range(3)]  # noqa: ASYNC220
        try:
            for member, killed_at in zip(members, (count // 10, count // 2, count), strict=True):
                await until(functools.partial(done, killed_at), 60)
                member.kill()
        finally:
            for member in members:
                member.kill()
                member.wait()
        for name in ("results", "copies"):
            async with reader(connection, name) as consumer:
                found = Counter(await values(consumer, count))
                assert await consumer.getmany(timeout_ms=100) == []
            assert found == Counter(numbers)


async def test_a_member_whose_epoch_a_failover_has_lost_stores_its_results_once(
    connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its transaction waits meanwhile. When it joins again, it gets the same epoch."""
    await orders(connection, b"a")
    store = MemberTransactions._store
    keys = GroupKeys(connection.settings.key_prefix, "g")

    async def after_a_failover(*arguments: Any) -> None:
        monkeypatch.undo()
        lost = keys.state, keys.head, keys.sessions, keys.beats, keys.assignment
        await connection.engine.storage.call(keys.state, "DEL", *lost)
        assert consumer.membership is not None
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(1):
                await consumer.membership.wait_for_heartbeat()  # if it has joined again
                await until(lambda: consumer._partitions and consumer._partitions[FIRST].has_position)
        await store(*arguments)

    monkeypatch.setattr(MemberTransactions, "_store", after_a_failover)
    async with Producer(connection) as producer, reader(connection, "orders", group_id="g") as consumer:
        await append(connection, await connection.engine.topics.ensure("orders"), b"b")
        seen = 0
        async for work in consumer.transactions(producer, max_records=1):
            [record] = work
            work.send("results", record.value)
            await work.commit()
            seen += 1
            if record.value == b"b":
                break
    assert await results(connection, 2) == [b"a", b"b"]
    assert seen > 2  # the first transaction was rejected
