"""An erasure cannot reach the tables of an outbox. Their errors go, and what they bring back is listed."""

import asyncio
from typing import Any

import pytest

from redbroker import Admin
from redbroker.engine.reports import service_reports
from tests.app.handlers.test_erasures import erase, list_warnings, read_reports
from tests.features.outbox.virtual_table import VirtualTable
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


async def test_the_error_of_an_event_goes_from_the_report_of_a_dead_relay(
    valkey: Server, table: VirtualTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def store_nothing(*_: Any) -> None:
        """The process is dead."""

    table.errors["annabel:1"] = ValueError("cannot encode annabel")
    table.commit("annabel:1")
    async with table.build_service().app:
        await until(lambda: b"annabel" in read_reports(valkey), timeout_s=120)
        monkeypatch.setattr(service_reports, "store_report", store_nothing)
    await erase(valkey.url, "annabel")
    assert b"annabel" not in read_reports(valkey)
    assert b"failed events" in read_reports(valkey)


async def test_the_error_of_an_event_that_still_fails_is_listed_again(valkey: Server, table: VirtualTable) -> None:
    table.errors["robert:1"] = ValueError("cannot encode robert")
    table.commit("robert:1")
    async with table.build_service().app:
        await until(lambda: b"robert" in read_reports(valkey), timeout_s=120)
        await erase(valkey.url, "annabel")
        await until(lambda: b"robert" in read_reports(valkey), timeout_s=120)


@pytest.mark.parametrize("restored_topic", ["orders", "audit", None])
async def test_events_from_before_an_erasure_do_not_return_in_silence(
    valkey: Server, table: VirtualTable, caplog: pytest.LogCaptureFixture, restored_topic: str | None
) -> None:
    table.commit("annabel:1", "bob:1")
    table.commit("annabel:2", topic="audit")
    table.run("CREATE TABLE backup AS SELECT * FROM redbroker_outbox")
    service = table.build_service()
    async with service.app, Admin(valkey.url) as admin:
        await until(lambda: not table.list_waiting())
        caplog.clear()
        table.send_s["bob:2"] = 3  # it is on its way during the erasure
        table.commit("bob:2")
        await asyncio.sleep(1)
        await admin.erase_key("orders", "annabel")
        await asyncio.sleep(60)
        table.commit("bob:3")
        table.run("INSERT OR REPLACE INTO redbroker_outbox SELECT * FROM backup WHERE topic = ?", restored_topic)
        await asyncio.sleep(60)
        assert not table.list_waiting()
        is_listed = b"repeat the erasures" in read_reports(valkey).lower()
    assert is_listed == (restored_topic == "orders")
    assert ["orders" in warning for warning in list_warnings(caplog)] == [True] * is_listed
