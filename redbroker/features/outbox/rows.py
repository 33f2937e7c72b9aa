"""Shows, retries and discards the rows of an outbox, for `redbroker outbox`."""

from typing import TYPE_CHECKING, Any, TypedDict

from redbroker.base.logs import to_string_or_base64

if TYPE_CHECKING:
    from redbroker.features.outbox.database import Statements

SELECT = "SELECT id, event_id, topic, key, NOW_MS - added_ms, error FROM redbroker_outbox"
COUNT = "SELECT count(*), count(retry_ms) FROM redbroker_outbox"
READ_FAILED = f"{SELECT} WHERE retry_ms IS NOT NULL ORDER BY id LIMIT ?"
READ_OTHERS = f"{SELECT} WHERE retry_ms IS NULL ORDER BY id LIMIT ?"
# An event is named by its own id, because SQLite uses the id of a deleted row again.
READ_ONE = f"{SELECT} WHERE event_id = ?"
DISCARD = "DELETE FROM redbroker_outbox WHERE event_id = ? RETURNING value"
RETRY_ALL = "UPDATE redbroker_outbox SET retry_ms = NOW_MS WHERE retry_ms IS NOT NULL RETURNING id"
RETRY_ONE = "UPDATE redbroker_outbox SET retry_ms = NOW_MS WHERE retry_ms IS NOT NULL AND event_id = ? RETURNING id"


class Row(TypedDict):
    """An event that waits. `id` is what `add` has returned, and `row` its number in the table and in the log."""

    id: str
    row: int
    topic: str
    key: str | dict[str, str] | None
    age_s: float
    error: str | None


async def count_rows(sql: Statements) -> tuple[int, int]:
    """Return how many events wait, and how many of them have failed."""
    [(waiting_count, failed_count)] = await sql.run(COUNT)
    return waiting_count, failed_count


async def list_rows(sql: Statements, limit: int) -> list[Row]:
    """Return up to `limit` rows: first those that have failed, then the others, each in the order of adding."""
    rows = await sql.run(READ_FAILED, limit)
    rows += await sql.run(READ_OTHERS, limit - len(rows))
    return [_build_row(columns) for columns in rows]


async def find_row(sql: Statements, event_id: str) -> Row | None:
    """Return the row of an event, or None if it does not wait."""
    rows = await sql.run(READ_ONE, event_id)
    return _build_row(rows[0]) if rows else None


async def retry_rows(sql: Statements, event_id: str | None) -> int:
    """End the backoff of one failed event, or of all if `event_id` is None. Return how many there are."""
    if event_id is None:
        return len(await sql.run(RETRY_ALL))
    return len(await sql.run(RETRY_ONE, event_id))


async def discard_row(sql: Statements, event_id: str) -> list[bytes | None]:
    """Delete the row of an event. Return a list with its value, or an empty list if the row was gone."""
    return [value for (value,) in await sql.run(DISCARD, event_id)]


def _build_row(columns: Any) -> Row:
    row_id, event_id, topic, key, age_ms, error = columns
    age_s = max(0, age_ms) / 1000
    return Row(id=event_id, row=row_id, topic=topic, key=to_string_or_base64(key), age_s=age_s, error=error)
