"""A table belongs to one cluster, so that a process with another storage cannot take its events.

The row 'cluster' of redbroker_relay has that cluster as JSON in `owner`. Its `until_ms` says when a relay of the
cluster was last alive. `clusters.decide` has the rules. A test needs none: it sends its own rows of any table.
"""

import json
import logging
import math
import time
from typing import TYPE_CHECKING, NamedTuple, cast

from redbroker.base.late_module import LateModule
from redbroker.base.troubles import LASTING_S, NEW_CLUSTER, Line, TroubleKey
from redbroker.base.troubles import Owner as TroubleOwner
from redbroker.client.config import warn_once
from redbroker.engine import Engine
from redbroker.engine.interface import require_redis
from redbroker.features.outbox.clusters import Cluster, TableState, decide, has_address, has_test_storage
from redbroker.features.outbox.embedded_origins import load_embedded_storage_ids
from redbroker.features.outbox.origins import (
    TESTS,
    VisibleRows,
    make_storage_id,
    match_storages,
    match_this_process,
    parse_storage_id,
)

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.client.remote import witnesses as remote_witnesses
    from redbroker.client.remote.engine import RemoteEngine
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.log import witnesses as redis_witnesses
    from redbroker.engine.log.witnesses import Witnesses
    from redbroker.features.outbox.database import Statements
    from redbroker.features.outbox.events import Event
else:
    redis_witnesses = LateModule("redbroker.engine.log.witnesses")
    remote_witnesses = LateModule("redbroker.client.remote.witnesses")

log = logging.getLogger(__name__)

CONFIRM_S = 5.0
"""How long a relay relies on what it has read about the cluster of its table."""
LOG_S = 30.0
REFUSAL = TroubleKey(TroubleOwner(is_outbox=True), "other storage")
NEW_CLUSTER_REFUSAL = TroubleKey(TroubleOwner(is_outbox=True), NEW_CLUSTER)

READ_OWNER = "SELECT owner FROM redbroker_relay WHERE id = 'cluster'"
HAS_FOREIGN_ROWS = "EXISTS (SELECT 1 FROM redbroker_outbox WHERE NOT ({own_rows}))"
READ_STATE = f"""SELECT ({READ_OWNER}),
    EXISTS (SELECT 1 FROM redbroker_relay WHERE id = 'relay' AND owner <> ? AND until_ms >= NOW_MS),
    {HAS_FOREIGN_ROWS}"""
IS_UNSERVED = "NOT EXISTS (SELECT 1 FROM redbroker_relay WHERE id IN ('relay', 'cluster'))"
HAS_LIVING_RELAY = "EXISTS (SELECT 1 FROM redbroker_relay WHERE id = 'relay' AND until_ms >= NOW_MS)"
INSERT_OWNER = "INSERT INTO redbroker_relay (id, owner, until_ms)"
CLAIM = f"{INSERT_OWNER} VALUES ('cluster', ?, NOW_MS) ON CONFLICT (id) DO NOTHING RETURNING id"
MOVE = f"{INSERT_OWNER} VALUES ('cluster', ?, 0) ON CONFLICT (id) DO UPDATE SET owner = excluded.owner"
REPLACE = "UPDATE redbroker_relay SET owner = ?, until_ms = NOW_MS WHERE id = 'cluster' AND owner = ? RETURNING id"

MOVE_FIX = (
    "Fix: check REDBROKER_STORAGE_URL and the key prefix. If they are right, as after Redis has lost its data, run"
    " `redbroker outbox move MODULE:APP`."
)
NEW_CLUSTER_FIX = (
    "Fix: if Redis has lost all its data, restore its backup, and the outbox continues by itself. Without a backup, run"
    " `redbroker outbox move MODULE:APP`, which shows what it would send again."
)
FOREIGN_ROWS_IN_TEST = (
    "The outbox has events that were not added by this test. They stay in the table, and only the test's events are"
    " sent. Fix: give the tests a database of their own, or discard the events: see `redbroker outbox list MODULE:APP`."
)
SERVICE_BESIDE_TEST = (
    "The relay of a running service uses the database of this test. It can take the events of the test, and send them"
    " to its real cluster. Fix: stop the service, or give the tests a database of their own."
)
SENDS_ROWS_OF_TEST = (
    "The outbox has events that a test has added, and this process sends them to its cluster. Fix: give the tests a"
    " database of their own."
)


