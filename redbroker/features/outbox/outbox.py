"""The outbox: stores events and jobs in a transaction of the service. `app.outbox(…)` returns it."""

import itertools
import json
from collections.abc import Collection, Coroutine, Sequence
from datetime import datetime
from functools import partial
from typing import TYPE_CHECKING, Any, Literal, Protocol, Unpack, overload

from redbroker.app.declarations.typed_topic import TypedTopic
from redbroker.base.durations import Duration, to_ms
from redbroker.base.late_module import LateModule
from redbroker.features.jobs.app.function import FunctionSender
from redbroker.features.jobs.app.queue import Queue
from redbroker.features.outbox.connection import SqlConnection
from redbroker.features.outbox.database import AsyncTransaction
from redbroker.features.outbox.database_probe import add_database
from redbroker.features.outbox.event_checks import EventChecks
from redbroker.features.outbox.events import Draft, Event, draft_job, draft_typed_record, make_event
from redbroker.features.outbox.libraries import create_database
from redbroker.features.outbox.lost_events import report_lost_event
from redbroker.features.outbox.origins import add_origin
from redbroker.features.outbox.relay_watch import RelayWatch
from redbroker.features.outbox.tenant_tables import Table
from redbroker.features.outbox.transaction_sends import TransactionSends, find_send_ids
from redbroker.features.outbox.unsent_jobs import UnsentJobs
from redbroker.features.outbox.usage import OutboxUsage
from redbroker.features.outbox.wakeups import WAKE_RELAY
from redbroker.settings.config import SettingsError

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.features.jobs.app.blocking_queue import SendOptions
    from redbroker.features.outbox import relay, waiting_records
else:
    relay = LateModule("redbroker.features.outbox.relay")
    waiting_records = LateModule("redbroker.features.outbox.waiting_records")

Later = Coroutine[Any, Any, str]
INSERT = f"INSERT INTO redbroker_outbox ({', '.join(Event._fields)}, added_ms) SELECT"
ONE_ROW = ", ".join("?" for _ in Event._fields)
JSON_ROWS = """event ->> 0, event ->> 1, CAST(event -> 2 AS bigint), decode(event ->> 3, 'hex'),
    decode(event ->> 4, 'hex'), event ->> 5, NOW_MS
    FROM jsonb_array_elements(CAST(CAST(? AS text) AS jsonb)) AS event"""
"""On PostgreSQL, it selects events from one string, in their order. A driver takes much longer to encode lists."""
INSERTED_EVENTS_MAX = 1_000
"""For one statement. SQLite limits its arguments."""


class DjangoTask(Protocol):
    """A task of `django.tasks`."""

    def get_backend(self) -> Any: ...


