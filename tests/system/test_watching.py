"""Reports and the lookups for warnings delay no start, handler or send, and still arrive."""

import asyncio
import logging
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.app.handlers.start import new_group
from redbroker.engine import Engine
from redbroker.engine.reports.service_reports import load_reports
from tests.support.apps import instance_of
from tests.support.gates import Gate
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def build_handler(url: str, handled: asyncio.Event) -> RedBroker:
    app = RedBroker(url, service_name="billing")

    @app.topic("orders", value=int).subscribe(group="billing")
    async def bill(cents: int) -> None:
        handled.set()

    return app


async def test_a_start_does_not_wait_for_its_report(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    gate = Gate(monkeypatch, Engine, "store_service_report")
    app = build_handler(valkey.url, asyncio.Event())
    async with app:
        await gate.is_reached.wait()
        assert not gate.was_given_up
        gate.is_open.set()
        await asyncio.sleep(0.2)  # less than the time until the first regular report
        engine: Any = instance_of(app).connection.engine
        [seen] = await load_reports(engine.activity, "processes")
        assert seen.report.run is not None
        assert [flow.group for flow in seen.report.rates] == ["billing"]


async def test_a_hook_runs_after_that_report_because_it_may_kill_the_process(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    gate = Gate(monkeypatch, Engine, "store_service_report")
    app = build_handler(valkey.url, asyncio.Event())

    @app.around_process
    async def load_model() -> AsyncIterator[None]:
        assert gate.is_open.is_set()
        yield

    asyncio.get_running_loop().call_later(0.5, gate.is_open.set)
    async with app:
        pass


async def test_a_handler_does_not_wait_for_the_log_lines_of_its_start(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    gate = Gate(monkeypatch, new_group, "_count_offsets")
    handled = asyncio.Event()
    app = build_handler(valkey.url, handled)
    async with app.sending():
        await app.send("orders", 1)
    async with app:
        await asyncio.wait_for(handled.wait(), 4)
        assert gate.is_reached.is_set()
        assert not gate.was_given_up
        gate.is_open.set()
    assert "Group 'billing' is new in orders, and handles up to 1 old record:" in caplog.text
