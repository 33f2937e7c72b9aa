"""The inbox: a handler records in its own transaction what it has handled. `app.inbox(…)` returns it."""

from __future__ import annotations

import asyncio
import hashlib
import logging
import secrets
from collections.abc import Awaitable, Coroutine
from typing import TYPE_CHECKING, Any, overload

from redbroker.app.calls.context import Context
from redbroker.app.handlers.batch_context import BatchRecord
from redbroker.app.jobs.job import Job
from redbroker.app.outbox.database import AsyncTransaction, Database, Statements, describe_error
from redbroker.app.outbox.events import HEADER
from redbroker.app.retries import parse_origin
from redbroker.base.durations import TIMEDELTA_MS_MAX, Duration, to_ms
from redbroker.wire.schema_ids import read_id_prefix

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations

log = logging.getLogger(__name__)

ROWS_MAX = 5_000
EXPIRE_S = 60.0
INSERT = "INSERT INTO redbroker_inbox (id, expires_ms) VALUES (?, NOW_MS + ?) ON CONFLICT DO NOTHING RETURNING id"
EXPIRE = f"""DELETE FROM redbroker_inbox WHERE expires_ms < NOW_MS AND id IN (
    SELECT id FROM redbroker_inbox WHERE expires_ms < NOW_MS ORDER BY expires_ms LIMIT {ROWS_MAX}
) RETURNING 1"""


class Inbox:
    """Records in your database which events and jobs were handled, so that a repeated one has no effect there.

    `app.inbox(…)` returns it. See docs/guides/outbox.md.
    """

    def __init__(self, declared: Declarations, database: Any, keep: Duration) -> None:
        declared.check_not_running("an inbox", "declare it")
        self._database = Database(database)
        self._keep_ms = to_ms("keep", keep, min_ms=1_000, max_ms=TIMEDELTA_MS_MAX)
        self._declared = declared
        declared.inbox_cleaners.append(self._delete_expired_rows)

    @overload
    def is_new(self, db: AsyncTransaction, of: Context | BatchRecord | Job, /) -> Awaitable[bool]: ...
    @overload
    def is_new(self, db: Any, of: Context | BatchRecord | Job, /) -> bool: ...
    def is_new(self, db: Any, of: Context | BatchRecord | Job, /) -> Any:
        """Record in a transaction that this group handles an event. Return False if that is recorded already.

        if inbox.is_new(session, ctx):
            session.add(invoice)

        db   a session or connection of SQLAlchemy, or Django's `connection`. If it is async, await the result
        of   the handler's `Context`, one of `ctx.records` of a batch, or the `Job`

        If another open transaction has recorded the same event, the call waits for its end.

        Raises TypeError if an argument has the wrong type, ValueError if `db` belongs to another database, and
        RuntimeError if it is not in a transaction.
        """
        row_id = hashlib.blake2b(_identify(of, self._declared), digest_size=16).hexdigest()
        # `INSERT` returns a row only if it has inserted one, so `bool(rows)` says whether the event is new.
        result = self._database.run_in_transaction(db, bool, INSERT, row_id, self._keep_ms)
        return result if isinstance(result, bool) else PendingResult(result)

    async def _delete_expired_rows(self) -> None:
        """Delete the rows that are older than `keep` regularly, until cancelled. Errors are only logged."""
        statements = Statements(self._database)
        try:
            while True:
                await asyncio.sleep(min(EXPIRE_S, self._keep_ms / 1000))
                try:
                    while len(await statements.run(EXPIRE)) == ROWS_MAX:
                        pass  # there may be more
                except Exception as error:
                    log.warning("The inbox cannot delete its old rows, and tries again: %s", describe_error(error))
        finally:
            await statements.close()


class PendingResult:
    """What `is_new` returns for an async transaction: an awaitable that raises TypeError if it is used as a bool.

    A bare coroutine is always true. If the user forgot `await`, every event would seem new.
    """

    def __init__(self, coroutine: Coroutine[Any, Any, bool]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Any:
        return self._coroutine.__await__()

    def __bool__(self) -> bool:
        self._coroutine.close()
        raise TypeError("The transaction is async. Fix: `if await inbox.is_new(…)`.")


def _identify(event: Context | BatchRecord | Job, declared: Declarations) -> bytes:
    """Return the bytes that identify an event for one group. Stored rows depend on their form, so it must not change.

    They contain the group, and the event's id from the outbox. If it has no such id, the position of the original
    record is used. Both can come from headers, which a handler may copy to other events. So the topic and hashes of key
    and value are included, too.
    """
    if isinstance(event, Job):
        group = ""
        origin = parse_origin(event.record)
        topic = event.record.topic
        record = event.record
    elif isinstance(event, Context | BatchRecord):
        group = event.group if isinstance(event, Context) else event._group
        origin = event.origin
        topic = event._topic
        record = event._stored
    else:
        raise TypeError(f"A {type(event).__name__} is no event. Fix: pass the Context, the Job, or one of ctx.records.")
    if origin.offset < 0:  # a job function was called directly, without a record: each such call is new
        return secrets.token_bytes()
    event_id = dict(event.record.headers).get(HEADER) or b""
    if not event_id.startswith((f"{topic}/".encode(), f"{origin.topic}/".encode())):
        # A recreated topic has the same offsets again, but other times.
        event_id = f"{origin.topic}/{origin.partition}/{origin.offset}/{origin.timestamp_ms}".encode()
    parts = {"key": record.key, "value": record.value}
    schemas = declared.topics[topic].schemas if topic in declared.topics else ()
    for schema in schemas:
        data = parts[schema.part]
        if isinstance(data, bytes):  # two relays can give an event different schema ids
            parts[schema.part] = data.removeprefix(read_id_prefix(data))
    hashes = (hashlib.blake2b(data if isinstance(data, bytes) else b"").digest() for data in parts.values())
    return b" ".join((event_id, topic.encode(), group.encode(), *hashes))
