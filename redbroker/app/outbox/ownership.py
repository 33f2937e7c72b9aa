"""A table belongs to one cluster, so that a process with another storage cannot take its events.

The row 'cluster' of redbroker_relay has that cluster as JSON in `owner`. Its `until_ms` says when a relay of the
cluster was last alive. `clusters.decide` has the rules.
"""

from __future__ import annotations

import json
import logging
import math
import time
from collections import deque
from typing import TYPE_CHECKING, NamedTuple, cast

from redbroker.app.outbox.clusters import Cluster, TableState, decide, has_address, has_test_storage, hash_local_storage
from redbroker.engine import Engine
from redbroker.engine.keys import MetaKeys

if TYPE_CHECKING:
    from redbroker.app.outbox.database import Statements
    from redbroker.app.outbox.events import Event
    from redbroker.app.sending.sender import Sender
    from redbroker.engine.interface import ClientEngine
    from redbroker.remote.engine import RemoteEngine
    from redbroker.settings.config import Settings

log = logging.getLogger("redbroker.app.outbox.relay")

CONFIRM_S = 5.0
"""How long a relay relies on what it has read about the cluster of its table."""
LOG_S = 30.0
ADDED_HERE: deque[str] = deque(maxlen=10_000)
"""The ids of the last events that this process has added. `app.test()` may send them from any table."""

READ_OWNER = "SELECT owner FROM redbroker_relay WHERE id = 'cluster'"
READ_STATE = f"""SELECT ({READ_OWNER}),
    EXISTS (SELECT 1 FROM redbroker_relay WHERE id = 'relay' AND owner <> ? AND until_ms >= NOW_MS),
    EXISTS (SELECT 1 FROM redbroker_outbox),
    EXISTS (SELECT 1 FROM redbroker_outbox WHERE details NOT LIKE ?)"""
IS_SERVED = "SELECT id FROM redbroker_relay WHERE id IN ('relay', 'cluster')"
INSERT_OWNER = "INSERT INTO redbroker_relay (id, owner, until_ms)"
CLAIM = f"{INSERT_OWNER} VALUES ('cluster', ?, NOW_MS) ON CONFLICT (id) DO NOTHING RETURNING id"
MOVE = f"{INSERT_OWNER} VALUES ('cluster', ?, 0) ON CONFLICT (id) DO UPDATE SET owner = excluded.owner"
REPLACE = "UPDATE redbroker_relay SET owner = ?, until_ms = NOW_MS WHERE id = 'cluster' AND owner = ? RETURNING id"

MOVE_FIX = (
    "Fix: check REDBROKER_STORAGE_URL and the key prefix. If they are right, as after Redis has lost its data, run"
    " `redbroker outbox move MODULE:APP`."
)


class Owner(NamedTuple):
    """The cluster of a table. `is_provisional`: it has replaced another one without the command `move`."""

    cluster: Cluster
    is_provisional: bool = False

    def to_json(self) -> str:
        """Return the content of the column `owner`."""
        return json.dumps({**self.cluster._asdict(), "is_provisional": self.is_provisional})

    @classmethod
    def from_json(cls, stored: str) -> Owner:
        """Parse the column `owner`. Fields that a later version has added are ignored."""
        fields = json.loads(stored)
        cluster = Cluster(*(fields[name] for name in Cluster._fields))
        return cls(cluster, fields["is_provisional"])


