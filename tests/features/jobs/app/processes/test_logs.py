"""Each log handler gets the records of a child once, as those of a thread."""

import logging
import logging.handlers
import os
import queue
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest

from redbroker.features.jobs.app.processes import child
from tests.support.children import children

log = logging.getLogger("shop")
tenant = ContextVar("tenant", default="none")


def work(report: Any) -> None:
    log.warning("order %d", 7, extra={"user": {"ids": [1]}, "lock": threading.Lock()})
    log.warning("filtered")
    try:
        raise KeyError("tea")
    except KeyError:
        log.exception({"event": "failed"})


def chatter(report: Any) -> None:
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(lambda number: (log.warning("%d %s", number, "x" * 300_000), report(number)), range(12)))


async def test_handlers_with_a_thread_a_buffer_or_a_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    lines = queue.SimpleQueue[logging.LogRecord]()
    kept = logging.handlers.BufferingHandler(100)
    direct = logging.FileHandler(tmp_path / "direct")
    target = logging.FileHandler(tmp_path / "buffered")
    buffered = logging.handlers.MemoryHandler(100, logging.CRITICAL, target)
    kept.addFilter(lambda record: record.msg != "filtered")
    monkeypatch.setattr(log, "handlers", [logging.handlers.QueueHandler(lines), kept, direct, buffered])
    log.warning("before the fork")
    async with children(work) as c:
        await c.run(work)
    for each in buffered, direct, target:
        each.close()
    texts = [(tmp_path / name).read_text() for name in ("direct", "buffered")]
    texts.append("".join(f"{lines.get().msg}\n" for _ in range(lines.qsize())))
    for text in texts:
        assert text.startswith("before the fork\norder 7\nfiltered\n{'event': 'failed'}\nTraceback")
        assert text.endswith("KeyError: 'tea'\n")
        assert text.count("before the fork") == text.count("order 7") == 1
    _, order, failure = map(vars, kept.buffer)
    assert (order["user"], failure["msg"], failure["exc_info"][0]) == ({"ids": [1]}, {"event": "failed"}, KeyError)


async def test_long_records_of_several_threads_stay_whole(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log, "handlers", [kept := logging.handlers.BufferingHandler(100)])
    monkeypatch.setattr(log, "propagate", False)
    async with children(chatter) as c:
        await c.run(chatter)
    assert sorted(int(each.msg.split()[0]) for each in kept.buffer) == list(range(12))


async def test_a_formatter_has_the_objects_and_the_context(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    class WithTenant(logging.Formatter):
        def format(self, record: logging.LogRecord) -> str:
            return f"{tenant.get()} {super().format(record)}"

    class WithoutText:
        def __str__(self) -> str:
            raise ValueError

    def pay(report: Any) -> None:
        tenant.set("acme")
        circle = list[Any]()
        circle += [circle] * 20
        log.warning("paid", extra={"amount": Decimal("1.5"), "circle": circle, "row": WithoutText()})

    handler = logging.handlers.RotatingFileHandler(tmp_path / "log")
    handler.setFormatter(WithTenant("%(message)s %(amount).2f"))
    monkeypatch.setattr(log, "handlers", [handler])
    async with children(pay) as c:
        await c.run(pay)
    log.warning("later", extra={"amount": 2})
    handler.close()
    assert (tmp_path / "log").read_text() == "acme paid 1.50\nnone later 2.00\n"


async def test_a_slow_handler_gets_the_last_lines_of_a_child_that_dies(monkeypatch: pytest.MonkeyPatch) -> None:
    class Slow(logging.handlers.BufferingHandler):
        def emit(self, record: logging.LogRecord) -> None:
            time.sleep(0.02)
            super().emit(record)

    def die(report: Any) -> None:
        for number in range(10):
            log.warning("%d", number)
        os._exit(3)

    monkeypatch.setattr(child, "LAST_MESSAGE_S", 0.05)
    monkeypatch.setattr(log, "handlers", [kept := Slow(100)])
    async with children(die) as c:
        with pytest.raises(child.ProcessDiedError):
            await c.run(die)
    assert len(kept.buffer) == 10
