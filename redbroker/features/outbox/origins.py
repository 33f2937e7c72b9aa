"""Each row has an origin: who has added it. A relay that does not own the table sends only rows of its own storage.

The origin is in the column `details`: `storage` is a storage id, the hash of an address, and `process` a random name.
A stored row can lack both.
"""

import functools
import hashlib
import json
import secrets
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from redbroker.features.outbox.clusters import Cluster, has_test_storage

if TYPE_CHECKING:
    from redbroker.features.outbox.connection import Rows
    from redbroker.features.outbox.database import Statements
    from redbroker.features.outbox.events import Event
    from redbroker.settings.config import Settings

PROCESS = secrets.token_hex(4)
TESTS = "tests"
"""The id of all storages of the fixture `redbroker_storage`. So a test sends what an earlier one has left."""
NO_STORAGE_ID = ""
"""Stands for the rows that have no origin."""


class VisibleRows:
    """Runs statements that see only those rows of the outbox for which `condition` is true. With None, they see all."""

    def __init__(self, sql: Statements, condition: str | None) -> None:
        self._sql = sql
        self._condition = condition

    async def run(self, sql: str, *arguments: Any, only_if: str | None = None) -> Rows:
        """Run a statement as `Statements.run` does. It must not be a DELETE."""
        if self._condition is not None:
            subquery = f"(SELECT * FROM redbroker_outbox WHERE {self._condition}) AS visible"
            sql = sql.replace("FROM redbroker_outbox", f"FROM {subquery}")
        return await self._sql.run(sql, *arguments, only_if=only_if)


def add_origin(event: Event, settings: Settings) -> Event:
    """Return the event with the origin of this process, which has these settings."""
    details = event.details.removesuffix("}")  # parsing it again would slow each `add` down
    return event._replace(details=f'{details}, "storage": "{make_storage_id(settings)}", "process": "{PROCESS}"}}')


def parse_storage_id(event: Event) -> str:
    """Return the id of the storage with which an event was added, or `NO_STORAGE_ID`."""
    _, is_found, rest = event.details.rpartition('"storage": "')  # as `match_storages` does, and faster than JSON
    return rest.partition('"')[0] if is_found else NO_STORAGE_ID


def make_storage_id(settings: Settings) -> str:
    """Return the storage id of the rows that are added with these settings."""
    if has_test_storage(settings):
        return TESTS
    return _hash_address(settings.storage_url, settings.key_prefix)


def match_storages(storage_ids: Iterable[str]) -> str:
    """Return the SQL condition for rows that have one of these storage ids."""
    conditions = []
    for storage_id in sorted(storage_ids):
        if storage_id == NO_STORAGE_ID:
            conditions.append("NOT " + _match_details('"storage": '))
        else:
            conditions.append(_match_details(f'"storage": "{storage_id}"'))
    return " OR ".join(conditions)


def match_this_process() -> str:
    """Return the SQL condition for rows that this process has added."""
    return _match_details(f'"process": "{PROCESS}"')


def _match_details(part: str) -> str:
    literal = part.replace("'", "''")
    return f"(replace(details, '{literal}', '') <> details)"  # LIKE needs %, which some drivers take for an argument


@functools.lru_cache(64)
def _hash_address(storage_url: str, prefix: str) -> str:
    cluster = Cluster.from_address("", storage_url, prefix)
    address = json.dumps(cluster.address)
    return hashlib.blake2b(address.encode(), digest_size=8).hexdigest()
