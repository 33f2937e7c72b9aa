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
from redbroker.app.outbox.database import AsyncTransaction, Database, Statements, problem_of
from redbroker.app.outbox.events import HEADER
from redbroker.app.retries import origin_of
from redbroker.base.durations import LONGEST_MS, Duration, in_ms
from redbroker.wire.schema_ids import head_of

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
    """Lets a repeated event or job have no effect in a database: see docs/guides/outbox.md."""

    def __init__(self, declared: Declarations, database: Any, keep: Duration) -> None:
        declared.check_not_running("an inbox", "declare it")
        self._database = Database(database)
        self._keep_ms = in_ms("keep", keep, least_ms=1_000, most_ms=LONGEST_MS)
        self._declared = declared
        declared.inboxes.append(self._expire)

    @overload
    def is_new(self, db: AsyncTransaction, of: Context | BatchRecord | Job, /) -> Awaitable[bool]: ...
    @overload
    def is_new(self, db: Any, of: Context | BatchRecord | Job, /) -> bool: ...
    def is_new(self, db: Any, of: Context | BatchRecord | Job, /) -> Any:
        """Record in a transaction that this group handles an event. Returns False if that is recorded already.

        `db` is as for `Outbox.add`; await the result if it is async. If an open transaction has recorded the same
        event, the call waits for its end.
        """
        id = hashlib.blake2b(_identity(of, self._declared), digest_size=16).hexdigest()
        found = self._database.within(db, bool, INSERT, id, self._keep_ms)
        return found if isinstance(found, bool) else Unanswered(found)

    async def _expire(self) -> None:
        """Delete old rows until cancelled."""
        sql = Statements(self._database)
        try:
            while True:
                await asyncio.sleep(min(EXPIRE_S, self._keep_ms / 1000))
                try:
                    while len(await sql.run(EXPIRE)) == ROWS_MAX:
                        pass
                except Exception as error:
                    log.warning("The inbox cannot delete its old rows, and tries again: %s", problem_of(error))
        finally:
            await sql.close()


class Unanswered:
    """The result of `is_new` before `await`. A coroutine would count as true, so each event would seem new."""

    def __init__(self, answer: Coroutine[Any, Any, bool]) -> None:
        self._answer = answer

    def __await__(self) -> Any:
        return self._answer.__await__()

    def __bool__(self) -> bool:
        self._answer.close()
        raise TypeError("The transaction is async. Fix: `if await inbox.is_new(…)`.")


def _identity(of: Context | BatchRecord | Job, declared: Declarations) -> bytes:
    """The group, and the id from the outbox or else the first place of the record. Stored rows depend on this form.

    Both are in headers, which a handler may copy to other events. So topic, key and value count, too.
    """
    if isinstance(of, Job):
        group = ""
        origin = origin_of(of.record)
        topic = of.record.topic
        record = of.record
    elif isinstance(of, Context | BatchRecord):
        group = of.group if isinstance(of, Context) else of._group
        origin = of.origin
        topic = of._topic
        record = of._stored
    else:
        raise TypeError(f"A {type(of).__name__} is no event. Fix: pass the Context, the Job, or one of ctx.records.")
    if origin.offset < 0:  # a direct call of a job function
        return secrets.token_bytes()
    id = dict(of.record.headers).get(HEADER) or b""
    if not id.startswith((f"{topic}/".encode(), f"{origin.topic}/".encode())):  # a recreated topic has other times
        id = f"{origin.topic}/{origin.partition}/{origin.offset}/{origin.timestamp_ms}".encode()
    parts = {"key": record.key, "value": record.value}
    for each in declared.topics[topic].schemas if topic in declared.topics else ():
        if isinstance(data := parts[each.part], bytes):  # two relays can give an event different schema ids
            parts[each.part] = data.removeprefix(head_of(data))
    hashes = (hashlib.blake2b(data if isinstance(data, bytes) else b"").digest() for data in parts.values())
    return b" ".join((id, topic.encode(), group.encode(), *hashes))
