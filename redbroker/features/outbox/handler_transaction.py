"""Runs a handler or job with `inbox=`: its event, its changes and all that it sends are one database transaction.

    begin ─► record the event in the inbox ─► the function, whose sends go into the outbox ─► commit
                └─► it is recorded already: skip

The inbox's row must never be committed without the rest, or the next attempt would be skipped. PostgreSQL refuses a
commit by the handler: see `transaction_guard`. SQLite cannot, so there the row is taken out while the function runs.
Its write lock keeps other transactions away meanwhile.
"""

import contextlib
import functools
import inspect
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol

from redbroker.app.calls.handler import Handler, is_unstarted_work
from redbroker.app.handlers.handler_inbox import SKIPPED
from redbroker.app.sending.app_loop import AROUND_BLOCKING_CALL
from redbroker.app.sending.handler_call import CURRENT_CALL, HandlerCall
from redbroker.base.callables import unwrap_layers
from redbroker.features.outbox.connection import Rows, SqlConnection
from redbroker.features.outbox.dialects import execute
from redbroker.features.outbox.inbox_marks import CURRENT_GUARD, InboxEvent, Mark, delete_marks, insert_marks
from redbroker.features.outbox.open_transaction import OpenAsyncTransaction, OpenTransaction
from redbroker.features.outbox.send_ids import SendIds
from redbroker.features.outbox.transaction_guard import (
    EndedEarlyError,
    begin_with_sentinel,
    can_begin_with_sentinel,
    log_early_end,
    remove_sentinel,
    sentinel_prevents_commit,
    set_sentinel,
    watch_transaction,
)
from redbroker.features.outbox.transaction_sends import TransactionSends

if TYPE_CHECKING:
    from redbroker.app.calls.context import Context
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.features.outbox.database import Database


class InboxRows(Protocol):
    """The part of `Inbox` that knows its rows."""

    _keep_ms: int

    def _make_mark(self, event: InboxEvent) -> Mark: ...
    def _create_send_ids(self, marks: Sequence[Mark]) -> SendIds: ...
    def _count_skip(self, event: InboxEvent, call: HandlerCall | None, *, calls_is_new: bool) -> None: ...


class Result(NamedTuple):
    """What a function has returned for an event, with the key of that event. It is sent within `block()`."""

    value: Any
    key: Any
    block: Callable[[], contextlib.AbstractContextManager[object]] = contextlib.nullcontext


