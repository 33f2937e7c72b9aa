"""Lets a relay on standby send the rows that the sending relay cannot, because that one lacks a declaration.

During a deployment, only the new version declares a new schema or queue, while an old process may hold the lock. That
process marks the row with an error, and skips its key. The order of a key needs no lock: see `dispatcher.py`.
"""

from typing import TYPE_CHECKING

from redbroker.features.outbox.dispatcher import RETRY_MS, Dispatcher
from redbroker.features.outbox.events import NOT_DECLARED
from redbroker.features.outbox.origins import VisibleRows
from redbroker.features.outbox.reader import NOTHING_SKIPPED, READ, ROWS_MAX, Row, read_rows

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.features.outbox.repairs import Repairs

TAKEN = "The process that sends lacks a declaration for this row, so another one tries it"
# The condition is repeated, so that of two processes that run this at once, only one gets a row.
TAKE = f"""UPDATE redbroker_outbox SET error = ?, retry_ms = NOW_MS + ? WHERE error LIKE ? AND id IN (
    SELECT id FROM redbroker_outbox WHERE retry_ms > 0 AND error LIKE ? AND topic IN ? ORDER BY id LIMIT {ROWS_MAX}
) RETURNING key_hash, topic"""
ROWS_OF_KEYS = READ.format(which="key_hash IN ?", order="id")


async def send_undeclared_rows(
    declared: Declarations, sql: VisibleRows, dispatcher: Dispatcher, repairs: Repairs
) -> bool:
    """Send such rows of the topics that this process declares, with later ones of their keys. Return whether any were.

    If this process dies meanwhile, the sending relay tries the rows again after `RETRY_MS`, and marks them again.
    """
    await dispatcher.release_done_keys()  # of an earlier call in which the database has failed
    error_pattern = f"LookupError: {NOT_DECLARED}%"
    taken = await sql.run(TAKE, TAKEN, RETRY_MS, error_pattern, error_pattern, list(declared.topics))
    if not taken:
        return False
    sent_before_count = dispatcher.sent_count
    key_hashes = [key_hash for key_hash, _ in taken]
    await repairs.check_on_standby(topic for _, topic in taken)
    rows = await repairs.read_open(read_rows(sql, ROWS_OF_KEYS, NOTHING_SKIPPED, key_hashes))
    await dispatcher.send(_keep_taken_keys(rows, set(key_hashes)), wait_s=None)
    await dispatcher.release_done_keys()
    return dispatcher.sent_count > sent_before_count


def _keep_taken_keys(rows: list[Row], taken_hashes: set[int]) -> list[Row]:
    """Leave out the keys whose delayed rows wait for ordinary ones that the sending relay is about to send."""
    busy_keys = {row.event.ordinary_hash for row in rows if row.event.key_hash not in taken_hashes}
    return [row for row in rows if row.event.ordinary_hash not in busy_keys]