class Ownership:
    """Finds out for one relay whether it may send the rows of its table. `refusal` says why not, or is None."""

    def __init__(self, sender: Sender, sql: Statements) -> None:
        self.refusal: str | None = None
        self._sender = sender
        self._sql = sql
        self._is_starting = True
        self._sends_foreign_rows = False
        self._stored_owner: str | None = None  # as last read, if it names the cluster of this process
        self._confirmed_s = -math.inf
        self._logged_s = -math.inf

    async def check_table(self, cluster: Cluster, lock_owner: str) -> bool:
        """Return whether this relay may take the lock. It claims a table without a cluster, and logs a refusal.

        `lock_owner` is the name under which it holds the lock. Raises the errors of the database.
        """
        if await self._is_still_owner(cluster):
            return True
        self._stored_owner = None
        settings = self._sender.engine.settings
        own_rows_pattern = f'%"storage": "{_hash_storage(settings)}"%'
        [(stored, *facts)] = await self._sql.run(READ_STATE, lock_owner, own_rows_pattern)
        owner = None if stored is None else Owner.from_json(stored)
        table = TableState(owner.cluster if owner else None, *map(bool, facts))
        verdict = decide(
            table,
            cluster,
            has_address=has_address(settings),
            is_starting=self._is_starting,
            is_test=has_test_storage(settings),
        )
        if verdict == "refuse":
            self._refuse(table.cluster, cluster)
        else:
            self.refusal = None
        if verdict == "claim":
            await self._become_owner(CLAIM, Owner(cluster))
        elif verdict == "replace":
            await self._become_owner(REPLACE, Owner(cluster, is_provisional=True), stored)
            if self._stored_owner is not None:
                log.warning("The outbox was empty and unused, so it moves from %s to %s.", table.cluster, cluster)
        elif verdict == "send":
            self._stored_owner = stored
        self._is_starting = False
        self._sends_foreign_rows = verdict == "claim" or (verdict == "send" and not (owner and owner.is_provisional))
        return verdict == "borrow" or self._stored_owner is not None

    async def check_event(self, event: Event) -> None:
        """Raise RuntimeError if an event may be meant for another cluster, although this relay may use the table."""
        if self._sends_foreign_rows:
            return
        instance = self._sender.instance
        if instance is not None and instance.under_test:
            await self._check_event_in_test(event)
        elif json.loads(event.details).get("storage") != _hash_storage(self._sender.engine.settings):
            raise RuntimeError(f"The event was not added with the storage of the relay. {MOVE_FIX}")

    async def _check_event_in_test(self, event: Event) -> None:
        """Raise RuntimeError if another process has added the event to a table that has a relay of its own."""
        if event.event_id in ADDED_HERE or not await self._sql.run(IS_SERVED):
            return
        raise RuntimeError(
            f"The outbox has the event {event.event_id} of another process, and a relay outside of tests uses it."
            " app.test() would delete that event. Fix: give the tests a database of their own."
        )

    async def _is_still_owner(self, cluster: Cluster) -> bool:
        """Return whether the table belongs to this cluster as before. Every `CONFIRM_S`, record a living relay."""
        if self._stored_owner is None or Owner.from_json(self._stored_owner).cluster.id != cluster.id:
            return False
        if time.monotonic() - self._confirmed_s < CONFIRM_S:
            return True
        is_confirmed = bool(await self._sql.run(REPLACE, self._stored_owner, self._stored_owner))
        if is_confirmed:
            self._confirmed_s = time.monotonic()
        return is_confirmed

    async def _become_owner(self, statement: str, owner: Owner, *arguments: str) -> None:
        """Store the owner with `CLAIM` or `REPLACE`. Nothing happens if another relay was faster."""
        if await self._sql.run(statement, owner.to_json(), *arguments):
            self._stored_owner = owner.to_json()

    def _refuse(self, table_cluster: Cluster | None, cluster: Cluster) -> None:
        """Set `refusal`, and log it every `LOG_S`."""
        fix = MOVE_FIX
        if has_test_storage(self._sender.engine.settings):
            reason = "this is a test, and the table has the cluster or the rows of another storage"
            fix = "Fix: give the tests a database of their own, or set REDBROKER_CLUSTER_ID=tests."
        elif table_cluster is None:
            reason = "this process has no storage address, and rows wait that may be meant for another storage"
        else:
            reason = f"its table belongs to {table_cluster}, but this process uses {cluster}"
        self.refusal = f"The outbox sends nothing: {reason}. {fix}"
        if time.monotonic() - self._logged_s > LOG_S:
            self._logged_s = time.monotonic()
            log.error("%s", self.refusal)


def mark_origin(event: Event, settings: Settings) -> Event:
    """Remember that this process adds an event. If its storage is on this machine, return the event with a hash of it.

    A relay that is not sure to have the right cluster sends only the events that have the hash of its own storage.
    """
    ADDED_HERE.append(event.event_id)
    storage_hash = _hash_storage(settings)
    if not storage_hash:
        return event
    details = {**json.loads(event.details), "storage": storage_hash}
    return event._replace(details=json.dumps(details))


async def load_owner(sql: Statements) -> Owner | None:
    """Return the cluster to which the table belongs, or None if it has none."""
    rows = await sql.run(READ_OWNER)
    return Owner.from_json(rows[0][0]) if rows else None


async def load_cluster(engine: ClientEngine) -> Cluster:
    """Return the cluster that an engine reaches now. Raises `KafkaError` if Redis does not respond.

    `engine.cluster_id` is not enough, because it stays when Redis loses its data.
    """
    settings = engine.settings
    if not isinstance(engine, Engine):
        cluster_id = cast("RemoteEngine", engine).brokers.cluster_id
    elif settings.cluster_id:
        cluster_id = settings.cluster_id
    else:
        key = MetaKeys(settings.key_prefix).cluster
        stored_id = await engine.storage.call(key, "GET", key) or b""
        cluster_id = stored_id.decode()
    return Cluster.from_settings(cluster_id, settings)


def _hash_storage(settings: Settings) -> str:
    return hash_local_storage(settings.storage_url, settings.key_prefix)
