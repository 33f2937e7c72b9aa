"""A call in the event loop of another thread ends once, whenever it is cancelled."""

import asyncio
import contextlib
import contextvars
import gc
import weakref
from concurrent.futures import CancelledError

import pytest

from redbroker.client.loop_call import LoopCall

TENANT = contextvars.ContextVar("tenant")


async def run_iterations(count):
    for _ in range(count):
        await asyncio.sleep(0)


async def test_returns_result_with_context_of_caller():
    async def read_tenant():
        return TENANT.get()

    def call_from_thread(loop):
        TENANT.set("shop")
        call = LoopCall(loop, read_tenant)
        call.start()
        assert call.wait(10)
        return call.take_result()

    assert await asyncio.to_thread(call_from_thread, asyncio.get_running_loop()) == "shop"


@pytest.mark.parametrize("iterations", range(4))
async def test_cancelled_call_ends_once_and_does_not_begin_later(iterations):
    begun = []
    ended = []

    async def wait_forever():
        begun.append(True)
        await asyncio.Event().wait()

    call = LoopCall(asyncio.get_running_loop(), wait_forever, ended.append)
    call.start()
    await run_iterations(iterations)
    begun_before = list(begun)
    assert not call.wait(0)
    call.cancel()
    await run_iterations(5)
    assert begun == begun_before
    assert ended == [call]
    assert call.wait(0)
    with pytest.raises(CancelledError):
        call.take_result()


async def test_call_ends_if_its_task_is_cancelled_as_by_the_end_of_the_event_loop():
    earlier_tasks = asyncio.all_tasks()
    call = LoopCall(asyncio.get_running_loop(), asyncio.Event().wait)
    call.start()
    await run_iterations(1)
    [task] = asyncio.all_tasks() - earlier_tasks
    task.cancel()
    await run_iterations(3)
    assert call.wait(0)
    with pytest.raises(CancelledError):
        call.take_result()


async def test_failed_call_is_freed_without_the_garbage_collector():
    async def fail():
        raise LookupError

    work = weakref.ref(fail)
    call = LoopCall(asyncio.get_running_loop(), fail)
    gc.disable()
    try:
        call.start()
        await run_iterations(3)
        with pytest.raises(LookupError):
            call.take_result()
        del call, fail
        assert work() is None
    finally:
        gc.enable()


@pytest.mark.parametrize("error_type", [KeyboardInterrupt, SystemExit])
def test_exit_by_a_signal_handler_during_a_call_ends_the_event_loop(error_type, caplog):
    async def get_signal():
        raise error_type

    with contextlib.closing(asyncio.new_event_loop()) as loop:
        call = LoopCall(loop, get_signal)
        call.start()
        loop.call_later(1, loop.stop)
        with pytest.raises(error_type):
            loop.run_forever()
        loop.run_until_complete(run_iterations(1))
    assert call.wait(0)
    with pytest.raises(error_type):
        call.take_result()
    assert not caplog.records
