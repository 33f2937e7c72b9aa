"""Reads the rows that the relay can send next.

A read has no cursor. So it finds a row whose transaction commits late, and begins each key with its oldest row. The
price is that it passes all rows that must wait, because their keys have no index. If there are many, reads are rarer.
"""

import math
import time
from typing import NamedTuple

from redbroker.features.outbox.connection import Rows
from redbroker.features.outbox.delayed_rows import DUE_MS, add_inverted_hashes
from redbroker.features.outbox.events import Event
from redbroker.features.outbox.origins import VisibleRows

ROWS_MAX = 1_000
BYTES_MAX = 8 << 20
PASSED_PER_S = 1_000_000
"""How many waiting rows the reads may pass in a second."""

COLUMNS = f"id, added_ms, {', '.join(Event._fields)}"
SIZE = "coalesce(length(key), 0) + coalesce(length(value), 0) + length(details)"
READ = f"""SELECT {COLUMNS} FROM (
    SELECT *, sum({SIZE}) OVER (ORDER BY {{order}}) - ({SIZE}) AS earlier_bytes
    FROM (
        SELECT * FROM redbroker_outbox WHERE NOT (topic IN ?) AND NOT (key_hash IN ?) AND {{which}}
        ORDER BY {{order}} LIMIT (SELECT {ROWS_MAX})
    ) AS oldest
) AS sized WHERE earlier_bytes < {BYTES_MAX} ORDER BY id"""
"""The subquery hides the limit. Or PostgreSQL would sort all of a backlog that its statistics lack, in each read."""
FAILED_KEYS = "SELECT key_hash FROM redbroker_outbox WHERE retry_ms > 0"
MAY_PASS = f"key_hash NOT IN (SELECT ~key_hash FROM redbroker_outbox WHERE retry_ms > 0 AND {DUE_MS} = 0)"
"""False for a delayed row if an ordinary row of its key has failed."""
HAS_NOT_FAILED = "(retry_ms > 0) IS NOT TRUE"
"""Without statistics, PostgreSQL takes `retry_ms IS NULL` for rare. It would read all rows by that index, and sort."""
NEW = READ.format(which=f"{HAS_NOT_FAILED} AND key_hash NOT IN ({FAILED_KEYS}) AND {MAY_PASS}", order="id")
DUE = READ.format(which=f"retry_ms <= NOW_MS AND {MAY_PASS}", order="retry_ms, id")
DELAYED_LAST = READ.format(which="key_hash IN ?", order=f"{DUE_MS}, id")
NEWEST = "SELECT event_id FROM redbroker_outbox ORDER BY id DESC LIMIT 1"
HAS_ROWS = "(SELECT max(id) FROM redbroker_outbox) IS NOT NULL"  # EXISTS would pass all pages of deleted rows


class Row(NamedTuple):
    """A row of the outbox. `size` is in bytes, as `SIZE` computes it."""

    id: int
    event: Event
    size: int
    added_ms: int

    @property
    def is_resent(self) -> bool:
        """Whether the row was put back, because Redis has lost it: see `sent_rows.py`."""
        return self.id < 0


class Skipped(NamedTuple):
    """The topics and the keys whose rows a read leaves out."""

    topics: list[str]
    key_hashes: list[int]


NOTHING_SKIPPED = Skipped(topics=[], key_hashes=[])


class RowReader:
    """Decides when a read for new rows is worth its cost. `waiting_count` is about how many rows the table has."""

    def __init__(self, sql: VisibleRows) -> None:
        self._sql = sql
        self._reached_end_s = -math.inf  # when a read has last passed the whole table
        self._newest: Rows | None = None  # the newest row before that read; None if more rows are expected
        self._expects_old_rows = False
        self.is_at_end = False
        """Whether the last read has returned all rows that it could send."""

    def expect_rows(self) -> None:
        """Note that there may be rows to send, even if the newest row is the same: commits can be late."""
        self._newest = None

    def expect_old_rows(self) -> None:
        """Note that rows no longer wait for their key. They are at the start of the table, so reading them is cheap."""
        self._newest = None
        self._expects_old_rows = True

    def is_too_soon(self, waiting_count: int) -> bool:
        """Return whether the next read should wait, because one has just passed many rows."""
        if waiting_count < ROWS_MAX or self._expects_old_rows:
            return False
        return time.monotonic() < self._reached_end_s + waiting_count / PASSED_PER_S

    async def read_new(self, skipped: Skipped, waiting_count: int, *, is_idle: bool = False) -> list[Row]:
        """Return the oldest rows that have not failed, and do not wait behind a failed one.

        A large table is not passed again while its newest row is the same, unless rows are expected. With `is_idle`,
        the table is probably empty, which is cheaper to check first.
        """
        newest = None
        if waiting_count >= ROWS_MAX:
            newest = await self._sql.run(NEWEST)
            if newest == self._newest:
                return []
        self._newest = newest
        self._expects_old_rows = False
        try:
            rows = await read_rows(self._sql, NEW, skipped, only_if=HAS_ROWS if is_idle else None)
        except Exception:
            self.expect_rows()
            raise
        self.is_at_end = len(rows) < ROWS_MAX and sum(row.size for row in rows) < BYTES_MAX
        if self.is_at_end:
            self._reached_end_s = time.monotonic()
        else:
            self.expect_rows()
        return rows


async def read_rows(
    sql: VisibleRows, query: str, skipped: Skipped, *arguments: object, only_if: str | None = None
) -> list[Row]:
    """Run a form of `READ`, and return the rows in the order in which to send them.

    A key with a delayed row is read again from its start: first its ordinary rows, then the delayed ones by their time.
    So if there are too many for one read, it is the delayed rows that wait.
    """
    rows = await _run_read(sql, query, skipped, *arguments, only_if=only_if)
    keys_with_delay = {row.event.ordinary_hash for row in rows if row.event.due_ms}
    if not keys_with_delay:
        return rows
    other_rows = [row for row in rows if row.event.ordinary_hash not in keys_with_delay]
    rows_of_keys = await _run_read(sql, DELAYED_LAST, NOTHING_SKIPPED, add_inverted_hashes(list(keys_with_delay)))
    return other_rows + sorted(rows_of_keys, key=lambda row: row.event.due_ms)


async def _run_read(
    sql: VisibleRows, query: str, skipped: Skipped, *arguments: object, only_if: str | None = None
) -> list[Row]:
    """Return at most `ROWS_MAX` rows in the order of their ids. No further row begins after `BYTES_MAX`."""
    skipped_hashes = add_inverted_hashes(skipped.key_hashes)
    rows = []
    for row_id, added_ms, *columns in await sql.run(query, skipped.topics, skipped_hashes, *arguments, only_if=only_if):
        event = Event(*columns)
        size = len(event.key or b"") + len(event.value or b"") + len(event.details)
        rows.append(Row(row_id, event, size, added_ms))
    return rows
