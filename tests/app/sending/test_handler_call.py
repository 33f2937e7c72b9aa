"""What a handler sends belongs to its call, in every way of sending."""

import asyncio
import contextvars
import inspect
import os
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import uvloop

from redbroker.app.app import RedBroker
from redbroker.app.calls.context import Context
from redbroker.app.handlers import rebalances
from redbroker.app.retries import Retry
from redbroker.client.types import Sent
from redbroker.features.jobs.app.queue import Queue
from tests.support.apps import host_of, instance_of
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


APP = RedBroker()
ORDERS = APP.topic("orders", key=str, value=str, partitions=1)
INVOICES = APP.topic("invoices", key=str, value=str, partitions=1)
MAILS: Queue[str] = APP.queue("mails", value=str)
POOL = ThreadPoolExecutor(1)


@pytest.fixture(scope="module", autouse=True)
def close_pool() -> Iterator[None]:
    with POOL:
        yield


async def helper() -> None:
    await asyncio.gather(INVOICES.send("invoice"), asyncio.sleep(0))


ASYNC: dict[str, Callable[[Context], Awaitable[Any]]] = {
    "context": lambda ctx: ctx.send("invoices", "invoice"),
    "topic": lambda _: INVOICES.send("invoice"),
    "app": lambda _: APP.send("invoices", "invoice"),
    "bytes": lambda _: APP.send_bytes("invoices", b"invoice"),
    "helper": lambda _: helper(),
    "task": lambda _: asyncio.create_task(helper()),
    "with a time limit": lambda _: asyncio.wait_for(INVOICES.send("invoice"), 5),
    "thread": lambda _: asyncio.to_thread(INVOICES.blocking.send, "invoice"),
    "executor": lambda _: asyncio.get_running_loop().run_in_executor(None, INVOICES.blocking.send, "invoice"),
    "own pool": lambda _: asyncio.wrap_future(POOL.submit(INVOICES.blocking.send, "invoice")),
    "other event loop": lambda _: asyncio.to_thread(lambda: asyncio.run(helper())),
}
PLAIN: dict[str, Callable[[Context], Any]] = {
    "context": lambda ctx: ctx.blocking.send("invoices", "invoice"),
    "topic": lambda _: INVOICES.blocking.send("invoice"),
    "app": lambda _: APP.blocking.send("invoices", "invoice"),
    "own pool": lambda _: [*POOL.map(INVOICES.blocking.send, ["invoice"])] and None,
    "event loop": lambda ctx: asyncio.run(in_coroutine(ctx.send("invoices", "invoice"))),
    "context, not awaited": lambda ctx: ctx.send("invoices", "invoice") and None,
    "topic, not awaited": lambda _: INVOICES.send("invoice") and None,
}


async def in_coroutine(sent: Awaitable[Any]) -> Any:
    return await sent


def service(handle: Callable[[Context], Any], *, plain: bool, exactly_once: bool) -> RedBroker:
    """An app whose handler sends an invoice in each of two attempts, of which the first fails."""
    host_of(APP).declared.subscriptions.clear()
    options: dict[str, Any] = {"group": "billing", "retry": Retry(attempts=2, backoff_s=1), "dlq": "orders.dlq"}
    if plain:

        @ORDERS.subscribe(**options, exactly_once=exactly_once)
        def bill(order: str, ctx: Context) -> None:
            handle(ctx)
            if ctx.attempt == 1:
                raise ConnectionError("the bank is away")

    else:

        @ORDERS.subscribe(**options, exactly_once=exactly_once)
        async def bill_async(order: str, ctx: Context) -> None:
            await handle(ctx)
            if ctx.attempt == 1:
                raise ConnectionError("the bank is away")

    return APP


@pytest.mark.parametrize(("plain", "way"), [*((False, each) for each in ASYNC), *((True, each) for each in PLAIN)])
async def test_each_way_of_sending_joins_the_transaction(plain: bool, way: str) -> None:
    handle: Any = (PLAIN if plain else ASYNC)[way]
    async with service(handle, plain=plain, exactly_once=True).test() as t:
        await t.send("orders", "tea")
        assert await t.sent("invoices") == []
        await t.advance(10)
        assert await t.sent("invoices") == ["invoice"]
        assert len(t.failures) == 1


