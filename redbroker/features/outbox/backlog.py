"""Counts the rows of the outbox, for `health`, and for the relay to know what a read of the table costs."""

from typing import NamedTuple

from redbroker.features.outbox.origins import VisibleRows
from redbroker.features.outbox.reader import HAS_ROWS

COUNT = "SELECT count(*), count(retry_ms), coalesce(NOW_MS - min(added_ms), 0), min(error) FROM redbroker_outbox"


class Backlog(NamedTuple):
    """The rows that are not sent. The fields are keys of `app.health()["outbox"]`.

    failed  how many of the `waiting` rows have failed at their last attempt
    error   the error of one of those
    """

    waiting: int = 0
    failed: int = 0
    oldest_s: float = 0.0
    error: str | None = None


async def count_backlog(sql: VisibleRows) -> Backlog:
    """Read the whole table, and return what waits in it."""
    rows = await sql.run(COUNT, only_if=HAS_ROWS)
    if not rows:
        return Backlog()
    [(waiting, failed, oldest_ms, error)] = rows
    return Backlog(waiting=waiting, failed=failed, oldest_s=max(0, oldest_ms) / 1000, error=error)
