"""Batch handlers: what becomes of each record."""

import asyncio
import contextlib
import json
import logging
import subprocess
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest

from redbroker import Avro, BatchContext, Connection, Context, RedBroker, Retry
from tests.support.reading import append, reader, values
from tests.support.repetitions import in_long
from tests.support.servers import Server
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow


NOWHERE = "redis://localhost:1"
TWICE = Retry(attempts=2, backoff_s=10)


def numbers_of(app: RedBroker) -> Any:
    app.topic("results", key=str, value=int, partitions=1)
    return app.topic("numbers", key=str, value=int, partitions=1)


async def send_all(t: Any, count: int) -> None:
    for number in range(count):
        await t.send("numbers", number, key=f"k{number}", headers={"n": b"%d" % number})


async def test_only_the_named_records_are_retried(caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(NOWHERE)
    calls = []
    caplog.set_level(logging.INFO)

    @numbers_of(app).subscribe(group="g", batch=4, batch_wait="1s", retry=TWICE, dlq="dead")
    async def handle(numbers: list[int], ctx: BatchContext) -> None:
        calls.append([(each.key, dict(each.headers)["n"], each.attempt, each.origin.offset) for each in ctx.records])
        for number, record in zip(numbers, ctx.records, strict=True):
            if number == 1 and record.attempt == 1:
                record.fail(TimeoutError())
            with record:
                print(1 / (number - 3))
        numbers.clear()  # the list belongs to the handler

    async with app.test() as t:
        await send_all(t, 4)
        await t.advance(11)
        assert calls == [
            [("k0", b"0", 1, 0), ("k1", b"1", 1, 1), ("k2", b"2", 1, 2), ("k3", b"3", 1, 3)],
            [("k1", b"1", 2, 1), ("k3", b"3", 2, 3)],
        ]
        assert [type(error) for _, error in t.failures] == [TimeoutError, ZeroDivisionError, ZeroDivisionError]
        [dead] = await t.records("dead")
        assert (dead.key, dead.value) == (b"k3", b"3")
        assert b"1 / (number - 3)" in (dict(dead.headers)["redbroker-traceback"] or b"")
        [health] = app.health()["subscriptions"]
        assert [health[name] for name in ("handled", "retried", "dead", "in_flight")] == [3, 2, 1, 0]
    assert [vars(each)["offset"] for each in caplog.records if "attempt 1 of 2" in each.message] == [1, 3]


@pytest.mark.parametrize(
    ("shape", "failed_count"), [("nested", 3), ("nested in a thread", 3), ("gathered", 1), ("task in a block", 1)]
)
async def test_an_exception_fails_the_records_of_all_blocks_that_it_is_raised_in(shape: str, failed_count: int) -> None:
    app = RedBroker(NOWHERE)

    def fail_in_all_blocks(numbers: list[int], ctx: BatchContext) -> None:
        with contextlib.ExitStack() as blocks:
            for record in ctx.records:
                blocks.enter_context(record)
            raise ValueError("the insert has failed")

    async def fail_if_last(ctx: BatchContext, index: int) -> None:
        with ctx.records[index]:
            await asyncio.sleep(0)
            if index == 2:
                raise ValueError("the insert has failed")
            await asyncio.sleep(0)

    async def handle(numbers: list[int], ctx: BatchContext) -> None:
        if shape == "nested":
            fail_in_all_blocks(numbers, ctx)
        elif shape == "gathered":
            await asyncio.gather(*(fail_if_last(ctx, index) for index in range(3)))
        else:
            with ctx.records[0]:
                await asyncio.create_task(fail_if_last(ctx, 2))

    subscribe = numbers_of(app).subscribe(group="g", batch=3, batch_wait="1s", dlq="dead")
    subscribe(fail_in_all_blocks if shape == "nested in a thread" else handle)
    async with app.test() as t:
        await send_all(t, 3)
        assert [dead.key for dead in await t.records("dead")] == [b"k0", b"k1", b"k2"][-failed_count:]
        assert app.health()["subscriptions"][0]["handled"] == 3 - failed_count


async def test_an_exception_or_a_timeout_fails_each_record_that_has_no_error_of_its_own() -> None:
    app = RedBroker(NOWHERE)
    contexts = list[BatchContext]()

    @numbers_of(app).subscribe(group="g", batch=3, batch_wait="1s", timeout_s=5, retry=TWICE, dlq="dead")
    async def handle(numbers: list[int], ctx: BatchContext) -> None:
        contexts.append(ctx)
        if ctx.records[0].attempt == 1:
            if 1 in numbers:
                ctx.records[numbers.index(1)].fail(KeyError("its own"))
            raise ValueError("all")
        with ctx.records[0]:
            await asyncio.Event().wait()

    async with app.test() as t:
        await send_all(t, 3)
        await t.advance(40)  # the halves time out, too
        assert [type(error) for _, error in t.failures] == [KeyError, ValueError, ValueError, *[TimeoutError] * 3]
        assert sorted(await t.sent("dead")) == [b"0", b"1", b"2"]
    with pytest.raises(RuntimeError, match="too late for a record to fail"):
        contexts[0].records[0].fail(ValueError())
    with pytest.raises(TypeError, match="it is an exception"):
        contexts[0].records[0].fail("no customer")  # type: ignore[arg-type]


@pytest.mark.parametrize("policy", ["skip", "dead-letter"])
async def test_a_record_that_cannot_be_decoded_is_left_out(policy: str) -> None:
    app = RedBroker(NOWHERE)
    calls = list[Any]()
    numbers_of(app).subscribe(group="g", batch=4, batch_wait="1s", dlq="dead", undecodable=policy)(calls.append)
    async with app.test() as t:
        for value in (b"1", b"{", None, b"2", *[b"{"] * 4):
            await app.send_bytes("numbers", value)
        await t.settle()
        assert calls == [[1, None, 2]]
        assert len(await t.sent("dead")) + app.health()["subscriptions"][0]["skipped"] == 5
        assert t.failures


@pytest.mark.parametrize("exactly_once", [False, True])
async def test_each_result_has_the_key_and_the_fate_of_its_record(exactly_once: bool) -> None:
    app = RedBroker(NOWHERE)

    @numbers_of(app).subscribe(group="g", batch=5, batch_wait="1s", to="results", dlq="dead", exactly_once=exactly_once)
    def handle(numbers: Sequence[int], ctx: BatchContext) -> list[Any]:
        if 1 in numbers:
            ctx.records[numbers.index(1)].fail(ValueError())
        return [0, 10, None, "no number", 40]

    async with app.test() as t:
        await send_all(t, 5)
        assert [(each.key, each.value) for each in await t.records("results")] == [("k0", 0), ("k4", 40)]
        assert await t.sent("dead") == [b"1", b"3"]
        await send_all(t, 2)
        await t.advance(1)
        assert "returned 5 results for 1 records. Fix: return a list" in str(t.failures[-1][1])
        assert (len(await t.sent("results")), len(await t.sent("dead"))) == (2, 4)


@pytest.mark.virtual_time
@pytest.mark.parametrize("exactly_once", [False, True])
async def test_a_dead_letter_that_is_refused_holds_back_the_results_of_its_key(
    valkey: Server, connection: Connection, exactly_once: bool
) -> None:
    topics = connection.engine.topics
    await topics.create("dead", 1, {"max.message.bytes": 100})
    app = RedBroker(valkey.url)
    topic = numbers_of(app)

    @topic.subscribe(group="g", batch=3, batch_wait="1s", to="results", dlq="dead", exactly_once=exactly_once)
    async def handle(numbers: list[int], ctx: BatchContext) -> list[int]:
        if 0 in numbers:
            ctx.records[0].fail(ValueError())
        return numbers

    async with app, reader(connection, "results", isolation_level="read_committed") as results:
        await asyncio.gather(*(topic.send(number, key=key) for number, key in enumerate("aab")))
        assert await values(results, 1) == [b"2"]
        assert await results.getmany(timeout_ms=2_000) == []
        await topics.configure("dead", {"max.message.bytes": 100_000})
        assert await values(results, 1) == [b"1"]
        assert app.health()["subscriptions"][0]["dead"] == 1


@pytest.mark.parametrize("plain", [False, True])
@pytest.mark.parametrize("in_blocks", [False, True])
async def test_exactly_once_stores_no_send_of_a_failed_record(plain: bool, in_blocks: bool) -> None:
    app = RedBroker(NOWHERE)
    calls = []
    numbers = numbers_of(app)

    def end(numbers: list[int], ctx: BatchContext) -> None:
        calls.append(numbers)
        for number, record in zip(numbers, ctx.records, strict=True):
            if number == 1 and record.attempt == 1:
                record.fail(ValueError())

    async def handle(numbers: list[int], ctx: BatchContext) -> None:
        for number, record in zip(numbers, ctx.records, strict=True):
            if in_blocks:
                with record:
                    await asyncio.create_task(app.send("results", number))
            else:
                await ctx.send("results", number)
        end(numbers, ctx)

    def handle_plain(numbers: list[int], ctx: BatchContext) -> None:
        for number, record in zip(numbers, ctx.records, strict=True):
            if in_blocks:
                with record:
                    ctx.blocking.send("results", number)
            else:
                app.topics["results"].blocking.send(number)
        end(numbers, ctx)

    subscribe = numbers.subscribe(group="g", batch=3, batch_wait="1s", retry=TWICE, exactly_once=True)
    subscribe(handle_plain if plain else handle)
    async with app.test() as t:
        await send_all(t, 3)
        assert await t.sent("results") == [0, 2]
        await t.advance(11)
        assert await t.sent("results") == [0, 2, 1]
        assert len(t.failures) == 1
        assert app.health()["subscriptions"][0]["handled"] == 3
    assert calls == ([[0, 1, 2], [1]] if in_blocks else [[0, 1, 2], [0, 2], [1]])


async def test_jobs_of_a_batch_have_their_own_ids_and_results() -> None:
    app = RedBroker(NOWHERE)
    ids = list[str]()
    jobs = app.queue("jobs", value=int)
    jobs.worker(lambda number: number * 2)

    @numbers_of(app).subscribe(group="g", batch=2, batch_wait="1s", exactly_once=True)
    async def handle(numbers: list[int]) -> None:
        ids.extend([(await jobs.send(each, result=True)).id for each in numbers])

    async with app.test() as t:
        await send_all(t, 4)
        assert [await app.job(id).result() for id in ids] == [0, 2, 4, 6]


async def test_the_schemas_of_all_records_are_loaded() -> None:
    def app_with(field: str) -> RedBroker:
        app = RedBroker(NOWHERE, schema_registry_url="mock://batches")
        fields = [{"name": "id", "type": "int"}, {"name": field, "type": "int", "default": 0}]
        schema = Avro(json.dumps({"type": "record", "name": "Order", "fields": fields}))
        app.topic("orders", value=dict, value_schema=schema, partitions=1)
        return app

    stored = list[Any]()
    calls = list[Any]()
    for number, field in enumerate(("a", "b")):
        async with (writer := app_with(field)).test():
            await writer.topics["orders"].register_schemas()
            stored.append(writer.topics["orders"].encode(None, {"id": number, field: 1})[1])
    app = app_with("c")
    app.topics["orders"].subscribe(group="g", batch=2, batch_wait="1s")(calls.append)
    async with app.test() as t:
        for value in stored:
            await app.send_bytes("orders", value)
        await t.settle()
    assert [[each["id"] for each in call] for call in calls] == [[0, 1]]


async def test_a_delayed_job_has_the_same_id_in_each_batch() -> None:
    app = RedBroker(NOWHERE)
    ids = dict[int, set[str]]()
    jobs = app.queue("jobs", value=int)

    @numbers_of(app).subscribe(group="g", batch=3, batch_wait="1s", retry=TWICE, dlq="dead", exactly_once=True)
    async def handle(numbers: list[int], ctx: BatchContext) -> None:
        for number, record in zip(numbers, ctx.records, strict=True):
            with record:
                ids.setdefault(number, set()).add((await jobs.send(number, delay="1m")).id)
                assert number != 1 or record.attempt == 2
        with pytest.raises(RuntimeError, match="Fix: send it within `with record:`"):
            await jobs.send(9, delay="1m")

    done = list[int]()
    jobs.worker(done.append)
    async with app.test() as t:
        await send_all(t, 3)
        await t.advance(80)
        assert len(t.failures) == 1
    assert sorted(done) == [0, 1, 2]
    assert sum(map(len, ids.values())) == len(set.union(*ids.values())) == 3


def single(number: int) -> None: ...
def texts(numbers: list[str]) -> None: ...
def with_context(numbers: list[int], ctx: Context | None = None) -> None: ...
def with_batch(numbers: Any, ctx: BatchContext) -> None: ...


@pytest.mark.parametrize(
    ("arguments", "handler", "message"),
    [
        ({"batch": 0}, print, "1 to 10000"),
        ({"batch": True}, print, "as in batch=500"),
        ({"batch": "500"}, print, "it is a whole number"),
        ({"batch_wait": "1s"}, print, "Fix: add batch=500"),
        ({"batch": 5, "batch_wait": "soon"}, print, "batch_wait = 'soon' is wrong: expected a time"),
        ({"batch": 5, "parallel_by_key": 2}, print, "Fix: remove parallel_by_key"),
        ({"batch": 5}, single, r"takes int, but a batch is a list\[int\]. Fix: annotate it with list\[int\]"),
        ({"batch": 5}, texts, r"takes list\[str\]"),
        ({"batch": 5}, with_context, "Fix: annotate it with BatchContext"),
        ({}, with_batch, "Fix: add batch=500, or annotate it with Context"),
    ],
)
def test_what_makes_no_sense_is_rejected(arguments: dict[str, Any], handler: Any, message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        numbers_of(RedBroker(NOWHERE)).subscribe(group="g", **arguments)(handler)


SERVICE = """
import os, random, sys
from redbroker import BatchContext, RedBroker, Retry

app = RedBroker(sys.argv[1], session_timeout_ms=3_000, heartbeat_interval_ms=100)
poison = int(sys.argv[2])

@app.topic("orders", value=int).subscribe(
    group="g", batch=100, to="results", exactly_once=True, dlq="dead", delivery_limit=2,
    retry=Retry(attempts=20, backoff_s=0.01, backoff="fixed"),
)
async def handle(numbers: list[int], ctx: BatchContext) -> list[int]:
    for number, record in zip(numbers, ctx.records):
        await ctx.send("copies", number)
        with record:
            await ctx.send("own", number)
            if number != poison and random.random() < 0.01:
                raise ValueError(number)
    if poison in numbers:
        print(len(numbers), flush=True)
        os.kill(os.getpid(), 9)
    return numbers

app.run()
"""


@pytest.mark.parametrize(("count", "poison"), [(300, 150), *in_long((2_000, 1_450))])
async def test_a_record_that_kills_its_process_is_the_only_dead_letter(
    valkey: Server, tmp_path: Path, count: int, poison: int
) -> None:
    """Other records fail at random meanwhile. Each has its results once, in whichever way they are sent."""
    numbers = [b"%d" % number for number in range(count)]
    processes = list[subprocess.Popen[bytes]]()
    expected = Counter(numbers) - Counter([b"%d" % poison])

    async def restart() -> None:
        while True:
            if not processes or processes[-1].poll() is not None:
                command = [*WARM, "-c", SERVICE, valkey.unix_url, str(poison)]
                with (tmp_path / "sizes").open("ab") as sizes:
                    processes.append(subprocess.Popen(command, stdout=sizes))  # noqa: ASYNC220
            await asyncio.sleep(0.05)

    async with Connection(valkey.unix_url) as connection:
        await append(connection, await connection.engine.topics.create("orders", 1), *numbers)
        restarting = asyncio.create_task(restart())
        try:
            for topic in ("results", "copies", "own"):
                async with reader(connection, topic) as consumer, asyncio.timeout(90):
                    found = Counter[Any]()
                    while found.total() < expected.total():
                        found.update(each.value for each in await consumer.getmany())
                    assert found == expected
                    assert await consumer.getmany(timeout_ms=100) == []
            async with reader(connection, "dead") as dead:
                assert await values(dead, 1) == [b"%d" % poison]
                assert await dead.getmany(timeout_ms=100) == []
        finally:
            restarting.cancel()
            for each in processes:
                each.kill()
                each.wait()
    assert (tmp_path / "sizes").read_text().split() == ["100", "100", "1", "1"]


@pytest.mark.parametrize(("returned", "warnings"), [(None, 1), ([None, None], 0)])
async def test_a_missing_return_is_logged(caplog: pytest.LogCaptureFixture, returned: Any, warnings: int) -> None:
    app = RedBroker(NOWHERE)

    @numbers_of(app).subscribe(group="g", batch=2, batch_wait="1s", to="results")
    async def handle(numbers: list[int]) -> Any:
        return returned

    async with app.test() as t:
        await send_all(t, 4)
        assert app.health()["subscriptions"][0]["handled"] == 4
    assert caplog.text.count("returned None, so its batch is done without results for results. Fix") == warnings
