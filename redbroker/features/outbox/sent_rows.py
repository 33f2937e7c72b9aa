"""The table redbroker_sent: the events that Redis has confirmed, in the order in which they were sent.

A row is the row of the outbox, with its receipt in `run` and `run_position`. `whole_ms` is the time of its send on a
clock that runs only while Redis is seen to be whole. The row 'whole' of redbroker_relay has that clock in `until_ms`.
"""

import functools
import json
import random
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.features.outbox.added_tables import AddedTable
from redbroker.features.outbox.connection import Rows
from redbroker.features.outbox.database import Database, Statements
from redbroker.features.outbox.delayed_rows import parse_due_ms
from redbroker.features.outbox.events import Event
from redbroker.features.outbox.reader import Row
from redbroker.features.outbox.receipts import Receipt, Run, format_run, parse_run

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender

CHUNK_ROWS = 5_000
"""So many rows are put back or deleted in one statement."""
ID_STEP = 1_024
"""The ids of a statement are this far apart, and have a random remainder. So two relays rarely choose the same ones."""

EVENT = ", ".join(Event._fields)
SELECTED_ROWS = "id IN ? AND event_id IN ?"  # SQLite uses an id again, and so can PostgreSQL after a failover
DELETE = f"DELETE FROM redbroker_outbox WHERE {SELECTED_ROWS}"
INSERT_SENT = f"""INSERT INTO redbroker_sent (id, {EVENT}, sent_ms, run, run_position, whole_ms)
    SELECT ((SELECT coalesce(max(id), 0) FROM redbroker_sent) / {ID_STEP} + number) * {ID_STEP} + ?,
        {EVENT}, NOW_MS, run, run_position, ?"""
KEEP_ON_POSTGRESQL = f"""WITH stored AS ({DELETE} RETURNING *) {INSERT_SENT}
    FROM stored JOIN unnest(CAST(? AS bigint[]), CAST(? AS text[]), CAST(? AS bigint[]))
        WITH ORDINALITY AS receipt (row_id, run, run_position, number) ON row_id = id"""
COPY_ON_SQLITE = f"""{INSERT_SENT} FROM (
        SELECT key + 1 AS number, value ->> 0 AS row_id, value ->> 1 AS row_event_id, value ->> 2 AS run,
            value ->> 3 AS run_position FROM json_each(?)
    ) CROSS JOIN redbroker_outbox ON id = row_id AND event_id = row_event_id"""
"""SQLite cannot change two tables in one statement. After a crash before `DELETE`, the event is only sent twice."""

FIND_LOST = f"""SELECT id FROM redbroker_sent
    WHERE id < ? AND run IN ? AND topic = ? AND run_position >= CASE run {{firsts}} END
    ORDER BY id DESC LIMIT {CHUNK_ROWS}"""
DELETE_SENT = "DELETE FROM redbroker_sent WHERE id IN ?"
INSERT_LOST = f"""INSERT INTO redbroker_outbox (id, {EVENT}, added_ms)
    SELECT (SELECT coalesce(min(id), 0) FROM redbroker_outbox WHERE id < 0) - row_number() OVER (ORDER BY id DESC),
        {EVENT}, NOW_MS"""
"""The rows get ids below all others, so that every relay sends them first."""
PUT_BACK_ON_POSTGRESQL = f"WITH lost AS ({DELETE_SENT} RETURNING *) {INSERT_LOST} FROM lost"
COPY_BACK_ON_SQLITE = f"{INSERT_LOST} FROM redbroker_sent WHERE id IN ?"
FORGET_FAILURES = "UPDATE redbroker_outbox SET retry_ms = NULL, error = NULL WHERE retry_ms IS NOT NULL AND topic = ?"
"""A failed row is retried before all other rows of its key, also before older ones."""
ID_MAX = 2**63 - 1

SUMMARIZE = """SELECT topic, run, min(run_position), max(run_position), min(whole_ms), max(whole_ms)
    FROM redbroker_sent WHERE whole_ms >= ? GROUP BY topic, run"""
EXPIRE = f"""DELETE FROM redbroker_sent WHERE id IN (
    SELECT id FROM redbroker_sent WHERE whole_ms < ? AND NOT (run IN ?) ORDER BY whole_ms LIMIT {CHUNK_ROWS}
) RETURNING 1"""
READ_OLDEST = "SELECT min(whole_ms) FROM redbroker_sent"
READ_CLOCK = "SELECT until_ms FROM redbroker_relay WHERE id = 'whole'"
STORE_CLOCK = """INSERT INTO redbroker_relay (id, owner, until_ms) VALUES ('whole', '', ?)
    ON CONFLICT (id) DO UPDATE SET until_ms = excluded.until_ms"""
COUNT_BY_RUN = "SELECT topic, run, min(details), count(*) FROM redbroker_sent GROUP BY topic, run"


class StoredRow(NamedTuple):
    """A row of the outbox that Redis has confirmed. Without a receipt, it is not kept."""

    row: Row
    receipt: Receipt | None


