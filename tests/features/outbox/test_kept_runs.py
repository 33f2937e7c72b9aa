"""Sent rows stay for an hour in which Redis was seen to be whole."""

import asyncio

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.log import Log
from redbroker.features.outbox import kept_runs
from redbroker.features.outbox.sent_rows import SentRows, Span
from tests.features.outbox.virtual_table import VirtualTable


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_only_the_time_counts_in_which_a_relay_sees_redis(
    table: VirtualTable, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(_: Log, queries: list[object], fail_fast: bool) -> list[KafkaError]:
        return [KafkaError(ErrorCode.REQUEST_TIMED_OUT)] * len(queries)

    monkeypatch.setattr(kept_runs, "KEEP_MS", 40_000)
    table.commit("ann:1")
    async with table.build_service(poll="2s").app:
        await asyncio.sleep(30)
    await asyncio.sleep(600)
    async with table.build_service(poll="2s").app:
        await asyncio.sleep(1)
        with monkeypatch.context() as patch:
            patch.setattr(Log, "epoch_end", fail)
            table.statements.clear()
            await asyncio.sleep(60)
        assert table.run("SELECT count(*) FROM redbroker_sent") == [(1,)]
        assert not [sql for sql in table.statements if "redbroker_sent" in sql]  # it is idle
        await asyncio.sleep(35)
        assert table.run("SELECT count(*) FROM redbroker_sent") == [(0,)]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_the_short_runs_of_a_script_add_up(table: VirtualTable, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(kept_runs, "KEEP_MS", 5_000)
    kept_values = []
    for number in range(7):
        table.commit(f"ann:{number}")
        async with table.build_service(poll="2s").app:
            await asyncio.sleep(2)
        kept_values = table.run("SELECT CAST(value AS text) FROM redbroker_sent ORDER BY id")
    assert kept_values == [("ann:4",), ("ann:5",), ("ann:6",)]


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_the_next_relay_reads_only_the_newest_rows(table: VirtualTable, monkeypatch: pytest.MonkeyPatch) -> None:
    """Millions of rows would hold up each deployment, and the renewal of the lock."""
    read_counts = []
    summarize = SentRows.summarize

    async def count_and_summarize(rows: SentRows, since_ms: int) -> list[Span]:
        read_counts.extend(table.run("SELECT count(*) FROM redbroker_sent WHERE whole_ms >= ?", since_ms)[0])
        return await summarize(rows, since_ms)

    async with table.build_service(poll="2s").app:
        for number in range(8):
            table.commit(f"ann:{number}")
            await asyncio.sleep(5)
    monkeypatch.setattr(SentRows, "summarize", count_and_summarize)
    async with table.build_service(poll="2s").app:
        await asyncio.sleep(1)
    assert max(read_counts) <= 3