class TransactionalHandler:
    """Calls a function in a transaction. Raises TypeError if only one of the function and the database is async.

    to           the topic for the function's results
    handler      binds the function's arguments, if they are not those of a subscription
    keep_result  gets the context and the function's result within the transaction, and returns that of the call
    """

    holds_events = False
    """Whether the rows of a call's sends are inserted together: see `held_events`."""

    def __init__(
        self,
        function: Callable[..., Any],
        declared: Declarations,
        database: Database,
        inbox: InboxRows,
        to: str | None,
        *,
        handler: Handler | None = None,
        keep_result: Callable[[Any, Any], object] = lambda _context, _result: None,
    ) -> None:
        self._function = function
        self._handler = handler or Handler(function)
        self._keep_result = keep_result
        self._declared = declared
        self._database = database
        self._inbox = inbox
        self._to = to
        self._is_async = database.is_async
        name = self._handler.name
        if self._is_async and not any(map(inspect.iscoroutinefunction, unwrap_layers(function))):
            raise TypeError(f"The engine of the inbox is async, and {name} is not. Fix: write `async def`.")
        if self._handler.is_async and not self._is_async:
            raise TypeError(
                f"{name} is async, and the database of the inbox is not. Fix: write `def`, and send with `.blocking`."
                " With SQLAlchemy, you can also use an async engine."
            )

    def build_function(self) -> Callable[..., Any]:
        """Return what is called in place of the user's function. It returns the kept result, or `SKIPPED`."""
        run: Callable[..., Any] = self._run_async if self._is_async else self._run_sync
        function: Callable[..., Any] = functools.partial(run)  # unlike a method, it can have another name
        function.__qualname__ = self._handler.name
        return function

    def _run_sync(self, value: Any, context: Any) -> object:
        outer_call = CURRENT_CALL.get()
        marks = self._make_marks(context)
        with self._database.open_transaction(self._handler.name) as transaction:
            new_marks = self._begin(transaction, marks)
            if new_marks:
                ids = self._inbox._create_send_ids(new_marks)
                value, context = self._leave_out_known(value, context, new_marks, ids)
                with watch_transaction(transaction.connection, self._handler.name):
                    result = self._call_sync(transaction, value, context, ids)
                    transaction.end_session()
                _check_not_abandoned(outer_call)
                self._complete(transaction, new_marks)
        self._note_commit(marks, new_marks)
        return result if new_marks else SKIPPED

    async def _run_async(self, value: Any, context: Any) -> object:
        marks = self._make_marks(context)
        async with self._database.open_async_transaction() as transaction:
            new_marks = await transaction.run_sync(lambda: self._begin(transaction.sync, marks))
            if new_marks:
                ids = self._inbox._create_send_ids(new_marks)
                value, context = self._leave_out_known(value, context, new_marks, ids)
                with watch_transaction(transaction.sync.connection, self._handler.name):
                    result = await self._call_async(transaction, value, context, ids)
                    await transaction.run_sync(transaction.sync.end_session)
                await transaction.run_sync(lambda: self._complete(transaction.sync, new_marks))
        self._note_commit(marks, new_marks)
        return result if new_marks else SKIPPED

    def _make_marks(self, context: Any) -> list[Mark]:
        """Return a mark for each event of a call."""
        return [self._inbox._make_mark(context)]

    def _leave_out_known(self, value: Any, context: Any, new_marks: Sequence[Mark], ids: SendIds) -> tuple[Any, Any]:
        """Return the value and the context for the function, without the events that are not new."""
        return value, context

    def _list_results(self, context: Any, returned: Any) -> list[Result]:
        """Return the results for `to` in what the function has returned."""
        return [] if self._to is None or returned is None else [Result(returned, context.key)]

    def _begin(self, transaction: OpenTransaction, marks: Sequence[Mark]) -> list[Mark]:
        """Mark events, and return the marks of the new ones. If there are any, set the sentinel of the transaction."""
        connection = transaction.connection
        schema = self._database.schema
        has_sentinel = False

        def run_listed(row_connection: SqlConnection, sql: str, arguments: Sequence[Any]) -> Rows:
            nonlocal has_sentinel
            # Without a shared schema, the application chooses the table. It may do so when a cursor is opened.
            has_shared_schema = schema.load_layout(row_connection).shared_schema is not None
            has_sentinel = has_shared_schema and can_begin_with_sentinel(row_connection)
            run = begin_with_sentinel if has_sentinel else execute
            return run(row_connection, sql, arguments)

        self._database.call_in_transaction(transaction.db, lambda _: None)  # raises if each statement would commit
        new_marks = insert_marks(
            schema,
            connection,
            marks,
            self._inbox._keep_ms,
            is_shared=True,
            run_listed=run_listed,
            guard=CURRENT_GUARD.get(),
        )
        if not new_marks:
            if has_sentinel:
                remove_sentinel(connection)
            return []
        if not sentinel_prevents_commit(connection):
            delete_marks(schema, connection, new_marks)
        if not has_sentinel:
            set_sentinel(connection)
        return new_marks

    def _complete(self, transaction: OpenTransaction, new_marks: Sequence[Mark]) -> None:
        """Complete the transaction, which may commit it. Raises if it has failed, or has lost the sentinel."""
        connection = transaction.connection
        try:
            remove_sentinel(connection, may_commit=transaction.may_commit_in_driver())
        except EndedEarlyError:
            log_early_end(self._handler.name)
            raise
        if not sentinel_prevents_commit(connection):
            insert_marks(self._database.schema, connection, new_marks, self._inbox._keep_ms, is_shared=True)

    def _note_commit(self, marks: Sequence[Mark], new_marks: Sequence[Mark]) -> None:
        """Report the commit to the guard, and count the events that were known. A call that has failed is repeated."""
        if guard := CURRENT_GUARD.get():
            guard.note_commit(marks, new_marks)
        new_events = {id(mark.event) for mark in new_marks}
        for mark in marks:
            if id(mark.event) not in new_events:
                self._inbox._count_skip(mark.event, CURRENT_CALL.get(), calls_is_new=False)

    def _call_sync(self, transaction: OpenTransaction, value: Any, context: Any, ids: SendIds) -> object:
        """Call a synchronous function, insert all that it sends, and return the kept result."""
        outer_call = CURRENT_CALL.get()
        sends = TransactionSends(self._declared, self._database, transaction, turns=None, ids=ids)
        with self._route_sends(context, transaction.db, sends) as call:
            args, kwargs = self._handler._bind(value, context)
            result = self._function(*args, **kwargs)
            if is_unstarted_work(result):
                raise TypeError(
                    f"{self._handler.name} returned a {type(result).__name__}, which cannot run in a synchronous"
                    " transaction. Fix: do the work in the function."
                )
            _check_not_abandoned(outer_call)  # after a stop, a send would start the app again
            unsent_results = self._flush_and_add_results(transaction, sends, call, self._list_results(context, result))
            kept_result = self._keep_result(context, result)
            if call.has_open_sends() or unsent_results:
                with AROUND_BLOCKING_CALL.set(None):  # they are deferred, too, and so overtake no other thread's sends
                    self._declared.sender.calls.run(lambda: self._finish_sends(call, context, unsent_results))
            sends.insert_remaining_events()
        return kept_result

    async def _call_async(self, transaction: OpenAsyncTransaction, value: Any, context: Any, ids: SendIds) -> object:
        """Call an async function, insert all that it sends, and return the kept result."""
        turns = transaction.start_turns()
        sends = TransactionSends(self._declared, self._database, transaction.sync, turns, ids)
        try:
            with self._route_sends(context, transaction.db, sends) as call:
                args, kwargs = self._handler._bind(value, context)
                result = self._function(*args, **kwargs)
                if is_unstarted_work(result):
                    result = await self._handler._await_result(result)
                turns.check_no_overlap()  # else the flush would report only a consequence
                results = self._list_results(context, result)
                flush = functools.partial(self._flush_and_add_results, transaction.sync, sends, call, results)
                unsent_results = await turns.run(flush)
                kept_result = self._keep_result(context, result)
                await self._finish_sends(call, context, unsent_results)
                if self.holds_events:
                    await turns.run(sends.insert_remaining_events)
        finally:
            await turns.wait_until_idle()  # one task of a handler can fail while another one still sends
        turns.check_no_overlap()
        return kept_result

    @contextlib.contextmanager
    def _route_sends(self, context: Context, db: object, sends: TransactionSends) -> Iterator[HandlerCall]:
        """Within the block, give `db` to the context, and pass all sends to `sends`.

        They have a call of their own, because hooks run outside of the transaction, and so send directly.
        """
        outer_call = CURRENT_CALL.get()
        assert outer_call is not None
        call = HandlerCall(storage_url=outer_call.storage_url, may_run_again=outer_call.may_run_again)
        call.limit = outer_call.limit
        call.noted_sends = outer_call.noted_sends  # another app sends directly
        call.outbox_sends = sends
        call_token = CURRENT_CALL.set(call)
        blocking_token = AROUND_BLOCKING_CALL.set(sends.around_blocking_call)
        context._db = db
        try:
            with sends.hold_events(db) if self.holds_events else contextlib.nullcontext():
                yield call
            sends.confirm_success()
        except BaseException:
            call.has_failed = True
            raise
        finally:
            context._db = None
            sends.close()
            call.discard()
            with contextlib.suppress(ValueError):  # Python may garbage collect a coroutine in another context
                CURRENT_CALL.reset(call_token)
                AROUND_BLOCKING_CALL.reset(blocking_token)

    def _flush_and_add_results(
        self, transaction: OpenTransaction, sends: TransactionSends, call: HandlerCall, results: list[Result]
    ) -> list[Result]:
        """Flush the transaction, and add the results for `to`. Return those that must wait."""
        transaction.flush()  # while the handler can still send: the application's events of a flush may do that
        if self._to is None or call.has_open_sends() or sends.has_deferred_events:  # those come first
            return results
        for index, result in enumerate(results):
            with result.block():
                if not sends.add_result_at_once(self._to, result.value, result.key):
                    return results[index:]
        return []

    async def _finish_sends(self, call: HandlerCall, context: Context, results: list[Result]) -> None:
        """Run the sends that the function has not awaited, and then send its results to the topic `to`."""
        await call.finish()
        for result in results:
            assert self._to is not None
            with result.block():
                await context.send(self._to, result.value, key=result.key)


def _check_not_abandoned(call: HandlerCall | None) -> None:
    """Raise if the subscription no longer waits for this thread: the record may be a dead letter by now."""
    if call is not None and call.has_returned:
        raise RuntimeError("The handler was cancelled, so its transaction is rolled back.")
