"""Work in a thread pool belongs to the call that has submitted it, and to no other."""

import asyncio
import contextvars
import queue
import subprocess
import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest
from sqlalchemy import MetaData, create_engine

from redbroker import Context, RedBroker, outbox_tables
from redbroker.client.config import warn_once
from redbroker.client.types import Sent

pytestmark = pytest.mark.slow


async def test_other_work_of_the_same_thread_sends_at_once() -> None:
    app = RedBroker()
    invoices = app.topic("invoices", value=str)
    is_sent = asyncio.Event()
    may_fail = asyncio.Event()

    @app.topic("orders").subscribe(group="billing", exactly_once=True, dlq="dead")
    async def bill(order: bytes) -> None:
        await asyncio.wrap_future(pool.submit(invoices.blocking.send, "of the handler"))
        is_sent.set()
        await may_fail.wait()
        raise ValueError

    with ThreadPoolExecutor(1) as pool:
        async with app.test() as t:
            await app.send("orders", b"")
            await is_sent.wait()
            await asyncio.wrap_future(pool.submit(invoices.blocking.send, "of other code"))
            may_fail.set()
            await t.settle()
            assert len(t.failures) == 1
            assert await t.sent(invoices) == ["of other code"]


async def test_work_that_outlives_its_handler_sends_only_if_that_has_succeeded(
    caplog: pytest.LogCaptureFixture,
) -> None:
    warn_once.cache_clear()
    app = RedBroker()
    invoices = app.topic("invoices", value=int)
    may_send = threading.Event()
    futures = list[Future[Sent]]()

    def send_late(attempt: int) -> Sent:
        may_send.wait(20)
        return invoices.blocking.send(attempt)

    @app.topic("orders").subscribe(group="billing", exactly_once=True)
    async def bill(order: bytes, ctx: Context) -> None:
        futures.append(pool.submit(send_late, ctx.attempt))
        if ctx.attempt == 1:
            raise ValueError

    with ThreadPoolExecutor(1) as pool:
        async with app.test() as t:
            await t.send("orders", b"")
            await t.advance(5)
            may_send.set()
            await asyncio.wrap_future(futures[1])
            assert len(t.failures) == 1
            assert await t.sent(invoices) == [2]
    assert "The handler has ended" in str(futures[0].exception())
    assert "outside of the handler's transaction" in caplog.text


async def test_the_thread_keeps_its_own_variables_and_gets_none_of_the_program() -> None:
    app = RedBroker()
    user = contextvars.ContextVar("user", default="guest")
    session = contextvars.ContextVar[str]("session")
    seen = []

    @app.topic("orders").subscribe(group="billing")
    async def bill(order: bytes) -> None:
        seen.append(await asyncio.wrap_future(pool.submit(session.get)))
        await asyncio.wrap_future(pool.submit(session.set, "changed"))
        user.set("ada")
        seen.append(await asyncio.wrap_future(pool.submit(lambda *, work: work(), work=user.get)))
        seen.append(await asyncio.wrap_future(pool.submit(session.get)))

    with ThreadPoolExecutor(1, initializer=session.set, initargs=("first",)) as pool:
        async with app.test() as t:
            await t.send("orders", b"")
    assert seen == ["first", "guest", "changed"]


OTHER_POOLS = """
from concurrent.futures import InterpreterPoolExecutor, ThreadPoolExecutor
from redbroker.app.sending.handler_call import CURRENT_CALL, HandlerCall
from redbroker.app.sending.thread_pools import wrap_thread_pools

wrap_thread_pools()
with ThreadPoolExecutor(1) as threads, InterpreterPoolExecutor(1) as interpreters:
    with CURRENT_CALL.set(HandlerCall()):
        assert threads.submit(CURRENT_CALL.get).result() is CURRENT_CALL.get()
        assert interpreters.submit(abs, -1).result() == 1
    assert threads.submit(CURRENT_CALL.get).result() is None
"""


def test_a_thread_that_inherits_variables_does_not_keep_the_call_and_an_interpreter_gets_none() -> None:
    subprocess.run([sys.executable, "-X", "thread_inherit_context=1", "-c", OTHER_POOLS], check=True)


@pytest.mark.parametrize("transaction", ["exactly_once", "inbox"])
@pytest.mark.parametrize("sends", ["event", "delayed job"])
async def test_a_joined_thread_that_sends_outside_of_the_transaction_is_an_error(
    transaction: str, sends: str, tmp_path: Path
) -> None:
    app = RedBroker()
    invoices = app.topic("invoices", value=str)
    mails = app.queue("mails", value=str)
    engine = create_engine(f"sqlite:///{tmp_path}/db")
    metadata = MetaData()
    outbox_tables(metadata)
    metadata.create_all(engine)
    inbox = app.inbox(engine) if transaction == "inbox" else None

    @app.topic("orders").subscribe(group="billing", exactly_once=inbox is None, inbox=inbox)
    def bill(order: bytes) -> None:
        send = (invoices if sends == "event" else mails).blocking.send
        thread = threading.Thread(target=send, args=["tea"], kwargs={"delay": "1h"})
        thread.start()
        thread.join()

    with pytest.raises(RuntimeError, match=r"outside of its transaction.*copy_context"):
        async with app.test() as t:
            await t.send("orders", b"")
            assert [trouble.cause for trouble in app.connection._troubles.list_lasting()] == ["send of a thread"]
    engine.dispose()


async def test_a_thread_with_the_context_of_its_call_joins_and_one_that_works_for_others_does_not() -> None:
    app = RedBroker()
    invoices = app.topic("invoices", value=str)
    work = queue.Queue[str]()

    def serve() -> None:
        while text := work.get():
            invoices.blocking.send(text)
            work.task_done()

    server = threading.Thread(target=serve, daemon=True)

    @app.topic("orders").subscribe(group="billing", exactly_once=True, dlq="dead")
    def bill(order: bytes) -> None:
        server.start()
        work.join()
        own = threading.Thread(target=invoices.blocking.send, args=["own"], context=contextvars.copy_context())
        own.start()
        own.join()
        raise ValueError

    async with app.test() as t:
        work.put("of other code")
        await t.send("orders", b"")
        work.put("later")
        work.put("")
        await asyncio.to_thread(server.join)
        assert [type(error) for _, error in t.failures] == [ValueError]
        assert await t.sent(invoices) == ["of other code", "later"]
