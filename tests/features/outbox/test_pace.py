"""Many events share the rounds of the relay. Few events, and a backlog, do not wait for that."""

import asyncio
import time

import pytest

from redbroker.features.outbox import pace, reader, sent_rows
from tests.features.outbox.virtual_table import VirtualTable

pytestmark = pytest.mark.virtual_time


@pytest.mark.slow
@pytest.mark.parametrize(
    ("poll", "rate", "cpu_share", "late_s"),
    [("auto", 400, 1, 0.12), ("auto", 400, 0.55, 0.03), ("auto", 80, 1, 0.03), ("20ms", 400, 1, 0.03)],
)
async def test_rows_gather_only_at_a_high_rate_in_a_busy_process(
    table: VirtualTable, monkeypatch: pytest.MonkeyPatch, poll: str, rate: int, cpu_share: float, late_s: float
) -> None:
    monkeypatch.setattr(time, "process_time", lambda: cpu_share * time.monotonic())
    service = table.build_service(poll=poll)
    async with service.app:
        await asyncio.sleep(0.5)
        for number in range(0, 2 * rate, 4):
            if number == rate:
                table.statements.clear()
            assert number - len(table.begun) <= rate * late_s
            service.commit(table.engine, *(f"{key}:1" for key in range(number, number + 4)))
            await asyncio.sleep(4 / rate)
        assert (table.statements.count(sent_rows.DELETE) <= 11) == (late_s > 0.1)


async def test_one_large_transaction_does_not_delay_the_next_event(
    table: VirtualTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pace, "BUSY_SHARE", -1)
    async with table.build_service(poll="auto").app:
        await asyncio.sleep(0.5)
        table.commit("ann:1")
        table.copy_last_row(400, has_new_keys=True)
        await asyncio.sleep(0.03)
        table.commit("bob:1")
        await asyncio.sleep(0.03)
        assert "bob:1" in table.begun


async def test_a_backlog_is_read_without_delays(table: VirtualTable, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pace, "MODEST_RATE", 0)
    monkeypatch.setattr(pace, "BUSY_SHARE", -1)
    monkeypatch.setattr(pace, "BUSY_INTERVAL_S", 3_600)
    table.commit("ann:1")
    table.copy_last_row(reader.ROWS_MAX, has_new_keys=True)
    async with table.build_service(poll="auto").app:
        await asyncio.sleep(1)
        assert not table.list_waiting()
