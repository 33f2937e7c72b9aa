"""Each kind of callable, as handler, job and hook, does what a bare function does, or is rejected with the fix."""

import asyncio
import contextlib
import functools
import os
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import structlog
from fastapi import Depends

from redbroker import BatchContext, Context, Job, JobError, RedBroker, Retry
from redbroker.app.calls.handler import Handler
from redbroker.app.calls.hooks import Hook
from redbroker.app.calls.threads import Threads
from redbroker.base.callables import warn_of_function
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


SESSION = ContextVar("session", default="no session")
ONCE = Retry(attempts=1)
CALLED_WITH = list[int]()


def decorated(function: Any) -> Any:
    return functools.wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


def in_async_decorator(function: Any) -> Any:
    @functools.wraps(function)
    async def forgets_await(*args: Any, **kwargs: Any) -> Any:
        return function(*args, **kwargs)

    return forgets_await


def callables(note: Callable[[str], None]) -> dict[str, Any]:
    """Each notes its value and the session, and fails for 0."""

    def plain(value: int) -> int:
        note(f"{value} in {SESSION.get()}")
        return 10 // value

    async def waits(value: int) -> int:
        await asyncio.sleep(0)
        return plain(value)

    def with_lock(value: int, lock: threading.Event) -> int:
        return plain(value)

    class Plain:
        def __call__(self, value: int) -> int:
            return plain(value)

    class Waits:
        async def __call__(self, value: int) -> int:
            return await waits(value)

    class Number(int):
        def __new__(cls, value: int) -> Any:
            return plain(value)

    return {
        "function": plain,
        "decorator": decorated(plain),
        "method": Plain().__call__,
        "object": Plain(),
        "partial": functools.partial(with_lock, lock=threading.Event()),
        "class": Number,
        "cache": functools.cache(plain),
        "mock": mock.Mock(side_effect=plain),
        "staticmethod": staticmethod(plain),
        "decorator of async": decorated(waits),
        "lambda of async": lambda value: waits(value),
        "decorator of an async object": decorated(Waits().__call__),
        "asyncio.run": functools.wraps(waits)(lambda value: asyncio.run(waits(value))),
        "async function": waits,
        "async partial": functools.partial(waits),
        "async method": Waits().__call__,
        "async object": Waits(),
        "async partial of an object": functools.partial(Waits()),
        "async mock": mock.AsyncMock(side_effect=waits),
        "async decorator": in_async_decorator(waits),
    }


def hooks(note: Callable[[str], None]) -> dict[str, Any]:
    def plain(_: Any, name: str = "a session") -> Iterator[None]:
        token = SESSION.set(name)
        note("begin")
        try:
            yield
        except BaseException as error:
            note(type(error).__name__)
            raise
        else:
            note("commit")
        finally:
            SESSION.reset(token)

    async def waits(context: Any) -> Any:
        with contextlib.contextmanager(plain)(context):
            yield

    class Plain:
        def __call__(self, context: Any) -> Iterator[None]:
            yield from plain(context)

    return {
        "function": plain,
        "decorator": decorated(plain),
        "partial": functools.partial(plain, None, name="a session"),
        "method": Plain().__call__,
        "object": Plain(),
        "contextmanager": contextlib.contextmanager(plain),
        "async function": waits,
        "async decorator": decorated(waits),
        "async contextmanager": contextlib.asynccontextmanager(waits),
    }


STEPS = ["begin", "5 in a session", "commit", "begin", "0 in a session", "ZeroDivisionError"]


async def check_jobs(
    app: RedBroker, note: Callable[[str], None], seen: Callable[[], list[str]], **options: Any
) -> None:
    queue = app.queue("work", retry=ONCE)
    functions = {}
    for name, each in callables(note).items():
        declare = queue.function(name=name.replace(" ", "-"), result=True, **options)
        if options and name.startswith("async "):
            with pytest.raises(TypeError, match=r"is async.*Fix"):
                declare(each)
        else:
            functions[name] = declare(each)
    async with app if options else app.test():
        for name, function in functions.items():
            before = len(seen())
            assert await (await function.send(5)).result(30) == 2, name
            with pytest.raises(JobError, match="ZeroDivisionError"):
                await (await function.send(0)).result(30)
            assert seen()[before:] == STEPS, name


