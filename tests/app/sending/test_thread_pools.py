"""Work in a thread pool belongs to the call that has submitted it, and to no other."""

import asyncio
import contextvars
import subprocess
import sys
import threading
from concurrent.futures import Future, ThreadPoolExecutor

import pytest

from redbroker import Context, RedBroker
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