@pytest.mark.parametrize(("plain", "way"), [*((False, each) for each in ASYNC), *((True, each) for each in PLAIN)])
async def test_each_way_of_sending_is_stored_once_without_a_transaction(plain: bool, way: str) -> None:
    handle: Any = (PLAIN if plain else ASYNC)[way]
    async with service(handle, plain=plain, exactly_once=False).test() as t:
        await t.send("orders", "tea")
        assert await t.sent("invoices") == ([] if "not awaited" in way else ["invoice"])
        await t.advance(10)
        assert await t.sent("invoices") == ["invoice"]
        assert len(t.failures) == 1


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])
def test_a_send_from_the_default_executor_joins_the_transaction(valkey: Server, run: Any) -> None:
    app = RedBroker(valkey.url)
    orders = app.topic("orders", value=str, partitions=1)
    invoices = app.topic("invoices", value=str, partitions=1)
    received = []

    @orders.subscribe(group="billing", exactly_once=True, retry=Retry(attempts=2, backoff_s=0.1), dlq="orders.dlq")
    async def bill(order: str, ctx: Context) -> None:
        await asyncio.get_running_loop().run_in_executor(None, invoices.blocking.send, f"attempt {ctx.attempt}")
        if ctx.attempt == 1:
            raise ValueError("the price is missing")

    @invoices.subscribe(group="accounts")
    async def book(invoice: str) -> None:
        received.append(invoice)

    async def main() -> None:
        async with app:
            await orders.send("tea")
            await until(lambda: "attempt 2" in received)

    run(main())
    assert received == ["attempt 2"]


async def test_an_error_of_a_send_that_was_not_awaited_fails_the_handler() -> None:
    app = RedBroker()
    app.topic("numbers", value=int)

    @app.topic("lines", value=str).subscribe(group="g", dlq="dead")
    def handle(line: str, ctx: Context) -> None:
        ctx.send("numbers", line)

    async with app.test() as t:
        await t.send("lines", "no number")
        assert await t.sent("dead") == [b"no number"]


async def test_a_task_that_outlives_its_handler_cannot_send_in_its_transaction() -> None:
    app = RedBroker()
    errors = list[str]()
    ended = asyncio.Event()
    invoices = app.topic("invoices", value=str)

    async def later() -> None:
        await ended.wait()
        with pytest.raises(RuntimeError) as error:
            await invoices.send("late")
        errors.append(str(error.value))

    @app.topic("orders", value=str).subscribe(group="g", exactly_once=True)
    async def handle(order: str) -> None:
        tasks.append(asyncio.create_task(later()))
        tasks.append(asyncio.create_task(invoices.send("in time")))

    tasks: list[asyncio.Task[Any]] = []
    async with app.test() as t:
        await t.send("orders", "tea")
        ended.set()
        await asyncio.gather(*tasks)
        assert await t.sent("invoices") == ["in time"]
    assert "Fix: await each task" in errors[0]


@pytest.mark.parametrize("exactly_once", [False, True])
async def test_background_tasks_that_send_for_ever_do_not_hold_the_handler(exactly_once: bool) -> None:
    """With several of them, there is always one that sends."""
    app = RedBroker()
    tasks = list[asyncio.Task[None]]()
    cases = list[str]()
    ticks = app.topic("ticks", value=int)

    async def tick() -> None:
        while True:
            await ticks.send(1)

    @app.topic("orders", value=str).subscribe(group="g", exactly_once=exactly_once)
    async def handle(order: str) -> None:
        if not tasks:
            tasks.extend(asyncio.create_task(tick()) for _ in range(5))
            await asyncio.sleep(0.01)
        cases.append(order)

    async with app.test():
        await app.send("orders", "tea")
        await app.send("orders", "milk")
        await until(lambda: cases == ["tea", "milk"])
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def test_a_send_that_a_background_task_forgets_to_await_is_sent() -> None:
    app = RedBroker()
    ended = asyncio.Event()
    tasks = list[asyncio.Task[None]]()

    async def later() -> None:
        await ended.wait()
        app.send("log", b"late")

    @app.topic("orders", value=str).subscribe(group="g")
    async def handle(order: str) -> None:
        tasks.append(asyncio.create_task(later()))

    async with app.test() as t:
        await t.send("orders", "tea")
        ended.set()
        await tasks[0]
        await t.settle()
        assert await t.sent("log") == [b"late"]


