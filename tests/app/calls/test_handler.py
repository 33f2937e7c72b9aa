"""Which arguments a handler receives, and how its exceptions are reported."""

import asyncio
import functools
import sys
import threading
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from unittest import mock

import pytest

from redbroker.app.calls.context import Context
from redbroker.app.calls.handler import LATE_CALLS_MAX, Handler
from redbroker.app.calls.threads import Threads
from redbroker.base.error_text import format_error_location
from redbroker.client.clock import ManualClock
from redbroker.client.failure_headers import History

if TYPE_CHECKING:
    from redbroker.client.types import Sent as OnlyForTypeCheckers


CONTEXT = Context(mock.sentinel.record, History(0, 0, "t", 0, 0, 0), "g", mock.AsyncMock())


class Shop:
    def method(self, order: str, ctx: Context) -> Any:
        return order, ctx

    async def __call__(self, order: str) -> Any:
        return (order,)


def swapped(ctx: Context, order: str) -> Any:
    return order, ctx


def named(*, order: str, ctx: Context | None = None) -> Any:
    return order, ctx


def plain(order, ctx):  # type: ignore[no-untyped-def]
    return order, ctx


def defaults(order: str, express: bool = False, *, dry: bool = False) -> Any:
    return order, express, dry


def behind(order: str, express: bool = False, ctx: Context = CONTEXT) -> Any:
    return order, express, ctx


def bound(bank: str, order: str) -> Any:
    return order, bank


def unresolved(order: OnlyForTypeCheckers, ctx: Context) -> Any:
    return order, ctx


@functools.wraps(bound)
def decorated(order: str) -> Any:
    return bound("north", order)


async def coroutine(order: str, ctx: Context) -> Any:
    return order, ctx


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (swapped, ("tea", CONTEXT)),
        (named, ("tea", CONTEXT)),
        (plain, ("tea", CONTEXT)),
        (Shop().method, ("tea", CONTEXT)),
        (defaults, ("tea", False, False)),
        (behind, ("tea", False, CONTEXT)),
        (unresolved, ("tea", CONTEXT)),
        (functools.partial(bound, "north"), ("tea", "north")),
        (functools.partial(bound, bank="north"), ("tea", "north")),
        (functools.partial(defaults, express=True), ("tea", True, False)),
        (Shop(), ("tea",)),
        (decorated, ("tea", "north")),
        (lambda *words: words, ("tea",)),
        (lambda *words, **names: (words, names), (("tea",), {})),
        (str.upper, "TEA"),
        (coroutine, ("tea", CONTEXT)),
        (lambda order: Shop()(order), ("tea",)),
        (dict.fromkeys, {"t": None, "e": None, "a": None}),
    ],
)
async def test_a_handler_receives_value_and_context_as_its_signature_asks(
    function: Callable[..., Any], expected: Any
) -> None:
    handler = Handler(function, threads=(threads := Threads()))
    assert await handler.run("tea", CONTEXT) == expected
    threads.close()


def generator(order: str) -> Any:
    yield order


async def stream(order: str) -> Any:
    yield order


@pytest.mark.parametrize(
    ("function", "error"),
    [
        ("bill", "cannot be called"),
        (lambda: None, "no parameter for the record's value"),
        (Shop.method, "method without its object"),
        (generator, "generator yields"),
        (stream, "stream yields"),
        (bound, "bound needs order, but a handler is called with the value"),
    ],
)
def test_an_invalid_handler_is_rejected(function: Any, error: str) -> None:
    with pytest.raises(TypeError, match=error):
        Handler(function)


# --- exceptions ------------------------------------------------------------------------------------------------------


async def awaits_what_was_cancelled() -> None:
    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    future.cancel()
    await future


async def cancels_itself() -> None:
    task = asyncio.current_task()
    assert task is not None
    task.cancel()
    await asyncio.sleep(0)


def raising(error: BaseException) -> Callable[[], Any]:
    async def fails() -> None:
        raise error

    return fails


ENDS = [
    awaits_what_was_cancelled,
    cancels_itself,
    raising(SystemExit(3)),
    raising(GeneratorExit()),
    raising(asyncio.CancelledError()),
    raising(BaseExceptionGroup("several", [SystemExit(1)])),
    raising(StopIteration()),
    functools.partial(asyncio.to_thread, sys.exit),
]


@pytest.mark.parametrize("ends", ENDS)
async def test_every_end_of_a_handler_becomes_an_exception(ends: Callable[[], Any]) -> None:
    async def handle(value: str) -> None:
        await ends()

    with pytest.raises(RuntimeError, match=r"raised"):
        await Handler(handle, is_cancelled=lambda: False).run("tea", CONTEXT)
    task = asyncio.current_task()
    assert task is not None
    assert not task.cancelling()
    await asyncio.sleep(0)


def test_a_keyboard_interrupt_passes_unchanged() -> None:
    async def interrupted(value: str) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        asyncio.run(Handler(interrupted).run("tea", CONTEXT))


async def test_a_cancellation_by_the_app_passes_unchanged() -> None:
    running = asyncio.create_task(Handler(lambda value: asyncio.sleep(60)).run("tea", CONTEXT))
    await asyncio.sleep(0.05)
    running.cancel()
    await asyncio.wait({running})
    assert running.cancelled()


async def test_timeout_s_uses_the_clock_of_the_app() -> None:
    clock = ManualClock()

    async def hangs(value: str) -> None:
        await asyncio.sleep(60)

    running = asyncio.create_task(Handler(hangs, 30, clock).run("tea", CONTEXT))
    await asyncio.sleep(0)
    clock.advance(29)
    await asyncio.sleep(0.01)
    assert not running.done()
    clock.advance(1)
    with pytest.raises(TimeoutError, match=r"hangs took longer than timeout_s \(30\)") as late:
        await running
    assert format_error_location(late.value).startswith(" (test_handler.py:")
    assert format_error_location(late.value).endswith(" in hangs)")
    assert late.value.__suppress_context__


async def test_calls_that_never_return_are_limited() -> None:
    free = threading.Event()
    handler = Handler(lambda value: free.wait(), 0.01, threads=(threads := Threads()))
    for _ in range(0, LATE_CALLS_MAX, 50):
        handler.check_threads()
        found = await asyncio.gather(*(handler.run("tea", CONTEXT) for _ in range(50)), return_exceptions=True)
        assert {type(each) for each in found} == {TimeoutError}
    with pytest.raises(RuntimeError, match=r"200 calls of .* still run after timeout_s"):
        handler.check_threads()
    free.set()
    async with asyncio.timeout(10):
        while True:
            try:
                handler.check_threads()
                break
            except RuntimeError:
                await asyncio.sleep(0.01)
    threads.close()
