"""A call runs exactly once, whether it is awaited or thrown away, and never if the program may have called it off."""

import asyncio
import contextlib
import gc
import inspect
import subprocess
import sys
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import anyio
import pytest
from asgiref.sync import async_to_sync

from redbroker import RedBroker
from redbroker.blocking import Consumer
from tests.support.servers import Server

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
    "callback": partial(NUMBERS.send, 1),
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
        sends = list[Any]()
        sends.extend(map(NUMBERS.send, [9, 8]))  # it only seems to throw them away
        await asyncio.gather(*reversed(sends))
        assert await t.sent(NUMBERS) == [1, 2, 3, 4, 5, 6, 7, 8, 9]


async def test_a_send_that_is_closed_or_cancelled_before_it_begins_is_not_sent() -> None:
    async with APP.test() as t:
        NUMBERS.send(1).close()
        task = asyncio.create_task(NUMBERS.send(2))
        task.cancel()
        await asyncio.wait([task])
        del task
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(NUMBERS.send(3), timeout=0)
        with patch.object(NUMBERS, "send"):
            await NUMBERS.send(4)
        await t.settle()
        assert await t.sent(NUMBERS) == []


async def fail_between_arguments() -> None:
    await asyncio.gather(NUMBERS.send(1), NUMBERS.send(1 // 0))


async def fail_before_await() -> None:
    send = NUMBERS.send(1)
    _ = 1 // 0
    await send


async def take_out_of_list() -> None:
    sends = [NUMBERS.send(1)]
    sends.pop()


async def leave_to_collector() -> None:
    cycle = list[Any]()
    cycle.extend(map(NUMBERS.send, [1]))
    cycle.append(cycle)
    del cycle
    await asyncio.to_thread(gc.collect)


async def take_for_result() -> None:
    with pytest.raises(AttributeError, match=r"\.blocking"):
        NUMBERS.send(1).offset  # type: ignore[attr-defined]  # noqa: B018


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize(
    "program", [fail_between_arguments, fail_before_await, take_out_of_list, leave_to_collector, take_for_result]
)
async def test_a_kept_send_that_is_never_awaited_is_reported_and_not_sent(program: Callable[[], Any]) -> None:
    with pytest.raises(RuntimeError, match=r"not awaited.* did not run"):
        async with APP.test() as t:
            with contextlib.suppress(ZeroDivisionError):
                await program()
            gc.collect()
            sent = await t.sent(NUMBERS)
    assert sent == []


def test_an_error_that_no_caller_gets_fails_the_test_and_is_a_problem() -> None:
    with pytest.raises(RuntimeError, match="not awaited, and has failed: SerializationError"), APP.test():
        troubles = APP.connection._troubles
        NUMBERS.send("no number")  # type: ignore[arg-type]
    [trouble] = troubles.list_lasting()
    assert ".blocking" in trouble.remedy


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


def test_a_script_sends_what_it_throws_away_and_reports_once_what_it_keeps(valkey: Server) -> None:
    done = subprocess.run([sys.executable, "-c", SCRIPT, valkey.url], capture_output=True, text=True, timeout=50)
    assert done.stderr.count("TypedTopic.send was not awaited, and has failed") == 1, done.stderr
    with Consumer("lines", storage=valkey.url, auto_offset_reset="earliest") as consumer:
        assert sum(consumer.end_offsets().values()) == 1
        assert next(consumer).value == b"dropped"
