"""The context of a batch handler: its records, which of them have failed, and a method to send."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from typing import Any, NamedTuple

from redbroker.app.calls.context import SendingContext
from redbroker.app.calls.log_fields import LogFields, of_record
from redbroker.app.retries import History, earlier_attempts
from redbroker.client.types import ConsumerRecord, Sent

__all__ = ["BLOCK", "BatchContext", "BatchRecord"]

LATE = "The handler has ended, so it is too late for a record to fail. Fix: await each task before the handler returns."


class BatchRecord:
    """One attempt at one record of a batch. `record`, `key`, `headers`, `attempt` and `origin` are as in `Context`.

    An exception in `with` fails only this record, and the handler continues after the block. With `exactly_once`, what
    the block sends is stored only if this record does not fail.

        for order, record in zip(orders, ctx.records):
            with record:
                await invoices.send(invoice_of(order), key=record.key)
    """

    __slots__ = ("_group", "_stored", "_topic", "error", "has_ended", "record")

    def __init__(self, record: ConsumerRecord, topic: str, group: str) -> None:
        self.record = record
        self._topic = topic
        self._group = group
        self._stored = record
        self.error: Exception | None = None
        """Why the record has failed, if it has."""
        self.has_ended = False

    @property
    def key(self) -> Any:
        """The record's key."""
        return self.record.key

    @property
    def headers(self) -> Sequence[tuple[str, bytes | None]]:
        """The record's headers, in order. A name may appear more than once."""
        return self.record.headers

    @property
    def origin(self) -> History:
        """Where the record was first sent."""
        return earlier_attempts(self.record, self._topic)

    @property
    def attempt(self) -> int:
        """1 the first time."""
        return self.origin.attempts + 1

    def fail(self, error: Exception) -> None:
        """Retry this record, or make it a dead letter, as if its own handler had raised. The first error counts."""
        if not isinstance(error, Exception):
            raise TypeError(f'error = {error!r} is wrong: it is an exception, as in fail(ValueError("no customer")).')
        if self.has_ended:
            raise RuntimeError(LATE)
        if self.error is None:
            self.error = error

    def __enter__(self) -> None:
        fields = LogFields(of_record, self.record, self._topic, self._group)
        fields.__enter__()
        BLOCK.set(Block(self, fields, BLOCK.get()))

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        block = BLOCK.get()
        if block is not None and block.record is self:  # otherwise Python deletes the coroutine of a closed event loop
            BLOCK.set(block.outer)
            block.fields.__exit__(kind, error, trace)
        if self.has_ended or not isinstance(error, Exception):
            return False
        self.fail(error)
        return True


class Block(NamedTuple):
    """A `with record:` that runs."""

    record: BatchRecord
    fields: LogFields
    outer: Block | None


BLOCK: ContextVar[Block | None] = ContextVar("redbroker_batch_block", default=None)


class BatchContext(SendingContext):
    """One call of a batch handler. `send` and `blocking` are as in `Context`.

    records    a `BatchRecord` for each value, in the same order
    group      the subscription's group

        async def store(orders: list[Order], ctx: BatchContext) -> None:
            for place, error in await insert_many(orders):
                ctx.records[place].fail(error)

    - A batch begins after the one before it. Retries form batches, too. In `app.test()`, `t.advance` ends `batch_wait`.
    - `parallel_by_key` is rejected. Health and metrics count records, not calls.
    - Records that cannot be decoded are left out, and `undecodable` applies to each.
    - With `to`, return a list with one result or None for each value. A result gets the key of its record. Those of
      failed records are not sent.
    - If a failure stops the app, no record of the batch is committed. At a stop or rebalance, running batches may
      finish.
    - If the process dies twice, the records of its batches run alone. Only then does `delivery_limit` count.
    - A call has one span, with a link to the trace of each record. Log records name the first record, or the one whose
      `with record:` runs.
    - With `exactly_once`, send within `with record:`. If you send outside of it and a record fails, all sends of the
      call are discarded. The handler is then called again with the other records, which is no new attempt. Jobs with
      `delay=`, `at=` or `unique=` must be sent within the block.
    """

    __slots__ = ("records",)

    def __init__(
        self,
        records: Sequence[BatchRecord],
        group: str,
        send: Callable[..., Awaitable[Sent]],
        app: Any = None,
    ) -> None:
        super().__init__(group, send, app)
        self.records = records
