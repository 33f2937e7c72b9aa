"""Runs a handler with `inbox=`: its event, its changes and all that it sends are one transaction of the database.

    begin ─► record the event in the inbox ─► the function, whose sends go into the outbox ─► commit
                └─► it is recorded already: skip

A send inserts its row before it returns, so the database decides on its order and on savepoints. Sends run in the app's
event loop, and several can run at once, but a connection belongs to one thread and runs one statement at a time. So
those of an async handler take turns, and those of a synchronous one hand their rows to its thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
import secrets
import threading
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.handler import Handler, is_unstarted_work
from redbroker.app.handlers.handler_inbox import SKIPPED
from redbroker.app.jobs.sent_job import SentJob
from redbroker.app.outbox.events import Event, _make_event, make_job_event
from redbroker.app.outbox.open_transaction import open_async_transaction, open_transaction
from redbroker.app.sending.app_loop import AROUND_BLOCKING_CALL
from redbroker.app.sending.handler_call import CURRENT_CALL, HandlerCall
from redbroker.base.callables import unwrap_layers
from redbroker.client.types import Sent

if TYPE_CHECKING:
    from redbroker.app.calls.context import Context
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.jobs.queue import Queue
    from redbroker.app.outbox.database import Database

UNKNOWN = -1
HAS_ENDED = "The handler's transaction has ended, so nothing can be sent in it. Fix: send before it returns."
SENT_ELSEWHERE = (
    "The transaction of a synchronous handler with inbox= belongs to its thread, so no other thread or event loop can"
    " send in it. Fix: send with `.blocking`, in the handler's own thread."
)

_BLOCKING_CALL_EVENTS: ContextVar[list[Event] | None] = ContextVar("redbroker_blocking_call_events", default=None)
"""The events of the call for which a synchronous handler waits. The task of that call has a copy of its context."""


def check_outbox(declared: Declarations, database: Database) -> None:
    """Raise ValueError unless the app has an outbox in this database."""
    if declared.outbox is None or declared.outbox._database.source != database.source:
        raise ValueError(
            "A handler with inbox= sends through the outbox, and the app has none in the inbox's database. Fix: declare"
            " app.outbox(…) before the handler, with the same argument as app.inbox(…)."
        )


class TransactionSends:
    """Inserts what one call of a handler sends into the outbox, in its transaction `db`."""

    def __init__(self, declared: Declarations, database: Database, db: Any) -> None:
        self.sender = declared.sender
        self._declared = declared
        self._database = database
        self._db = db
        self._is_async = hasattr(db, "run_sync")
        self._thread_id = threading.get_ident()
        self._insert_lock = asyncio.Lock()
        self._closed_because: str | None = None

    async def add_record(
        self, topic: str, value: bytes | None, key: bytes | None, headers: Any, **unsupported: int | None
    ) -> Sent:
        """Add an encoded record. Raises `DeliveryError` if its topic would reject it. Its position is unknown: -1."""
        for name, argument in unsupported.items():
            if argument is not None:
                raise TypeError(f"With inbox=, a record goes through the outbox, which has no {name}=. Fix: remove it.")
        event = _make_event(secrets.token_hex(16), topic, key, value, headers)
        await self.sender.encode_bytes(topic, value, key, headers)
        await self._add(event)
        return Sent(topic, UNKNOWN, UNKNOWN, UNKNOWN)

    async def add_job(self, queue: Queue[Any], value: Any, **options: Any) -> SentJob:
        """Add a job. `options` are those of `Queue.send`."""
        event = make_job_event(queue, value, **options)
        await self._add(event)
        if not options["result"]:
            return SentJob(event.event_id)
        job: SentJob = self.sender.app.job(event.event_id)  # it also finds the row
        return job

    @contextlib.contextmanager
    def around_blocking_call(self) -> Iterator[None]:
        """In the thread of a synchronous handler, insert the events of the block's call when that has returned."""
        if self._is_async or threading.get_ident() != self._thread_id:
            yield
            return
        events: list[Event] = []
        token = _BLOCKING_CALL_EVENTS.set(events)
        try:
            yield
        finally:
            _BLOCKING_CALL_EVENTS.reset(token)
        for event in events:
            self._declared.outbox._store(self._db, event)

    def close(self, reason: str = HAS_ENDED) -> None:
        """Make later sends raise RuntimeError with this reason."""
        self._closed_because = reason

    async def wait_for_insert(self) -> None:
        """Wait until no insert runs. One task of a handler can fail while another one still sends."""
        async with self._insert_lock:
            pass

    async def _add(self, event: Event) -> None:
        async with self._insert_lock:
            if self._closed_because is not None:
                raise RuntimeError(self._closed_because)
            check_outbox(self._declared, self._database)
            if self._is_async:
                await self._db.run_sync(self._declared.outbox._store, event)
                return
            events = _BLOCKING_CALL_EVENTS.get()
            if events is None:
                raise RuntimeError(SENT_ELSEWHERE)
            events.append(event)


