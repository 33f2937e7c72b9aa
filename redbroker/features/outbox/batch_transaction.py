"""Runs a handler with `batch=` and `inbox=`: all records of a call share one transaction.

The function gets only the records that are new. If one of them fails, the whole transaction is rolled back, and
`app/handlers/call/batch_processor.py` calls the handler again with parts of the batch.
"""

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.handler import Handler
from redbroker.app.handlers.batch_context import BatchContext, BatchRecord, end_records
from redbroker.app.handlers.call.batch_results import ResultMatcher
from redbroker.features.outbox.handler_transaction import InboxRows, Result, TransactionalHandler
from redbroker.features.outbox.inbox_marks import Mark

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.features.outbox.database import Database


class TransactionalBatchHandler(TransactionalHandler):
    """Calls the function of a batch in a transaction. A call returns the records that it has handled, or `SKIPPED`."""

    holds_events = True

    def __init__(
        self, function: Callable[..., Any], declared: Declarations, database: Database, inbox: InboxRows, to: str | None
    ) -> None:
        handler = Handler(function, kind=BatchContext)
        super().__init__(function, declared, database, inbox, to, handler=handler, keep_result=_get_records)
        self._result_matcher = ResultMatcher(handler.name, to)

    def _make_marks(self, context: BatchContext) -> list[Mark]:
        return [self._inbox._make_mark(record) for record in context.records]

    def _leave_out_known(
        self, values: list[Any], context: BatchContext, new_marks: Sequence[Mark]
    ) -> tuple[list[Any], BatchContext]:
        records = tuple(mark.event for mark in new_marks if isinstance(mark.event, BatchRecord))
        new_values = [record.record.value for record in records]
        return new_values, BatchContext(records, context.group, context._send, context.app)

    def _list_results(self, context: BatchContext, returned: Any) -> list[Result]:
        """Return the results for `to`. If a record has failed, raise its error, which rolls the transaction back."""
        end_records(context.records)  # a later failure would be committed
        for record in context.records:
            if record.error is not None:
                raise record.error
        results = self._result_matcher.match(context.records, returned)
        return [Result(value, record.key, record._own_sends) for record, value in results.items()]


def _get_records(context: BatchContext, _result: object) -> Sequence[BatchRecord]:
    return context.records
