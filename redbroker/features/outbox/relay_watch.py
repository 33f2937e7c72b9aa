"""Lets a process that adds events notice that no relay sends them, or that they miss the relay of their tenant."""

import logging
import math
import time
from collections.abc import Callable

from redbroker.base.troubles import Line, Owner, TroubleKey, Troubles
from redbroker.features.outbox.connection import SqlConnection
from redbroker.features.outbox.dialects import execute_in_driver
from redbroker.features.outbox.table_schema import OUTBOX_TABLES, add_schema
from redbroker.features.outbox.tenant_tables import SERVED_TABLES, Table

log = logging.getLogger(__name__)

CHECK_S = 60.0
LISTED_S = 240.0
"""A table without a relay stays a problem for so long after its check. Only a new event brings the next check."""
TABLES_MAX = 50_000
"""How many checked tables are remembered. Further ones within the same `CHECK_S` are checked at each event."""
SILENCE_MS = 60_000
READ_LIVING = f"SELECT id FROM redbroker_relay WHERE id IN ('relay', 'cluster') AND until_ms > NOW_MS - {SILENCE_MS}"
FIRST_START_MS = 60_000
"""For so long, events may wait for the first relay of their table: the app may be starting."""
READ_EXPECTED = f"""{READ_LIVING} UNION ALL SELECT 'first'
    WHERE NOT EXISTS (SELECT 1 FROM redbroker_relay WHERE id IN ('relay', 'cluster'))
    AND (SELECT added_ms FROM redbroker_outbox ORDER BY id LIMIT 1) > NOW_MS - ?"""
NO_RELAY = (
    "An event was added to the outbox, but no relay has served its table in the last minute, so the event waits."
    " Fix: run the app, for example with `redbroker run`, and call app.outbox(…) in a module that it imports."
    " If the app runs, it may be waiting for Redis: it then sends the event when Redis is back."
)
NO_RELAY_FIX = "Run the app with connections that find this table."
NO_TENANT_RELAY = (
    "An event was added to the outbox in the schema %s, but no relay has served that table in the last minute, so the"
    " event waits. Fix: run the app with connections that find this schema, or move the tenant to a shared outbox."
)
HAS_OWN_RELAY = f"""SELECT 1 FROM pg_namespace WHERE nspname = ?
    AND EXISTS (SELECT 1 FROM pg_class WHERE relname = 'redbroker_outbox' AND relnamespace = pg_namespace.oid)
    AND EXISTS ({SERVED_TABLES} AND relnamespace = pg_namespace.oid)"""
"""Takes a schema. Returns a row if it has an outbox that has ever had a relay."""
MISSES_TENANT_RELAY = (
    "An event was added to the outbox in the schema %s, although schema_translate_map names %s, whose outbox has its"
    " own relay. Events in the two tables have no common order. Fix: choose this tenant with `SET LOCAL search_path`."
)


class RelayWatch:
    """Warns of tables without a relay. It asks the database about each table once in `CHECK_S`, at its first event."""

    def __init__(self, clock: Callable[[], float] = time.monotonic) -> None:
        self._clock = clock
        self._checked_tables: set[Table | str] = set()  # a string is a schema of `schema_translate_map`
        self._cleared_s = -math.inf

    def check(self, db: SqlConnection, table: Table, troubles: Troubles) -> bool:
        """Note a trouble if no relay has served this table lately, and return whether it did.

        `db` is the synchronous connection on which an event was just added. The application sees neither the
        statements nor their errors: its tests may count the queries of `add`.
        """
        if not self._begin_check(table):
            return False
        key = TroubleKey(Owner(is_outbox=True), "no relay", table)
        try:
            if _has_relay(db, table):
                troubles.end(key)
                return False
        except Exception as error:
            log.debug("Whether the outbox has a relay is unknown: %s", error)
            return False
        reason = "events are added to a table that no relay serves"
        if table.is_shared:
            line = Line(log, logging.WARNING, NO_RELAY)
        else:
            line = Line(log, logging.WARNING, NO_TENANT_RELAY, table.schema)
            reason += f", in the schema {table.schema}"
        troubles.note(key, "stopped", line, reason=reason, remedy=NO_RELAY_FIX, count=0, remind_s=0, ends_in_s=LISTED_S)
        return True

    def check_translated_schema(self, db: SqlConnection, table: Table) -> None:
        """Log a warning if the `schema_translate_map` of `db` names a tenant whose own relay does not read `table`."""
        schema = db.translated_schema
        if schema is None or table.schema in (None, schema) or not self._begin_check(schema):
            return
        if execute_in_driver(db, HAS_OWN_RELAY, (schema,)):
            log.warning(MISSES_TENANT_RELAY, table.schema, schema)

    def _begin_check(self, table: Table | str) -> bool:
        """Return whether a check of this table is due, and remember it as checked."""
        now_s = self._clock()
        if now_s - self._cleared_s >= CHECK_S:
            self._cleared_s = now_s
            self._checked_tables.clear()
        if table in self._checked_tables:
            return False
        if len(self._checked_tables) < TABLES_MAX:
            self._checked_tables.add(table)
        return True


def _has_relay(db: SqlConnection, table: Table) -> bool:
    """Return whether a relay has served this table lately, or may be starting. An error spares the transaction."""
    # The user of the database may lack the permission to read. Without a savepoint, that would end the transaction.
    execute_in_driver(db, "SAVEPOINT redbroker_watch")
    try:
        return bool(execute_in_driver(db, add_schema(READ_EXPECTED, OUTBOX_TABLES, table.schema), (FIRST_START_MS,)))
    except Exception:
        execute_in_driver(db, "ROLLBACK TO SAVEPOINT redbroker_watch")
        raise
    finally:
        execute_in_driver(db, "RELEASE SAVEPOINT redbroker_watch")
