"""Handlers with `exactly_once`: their results, retries and dead letters are stored once."""

import asyncio
import contextlib
import subprocess
from collections import Counter
from typing import Any

import pytest

from redbroker import Connection
from redbroker.app.app import RedBroker
from redbroker.app.calls.context import Context
from redbroker.app.handlers.batch_context import BatchContext
from redbroker.app.retries import Retry
from redbroker.app.sending.delayed_job import DelayedJob
from redbroker.app.sending.result_buffer import JOBS_AT_ONCE
from redbroker.base.errors import KafkaError
from redbroker.client.producer.transactions import EncodedRecord
from redbroker.client.types import ConsumerRecord, OffsetAndMetadata
from redbroker.features.jobs.app.job_results import JobError
from tests.support.apps import instance_of
from tests.support.reading import FIRST, append, committed, reader, values
from tests.support.remote_engines import redirect
from tests.support.servers import Server
from tests.support.waiting import until
from tests.support.warm_python import WARM


async def test_only_the_results_of_successful_attempts_are_stored() -> None:
    app = RedBroker("redis://nowhere.invalid:1")
    orders = app.topic("orders", key=str, value=int, partitions=2)
    app.topic("invoices", key=str, value=int)

    @orders.subscribe(
        group="g", to="invoices", exactly_once=True, parallel_by_key=4, dlq="dead", retry=Retry(attempts=3, backoff_s=1)
    )
    async def bill(number: int, ctx: Context) -> int:
        sent = await ctx.send("log", f"{number} attempt {ctx.attempt}")
        assert (sent.topic, sent.offset) == ("log", -1)
        if number == 2 or (number == 1 and ctx.attempt == 1):
            raise ValueError(number)
        return number * 100

    async with app.test() as t:
        for number in range(4):
            await t.send("orders", number, key=str(number))
        assert sorted(await t.sent("invoices")) == [0, 300]
        await t.advance(10)
        assert sorted(await t.sent("invoices")) == [0, 100, 300]
        assert sorted(await t.sent("log")) == [b"0 attempt 1", b"1 attempt 2", b"3 attempt 1"]
        [dead] = await t.records("dead")
        assert (dead.value, dict(dead.headers)["redbroker-attempt"]) == (b"2", b"3")
        assert t.failures


async def test_a_result_that_its_topic_rejects_is_a_failure_of_the_handler() -> None:
    app = RedBroker("redis://nowhere.invalid:1")
    lines = app.topic("lines", value=str)
    app.topic("small", value=str, configs={"max.message.bytes": 500})

    @lines.subscribe(group="g", to="small", exactly_once=True, dlq="dead")
    async def repeat(line: str) -> str:
        return line * 100

    async with app.test() as t:
        await t.send("lines", "a")
        await t.send("lines", "too large")
        assert await t.sent("small") == ["a" * 100]
        assert await t.sent("dead") == [b"too large"]
        assert "MESSAGE_TOO_LARGE" in str(t.failures[0][1])


@pytest.mark.virtual_time
async def test_results_that_cannot_be_stored_yet_need_limited_memory(valkey: Server) -> None:
    app = RedBroker(valkey.url, buffer_bytes=2_000)
    free = asyncio.Event()
    handled = list[int]()

    @app.topic("orders", key=int, value=int, partitions=1).subscribe(
        group="g", to="results", exactly_once=True, parallel_by_key=8, max_poll_records=1
    )
    async def handle(number: int) -> bytes:
        if number == 0:
            await free.wait()
        handled.append(number)
        return bytes(200)

    async with app:
        for number in range(20):
            await app.topics["orders"].send(number, key=number)
            for _ in range(5):  # lets its call run: the limit cannot stop calls that have been submitted
                await asyncio.sleep(0)
        [runner] = instance_of(app).handlers
        await until(lambda: len(handled) >= 4 and runner.executor.in_flight == 1 and not runner.reader._is_polling)
        assert len(handled) < 10
        free.set()
        await until(lambda: len(handled) == 20)


