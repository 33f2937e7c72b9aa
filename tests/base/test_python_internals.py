"""Each private name of Python still does what RedBroker uses it for."""

import asyncio
import subprocess
import sys
import threading
from contextvars import Context, ContextVar
from typing import Any

import pytest

from redbroker.base.background import get_running_loop_or_none
from redbroker.base.python_internals import FutureMixin, find_result_use, forget_running_loop, preset_thread_variable

pytestmark = pytest.mark.slow


class Imitation(FutureMixin):
    """Has only the public methods of a future."""

    def __init__(self) -> None:
        self.real = asyncio.get_running_loop().create_future()

    def add_done_callback(self, call: Any, **_: Any) -> None:
        self.real.add_done_callback(lambda _: call(self))

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        return getattr(self.real, name)


async def test_asyncio_accepts_an_imitation_of_a_future() -> None:
    done = Imitation()
    cancelled = Imitation()
    done.set_result(1)
    cancelled.cancel("why")
    result, error = await asyncio.gather(done, cancelled, return_exceptions=True)
    assert (result, type(error), error.args) == (1, asyncio.CancelledError, ("why",))
    with pytest.raises(asyncio.CancelledError, match="why"):
        await asyncio.gather(cancelled)


def test_no_event_loop_runs_after_it_is_forgotten() -> None:
    loop = asyncio.new_event_loop()
    seen: list[object] = []
    for step in (
        lambda: seen.append(get_running_loop_or_none()),
        forget_running_loop,
        lambda: seen.append(get_running_loop_or_none()),
    ):
        loop.call_soon(step)
    loop.call_soon(loop.stop)
    loop.run_forever()
    loop.close()
    assert seen == [loop, None]


def output_of(program: str) -> str:
    program = f"from redbroker.base.python_internals import *\n{program}"
    return subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60).stdout


def test_only_later_exit_functions_run() -> None:
    program = """
import atexit, os
atexit.register(print, "parent", flush=True)
forget_exit_functions()
atexit.register(print, "child", flush=True)
run_exit_functions()
os._exit(0)
"""
    assert output_of(program) == "child\n"


def test_a_fork_of_the_thread_of_a_pool_exits_normally() -> None:
    program = """
import concurrent.futures, multiprocessing, threading
submitted = threading.Event()
def fork():
    submitted.wait()  # then the pool has noted its thread
    child = multiprocessing.get_context("fork").Process(target=forget_pool_thread)
    child.start()
    child.join()
    return child.exitcode
exit_code = concurrent.futures.ThreadPoolExecutor().submit(fork)
submitted.set()
print(exit_code.result())
"""
    assert output_of(program) == "0\n"


def test_a_thread_begins_with_a_preset_variable_unless_it_has_a_context() -> None:
    variable = ContextVar("variable", default="unset")
    seen = list[str]()
    for context in (None, Context()):
        thread = threading.Thread(target=lambda: seen.append(variable.get()), context=context)
        preset_thread_variable(thread, variable, "preset")
        thread.start()
        thread.join()
    assert seen == ["preset", "unset"]


async def test_a_function_finds_out_what_becomes_of_its_result() -> None:
    def call(*_: int) -> Any:
        uses.append(find_result_use())
        return done

    def pass_on() -> Any:
        return call()

    uses = list[str]()
    done = asyncio.get_running_loop().create_future()
    done.set_result(None)
    for _ in range(100):  # Python specializes instructions that run often
        await call()
        await pass_on()
        call(*[1])
        pass_on()
        kept = [call(), pass_on()]
        await asyncio.gather(*kept)
    assert uses == ["awaited", "awaited", "thrown_away", "thrown_away", "kept", "kept"] * 100