@pytest.mark.parametrize("hook", ["function", pytest.param("async function", marks=pytest.mark.long)])
async def test_each_kind_as_a_job(hook: str) -> None:
    app = RedBroker()
    seen = list[str]()
    app.around_job(hooks(seen.append)[hook])
    await check_jobs(app, seen.append, seen.copy)


IN_CHILD = list(hooks(print))


@pytest.mark.parametrize("hook", [IN_CHILD[0], *(pytest.param(each, marks=pytest.mark.long) for each in IN_CHILD[1:])])
async def test_each_kind_in_a_child(valkey: Server, tmp_path: Path, hook: str) -> None:
    app = RedBroker(valkey.url)
    path = tmp_path / "notes"
    parent = os.getpid()
    path.touch()

    def note(text: str) -> None:
        assert os.getpid() != parent or text in ("begin", "commit", "ZeroDivisionError")
        path.write_text(f"{path.read_text()}{text}\n")

    app.around_job(hooks(note)[hook])
    await check_jobs(app, note, lambda: path.read_text().splitlines(), own_process=True)


async def test_a_child_gets_the_variables_of_async_hooks(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(valkey.url)
    lock = ContextVar[Any]("a lock")

    @app.around_job
    async def hook(job: Job) -> Any:
        with contextlib.ExitStack() as stack:
            if job.key:
                stack.callback(SESSION.reset, SESSION.set(job.key))
                stack.callback(lock.reset, lock.set(threading.Lock()))
                stack.enter_context(structlog.contextvars.bound_contextvars(tenant=job.key))
            yield

    @app.queue("work", concurrency=1).function(own_process=True, result=True)
    def work() -> Any:
        return [SESSION.get(), structlog.contextvars.get_contextvars()]

    async with app:
        for key, expected in ("ann", ["ann", {"tenant": "ann"}]), (None, ["no session", {}]):
            assert await (await work.options(key=key).send()).result(30) == expected
    assert caplog.text.count("lack the context variable") == caplog.text.count("variable 'a lock'") == 1


async def check_handler(function: Any, hook: Any, seen: list[str]) -> None:
    """The steps of a handler, through the chain that subscriptions use."""
    with contextlib.closing(Threads()) as threads:
        handler = Handler(function, hooks=[Hook(hook, "ctx")], threads=threads)
        assert await handler.run(5, None) == 2
        with pytest.raises(ZeroDivisionError):
            await handler.run(0, None)
    assert (seen, SESSION.get()) == (STEPS, "no session")


@pytest.mark.parametrize("kind", callables(print))
async def test_each_kind_as_a_handler_in_each_kind_of_hook(kind: str) -> None:
    for hook in hooks(print):
        seen = list[str]()
        await check_handler(callables(seen.append)[kind], hooks(seen.append)[hook], seen)


@pytest.mark.parametrize("options", [{}, {"parallel_by_key": 2}, {"exactly_once": True}, {"batch": 5}])
async def test_hooks_surround_each_kind_of_subscription(options: dict[str, Any]) -> None:
    app = RedBroker()
    seen = list[str]()
    contexts = list[type]()
    work = callables(seen.append)["function"]
    app.around_job(lambda: (yield seen.append("not for handlers")))
    app.around_handler(lambda ctx: (yield contexts.append(type(ctx))))
    app.around_handler(hooks(seen.append)["function"])
    subscribe = app.topic("numbers", value=int, partitions=1).subscribe(group="g", dlq="dead", **options)
    subscribe((lambda values: work(*values)) if "batch" in options else work)
    async with app.test() as t:
        await t.send("numbers", 5)
        await t.send("numbers", 0)
        assert len(await t.records("dead")) == 1
    assert (seen, contexts) == (STEPS, [BatchContext if "batch" in options else Context] * 2)


@pytest.mark.parametrize("hook", ["function", "async function"])
@pytest.mark.parametrize("error", ["CancelledError", "TimeoutError"])
async def test_an_async_function_in_a_plain_decorator_is_stopped_within_its_hooks(hook: str, error: str) -> None:
    app = RedBroker()
    seen = list[str]()
    app.around_job(hooks(seen.append)[hook])

    @app.queue("work", retry=ONCE).function(result=True, timeout_s=5)
    @decorated
    async def hangs() -> None:
        try:
            seen.append("work")
            await asyncio.Event().wait()
        finally:
            seen.append("stopped")

    async with app.test() as t:
        job = await hangs.send()
        await until(lambda: "work" in seen)
        await (job.cancel() if error == "CancelledError" else t.advance(5))
        await until(lambda: len(seen) == 4)
        await t.settle()
        assert getattr(await job.status(), "state", None) == ("cancelled" if error == "CancelledError" else "failed")
    assert seen == ["begin", "work", "stopped", error]


def generator(value: int) -> Iterator[int]:
    yield value


class Generates:
    async def __call__(self, value: int) -> Any:
        yield value


class Task:
    def run(self) -> None: ...


async def injected(value: int, user: str = Depends(str)) -> None:
    CALLED_WITH.append(value)


@functools.cache
async def cached(value: int) -> None:
    CALLED_WITH.append(value)


class WorksInConstructor:
    def __init__(self, value: int) -> None:
        CALLED_WITH.append(value)

    def __call__(self) -> None: ...


async def returns_generator(value: int) -> Iterator[int]:
    CALLED_WITH.append(value)
    return generator(value)


@pytest.mark.parametrize(
    ("function", "text"),
    [
        (generator, "yields"),
        (functools.partial(generator), "yields"),
        (functools.partial(Generates()), "yields"),
        (Generates, "is a class"),
        (Task, "is a class"),
        (functools.partial(injected, wrong=1), "partial is wrong"),
    ],
)
def test_what_cannot_work_is_rejected_at_the_declaration(function: Any, text: str) -> None:
    app = RedBroker()
    topic = app.topic("numbers", value=int)
    typed = app.queue("typed", value=int)
    for declare in topic.subscribe(group="g"), typed.worker, app.queue("work").function(name="f"):
        with pytest.raises(TypeError, match=f"{text}.*Fix"):
            declare(function)


@pytest.mark.parametrize(
    ("hook", "text"),
    [
        (mock.Mock(), "has no `yield`"),
        (in_async_decorator(generator), "an async decorator"),
        (functools.cache(generator), "has a cache"),
    ],
)
def test_so_is_such_a_hook(hook: Any, text: str) -> None:
    for declare in RedBroker().around_job, RedBroker().around_handler:
        with pytest.raises(TypeError, match=f"{text}.*Fix"):
            declare(hook)


@pytest.mark.parametrize(
    ("function", "text"),
    [
        (injected, "would get a Depends object as user"),
        (functools.partial(injected), "would get a Depends object as user"),
        (cached, "has a cache"),
        (WorksInConstructor, "is a class"),
        (returns_generator, "returned a generator"),
        (decorated(returns_generator), "returned a generator"),
    ],
)
async def test_what_may_be_a_mistake_runs_with_one_warning(
    function: Any, text: str, caplog: pytest.LogCaptureFixture
) -> None:
    warn_of_function.cache_clear()
    CALLED_WITH.clear()
    app = RedBroker()
    app.topic("numbers", value=int).subscribe(group="g")(function)
    app.queue("typed", value=int).worker(function)
    name = getattr(function, "__qualname__", "partial")  # as for the handler, so that the warnings are equal
    job_function = app.queue("work").function(name=name)(function)
    async with app.test() as t:
        await t.send("numbers", 1)
        await t.send("typed", 2)
        await job_function.send(3)
        await t.settle()
    assert CALLED_WITH == [1, 2, 3]
    [warning] = [line for line in caplog.messages if text in line]
    assert "Fix" in warning


def test_a_hook_that_asks_for_injection_is_accepted_with_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    warn_of_function.cache_clear()
    RedBroker().around_job(lambda job, user=Depends(str): (yield))  # noqa: B008
    assert "would get a Depends object as user" in caplog.text


async def test_a_decorator_may_inject_or_read_a_generator_but_not_return_one() -> None:
    app = RedBroker()
    queue = app.queue("work", retry=ONCE)

    def greet(value: int, user: str = Depends(str)) -> str:
        return user

    injects = queue.function(result=True)(functools.wraps(greet)(lambda value: greet(value, "ann")))
    reads = queue.function(result=True)(functools.wraps(generator)(lambda value: None if [*generator(value)] else 1))
    idle = [
        queue.function(name=each.__name__, result=True)(each(generator)) for each in (decorated, in_async_decorator)
    ]
    async with app.test():
        assert [await (await each.send(1)).result(30) for each in (injects, reads)] == ["ann", None]
        for each in idle:
            with pytest.raises(JobError, match="returned a generator"):
                await (await each.send(1)).result(30)