class Owner(NamedTuple):
    """The cluster of a table. With `resends`, it also gets the kept events that were sent to other clusters."""

    cluster: Cluster
    resends: bool = False

    def to_json(self) -> str:
        """Return the content of the column `owner`."""
        return json.dumps(self.cluster._asdict() | ({"resends": True} if self.resends else {}))

    @classmethod
    def from_json(cls, stored: str) -> Owner:
        """Parse the column `owner`. Fields that a later version has added are ignored."""
        fields = json.loads(stored)
        cluster = Cluster(*(fields[name] for name in Cluster._fields))
        return cls(cluster, resends=fields.get("resends", False))


class Ownership:
    """Finds out for one relay which rows of its table it may send.

    rows         reads the table. In a test, it hides the rows of others, so they are neither sent nor counted
    refusal      why the relay may send nothing, or None
    cluster_id   that of its Redis if it may send all rows, and otherwise None
    resends      that of the table's `Owner`
    """

    def __init__(self, sender: Sender, sql: Statements) -> None:
        self.refusal: str | None = None
        self.cluster_id: str | None = None
        self.resends = False
        self._sender = sender
        self._sql = sql
        self._test_rows = _match_test_rows(sender)
        self.rows = VisibleRows(sql, self._test_rows)
        self._allowed_storage_ids: set[str] | None = None  # None: it may send all rows
        self._owned_id: str | None = None  # the table's cluster id, when this relay last sent all rows
        self._has_searched_foreign_rows = False
        self._embedded_storage_ids: set[str] | None = None
        self._stored_owner: str | None = None  # as last read, if this relay sends all rows
        self._confirmed_s = -math.inf

    async def check_table(self, cluster: Cluster, lock_owner: str) -> bool:
        """Return whether this relay may take the lock. It claims a table without a cluster, and logs a refusal.

        `lock_owner` is the name under which it holds the lock. Raises the errors of the database, or `KafkaError`.
        """
        if self._test_rows is not None:
            await self.warn_of_foreign_rows()
            return True
        if await self._is_still_owner(cluster):
            return True
        self._stored_owner = None
        own_storage_ids = await self._load_own_storage_ids()
        own_rows = match_storages(own_storage_ids)
        [(stored, *facts)] = await self._sql.run(READ_STATE.format(own_rows=own_rows), lock_owner)
        table_cluster = None if stored is None else Owner.from_json(stored).cluster
        table = TableState(table_cluster, *map(bool, facts))
        settings = self._sender.engine.settings
        access = decide(
            table,
            cluster,
            has_address=has_address(settings),
            owned_id=self._owned_id,
            is_disposable=settings.storage_disposable,
        )
        if access == "own":
            self._stored_owner = stored
        elif access == "claim":
            await self._become_owner(CLAIM, cluster)
        elif access == "replace":
            await self._become_owner(REPLACE, cluster, stored)
        elif access == "borrow" and table.cluster is not None:
            warn_once(
                f"The outbox belongs to {table.cluster}, but this process uses {cluster}. It sends only events that"
                f" were added with its own address, and only while no others wait. {MOVE_FIX}"
            )
        is_owner = self._stored_owner is not None
        if self._stored_owner is not None:
            owner = Owner.from_json(self._stored_owner)
            self._owned_id = owner.cluster.id
            self.resends = owner.resends and owner.cluster.id == cluster.id
        self.cluster_id = cluster.id if is_owner else None
        self._allowed_storage_ids = None if is_owner else own_storage_ids
        self.refusal = None
        if access == "refuse":
            self._refuse(table.cluster, cluster)
        else:
            self._sender.troubles.end(REFUSAL)
            self._sender.troubles.end(NEW_CLUSTER_REFUSAL)
        return is_owner or access == "borrow"

    def check_event(self, event: Event) -> None:
        """Raise RuntimeError if an event may be meant for another storage. It was added after the last `check_table`.

        Skipping it instead would let later events of its key overtake it. The event of a test only logs a warning.
        """
        storage_id = parse_storage_id(event)
        if self._allowed_storage_ids is not None and storage_id not in self._allowed_storage_ids:
            raise RuntimeError(f"The event was not added with the storage of the relay. {MOVE_FIX}")
        if storage_id == TESTS and self._test_rows is None:
            warn_once(SENDS_ROWS_OF_TEST)

    async def warn_of_foreign_rows(self) -> None:
        """In a test, warn of the rows of others, and of a service's relay. Only the first call reads the table."""
        if self._has_searched_foreign_rows:
            return
        query = f"SELECT {HAS_FOREIGN_ROWS.format(own_rows=self._test_rows)}, {HAS_LIVING_RELAY}, EXISTS ({READ_OWNER})"
        [(has_foreign_rows, has_relay, has_cluster)] = await self._sql.run(query)
        self._has_searched_foreign_rows = True
        if has_foreign_rows:
            warn_once(FOREIGN_ROWS_IN_TEST)
        # With the fixture, the relay may be another app of the same test. But only a service stores its cluster.
        if has_relay and (has_cluster or not has_test_storage(self._sender.engine.settings)):
            log.warning("%s", SERVICE_BESIDE_TEST)

    async def _load_own_storage_ids(self) -> set[str]:
        """Return the storage ids of the rows that this relay may send without owning the table.

        They include that of tests: the storage of such a row is gone, and it must not stop a developer's service.
        """
        engine = self._sender.engine
        if has_address(engine.settings):
            return {TESTS, make_storage_id(engine.settings)}
        if self._embedded_storage_ids is None:
            self._embedded_storage_ids = await load_embedded_storage_ids(require_redis(engine), self._sender.topics)
        return {TESTS, *self._embedded_storage_ids}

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

    async def _become_owner(self, statement: str, cluster: Cluster, *arguments: str) -> None:
        """Store the cluster with `CLAIM` or `REPLACE`. Nothing happens if another relay was faster."""
        owner_json = Owner(cluster).to_json()
        if await self._sql.run(statement, owner_json, *arguments):
            self._stored_owner = owner_json

    def _refuse(self, table_cluster: Cluster | None, cluster: Cluster) -> None:
        """Set `refusal`, and log it every `LOG_S`."""
        settings = self._sender.engine.settings
        is_emptied = False
        if table_cluster is not None and table_cluster.id != cluster.id:
            reason = f"its table belongs to {table_cluster}, but this process uses {cluster}"
            is_emptied = table_cluster.address == cluster.address and not settings.storage_disposable
        elif has_address(settings):
            reason = f"rows wait that may be meant for another storage than {cluster}"
        else:
            reason = "this process has no storage address, and rows wait that may be meant for another storage"
        remedy = NEW_CLUSTER_FIX if is_emptied else MOVE_FIX
        self.refusal = f"The outbox sends nothing: {reason}. {remedy}"
        self._sender.troubles.note(
            NEW_CLUSTER_REFUSAL if is_emptied else REFUSAL,
            "stopped",
            Line(log, logging.ERROR, "%s", self.refusal),
            reason=reason,
            remedy=remedy,
            count=0,
            remind_s=LOG_S,
            waited_s=LASTING_S if is_emptied else 0,  # only a person can end it, so it is listed at once
        )