class TransactionalHandler:
    """Calls a function in a transaction. Raises TypeError if only one of the function and the database is async.

    record_event   records an event in the inbox, in a synchronous transaction, and returns whether it is new
    to             the topic for the function's results
    """

    def __init__(
        self,
        function: Callable[..., Any],
        declared: Declarations,
        database: Database,
        record_event: Callable[[Any, Context], bool],
        to: str | None,
    ) -> None:
        self._function = function
        self._handler = Handler(function)
        self._declared = declared
        self._database = database
        self._record_event = record_event
        self._to = to
        self._is_async = hasattr(database.source, "sync_engine")
        name = self._handler.name
        if self._is_async and not any(map(inspect.iscoroutinefunction, unwrap_layers(function))):
            raise TypeError(f"The engine of the inbox is async, and {name} is not. Fix: write `async def`.")
        if self._handler.is_async and not self._is_async:
            raise TypeError(
                f"{name} is async, and the database of the inbox is not. Fix: write `def`, and send with `.blocking`."
                " With SQLAlchemy, you can also use an async engine."
            )

    def build_function(self) -> Callable[..., Any]:
        """Return what the subscription calls in place of the user's function. It returns None or `SKIPPED`."""
        run: Callable[..., Any] = self._run_async if self._is_async else self._run_sync
        function: Callable[..., Any] = functools.partial(run)  # unlike a method, it can have another name
        function.__qualname__ = self._handler.name
        return function

    def _run_sync(self, value: Any, context: Any) -> object:
        outer_call = CURRENT_CALL.get()
        with open_transaction(self._database) as db:
            if not self._record_event(db, context):
                return SKIPPED
            sends = TransactionSends(self._declared, self._database, db)
            with self._route_sends(context, db, sends) as call:
                args, kwargs = self._handler._bind(value, context)
                result = self._function(*args, **kwargs)
                if is_unstarted_work(result):
                    raise TypeError(
                        f"{self._handler.name} returned a {type(result).__name__}, which cannot run in a synchronous"
                        " transaction. Fix: do the work in the function."
                    )
                _check_not_abandoned(outer_call)  # after a stop, the next line would start the app again
                if call.has_open_sends or self._has_result(result):
                    self._declared.sender.calls.run(lambda: self._finish_sends(call, context, result))
                self._check_transaction(db)
            _check_not_abandoned(outer_call)
        return None

    async def _run_async(self, value: Any, context: Any) -> object:
        async with open_async_transaction(self._database) as db:
            if not await db.run_sync(self._record_event, context):
                return SKIPPED
            sends = TransactionSends(self._declared, self._database, db)
            try:
                with self._route_sends(context, db, sends) as call:
                    args, kwargs = self._handler._bind(value, context)
                    result = self._function(*args, **kwargs)
                    if is_unstarted_work(result):
                        result = await self._handler._await_result(result)
                    await self._finish_sends(call, context, result)
            finally:
                await sends.wait_for_insert()
            await db.run_sync(self._check_transaction)
        return None

    def _check_transaction(self, db: Any) -> None:
        """Raise if the synchronous transaction `db` has failed.

        After an error that the handler has caught, PostgreSQL takes a commit for a rollback, and reports nothing.
        """
        self._database.run_in_transaction(db, bool, "SELECT 1")

    @contextlib.contextmanager
    def _route_sends(self, context: Context, db: Any, sends: TransactionSends) -> Iterator[HandlerCall]:
        """Within the block, give `db` to the context, and pass all sends to `sends`.

        They have a call of their own, because hooks run outside of the transaction, and so send directly.
        """
        outer_call = CURRENT_CALL.get()
        assert outer_call is not None
        call = HandlerCall()
        call.limit = outer_call.limit
        call.outbox_sends = sends
        call_token = CURRENT_CALL.set(call)
        blocking_token = AROUND_BLOCKING_CALL.set(sends.around_blocking_call)
        context._db = db
        try:
            yield call
        finally:
            context._db = None
            sends.close()
            call.discard()
            with contextlib.suppress(ValueError):  # Python may garbage collect a coroutine in another context
                CURRENT_CALL.reset(call_token)
                AROUND_BLOCKING_CALL.reset(blocking_token)

    def _has_result(self, result: Any) -> bool:
        return self._to is not None and result is not None

    async def _finish_sends(self, call: HandlerCall, context: Context, result: Any) -> None:
        """Run the sends that the function has not awaited, and then send its result to the topic `to`."""
        await call.finish()
        if self._has_result(result):
            assert self._to is not None
            await context.send(self._to, result, key=context.key)


def _check_not_abandoned(call: HandlerCall | None) -> None:
    """Raise if the subscription no longer waits for this thread: the record may be a dead letter by now."""
    if call is not None and call.has_returned:
        raise RuntimeError("The handler was cancelled, so its transaction is rolled back.")