class Outbox:
    """Stores events and jobs in your database, so that they are sent if, and only if, its transaction commits.

    `app.outbox(…)` returns it. A relay in the running app sends the stored rows. See docs/guides/outbox.md.
    """

    def __init__(self, declared: Declarations, database: Any, poll: Duration | None, lock: Duration) -> None:
        declared.check_not_running("an outbox", "declare it")
        if declared.relay is not None:
            raise ValueError("The app has an outbox already. Fix: declare it once, and import it.")
        acks = declared.config.acks
        if acks in (0, 1):
            raise SettingsError(f"With acks={acks}, the outbox would delete events that can be lost. Fix: remove acks.")
        poll_ms = _parse_poll(poll)
        lock_ms = to_ms("lock", lock, min_ms=1_000)
        self._declared = declared
        self._database = create_database(database)
        self._checks = EventChecks(declared.sender)
        self._report_loss = partial(report_lost_event, declared.sender)
        self._usage = OutboxUsage()
        self._relay_watch = RelayWatch()
        self._database.prepare_for_events()

        def create_relay() -> relay.Relay:
            self._database.schema.use_current_context()
            return relay.Relay(declared, self._database, poll_ms, lock_ms, self._usage)

        declared.relay = create_relay
        add_database(declared, self._database)
        declared.unsent_jobs = UnsentJobs(declared.sender, self._database, self._usage)

    @overload
    def add[K, V](
        self,
        db: AsyncTransaction,
        to: TypedTopic[K, V],
        value: V | None,
        /,
        *,
        key: K | None = None,
        headers: Any = (),
        delay: Duration | None = None,
        at: datetime | None = None,
    ) -> Later: ...
    @overload
    def add[V](self, db: AsyncTransaction, to: Queue[V], value: V, /, **options: Unpack[SendOptions]) -> Later: ...
    @overload
    def add[**P](
        self, db: AsyncTransaction, to: FunctionSender[P, Any], /, *args: P.args, **kwargs: P.kwargs
    ) -> Later: ...
    @overload
    def add[K, V](
        self,
        db: Any,
        to: TypedTopic[K, V],
        value: V | None,
        /,
        *,
        key: K | None = None,
        headers: Any = (),
        delay: Duration | None = None,
        at: datetime | None = None,
    ) -> str: ...
    @overload
    def add[V](self, db: Any, to: Queue[V], value: V, /, **options: Unpack[SendOptions]) -> str: ...
    @overload
    def add[**P](self, db: Any, to: FunctionSender[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> str: ...
    @overload
    def add(self, db: Any, to: DjangoTask, /, *args: Any, **kwargs: Any) -> str: ...
    def add(self, db: Any, to: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Store an event or a job in a transaction, and return its id. It is sent after the commit.

        outbox.add(session, orders, Order(id=1), key="42")

        db   a session or connection of SQLAlchemy, or Django's `connection`. A session is flushed first, unless
             it is `ctx.db` of a batch. If it is async, await the result
        to   a topic, a queue or a job function. The other arguments are those of its `send`, except for `partition`,
             `timestamp_ms` and `every`. A `delay` begins now, by the clock of this process. `unique` is checked when
             the relay sends the job. It can also be a task of `django.tasks`, with the arguments of its `enqueue`

        Raises `SerializationError` if a value cannot be encoded, and `DeliveryError` if `send` would reject the event.
        Raises TypeError if `db` or `to` is wrong, ValueError if `db` belongs to another database, and RuntimeError if
        it is not in a transaction. If you call this after your last commit, closing `db` raises RuntimeError.
        """
        if hasattr(to, "get_backend"):
            return self._add_task(db, to, args, kwargs)
        if isinstance(to, FunctionSender):
            function = to  # its call becomes one value, which is sent to its queue
            to = function.queue
            args = (function.signature.encode(args, kwargs),)
            kwargs = dict(function._options)
        if not isinstance(to, TypedTopic | Queue) or to.app is not self._declared.sender.app:
            raise TypeError(
                "The second argument is no topic, queue or job function of this app. Fix: outbox.add(db, topic, …)."
            )
        draft = draft_job(to, *args, **kwargs) if isinstance(to, Queue) else draft_typed_record(to, *args, **kwargs)
        sends = self._declared.sender.outbox_sends
        if isinstance(sends, TransactionSends) and sends.holds_events_of(db):
            event_id = sends.hold_draft(draft, self._checks.check)
            return _return_later(event_id) if self._database.is_async else event_id
        event = make_event(draft)
        self._checks.check(event)
        return self._store(db, event, draft)

    def _store(self, db: Any, event: Event, draft: Draft | None = None) -> Any:
        """Insert the row of an event in the transaction `db`. Return its id, or a coroutine if `db` is async.

        With its `draft`, the event gets another id if that transaction has marked an event in an inbox.
        """

        def insert_row(connection: SqlConnection) -> str:
            row = event
            if draft is not None and (ids := find_send_ids(connection, self._database)):
                row = make_event(draft, ids.make_next(draft))
            self._insert(connection, [row])
            return row.event_id

        return self._database.store_event(db, insert_row, event.topic, self._report_loss)

    def _insert(self, connection: SqlConnection, events: Sequence[Event]) -> None:
        """Insert the rows of one or more events, in their order, on a connection whose transaction has been checked."""
        self._usage.has_added = True
        settings = self._declared.sender.app.connection.settings
        for chunk in itertools.batched(events, INSERTED_EVENTS_MAX, strict=False):
            rows = [add_origin(event, settings) for event in chunk]
            table = self._database.tenant_tables.insert(connection, *_build_insert(connection.dialect, rows))
        self._check_relay(connection, table)
        self._relay_watch.check_translated_schema(connection, table)

    def _check_relay(self, connection: SqlConnection, table: Table) -> None:
        """Log a warning if no relay serves the table that has just got an event."""
        if table.is_shared and self._usage.has_relay:
            return  # the relay of this process reports its own problems
        has_warned = self._relay_watch.check(connection, table, self._declared.sender.troubles)
        schema = self._database.schema
        if has_warned and schema.load_layout(connection).shared_schema is None:
            schema.forget_layout()  # the user may react by creating the shared tables

    def _find_lost_events(self) -> None:
        """Report the events of forgotten sessions now, and not when Python frees them. `app.test()` ends with this."""
        self._database.find_lost_events()

    async def _load_waiting(self, topics: Collection[str], records_max: int) -> waiting_records.WaitingRecords:
        """Return the rows for these topics as records, which `redbroker check` decodes."""
        return await waiting_records.load_waiting_records(self._database, topics, records_max)

    def _add_task(self, db: Any, task: DjangoTask, args: Any, kwargs: Any) -> str:
        """Store a task of `django.tasks` as its backend encodes it, and return the id of its `TaskResult`."""
        backend = task.get_backend()
        if getattr(backend, "_app", None) is not self._declared.sender.app:
            raise TypeError("The backend of this task has another app, or none. Fix: task.get_backend().app.outbox(…).")
        if not self._database.is_django:
            raise TypeError('A task needs an outbox in a database of Django. Fix: app.outbox("default").')
        task_result = backend._enqueue_with(partial(self.add, db), task, args, kwargs)
        return str(task_result.id)


def _build_insert(dialect: str, rows: Sequence[Event]) -> tuple[str, Sequence[Any]]:
    """Return the statement that inserts these rows in their order, and its arguments."""
    condition = f" WHERE {WAKE_RELAY}" if dialect == "postgresql" else ""
    if len(rows) == 1:
        return f"{INSERT} {ONE_ROW}, NOW_MS{condition}", rows[0]
    if dialect == "postgresql":
        return f"{INSERT} {JSON_ROWS}{condition}", (json.dumps(rows, default=lambda data: data.hex()),)
    all_rows = ", ".join(f"({ONE_ROW})" for _ in rows)
    return f"{INSERT} *, NOW_MS FROM (VALUES {all_rows})", tuple(itertools.chain.from_iterable(rows))


async def _return_later(event_id: str) -> str:
    return event_id


def _parse_poll(poll: Duration | None) -> int | Literal["auto"] | None:
    """Return the argument `poll` of `app.outbox`, with a duration in milliseconds."""
    if poll == "auto":
        return "auto"
    return None if poll is None else to_ms("poll", poll, min_ms=1)