def _match_test_rows(sender: Sender) -> str | None:
    """Return the SQL condition for the rows that a test may send, or None if this is no test."""
    own_rows = f"{match_this_process()} OR {match_storages([TESTS])}"
    if sender.instance is not None and sender.instance.under_test:
        return f"{own_rows} OR {IS_UNSERVED}"  # a process that the test starts cannot know that it belongs to a test
    if has_test_storage(sender.app.connection.settings):
        return own_rows
    return None


async def load_owner(sql: Statements) -> Owner | None:
    """Return the cluster to which the table belongs, or None if it has none."""
    rows = await sql.run(READ_OWNER)
    return Owner.from_json(rows[0][0]) if rows else None


async def load_cluster(engine: ClientEngine) -> Cluster:
    """Return the cluster that an engine reaches now. Raises `KafkaError` if Redis does not respond.

    `engine.cluster_id` is not enough, because it stays when Redis loses its data.
    """
    cluster_id = await create_witnesses(engine).load_cluster_id()
    return Cluster.from_address(cluster_id, engine.settings.storage_url, engine.settings.key_prefix)


def create_witnesses(engine: ClientEngine) -> Witnesses:
    """Return the witnesses of the cluster that an engine reaches."""
    if isinstance(engine, Engine):
        return redis_witnesses.RedisWitnesses(engine.storage, engine.settings, engine.log.partitions, engine.durability)
    return remote_witnesses.RemoteWitnesses(cast("RemoteEngine", engine).brokers)
