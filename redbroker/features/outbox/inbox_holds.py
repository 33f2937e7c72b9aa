"""Keeps services that share an inbox table from deleting rows that only another one could renew.

Each service has a *hold*: how far it has renewed its rows. No service deletes a row that ends after another's hold.

    id                        expires_ms
    service:SERVICE:READER    the hold, plus `HOLD_MS`

So a hold that is not advanced expires like any row. A service is known by its readers: groups with their topic, and
queues. It replaces each hold that has one of its readers, because that is from another version of its code.
"""

import hashlib
import json
from collections.abc import Collection
from typing import TYPE_CHECKING

from redbroker.features.outbox.database import Statements

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations

HOLD_MS = 30 * 86_400_000
"""After so long, a stopped service counts as retired."""
PREFIX = "service:"
LOAD = "SELECT id, expires_ms FROM redbroker_inbox WHERE id > 's' AND id < 't'"
"""The ids of events are hexadecimal. Unlike `LIKE`, a range uses the index with any collation."""
STORE = """INSERT INTO redbroker_inbox (id, expires_ms) SELECT value, CAST(? AS bigint) FROM STRINGS ?
    WHERE true ORDER BY value ON CONFLICT (id) DO UPDATE SET expires_ms = excluded.expires_ms"""
DELETE = "DELETE FROM redbroker_inbox WHERE id IN ?"


async def advance_hold(statements: Statements, table: str, readers: Collection[str], cutoff_ms: int) -> int:
    """Store that these readers need no row that ends before `cutoff_ms`. Return that time for all services.

    `table` is the ending of the statements. Raises the errors of `Statements.run`.
    """
    own_service = _hash(sorted(readers))
    if readers:
        own_ids = [f"{PREFIX}{own_service}:{reader}" for reader in readers]
        await statements.run(STORE + table, cutoff_ms + HOLD_MS, own_ids)
    rows = await statements.run(LOAD + table)
    holds = [(row_id, *row_id.split(":")[1:3], end_ms) for row_id, end_ms in rows if row_id.startswith(PREFIX)]
    other_versions = {service for _, service, reader, _ in holds if reader in readers} - {own_service}
    if replaced_ids := [row_id for row_id, service, _, _ in holds if service in other_versions]:
        await statements.run(DELETE + table, replaced_ids)
    ends_ms = [end_ms for _, service, _, end_ms in holds if service not in other_versions and end_ms > cutoff_ms]
    return min([cutoff_ms, *(end_ms - HOLD_MS for end_ms in ends_ms)])


def list_readers(declared: Declarations) -> set[str]:
    """Return a hash for each group and queue whose rows this app renews, also under the former name of a group."""
    readers = set()
    for subscription in declared.subscriptions:
        readers |= {_hash([group, subscription.topic.name]) for group in subscription.group_names}
    for name, queue in declared.queues.items():
        if queue.workers:
            readers.add(_hash([name]))
    return readers


def _hash(names: list[str]) -> str:
    return hashlib.blake2b(json.dumps(names).encode(), digest_size=8).hexdigest()
