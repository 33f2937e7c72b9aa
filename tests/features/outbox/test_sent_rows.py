"""Sent rows are kept, and return to the start of the outbox in their order, with each driver."""

from typing import Any

import pytest
import sqlalchemy as sa

from redbroker.features.outbox import sent_rows
from redbroker.features.outbox.database import Statements
from redbroker.features.outbox.origins import VisibleRows
from redbroker.features.outbox.reader import NEW, NOTHING_SKIPPED, read_rows
from redbroker.features.outbox.receipts import Receipt, Run
from redbroker.features.outbox.sent_rows import SentRows, Span, StoredRow, Summary
from tests.support.relays import Service

RUN = Run("cluster", "0" * 32, partition=0, epoch=1, writer=0, is_witnessed=True)


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["pysqlite", "psycopg", "psycopg2", "asyncpg", "pg8000"])
async def test_lost_rows_return_ahead_of_newer_ones_also_of_a_failed_one(
    engine: sa.Engine, database: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sent_rows, "SEARCHED_ROWS", 2)
    writer = Service("redis://127.0.0.1:1", engine)
    service = Service("redis://127.0.0.1:1", database)
    sql = Statements(service.outbox._database)
    table = SentRows(sql, service.outbox._database, service.app._declared.sender)
    try:
        writer.commit(engine, "a:0", "a:1", "a:2", "a:3", "a:not kept")
        *rows, last = await read_rows(VisibleRows(sql, None), NEW, NOTHING_SKIPPED)
        stored_rows = [StoredRow(row, Receipt(RUN, offset)) for offset, row in enumerate(rows)]
        for _ in range(2):  # as after an error of the commit
            await table.keep([*stored_rows, StoredRow(last, receipt=None)], whole_ms=7)
        assert await table.summarize(since_ms=7) == [Span("orders", RUN, last=3, newest_ms=7)]
        summary = Summary(until_ms=7, spans=[Span("orders", RUN, last=3, newest_ms=7, last_expired=1)])
        await table.store_summary(summary, clock_ms=9)
        assert (await table.load_summary(), await table.load_clock_ms()) == (summary, 9)
        assert await table.count_for_move("other") == {("topic", "orders"): 4}
        writer.commit(engine, "a:4")
        await sql.run("UPDATE redbroker_outbox SET retry_ms = 1, error = 'timed out'")

        assert await table.put_back("orders", {RUN: 1}) == 3
        rows_after = await read_rows(VisibleRows(sql, None), NEW, NOTHING_SKIPPED)
        assert [bytes(row.event.value) for row in rows_after] == [b"a:1", b"a:2", b"a:3", b"a:4"]
        assert [row.event.event_id for row in rows_after[:3]] == [row.event.event_id for row in rows[1:]]

        await table.expire(before_ms=8, spared_runs=[RUN])
        assert await table.load_oldest_ms() == 7
        assert await table.expire(before_ms=8, spared_runs=[]) == {("orders", RUN): 0}
        assert await table.load_oldest_ms() is None
        await table.keep([StoredRow(rows_after[0], Receipt(RUN, 1))], whole_ms=0)  # as a relay on standby does
        assert await table.load_oldest_ms() == 9
    finally:
        await sql.close()
