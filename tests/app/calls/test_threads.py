"""Threads for handlers that are not async."""

import asyncio
import contextvars
import sys
import threading

import pytest

from redbroker.app.calls.threads import Threads
from tests.support.servers import wait_until
from tests.support.waiting import until

NAME: contextvars.ContextVar[str] = contextvars.ContextVar("NAME")


async def test_a_new_thread_starts_only_if_all_are_busy() -> None:
    threads = Threads()
    seen = set[int]()

    def work() -> None:
        seen.add(threading.get_ident())

    for _ in range(3):
        await threads.run(work)
    assert len(seen) == 1
    together = threading.Barrier(4)

    def work_together() -> None:
        together.wait(10)
        seen.add(threading.get_ident())

    for _ in range(2):
        await asyncio.gather(*(threads.run(work_together) for _ in range(4)))
        assert len(seen) == 4
    threads.close()
    wait_until(lambda: not seen & {each.ident for each in threading.enumerate()}, 10, "the threads end")


async def test_a_call_runs_in_the_callers_context_and_its_exception_is_raised() -> None:
    threads = Threads()
    NAME.set("ann")
    assert await threads.run(lambda more: NAME.get() + more, "!") == "ann!"
    with pytest.raises(ZeroDivisionError):
        await threads.run(lambda: 1 / 0)
    with pytest.raises(RuntimeError, match="The handler raised StopIteration"):
        await threads.run(next, iter(()))
    with pytest.raises(RuntimeError, match=r"The handler raised SystemExit\(3\)"):
        await threads.run(sys.exit, 3)
    threads.close()


async def test_an_exception_that_cannot_be_shown_still_ends_its_call() -> None:
    class Unprintable(BaseException):
        def __repr__(self) -> str:
            raise ValueError

    def fail() -> None:
        raise Unprintable

    with pytest.raises(RuntimeError, match="The handler raised Unprintable"):
        await asyncio.wait_for(Threads().run(fail), 5)


async def test_a_call_does_not_find_what_a_failed_one_has_left_in_its_thread() -> None:
    threads = Threads()
    session = threading.local()

    def work(fails: bool) -> bool:
        was_used = hasattr(session, "used")
        session.used = True
        if fails:
            raise ConnectionError("the database is away")
        return was_used

    assert [await threads.run(work, False) for _ in range(2)] == [False, True]
    with pytest.raises(ConnectionError):
        await threads.run(work, True)
    assert not await threads.run(work, False)
    threads.close()


async def test_a_cancelled_caller_stops_waiting_and_the_thread_is_used_again() -> None:
    threads = Threads()
    free = threading.Event()
    waiting = asyncio.create_task(threads.run(free.wait, 30))
    await asyncio.sleep(0.05)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asyncio.wait_for(waiting, 5)
    assert await asyncio.wait_for(threads.run(threading.active_count), 5)
    free.set()
    await until(lambda: threads._idle_count >= 2, 5)
    threads.close()
