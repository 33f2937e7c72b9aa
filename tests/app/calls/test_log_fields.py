"""The fields of log records within handlers and jobs, with the formatters that programs use."""

import asyncio
import inspect
import io
import json
import logging
import logging.handlers
import queue
import threading
from collections.abc import Iterator
from typing import Any

import pytest
import structlog

from redbroker import RedBroker, Retry, add_log_fields
from tests.support.programs import run_program

pytestmark = pytest.mark.slow


log = logging.getLogger("shop")
PERCENT = "%(topic)s/%(partition)d/%(offset)d %(group)s %(attempt)d %(message)s"


class Written(logging.StreamHandler):
    """Raises what `logging` would only print."""

    def lines(self) -> list[str]:
        return self.stream.getvalue().splitlines()

    def handleError(self, record: logging.LogRecord) -> None:
        raise


@pytest.fixture
def written(caplog: pytest.LogCaptureFixture) -> Iterator[Written]:
    RedBroker()
    caplog.set_level("INFO")
    handler = Written(io.StringIO())
    handler.setFormatter(logging.Formatter(PERCENT))
    log.addHandler(handler)
    yield handler
    log.removeHandler(handler)


async def handled_by(handler: Any, *values: int) -> None:
    app = RedBroker()
    app.topic("orders", value=int, partitions=1).subscribe(group="billing", retry=Retry(attempts=2))(handler)
    async with app.test() as t:
        for each in values:
            await t.send("orders", each)


@pytest.mark.parametrize("is_plain", [False, True])
async def test_lines_of_a_handler_and_of_its_retry_name_the_original_record(
    written: Written, caplog: pytest.LogCaptureFixture, is_plain: bool
) -> None:
    app = RedBroker()

    def plain(order: int) -> None:
        log.info("order %d", order)
        if order < 0:
            raise ValueError("negative")

    async def in_task(order: int) -> None:
        await asyncio.create_task(asyncio.to_thread(plain, order))

    orders = app.topic("orders", value=int, partitions=1)
    orders.subscribe(group="billing", retry=Retry(attempts=2, backoff_s=1), dlq="dead")(plain if is_plain else in_task)
    async with app.test() as t:
        await t.send("orders", 1)
        await t.send("orders", -1)
        await t.advance(2)
        log.info("outside")
        assert t.failures
    assert written.lines() == [
        "orders/0/0 billing 1 order 1",
        "orders/0/1 billing 1 order -1",
        "orders/0/1 billing 2 order -1",
        "-/-1/-1 - 0 outside",
    ]
    own = [each for each in caplog.records if each.name.startswith("redbroker") and hasattr(each, "attempt")]
    assert [(each.levelname, each.offset, each.attempt) for each in own] == [("INFO", 1, 1), ("ERROR", 1, 2)]


async def test_jobs_that_run_at_once_have_their_own_fields(written: Written) -> None:
    app = RedBroker()
    both = threading.Barrier(2)
    mails = app.queue("mails", value=str, retry=Retry(attempts=2, backoff_s=1))
    failed = []

    @mails.worker(concurrency=2)
    def send(name: str) -> None:
        if not failed:
            both.wait(10)
        log.info(name)
        if name == "bob" and not failed:
            failed.append(name)
            raise ValueError("no such person")

    async with app.test() as t:
        await mails.send("ann")
        await mails.send("bob")
        await t.advance(2)
        assert t.failures
    assert sorted(written.lines()) == ["mails/0/0 mails 1 ann", "mails/0/1 mails 1 bob", "mails/0/1 mails 2 bob"]


async def test_fields_of_the_program_stay(written: Written) -> None:
    async def handler(order: int) -> None:
        log.info("own", extra={"topic": "weather", "attempt": 9})

    await handled_by(handler, 1)
    log.info("outside", extra={"topic": "news"})
    written.setFormatter(logging.Formatter(PERCENT, defaults={"group": "none"}))
    log.info("default")
    assert written.lines() == ["weather/0/0 billing 9 own", "news/-1/-1 - 0 outside", "-/-1/-1 none 0 default"]


