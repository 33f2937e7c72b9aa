"""Inserts what a handler with `inbox=` sends into the outbox, in the handler's transaction.

A send inserts its row before it returns, so the database decides on its order and on savepoints. Sends run in the app's
event loop, and several can run at once, but a connection belongs to one thread and runs one statement at a time. So
those of an async handler take turns, and those of a synchronous one hand their rows to its thread.

That thread may be waiting for another one that sends. So the rows of other threads are deferred until the handler has
returned. Inserted along with its next send, they could be lost to a savepoint that has nothing to do with them.

The rows of a batch are inserted together, where that makes no difference: see `held_events`.
"""

import contextlib
import functools
import threading
from collections.abc import Callable, Coroutine, Iterator
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from redbroker.app.sending.handler_call import CURRENT_CALL
from redbroker.base.durations import StartTime
from redbroker.client.errors import ProducerRecord
from redbroker.client.producer.validation import check_record, encode_record
from redbroker.client.types import Sent
from redbroker.features.jobs.app.checked_options import check_waiting_job
from redbroker.features.jobs.app.sent_job import SentJob
from redbroker.features.outbox.events import Draft, Event, draft_job, draft_record, make_event
from redbroker.features.outbox.held_events import HeldEvents
from redbroker.features.outbox.send_ids import BOUND_EVENT, SendIds

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.features.jobs.app.queue import Queue
    from redbroker.features.outbox.connection import SqlConnection
    from redbroker.features.outbox.database import Database
    from redbroker.features.outbox.open_transaction import OpenTransaction, Turns

UNKNOWN = -1
AT_ONCE = StartTime()
HAS_ENDED = "The handler's transaction has ended, so nothing can be sent in it. Fix: send before it returns."

_BLOCKING_CALL_EVENTS: ContextVar[list[Event] | None] = ContextVar("redbroker_blocking_call_events", default=None)
"""The events of the call for which a synchronous handler waits. The task of that call has a copy of its context."""


def check_outbox(declared: Declarations, database: Database) -> None:
    """Raise ValueError unless the app has an outbox in this database."""
    if declared.outbox is None or declared.outbox._database.source != database.source:
        raise ValueError(
            "A handler with inbox= sends through the outbox, and the app has none in the inbox's database. Fix: declare"
            " app.outbox(…) before the handler, with the same argument as app.inbox(…)."
        )


@dataclass(frozen=True, slots=True)
class MarkedByUser:
    """The callback that `Inbox.is_new` leaves for the commit. It ends with the mark, so `Outbox.add` looks for it."""

    ids: SendIds
    at_commit: Callable[[], None]

    def __call__(self) -> None:
        self.at_commit()


def find_send_ids(connection: SqlConnection, database: Database) -> SendIds | None:
    """Return what makes the ids in a transaction of this call: that of `inbox=`, or one that `is_new` has marked."""
    call = CURRENT_CALL.get()
    if call is None:
        return None
    sends = call.outbox_sends
    if isinstance(sends, TransactionSends) and sends.connection.unwrapped is connection.unwrapped:
        return sends.ids
    for callback in connection.list_commit_callbacks():
        if isinstance(callback, MarkedByUser):
            # An event can be new in the inbox of each tenant, and its row has the same id in all of them.
            return None if database.schema.load_layout(connection).has_tenant_tables else callback.ids
    return None


