"""A failure costs little. The referee for memory: weak references to local variables, with the collector turned off."""

import asyncio
import gc
import logging
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest

from redbroker import BatchContext, RedBroker, Retry
from tests.support.servers import Server
from tests.support.waiting import until

RECORDS = 3


class File:
    pass


class Watch(logging.Handler):
    """Hands out files, and reads the log as an error tracker does: at once, with the variables of each frame."""

    def __init__(self) -> None:
        super().__init__(logging.INFO)
        self.files = weakref.WeakSet[File]()
        self.text = ""
        self.variables: list[set[str]] = []  # for each ERROR line
        self.may_return = threading.Event()

    def load(self) -> File:
        file = File()
        self.files.add(file)
        return file

    def emit(self, record: logging.LogRecord) -> None:
        self.text += self.format(record) + "\n"
        if record.levelno == logging.ERROR and record.exc_info:
            names = set[str]()
            trace = record.exc_info[2]
            while trace is not None:
                names.update(trace.tb_frame.f_locals)
                trace = trace.tb_next
            self.variables.append(names)


WATCH = Watch()


@pytest.fixture(autouse=True)
def watch(monkeypatch: pytest.MonkeyPatch) -> Iterator[Watch]:
    WATCH.__init__()
    logger = logging.getLogger("redbroker")
    monkeypatch.setattr("_pytest.logging.LogCaptureHandler.emit", lambda *_: None)  # it would keep the records
    monkeypatch.setattr(logger, "handlers", [WATCH])
    level = logger.level
    logger.setLevel(logging.INFO)
    gc.disable()
    yield WATCH
    gc.enable()
    logger.setLevel(level)


def fails(value: Any) -> None:
    file = WATCH.load()

    def parse() -> None:
        raise ValueError(f"no picture: {id(file)}")

    parse()


def fails_with_cause(value: Any) -> None:
    file = WATCH.load()  # noqa: F841
    try:
        fails(value)
    except ValueError as error:
        kept = KeyError("picture")  # it refers to this frame, and this frame to it
        raise kept from error


async def fails_async(value: Any) -> None:
    fails_with_cause(value)


async def fails_in_group(value: Any) -> None:
    file = WATCH.load()  # noqa: F841
    async with asyncio.TaskGroup() as group:
        group.create_task(fails_async(value))
        group.create_task(fails_async(value))


async def hangs(value: Any) -> None:
    file = WATCH.load()  # noqa: F841
    await asyncio.Event().wait()


def fails_late(value: Any) -> None:
    WATCH.may_return.wait(30)
    fails(value)


def fails_each(values: list[int], ctx: BatchContext) -> None:
    for record in ctx.records:
        with record:
            fails(record)


def sync_hook() -> Iterator[None]:
    file = WATCH.load()  # noqa: F841
    yield


async def async_hook() -> AsyncIterator[None]:
    file = WATCH.load()  # noqa: F841
    yield


def subscribe(function: Any, **options: Any) -> Callable[[RedBroker], Any]:
    def declare(app: RedBroker) -> Any:
        topic = app.topic("numbers", value=int, partitions=1)
        topic.subscribe(group="g", dlq="dead", **options)(function)
        return topic.send

    return declare


def work(function: Any, *, result: bool = False, **options: Any) -> Callable[[RedBroker], Any]:
    def declare(app: RedBroker) -> Any:
        queue = app.queue("numbers", value=int, retry=Retry(attempts=2, backoff_s=0.01), dlq=options.pop("dlq", True))
        queue.worker(**options)(function)
        return lambda number: queue.send(number, result=result)

    return declare


def stream(operation: str, function: Any) -> Callable[[RedBroker], Any]:
    def declare(app: RedBroker) -> Any:
        getattr(app.stream("numbers", value=int, partitions=1, dlq="dead"), operation)(function).to("results")
        return lambda number: app.send("numbers", number)

    return declare


def with_hooks(declare: Callable[[RedBroker], Any]) -> Callable[[RedBroker], Any]:
    def declare_with_hooks(app: RedBroker) -> Any:
        for hook in (sync_hook, async_hook):
            app.around_handler(hook)
            app.around_job(hook)
        return declare(app)

    return declare_with_hooks


CASES = {
    "sync": subscribe(fails),
    "async": subscribe(fails_async),
    "group": subscribe(fails_in_group, parallel_by_key=2),
    "timeout": subscribe(hangs, timeout_s=0.02),
    "sync timeout": subscribe(fails_late, timeout_s=0.02),
    "keep_order": subscribe(fails_with_cause, retry=Retry(attempts=2, backoff_s=0.01, keep_order=True)),
    "exactly_once": subscribe(fails, exactly_once=True),
    "batch": subscribe(fails, batch=RECORDS),
    "records of a batch": subscribe(fails_each, batch=RECORDS),
    "hooks": with_hooks(subscribe(fails)),
    "async hooks": with_hooks(subscribe(fails_async)),
    "job": work(fails),
    "job without dlq": work(fails, dlq=None),
    "job with result": with_hooks(work(fails_in_group, result=True)),
    "job timeout": work(hangs, timeout_s=0.02),
    "stream": stream("map", fails_with_cause),
    "async stream": stream("map_async", fails_in_group),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", CASES)
async def test_failed_calls_free_their_variables_and_share_a_traceback(valkey: Server, watch: Watch, case: str) -> None:
    app = RedBroker(valkey.url, application_id="shop")
    send = CASES[case](app)
    async with app:
        await asyncio.gather(*map(send, range(RECORDS)))
        await until(lambda: len(watch.variables) == RECORDS)
        watch.may_return.set()
        if case == "sync timeout":
            await until(lambda: not app._host.instance.handlers[0].threads.late_call_count)
        await until(lambda: not watch.files, timeout_s=5)
    assert watch.text.count("The traceback is the same as for numbers:0:") == RECORDS - 1
    if case != "sync timeout":
        assert all("file" in names for names in watch.variables)
        assert "(test_attempt_errors.py:" in watch.text


async def test_a_record_that_waits_frees_its_variables_after_its_error_is_logged(valkey: Server, watch: Watch) -> None:
    app = RedBroker(valkey.url)
    app.topic("numbers", value=int).subscribe(group="g")(fails)
    async with app:
        await app.send("numbers", 1)
        await until(lambda: watch.variables)
        assert "file" in watch.variables[0]
        await until(lambda: not watch.files, timeout_s=5)


async def test_the_failures_of_a_test_keep_their_variables(watch: Watch) -> None:
    app = RedBroker("embedded:")
    send = subscribe(fails)(app)
    async with app.test() as t:
        await send(1)
        await t.settle()
        [(_, error)] = t.failures
    trace = error.__traceback__
    while trace.tb_next is not None:
        trace = trace.tb_next
    assert isinstance(trace.tb_frame.f_locals["file"], File)