async def test_a_later_record_factory_of_the_program_loses_no_line(written: Written) -> None:
    earlier_factory = logging.getLogRecordFactory()
    logging.setLogRecordFactory(logging.LogRecord)
    try:
        await handled_by(lambda order: log.info("inside"), 1)
        log.info("outside")
    finally:
        logging.setLogRecordFactory(earlier_factory)
    assert written.lines() == ["orders/0/0 billing 1 inside", "-/-1/-1 - 0 outside"]


@pytest.mark.parametrize(("text", "style"), [("{topic} {offset:d}", "{"), ("$topic $offset", "$")])
async def test_all_styles_work_also_in_the_thread_of_a_listener(written: Written, text: str, style: Any) -> None:
    written.setFormatter(logging.Formatter(text, style=style))
    waiting: queue.SimpleQueue[Any] = queue.SimpleQueue()
    distant = logging.Logger("distant")
    distant.addHandler(logging.handlers.QueueHandler(waiting))
    await handled_by(lambda order: distant.warning("inside"), 1)
    distant.warning("outside")
    listener = logging.handlers.QueueListener(waiting, written)
    listener.start()
    listener.stop()
    assert written.lines() == ["orders 0", "- -1"]


def test_a_format_with_another_missing_field_still_fails(written: Written) -> None:
    written.setFormatter(logging.Formatter("%(topic)s %(tpoic)s"))
    with pytest.raises(ValueError, match="tpoic"):
        log.info("outside")


async def test_json_and_structlog_have_the_fields_only_within_handlers(written: Written) -> None:
    as_json = structlog.processors.JSONRenderer()
    stdlib = structlog.stdlib
    processors = [stdlib.ExtraAdder(), stdlib.ProcessorFormatter.remove_processors_meta, as_json]
    written.setFormatter(stdlib.ProcessorFormatter(processors=processors))  # shows all attributes of a record
    native = structlog.wrap_logger(structlog.PrintLogger(written.stream), [add_log_fields, as_json])

    def both(order: int) -> None:
        log.info("line")
        native.info("line")

    await handled_by(both, 1)
    both(1)
    inside = {"event": "line", "topic": "orders", "partition": 0, "offset": 0, "group": "billing", "attempt": 1}
    assert list(map(json.loads, written.lines())) == [inside, inside, {"event": "line"}, {"event": "line"}]


async def test_a_task_that_continues_after_its_handler_names_no_record(written: Written) -> None:
    tasks = []
    handled = asyncio.Event()

    async def later() -> None:
        await handled.wait()
        log.info("later")

    async def handler(order: int) -> None:
        tasks.append(asyncio.create_task(later()))

    await handled_by(handler, 1)
    handled.set()
    await tasks[0]
    assert written.lines() == ["-/-1/-1 - 0 later"]


def test_formats_have_the_fields_from_the_import_of_the_app_class_on() -> None:
    program = """
import logging, sys
from redbroker import RedBroker
logging.basicConfig(format="%(topic)s %(offset)d %(message)s", stream=sys.stdout)
logging.warning("early")
RedBroker()
wrapped = logging.Logger.makeRecord
RedBroker()
logging.warning(logging.Logger.makeRecord is wrapped)
"""
    assert run_program(program) == "- -1 early\n- -1 True\n"


@pytest.mark.parametrize("name", ["add_log_fields", "BatchContext", "BatchRecord"])
def test_formats_have_the_fields_without_the_app_class(name: str) -> None:
    program = f"""
import logging, sys
from redbroker import {name}
logging.basicConfig(format="%(topic)s %(message)s", stream=sys.stdout)
logging.warning("early")
"""
    assert run_program(program) == "- early\n"


@pytest.mark.parametrize(("text", "style"), [("%(topic)s", "%"), ("{topic}", "{"), ("$topic", "$")])
def test_logging_has_the_undocumented_names_that_are_wrapped(text: str, style: Any) -> None:
    found = logging.Formatter(text, style=style, defaults={"group": "none"})._style
    assert found._defaults == {"group": "none"}  # type: ignore[attr-defined]
    assert type(found).format is logging.PercentStyle.format
    with pytest.raises(ValueError, match="topic") as raised:
        inspect.unwrap(logging.PercentStyle.format)(found, logging.makeLogRecord({}))
    assert isinstance(raised.value.__context__, KeyError)
    assert raised.value.__context__.args == ("topic",)
