"""The table redbroker_sent: the events that Redis has confirmed, in the order in which they were sent.

A row is the row of the outbox, with its receipt in `run` and `run_position`. `whole_ms` is the time of its send on a
clock that runs only while Redis is seen to be whole. The row 'whole' of redbroker_relay has that clock in `until_ms`,
and a `Summary` as JSON in `owner`.
"""

import functools
import itertools
import json
import random
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Collection, Mapping, Sequence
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
SEARCHED_ROWS = 100_000
"""One statement searches at most so many for lost ones, because the renewal of the lock waits for it."""

EVENT = ", ".join(Event._fields)
SELECTED_ROWS = "id IN ? AND event_id IN ?"  # SQLite uses an id again, and so can PostgreSQL after a failover
DELETE = f"DELETE FROM redbroker_outbox WHERE {SELECTED_ROWS}"
LATEST_CLOCK = """SELECT max(clock_ms) FROM (
    SELECT CAST(? AS bigint) AS clock_ms UNION ALL SELECT until_ms FROM redbroker_relay WHERE id = 'whole'
) AS clocks"""
"""The clock of a relay on standby is behind. Its rows must not seem so old that a `Summary` has them already."""
INSERT_SENT = f"""INSERT INTO redbroker_sent (id, {EVENT}, sent_ms, run, run_position, whole_ms)
    SELECT ((SELECT coalesce(max(id), 0) FROM redbroker_sent) / {ID_STEP} + number) * {ID_STEP} + ?,
        {EVENT}, NOW_MS, run, run_position, ({LATEST_CLOCK})"""
KEEP_ON_POSTGRESQL = f"""WITH stored AS ({DELETE} RETURNING *) {INSERT_SENT}
    FROM stored JOIN unnest(CAST(? AS bigint[]), CAST(? AS text[]), CAST(? AS bigint[]))
        WITH ORDINALITY AS receipt (row_id, run, run_position, number) ON row_id = id"""
COPY_ON_SQLITE = f"""{INSERT_SENT} FROM (
        SELECT key + 1 AS number, value ->> 0 AS row_id, value ->> 1 AS row_event_id, value ->> 2 AS run,
            value ->> 3 AS run_position FROM json_each(?)
    ) CROSS JOIN redbroker_outbox ON id = row_id AND event_id = row_event_id"""
"""SQLite cannot change two tables in one statement. After a crash before `DELETE`, the event is only sent twice."""

READ_ID_RANGE = "SELECT (SELECT min(id) FROM redbroker_sent), (SELECT max(id) FROM redbroker_sent)"
FIND_LOST = """SELECT id FROM redbroker_sent
    WHERE id > ? AND id <= ? AND run IN ? AND topic = ? AND run_position >= CASE run {firsts} END ORDER BY id DESC"""
DELETE_SENT = "DELETE FROM redbroker_sent WHERE id IN ?"
INSERT_LOST = f"""INSERT INTO redbroker_outbox (id, {EVENT}, added_ms)
    SELECT (SELECT coalesce(min(id), 0) FROM redbroker_outbox WHERE id < 0) - row_number() OVER (ORDER BY id DESC),
        {EVENT}, NOW_MS"""
"""The rows get ids below all others, so that every relay sends them first."""
PUT_BACK_ON_POSTGRESQL = f"WITH lost AS ({DELETE_SENT} RETURNING *) {INSERT_LOST} FROM lost"
COPY_BACK_ON_SQLITE = f"{INSERT_LOST} FROM redbroker_sent WHERE id IN ?"
FORGET_FAILURES = "UPDATE redbroker_outbox SET retry_ms = NULL, error = NULL WHERE retry_ms IS NOT NULL AND topic = ?"
"""A failed row is retried before all other rows of its key, also before older ones."""

SUMMARIZE = """SELECT topic, run, max(run_position), max(whole_ms)
    FROM redbroker_sent WHERE whole_ms >= ? GROUP BY topic, run"""
EXPIRE = f"""DELETE FROM redbroker_sent WHERE id IN (
    SELECT id FROM redbroker_sent WHERE whole_ms < ? AND NOT (run IN ?) ORDER BY whole_ms LIMIT {CHUNK_ROWS}
) RETURNING topic, run, run_position"""
READ_OLDEST = "SELECT min(whole_ms) FROM redbroker_sent"
READ_CLOCK = "SELECT until_ms FROM redbroker_relay WHERE id = 'whole'"
READ_SUMMARY = "SELECT owner FROM redbroker_relay WHERE id = 'whole'"
STORE_SUMMARY = """INSERT INTO redbroker_relay (id, owner, until_ms) VALUES ('whole', ?, ?)
    ON CONFLICT (id) DO UPDATE SET owner = excluded.owner, until_ms = excluded.until_ms
    WHERE redbroker_relay.until_ms <= excluded.until_ms"""
COUNT_BY_RUN = "SELECT topic, run, min(details), count(*) FROM redbroker_sent GROUP BY topic, run"


