"""Lets a process that only adds events notice that no relay sends them."""

from __future__ import annotations

import logging
import math
import time
from typing import TYPE_CHECKING, Any

from redbroker.app.outbox.dialects import hide_statements

if TYPE_CHECKING:
    from redbroker.app.outbox.database import Database

log = logging.getLogger("redbroker.app.outbox.relay")

CHECK_S = 60.0
SILENCE_MS = 60_000
READ_LIVING = f"SELECT id FROM redbroker_relay WHERE id IN ('relay', 'cluster') AND until_ms > NOW_MS - {SILENCE_MS}"
NO_RELAY = (
    "An event was added to the outbox, but no relay has served its table in the last minute, so the event waits."
    " Fix: run the app, for example with `redbroker run`, and call app.outbox(…) in a module that it imports."
)


class RelayWatch:
    """Warns of a table without a relay. It asks the database at the first event, and then at most every `CHECK_S`."""

    def __init__(self, database: Database) -> None:
        self._database = database
        self._checked_s = -math.inf

    def check(self, db: Any) -> None:
        """Log a warning if no relay has been alive lately.

        `db` is the transaction in which an event was just added. If it is async, call this within its `run_sync`.
        The application sees neither the statements nor their errors: its tests may count the queries of `add`.
        """
        if time.monotonic() - self._checked_s < CHECK_S:
            return
        self._checked_s = time.monotonic()
        try:
            with hide_statements():
                has_relay = self._has_relay(_get_synchronous(db))
        except Exception as error:
            log.debug("Whether the outbox has a relay is unknown: %s", error)
            return
        if not has_relay:
            log.warning(NO_RELAY)

    def _has_relay(self, db: Any) -> bool:
        """Return whether a relay has been alive lately. After an error, the transaction is still usable."""
        run = self._database.run_in_transaction
        # The user of the database may lack the permission to read. Without a savepoint, that would end the transaction.
        run(db, bool, "SAVEPOINT redbroker_watch")
        try:
            return bool(run(db, bool, READ_LIVING))
        except Exception:
            run(db, bool, "ROLLBACK TO SAVEPOINT redbroker_watch")
            raise
        finally:
            run(db, bool, "RELEASE SAVEPOINT redbroker_watch")


def _get_synchronous(db: Any) -> Any:
    """Return the synchronous session or connection behind an async or scoped one, or else `db` itself."""
    if hasattr(db, "session_factory"):
        db = db()
    if hasattr(db, "sync_session"):
        return db.sync_session
    return getattr(db, "sync_connection", db)
