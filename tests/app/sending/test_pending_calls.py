"""A call runs exactly once, whether it is awaited or not, unless the program cancels it."""

import asyncio
import gc
import inspect
import threading
from collections.abc import Callable
from typing import Any

import anyio
import pytest
from asgiref.sync import async_to_sync

from redbroker import RedBroker
from redbroker.blocking import Consumer
from tests.support.programs import run_program
from tests.support.servers import Server, wait_until

pytestmark = pytest.mark.slow


APP = RedBroker()
NUMBERS = APP.topic("numbers", value=int, partitions=1)
MAILS = APP.queue("mails")


@MAILS.function(result=True)
def mail(number: int) -> None:
    NUMBERS.blocking.send(number)


def send_through_app_loop() -> None:
    assert APP._calls.loop is not None
    asyncio.run_coroutine_threadsafe(NUMBERS.send(1), APP._calls.loop).result(20)


async def forget_await() -> None:
    NUMBERS.send(1)


SYNCHRONOUS: dict[str, Callable[[], Any]] = {
    "topic": lambda: NUMBERS.send(1),
    "app": lambda: APP.send("numbers", 1),
    "bytes": lambda: APP.send_bytes("numbers", b"1"),
    "function": lambda: mail.send(1),
    "async view": lambda: asyncio.run(forget_await()),
    "run": lambda: asyncio.run(NUMBERS.send(1)),
    "run_coroutine_threadsafe": send_through_app_loop,
    "async_to_sync": lambda: async_to_sync(NUMBERS.send)(1),
}


@pytest.mark.parametrize("way", SYNCHRONOUS)
def test_synchronous_code_sends_once(way: str) -> None:
    with APP.test() as t:
        SYNCHRONOUS[way]()
        t.settle()
        assert t.sent(NUMBERS) == [1]


def test_a_cancellation_needs_no_blocking_either() -> None:
    with APP.test() as t:
        mail.blocking.send(1)
        mail.options(delay="1m", unique="two").blocking.send(2)
        third = mail.options(delay="1m").blocking.send(3)
        MAILS.cancel("two")
        APP.job(third.id).cancel()
        t.advance("2m")
        assert t.sent(NUMBERS) == [1]


async def test_async_code_sends_once_and_in_order(caplog: pytest.LogCaptureFixture) -> None:
    async with APP.test() as t:
        kept = NUMBERS.send(4)
        assert inspect.iscoroutine(kept)
        await asyncio.create_task(NUMBERS.send(1))
        await asyncio.gather(NUMBERS.send(2), NUMBERS.send(3))
        await kept
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(NUMBERS.send, 5)
        assert not caplog.records
        NUMBERS.send(6)
        await NUMBERS.send(7)
        assert await t.sent(NUMBERS) == [1, 2, 3, 4, 5, 6, 7]


async def test_a_send_that_is_closed_or_cancelled_before_it_begins_is_not_sent() -> None:
    async with APP.test() as t:
        NUMBERS.send(1).close()
        task = asyncio.create_task(NUMBERS.send(2))
        task.cancel()
        await asyncio.wait([task])
        del task
        await t.settle()
        assert await t.sent(NUMBERS) == []


async def test_a_kept_send_runs_when_its_app_stops_and_not_again() -> None:
    async with APP.test():
        kept = NUMBERS.send(1)
        with pytest.raises(AttributeError, match=r"\.blocking"):
            kept.offset  # type: ignore[attr-defined]  # noqa: B018
    assert (await kept).offset == 0


@pytest.mark.parametrize("is_kept", [False, True])
def test_an_error_that_no_caller_gets_fails_the_test_and_is_a_problem(is_kept: bool) -> None:
    with pytest.raises(RuntimeError, match="not awaited, and has failed: SerializationError"), APP.test():
        troubles = APP.connection._troubles
        kept = [NUMBERS.send("no number")]  # type: ignore[arg-type]
        if not is_kept:
            kept.clear()
    [trouble] = troubles.list_lasting()
    assert ".blocking" in trouble.remedy


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_the_garbage_collector_does_not_wait_for_a_send() -> None:
    with APP.test() as t:
        cycle: list[Any] = [NUMBERS.send(1)]
        cycle.append(cycle)
        del cycle
        with APP._calls._lock:
            gc.collect()
            assert "redbroker-unawaited" in [thread.name for thread in threading.enumerate()]
        wait_until(lambda: t.sent(NUMBERS) == [1])


def test_an_interrupt_during_a_dropped_send_is_raised_by_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(work: object) -> None:
        raise KeyboardInterrupt

    app = RedBroker()
    monkeypatch.setattr(app._calls, "run", interrupt)
    app.send("numbers", 1)
    with pytest.raises(KeyboardInterrupt):
        app.send("numbers", 2)


SCRIPT = """
import os, sys
from redbroker import RedBroker
lines = RedBroker(sys.argv[1]).topic("lines", value=str, partitions=1)
kept = lines.send("kept")
if os.fork() == 0:
    sys.exit()
os.wait()
lines.send("dropped")
"""


def test_a_script_sends_all_before_it_ends_and_its_child_does_not(valkey: Server) -> None:
    run_program(SCRIPT, valkey.url)
    with Consumer("lines", storage=valkey.url, auto_offset_reset="earliest") as consumer:
        assert sum(consumer.end_offsets().values()) == 2
        assert [next(consumer).value, next(consumer).value] == [b"dropped", b"kept"]