class TransactionSends:
    """Inserts what one call of a handler sends into the outbox, in its transaction.

    transaction   the handler's, or the synchronous side of it
    turns         those of the session of an async handler; None for a synchronous one
    """

    def __init__(
        self,
        declared: Declarations,
        database: Database,
        transaction: OpenTransaction,
        turns: Turns | None,
        ids: SendIds,
    ) -> None:
        self.sender = declared.sender
        self.connection = transaction.connection
        self.ids = ids
        self.job_ids: set[str] = set()
        self._declared = declared
        self._database = database
        self._transaction = transaction
        self._db = transaction.db
        self._turns = turns
        self._thread_id = threading.get_ident()
        self._closed_because: str | None = None
        self._deferred_events: list[Event] = []
        self._held_events: HeldEvents | None = None
        self._handler_db: object = None
        self._refusal: Exception | None = None
        self._has_succeeded = False
        self._closing_lock = threading.Lock()  # no event is deferred, and no write refused, after the handler's end

    @property
    def has_deferred_events(self) -> bool:
        """Whether another thread than that of a synchronous handler has sent something."""
        return bool(self._deferred_events)

    async def add_record(
        self,
        topic: str,
        value: bytes | None,
        key: bytes | None,
        headers: Any,
        start: StartTime | None,
        **unsupported: int | None,
    ) -> Sent:
        """Add an encoded record. Raises `DeliveryError` if its topic would reject it. Its position is unknown: -1."""
        for name, argument in unsupported.items():
            if argument is not None:
                raise TypeError(f"With inbox=, a record goes through the outbox, which has no {name}=. Fix: remove it.")
        draft = draft_record(self.sender, topic, key, value, headers, start)
        event = self._make_event(draft)
        await self.sender.encode_bytes(topic, value, key, draft.headers, start=start if draft.due_ms else None)
        await self._add(event)
        return Sent(topic, UNKNOWN, UNKNOWN, draft.due_ms or UNKNOWN)

    async def add_job(self, queue: Queue[Any], value: Any, **options: Any) -> SentJob:
        """Add a job. `options` are those of `Queue.send`. Raises `DeliveryError` if its topic would reject it."""
        event = self._make_event(draft_job(queue, value, **options))
        record = await self.sender.encode_bytes(event.topic, event.value, event.key, options["headers"])
        if options["unique"] or options["delay"] or options["at"]:
            check_waiting_job(record, options["unique"] or "")
        await self._add(event)
        self.job_ids.add(event.event_id)
        if not options["result"]:
            return SentJob(event.event_id)
        job: SentJob = self.sender.app.job(event.event_id)  # it also finds the row
        return job

    def bind_to_record[T](self, send: Callable[[], Coroutine[Any, Any, T]]) -> Callable[[], Coroutine[Any, Any, T]]:
        """Return a send that belongs to the current record of a batch, also if it runs after its block or loop."""
        event = self.ids.find_current_event()
        if event is None:
            return send

        async def send_for_event() -> T:
            with BOUND_EVENT.set(event):
                return await send()

        return send_for_event

    def add_result_at_once(self, topic: str, value: Any, key: Any) -> bool:
        """Insert the result of the handler on its synchronous connection, without a slow visit to the event loop.

        Return False, and do nothing, if that may need Redis or a schema registry. Raises the errors of a send.
        """
        stored_topic = self.sender.engine.topics.get(topic)
        if stored_topic is None or topic in self.sender.schemas:
            return False
        key, value = self.sender.to_bytes(topic, key, value)
        key, value, _, nbytes = encode_record(topic, key, value, headers=(), encode_key=None, encode_value=None)
        check_record(stored_topic, ProducerRecord(topic, value, key), nbytes, self.sender.clock.now_ms())
        event = self._make_event(Draft(topic, key, value, headers=(), start=AT_ONCE))
        if not self._hold(event):
            self._declared.outbox._insert(self.connection, [event])
        return True

    @contextlib.contextmanager
    def hold_events(self, db: object) -> Iterator[None]:
        """Within the block, hold events until `insert_remaining_events`. `db` is the transaction as the handler has it.

        Not if tenants have outboxes: the handler may change the tenant between two sends.
        """
        outbox = self._declared.outbox
        if outbox is None or self._database.schema.known_layout.has_tenant_tables:
            yield
            return
        self._handler_db = db
        self._held_events = HeldEvents(functools.partial(outbox._insert, self.connection))
        with self.connection.show_statements(self._held_events.release_before):
            yield

    def holds_events_of(self, db: object) -> bool:
        """Return whether `db` is the handler's transaction, and its next event can be held."""
        is_open = self._closed_because is None
        return is_open and self._is_holding() and db == self._handler_db  # not `is`: Django has a proxy for it

    def hold_draft(self, draft: Draft, check: Callable[[Event], None]) -> str:
        """Hold the event of an `outbox.add` unless `check` raises, and return its id. See `holds_events_of`."""
        check_outbox(self._declared, self._database)
        event = self._make_event(draft)
        check(event)
        self._store(event)
        return event.event_id

    @contextlib.contextmanager
    def around_blocking_call(self) -> Iterator[None]:
        """In the thread of a synchronous handler, insert the events of the block's call when that has returned."""
        if self._turns is not None or threading.get_ident() != self._thread_id:
            yield
            return
        events: list[Event] = []
        token = _BLOCKING_CALL_EVENTS.set(events)
        try:
            yield
        finally:
            _BLOCKING_CALL_EVENTS.reset(token)
        for event in events:
            self._store(event)

    def insert_remaining_events(self) -> None:
        """Accept no more sends, and insert the held and deferred ones. Call it where the connection can be used."""
        with self._closing_lock:
            self.close()
        for event in self._deferred_events:
            self._store(event)
        if self._held_events is not None:
            self._held_events.release()

    def refuse_write(self, error: Exception) -> None:
        """Raise the error for a write beside the transaction, unless the handler has succeeded meanwhile."""
        with self._closing_lock:
            if not self._has_succeeded:
                self._refusal = error
                raise error

    def confirm_success(self) -> None:
        """Raise the error of `refuse_write` if it has not reached the handler, or was caught: that write is lost."""
        with self._closing_lock:
            if self._refusal is not None:
                raise self._refusal
            self._has_succeeded = True

    def close(self, reason: str = HAS_ENDED) -> None:
        """Make later sends raise RuntimeError with this reason."""
        self._closed_because = reason
        self.job_ids.clear()  # a task that outlives the handler may wait for them

    def _make_event(self, draft: Draft) -> Event:
        return make_event(draft, self.ids.make_next(draft))

    async def _add(self, event: Event) -> None:
        self._check_open()
        check_outbox(self._declared, self._database)
        if self._turns is not None:
            if not self._hold(event):
                await self._turns.run(lambda: self._insert_if_open(event))
            return
        events = _BLOCKING_CALL_EVENTS.get()
        if events is not None:
            events.append(event)
            return
        with self._closing_lock:
            self._check_open()
            self._deferred_events.append(event)

    def _insert_if_open(self, event: Event) -> None:
        self._check_open()  # the handler may have failed while this send waited for its turn
        self._declared.outbox._store(self._db, event)

    def _store(self, event: Event) -> None:
        """Hold an event, or insert its row."""
        if not self._hold(event):
            self._declared.outbox._store(self._db, event)

    def _hold(self, event: Event) -> bool:
        """Hold an event if that is possible, and return whether."""
        if self._held_events is None or not self._is_holding():
            return False
        self._held_events.add(event)
        return True

    def _is_holding(self) -> bool:
        if self._held_events is None or not self._held_events.is_holding:
            return False
        return not self._transaction.has_lazy_savepoint()  # an insert begins it, which releases the held events

    def _check_open(self) -> None:
        if self._closed_because is not None:
            raise RuntimeError(self._closed_because)
