"""Runs a handler with `batch=` and `inbox=`: all records of a call share one transaction.

The function gets only the records that are new. If one of them fails, the whole transaction is rolled back, and
`app/handlers/call/batch_processor.py` calls the handler again with parts of the batch.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.handler import Handler
from redbroker.app.handlers.batch_context import BatchContext, BatchRecord, end_records
from redbroker.app.handlers.call.batch_results import ResultMatcher
from redbroker.features.outbox.handler_transaction import InboxRows, Result, TransactionalHandler
from redbroker.features.outbox.inbox_marks import Mark
from redbroker.features.outbox.send_ids import SendIds

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.features.outbox.database import Database


class BatchItems[T](list[T]):
    """The values or records of a batch. A loop over them shows `ids` to which record a send belongs."""

    def __init__(self, items: Sequence[T], records: Sequence[BatchRecord], ids: SendIds) -> None:
        super().__init__(items)
        self._pairs = list(zip(items, records, strict=True))
        self._ids = ids

    def __iter__(self) -> Iterator[T]:
        # The handler may have sorted the list. Equal numbers can be one object, whose records then come in order.
        records_by_item: dict[int, list[BatchRecord]] = {}
        for item, record in reversed(self._pairs):
            records_by_item.setdefault(id(item), []).append(record)
        outer_event = self._ids.looped_event
        try:
            for item in super().__iter__():
                records = records_by_item.get(id(item))
                self._ids.looped_event = records.pop() if records else None
                yield item
        finally:
            self._ids.looped_event = outer_event

    def __reduce__(self) -> tuple[type[list[T]], tuple[list[T]]]:
        """Make a copy or a pickle a plain list."""
        return list, (self[:],)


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
        self, values: list[Any], context: BatchContext, new_marks: Sequence[Mark], ids: SendIds
    ) -> tuple[list[Any], BatchContext]:
        records = [mark.event for mark in new_marks if isinstance(mark.event, BatchRecord)]
        new_values = BatchItems([record.record.value for record in records], records, ids)
        return new_values, BatchContext(BatchItems(records, records, ids), context.group, context._send, context.app)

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