@pytest.mark.virtual_time
async def test_a_slow_handler_delays_only_its_own_partition(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    free = asyncio.Event()

    @app.topic("orders", value=int, partitions=2).subscribe(group="g", to="results", exactly_once=True)
    async def handle(number: int) -> int:
        if number == 0:
            await free.wait()
        return number

    async with app, reader(app.connection, "results") as consumer:
        for number in range(6):
            await app.topics["orders"].send(number, partition=number % 2)
        assert sorted(await values(consumer, 3)) == [b"1", b"3", b"5"]
        free.set()
        assert sorted(await values(consumer, 3)) == [b"0", b"2", b"4"]


@pytest.mark.virtual_time
async def test_a_slow_commit_is_not_repeated(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    app = RedBroker(valkey.url)
    responds = asyncio.Event()
    app.topic("results", value=int, partitions=1)
    app.topic("orders", value=int, partitions=1).subscribe(group="g", to="results", exactly_once=True)(lambda n: n)
    async with app, reader(app.connection, "results") as consumer:
        transactions = app.connection.engine.transactions
        buffer = instance_of(app).handlers[0].buffer
        end = transactions.end

        async def end_late(*args: Any, **settings: Any) -> Any:
            await responds.wait()
            return await end(*args, **settings)

        monkeypatch.setattr(transactions, "end", end_late)
        await app.topics["orders"].send(7)
        assert buffer is not None
        await until(lambda: buffer._committing is not None)
        for _ in range(2):
            with pytest.raises(KafkaError, match="has not committed the transaction yet"):
                await buffer.commit({FIRST: OffsetAndMetadata(1)}, {FIRST: lambda *_: False}, 20)
        responds.set()
        await app.topics["orders"].send(8)
        assert await values(consumer, 2) == [b"7", b"8"]


async def test_a_new_topic_with_the_name_of_a_deleted_one_is_read_from_its_start(valkey: Server) -> None:
    """The first record is handled while its topic is deleted. Its offset would skip a record of the new topic."""
    app = RedBroker(valkey.url)
    free = asyncio.Event()
    orders = app.topic("orders", value=int, partitions=1)

    @orders.subscribe(group="g", to="results", exactly_once=True)
    async def handle(number: int) -> int:
        await free.wait()
        return number

    async with app, reader(app.connection, "results") as consumer:
        await orders.send(1)
        await until(lambda: instance_of(app).handlers[0].executor.in_flight)
        await app.connection.engine.topics.delete("orders")
        await until(lambda: instance_of(app).handlers[0].consumer._partitions[FIRST].rebalancing)
        free.set()
        assert await values(consumer, 1) == [b"1"]
        await orders.send(2)
        assert await values(consumer, 1) == [b"2"]


async def test_handlers_continue_after_redis_has_lost_its_data() -> None:
    with Server() as server:
        app = RedBroker(server.url, session_timeout_ms=3_000, heartbeat_interval_ms=500)
        handled = set[int]()
        orders = app.topic("orders", value=int, partitions=1)
        mails = app.queue("mails", value=int)

        @orders.subscribe(group="g", exactly_once=True)
        async def handle(number: int) -> None:
            await mails.send(number, delay=60)
            await asyncio.sleep(0.2)
            handled.add(number)

        async with app:
            for number in range(10):
                await orders.send(number)
            await until(lambda: handled)
            server.restart()
            assert (await mails.send(0, delay=60)).id
            await orders.send(100)
            await until(lambda: 100 in handled)
            while (await app.connection.engine.offsets.fetch("g", [FIRST]))[FIRST].offset != 1:  # noqa: ASYNC110
                await asyncio.sleep(0.1)


async def test_no_offset_is_committed_for_a_partition_that_was_lost_meanwhile(valkey: Server) -> None:
    """It may belong to a new topic by then."""
    app = RedBroker(valkey.url)
    app.topic("orders", value=int, partitions=1).subscribe(group="g", exactly_once=True)(print)
    async with app:
        buffer = instance_of(app).handlers[0].buffer
        assert buffer is not None
        await until(lambda: committed(app.connection, "g"))  # the offset at which it begins

        async def lose() -> None:
            buffer.forget(FIRST)

        job = DelayedJob(EncodedRecord("mails", b"", None, (), partition=None, timestamp_ms=None, nbytes=0), lose)
        buffer.begin(ConsumerRecord("orders", 0, 0, 0, None, b"1")).add_delayed_job(*job)
        with pytest.raises(KafkaError, match="was lost while delayed jobs were stored"):
            await buffer.commit({FIRST: OffsetAndMetadata(1)}, {FIRST: lambda *_: False}, None)
        assert await committed(app.connection, "g") == {FIRST: 0}


@pytest.fixture(params=["redis", "worker"])
def url(valkey: Server, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """The URL for an app, which connects to Redis directly or through a worker."""
    if request.param == "worker":
        redirect(monkeypatch, valkey, kafka=None)
    return valkey.url


async def load_state(app: RedBroker, job_id: str) -> str | None:
    status = await app.job(job_id).status()
    return None if status is None else status.state


@pytest.mark.slow
@pytest.mark.virtual_time
@pytest.mark.parametrize("sends", ["alone", "in blocks", "for the batch"])
async def test_the_jobs_of_a_record_with_a_rejected_job_have_no_status(url: str, sends: str) -> None:
    app = RedBroker(url)
    mails = app.queue("mails", partitions=1)
    orders = app.topic("orders", value=int, partitions=1)
    ids_by_size: dict[int, list[str]] = {}
    sizes = [1, 3_000, 2]

    async def send_jobs(size: int) -> None:
        small_job = await mails.send(b"", result=True)
        sized_job = await mails.send(bytes(size), result=True)
        ids_by_size.setdefault(size, []).extend([small_job.id, sized_job.id])
        if size == 3_000:  # after the send, so that the job is rejected only in the transaction
            await app.connection.engine.topics.configure("mails", {"max.message.bytes": "2000"})

    async def send_all_jobs(batch: list[int], ctx: BatchContext) -> None:
        for size, record in zip(batch, ctx.records, strict=True):
            with record if sends == "in blocks" else contextlib.nullcontext():
                await send_jobs(size)

    if sends == "alone":
        orders.subscribe(group="g", exactly_once=True, dlq="dead")(send_jobs)
    else:
        orders.subscribe(group="g", exactly_once=True, dlq="dead", batch=3, batch_wait="1s")(send_all_jobs)

    async def is_committed() -> bool:
        return await committed(app.connection, "g") == {FIRST: len(sizes)}

    async with app:
        await asyncio.gather(*map(orders.send, sizes))
        await until(is_committed)
        stored_records = await read_stored_jobs(app)
        all_ids = {job_id for ids in ids_by_size.values() for job_id in ids}
        ids_with_status = {job_id for job_id in all_ids if await load_state(app, job_id)}
        assert ids_with_status == {dict(record.headers)["job-id"].decode() for record in stored_records}
        assert len(ids_with_status) == 4
        with pytest.raises(JobError, match="There is no job with this id"):
            await app.job(ids_by_size[3_000][-1]).result()


async def read_stored_jobs(app: RedBroker) -> list[Any]:
    records = []
    async with reader(app.connection, "mails") as consumer:
        while polled := await consumer.getmany(timeout_ms=2_000):
            records += polled
    return records


@pytest.mark.virtual_time
async def test_a_job_has_no_status_if_the_group_rejects_the_offsets(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    app = RedBroker(url)
    mails = app.queue("mails", partitions=1)
    ids: list[str] = []
    errors: list[KafkaError | None] = []

    @app.topic("orders", value=int, partitions=1).subscribe(group="g", exactly_once=True)
    async def handle(number: int) -> None:
        ids.append((await mails.send(b"", result=True)).id)

    async with app:
        writes = app.connection.engine.transactional_writes
        commit_offsets = writes.commit_offsets

        async def commit_as_removed_member(*arguments: Any, **options: Any) -> list[KafkaError | None]:
            try:
                outcomes = await commit_offsets(*arguments, **options | {"member_id": "removed"})
            except KafkaError as error:
                errors.append(error)
                raise
            errors.extend(outcomes)
            return outcomes

        monkeypatch.setattr(writes, "commit_offsets", commit_as_removed_member)
        await app.topics["orders"].send(1)
        await until(lambda: any(errors))
        await asyncio.sleep(1)
        assert await load_state(app, ids[0]) is None


@pytest.mark.virtual_time
async def test_a_job_has_its_status_before_its_transaction_is_visible(
    url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = RedBroker(url)
    mails = app.queue("mails", partitions=1)
    ids: list[str] = []
    states_at_commit: list[str | None] = []

    @app.topic("orders", value=int, partitions=1).subscribe(group="g", exactly_once=True)
    async def handle(count: int) -> None:
        for _ in range(count):
            job = await mails.send(b"", result=True)
            ids.append(job.id)

    async with app:
        transactions = app.connection.engine.transactions
        end = transactions.end

        async def load_states_and_end(*arguments: Any, **options: Any) -> Any:
            states = await asyncio.gather(*(load_state(app, job_id) for job_id in ids))
            states_at_commit.extend(states)
            return await end(*arguments, **options)

        monkeypatch.setattr(transactions, "end", load_states_and_end)
        await app.topics["orders"].send(JOBS_AT_ONCE + 1)
        await until(lambda: states_at_commit)
    assert states_at_commit == ["waiting"] * (JOBS_AT_ONCE + 1)


@pytest.mark.virtual_time
async def test_a_handler_that_cancels_its_own_job_is_warned(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(valkey.url)
    mails = app.queue("mails", partitions=1)
    outcomes: list[bool] = []

    @app.topic("orders", value=int, partitions=1).subscribe(group="g", exactly_once=True)
    async def handle(number: int) -> None:
        job = await mails.send(b"", result=True)
        outcomes.append(await job.cancel())

    async with app:
        await app.topics["orders"].send(1)
        await until(lambda: outcomes)
    assert outcomes == [False]
    assert "Fix: decide before you send the job" in caplog.text


SERVICE = """
import asyncio, os, random, sys
from redbroker import Context, RedBroker, Retry

fast = {"session_timeout_ms": 500, "heartbeat_interval_ms": 100}
app = RedBroker(sys.argv[1], **fast)
orders = app.topic("orders", value=int)

@orders.subscribe(
    group="g", to="results", exactly_once=True, parallel_by_key=8, dlq="dead", delivery_limit=2,
    retry=Retry(attempts=9, backoff_s=0.1, backoff="fixed"),
)
async def handle(number: int, ctx: Context) -> int:
    await ctx.send("copies", number)
    if number == 100:
        os.kill(os.getpid(), 9)  # a poison message
    if random.random() < 0.05:
        raise ValueError(number)
    return number

app.run()
"""


@pytest.mark.long
async def test_every_record_has_one_result_despite_poison_and_killed_processes(valkey: Server) -> None:
    count = 400
    processes = list[subprocess.Popen[bytes]]()
    async with Connection(valkey.unix_url) as connection:
        topic = await connection.engine.topics.create("orders", 4)
        numbers = [b"%d" % number for number in range(count)]
        for place in range(0, count, 50):
            await append(connection, topic, *numbers[place : place + 50], partition=place // 50 % 4)

        async def restart() -> None:
            """Keep two processes running, as a supervisor does."""
            while True:
                alive = [each for each in processes if each.poll() is None]
                for _ in range(2 - len(alive)):
                    command = [*WARM, "-c", SERVICE, valkey.unix_url]
                    processes.append(subprocess.Popen(command, stderr=subprocess.DEVNULL))  # noqa: ASYNC220
                await asyncio.sleep(0.1)

        restarting = asyncio.create_task(restart())
        try:
            async with reader(connection, "results") as results, reader(connection, "copies") as copies:
                async with asyncio.timeout(90):
                    found = Counter[Any]()
                    while found.total() < count - 1:
                        found.update(each.value for each in await results.getmany())
                expected = Counter(numbers) - Counter([b"100"])
                assert found == expected
                assert Counter(await values(copies, count - 1)) == expected
                assert await results.getmany(timeout_ms=200) == await copies.getmany(timeout_ms=200) == []
            async with reader(connection, "dead") as dead:
                assert await values(dead, 1) == [b"100"]
        finally:
            restarting.cancel()
            for each in processes:
                each.kill()
                each.wait()
        assert len(processes) >= 4  # the poison message has killed two