async def test_jobs_join_the_transaction_also_those_for_later() -> None:
    app = RedBroker()
    ran = list[tuple[str, int]]()
    mails = app.queue("mails", value=str)

    @mails.worker
    async def deliver(text: str) -> None:
        ran.append((text, t.clock.now_ms()))

    @app.topic("orders", value=str).subscribe(
        group="g", exactly_once=True, retry=Retry(attempts=2, backoff_s=1), dlq="dead"
    )
    async def handle(order: str, ctx: Context) -> None:
        now = await mails.send("thanks")
        later = await mails.send("how was it?", delay="1h")
        one = await mails.send("one", unique="one")
        assert len({now.id, later.id, one.id}) == 3
        waiting = await mails.send("result", result=True)
        with pytest.raises(RuntimeError, match="cannot wait for the result"):
            await waiting.result()
        if ctx.attempt == 1 or order == "bad":
            raise ConnectionError("the bank is away")

    async with app.test() as t:
        began = t.clock.now_ms()
        await t.send("orders", "bad")
        await t.advance(5)
        assert ran == []
        await t.send("orders", "tea")
        await t.advance(5)
        assert sorted(text for text, _ in ran) == ["one", "result", "thanks"]
        await t.advance(3_600)
        assert [text for text, _ in ran][3:] == ["how was it?"]
        assert ran[3][1] - began >= 3_600_000
        assert t.failures


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.virtual_time
async def test_a_job_for_later_is_stored_once_if_the_commit_is_repeated(
    valkey: Server, fails: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The process dies after the job is stored, and before the transaction is committed. The next attempt may fail."""
    monkeypatch.setattr(rebalances, "LAST_COMMIT_MS", 100)
    app = RedBroker(valkey.url, session_timeout_ms=6_000)
    ids = list[str]()
    committing = asyncio.Event()
    mails = app.queue("mails", value=str, partitions=20)

    @app.topic("orders", value=str, partitions=1).subscribe(
        group="g", exactly_once=True, retry=Retry(attempts=2, backoff_s=0)
    )
    async def handle(order: str) -> None:
        ids.append((await mails.send("how was it?", delay="1h")).id)
        if fails and len(ids) == 2:
            raise ConnectionError("the bank is away")

    async def never(*_: Any) -> None:
        committing.set()
        await asyncio.Future()

    async def waiting() -> int:
        topic = app.connection.engine.topics.all()["mails"]
        return sum([await app.connection.engine.delayed.count(topic, number) for number in range(20)])

    async with app:
        instance_of(app).handlers[0].consumer.commit = never  # type: ignore[method-assign]
        await app.send("orders", "tea")
        await asyncio.wait_for(committing.wait(), 20)
        assert await waiting() == 1
    async with app:
        await until(lambda: len(ids) == 2 + fails)
        await until(instance_of(app).handlers[0].is_settled)
        assert await waiting() == 1
    assert len({*ids}) == 1


@pytest.mark.parametrize("exactly_once", [False, True])
async def test_a_child_process_cannot_send_in_the_transaction(valkey: Server, exactly_once: bool) -> None:
    app = RedBroker(valkey.url)
    read = list[str]()
    invoices = app.topic("invoices", value=str)

    def in_child() -> str:
        """The error of a send in a forked process."""
        from_child, to_parent = os.pipe()
        if (child := os.fork()) == 0:
            try:
                os.write(to_parent, invoices.blocking.send("invoice").topic.encode())
            except BaseException as error:
                os.write(to_parent, str(error).encode())
            os._exit(0)
        os.close(to_parent)
        os.waitpid(child, 0)
        with os.fdopen(from_child) as text:
            return text.read()

    @app.topic("orders", value=str).subscribe(group="g", exactly_once=exactly_once)
    def handle(order: str) -> None:
        read.append(in_child())

    async with app:
        await app.send("orders", "tea")
        await until(lambda: read)
    assert ("Fix: return the result to the handler" if exactly_once else "invoices") in read[0]
    async with app.test() as t:
        await t.send("orders", "tea")
    assert "cannot send within `app.test()`" in read[1]


async def test_a_thread_without_the_context_sends_at_once() -> None:
    app = RedBroker()
    sent = list[Sent]()
    log = app.topic("log", value=str)

    @app.topic("orders", value=str).subscribe(group="g", exactly_once=True, dlq="dead")
    def handle(order: str) -> None:
        thread = threading.Thread(target=lambda: sent.append(log.blocking.send("x")), context=contextvars.Context())
        thread.start()
        thread.join()
        raise ValueError("the record stays, as if another service had sent it")

    async with app.test() as t:
        await t.send("orders", "tea")
        assert await t.sent("log") == ["x"]
        assert sent[0].offset == 0
        assert [type(error) for _, error in t.failures] == [ValueError]


async def test_the_calls_are_coroutine_functions_for_frameworks() -> None:
    for method in (INVOICES.send, MAILS.send, MAILS.cancel, APP.send, APP.send_bytes):
        assert inspect.iscoroutinefunction(method)
        assert inspect.iscoroutinefunction(inspect.unwrap(method))