class StoredRow(NamedTuple):
    """A row of the outbox that Redis has confirmed. Without a receipt, it is not kept."""

    row: Row
    receipt: Receipt | None


class Span(NamedTuple):
    """The events of one run.

    last           the position of the last one
    newest_ms      the highest `whole_ms`
    last_expired   the position of the last one that was deleted for its age, or -1
    """

    topic: str
    run: Run
    last: int
    newest_ms: int
    last_expired: int = -1


class Summary(NamedTuple):
    """The spans of at least all events whose `whole_ms` is below `until_ms`."""

    until_ms: int
    spans: list[Span]

    @classmethod
    def from_json(cls, stored: str) -> Summary:
        """Parse the column `owner`. Fields that a later version has added are ignored."""
        until_ms, stored_spans, *_ = json.loads(stored)
        spans = []
        for topic, run, last, newest_ms, last_expired, *_ in stored_spans:
            spans.append(Span(topic, Run(*run[: len(Run._fields)]), last, newest_ms, last_expired))
        return cls(until_ms, spans)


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
        await self._sql.run(FORGET_FAILURES, topic)
        count = 0
        async for ids in self._find_lost_ids(topic, first_by_run):
            if self._is_sqlite:
                await self._run(COPY_BACK_ON_SQLITE, ids)
                await self._run(DELETE_SENT, ids)
            else:
                await self._run(PUT_BACK_ON_POSTGRESQL, ids)
            count += len(ids)
        return count

    async def summarize(self, since_ms: int) -> list[Span]:
        """Return the spans of the events whose `whole_ms` is at least `since_ms`."""
        rows = await self._run(SUMMARIZE, since_ms)
        return [Span(topic, parse_run(run), *numbers) for topic, run, *numbers in rows]

    async def expire(self, before_ms: int, spared_runs: Collection[Run]) -> dict[tuple[str, Run], int]:
        """Delete up to `CHUNK_ROWS` events from before `before_ms`. Return their last positions by topic and run."""
        last_positions = defaultdict[tuple[str, str], int](int)
        for topic, run, position in await self._run(EXPIRE, before_ms, list(map(format_run, spared_runs))):
            last_positions[topic, run] = max(last_positions[topic, run], position)
        return {(topic, parse_run(run)): position for (topic, run), position in last_positions.items()}

    async def load_oldest_ms(self) -> int | None:
        """Return the lowest `whole_ms`, or None if the table is empty."""
        rows = await self._run(READ_OLDEST)
        return rows[0][0] if rows else None

    async def load_clock_ms(self) -> int:
        """Return the stored time of the clock of `whole_ms`."""
        rows = await self._sql.run(READ_CLOCK)
        return int(rows[0][0]) if rows else 0

    async def load_summary(self) -> Summary:
        """Return the stored summary, or an empty one."""
        rows = await self._sql.run(READ_SUMMARY)
        return Summary.from_json(rows[0][0]) if rows else Summary(until_ms=0, spans=[])

    async def store_summary(self, summary: Summary, clock_ms: int) -> None:
        """Store a summary, and the time of the clock of `whole_ms`."""
        await self._sql.run(STORE_SUMMARY, json.dumps(summary, separators=(",", ":")), clock_ms)

    async def count_for_move(self, cluster_id: str) -> Counter[tuple[str, str]]:
        """Count the events that were sent to other clusters than this one, by ("topic", name) or ("queue", name)."""
        counts = Counter[tuple[str, str]]()
        for topic, run, details, count in await self._run(COUNT_BY_RUN):
            if parse_run(run).cluster_id != cluster_id:
                job = None if parse_due_ms(details) else json.loads(details).get("job")
                counts[("topic", topic) if job is None else ("queue", job["queue"])] += count
        return counts

    async def _find_lost_ids(self, topic: str, first_by_run: Mapping[Run, int]) -> AsyncIterator[list[int]]:
        """Yield the ids of the events of these runs from these positions on, in chunks, and the newest first."""
        rows = await self._run(READ_ID_RANGE)
        if not rows or None in rows[0]:
            return
        [(lowest_id, highest_id)] = rows
        runs = list(map(format_run, first_by_run))
        query = FIND_LOST.format(firsts=" ".join(f"WHEN ? THEN {first:d}" for first in first_by_run.values()))
        id_count = SEARCHED_ROWS * ID_STEP
        for last_id in range(highest_id, lowest_id - 1, -id_count):
            lost_rows = await self._run(query, last_id - id_count, last_id, runs, topic, *runs)
            for chunk in itertools.batched(lost_rows, CHUNK_ROWS, strict=False):
                yield [row_id for (row_id,) in chunk]

    async def _run(self, sql: str, *arguments: object) -> Rows:
        return await self._table.run(self._sql, sql, *arguments) or []


def select_rows(rows: Sequence[Row]) -> tuple[list[int], list[str]]:
    """Return the two arguments of `SELECTED_ROWS`: a list of the rows' ids, and one of their event ids."""
    return [row.id for row in rows], [row.event.event_id for row in rows]