class Span(NamedTuple):
    """The kept events of one run: their first and last position, and their oldest and newest `whole_ms`."""

    topic: str
    run: Run
    first: int
    last: int
    oldest_ms: int
    newest_ms: int


class SentRows:
    """Runs the statements on redbroker_sent. If the database lacks it, it counts as empty, and nothing is kept."""

    def __init__(self, sql: Statements, database: Database, sender: Sender) -> None:
        self._sql = sql
        self._database = database
        self._sender = sender
        self._copied_ids: set[tuple[int, str]] = set()  # of the rows that are in both tables

    @functools.cached_property
    def _table(self) -> AddedTable:
        """It is created late, because an app can start without Redis, and has its list of troubles only then."""
        return AddedTable("redbroker_sent", self._database, self._sender.troubles)

    @property
    def _is_sqlite(self) -> bool:
        return self._database.dialect == "sqlite"

    async def is_usable(self) -> bool:
        """Return whether the database has the table."""
        return await self._table.check(self._sql)

    async def keep(self, stored_rows: Sequence[StoredRow], whole_ms: int) -> None:
        """Delete rows from the outbox, and keep those that have a receipt. After an error, call it again."""
        selection = select_rows([row for row, _ in stored_rows])
        receipts = [
            (row.id, row.event.event_id, format_run(receipt.run), receipt.position)
            for row, receipt in stored_rows
            if receipt is not None and (row.id, row.event.event_id) not in self._copied_ids
        ]
        remainder = random.randrange(ID_STEP)
        if receipts and self._is_sqlite:
            await self._run(COPY_ON_SQLITE, remainder, whole_ms, receipts)
            self._copied_ids.update((row_id, event_id) for row_id, event_id, _, _ in receipts)
        elif receipts:
            row_ids, _, runs, positions = map(list, zip(*receipts, strict=True))
            arguments = (*selection, remainder, whole_ms, row_ids, runs, positions)
            if await self._table.run(self._sql, KEEP_ON_POSTGRESQL, *arguments) is not None:
                return
        await self._sql.run(DELETE, *selection)
        self._copied_ids.difference_update(zip(*selection, strict=True))

    async def put_back(self, topic: str, first_by_run: Mapping[Run, int]) -> int:
        """Move the events of these runs, from these positions on, to the start of the outbox. Return their number.

        The newest go first, so the order is right also if another relay has to finish this.
        """
        runs = list(map(format_run, first_by_run))
        query = FIND_LOST.format(firsts=" ".join(f"WHEN ? THEN {first:d}" for first in first_by_run.values()))
        await self._sql.run(FORGET_FAILURES, topic)
        count = 0
        before_id = ID_MAX
        while ids := [row_id for (row_id,) in await self._run(query, before_id, runs, topic, *runs)]:
            if self._is_sqlite:
                await self._run(COPY_BACK_ON_SQLITE, ids)
                await self._run(DELETE_SENT, ids)
            else:
                await self._run(PUT_BACK_ON_POSTGRESQL, ids)
            count += len(ids)
            before_id = ids[-1]
        return count

    async def summarize(self, since_ms: int) -> list[Span]:
        """Return the spans of the events whose `whole_ms` is at least `since_ms`."""
        rows = await self._run(SUMMARIZE, since_ms)
        return [Span(topic, parse_run(run), *numbers) for topic, run, *numbers in rows]

    async def expire(self, before_ms: int, spared_runs: Collection[Run]) -> bool:
        """Delete up to `CHUNK_ROWS` events that are older than `before_ms`. Return whether there may be more."""
        return len(await self._run(EXPIRE, before_ms, list(map(format_run, spared_runs)))) == CHUNK_ROWS

    async def load_oldest_ms(self) -> int | None:
        """Return the lowest `whole_ms`, or None if the table is empty."""
        rows = await self._run(READ_OLDEST)
        return rows[0][0] if rows else None

    async def load_clock_ms(self) -> int:
        """Return the stored time of the clock of `whole_ms`."""
        rows = await self._sql.run(READ_CLOCK)
        return int(rows[0][0]) if rows else 0

    async def store_clock_ms(self, clock_ms: int) -> None:
        """Store the time of the clock of `whole_ms`."""
        await self._sql.run(STORE_CLOCK, clock_ms)

    async def count_for_move(self, cluster_id: str) -> Counter[tuple[str, str]]:
        """Count the events that were sent to other clusters than this one, by ("topic", name) or ("queue", name)."""
        counts = Counter[tuple[str, str]]()
        for topic, run, details, count in await self._run(COUNT_BY_RUN):
            if parse_run(run).cluster_id != cluster_id:
                job = None if parse_due_ms(details) else json.loads(details).get("job")
                counts[("topic", topic) if job is None else ("queue", job["queue"])] += count
        return counts

    async def _run(self, sql: str, *arguments: object) -> Rows:
        return await self._table.run(self._sql, sql, *arguments) or []


def select_rows(rows: Sequence[Row]) -> tuple[list[int], list[str]]:
    """Return the two arguments of `SELECTED_ROWS`: a list of the rows' ids, and one of their event ids."""
    return [row.id for row in rows], [row.event.event_id for row in rows]
