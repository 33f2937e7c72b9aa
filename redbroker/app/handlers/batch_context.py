"""The context of a batch handler: its records, which of them have failed, and a method to send."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Hashable, Iterable, Sequence
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any, NamedTuple

from redbroker.app.calls.attempt_errors import release_after_attempt
from redbroker.app.calls.context import SendingContext
from redbroker.app.calls.error_context import read_bound_variables
from redbroker.app.calls.log_fields import LogFields, describe_record
from redbroker.app.calls.sentry_scopes import fork_scope
from redbroker.base.background import get_running_loop_or_none
from redbroker.base.resent_header import remove_resent_header
from redbroker.client.failure_headers import History, find_earlier_attempts
from redbroker.client.types import ConsumerRecord, Sent

__all__ = ["CURRENT_BLOCK", "BatchContext", "BatchRecord"]

FAILED_TOO_LATE = (
    "The handler has ended, so it is too late for a record to fail. Fix: await each task before the handler returns."
)

Decoded = tuple[ConsumerRecord, ConsumerRecord]
"""A record as it is stored, and the same record with the types of its topic."""


class FailedKeys:
    """The keys with a record that the handler has failed in one call. `choose_key` returns what orders a record."""

    def __init__(self, choose_key: Callable[[ConsumerRecord], Hashable]) -> None:
        self._choose_key = choose_key
        self._first_offsets: dict[Hashable, int] = {}

    def add(self, record: ConsumerRecord) -> None:
        """Note that a record has failed."""
        key = self._choose_key(record)
        self._first_offsets[key] = min(record.offset, self._first_offsets.get(key, record.offset))

    def has_earlier(self, record: ConsumerRecord) -> bool:
        """Return whether an earlier record of the same key has failed."""
        return self._first_offsets.get(self._choose_key(record), record.offset) < record.offset


class BatchRecord:
    """One attempt at one record of a batch: its key, headers and origin, and the means to fail only this record.

    An exception in `with` fails only this record, and the handler continues after the block. With `exactly_once`, what
    the block sends is stored only if this record does not fail. If the blocks of several records are nested, an
    exception fails them all.

        for order, record in zip(orders, ctx.records):
            with record:
                await invoices.send(invoice_of(order), key=record.key)
    """

    __slots__ = (
        "_failed_keys",
        "_group",
        "_has_call_ended",
        "_is_mark_pending",
        "_is_put_off",
        "_stored",
        "_topic",
        "error",
        "record",
    )

    def __init__(self, record: ConsumerRecord, topic: str, group: str) -> None:
        self.record = record
        self._topic = topic
        self._group = group
        self._stored = record  # `begin_records` replaces it by the undecoded record, which the inbox needs
        self.error: Exception | None = None
        """Why the record has failed, if it has."""
        self._has_call_ended = False
        self._failed_keys: FailedKeys | None = None
        self._is_put_off = False
        self._is_mark_pending: Callable[[], bool] = lambda: False  # by `Inbox.is_new`, in an open transaction

    @property
    def key(self) -> Any:
        """The record's key."""
        return self.record.key

    @property
    def headers(self) -> Sequence[tuple[str, bytes | None]]:
        """The record's headers, in order. A name may appear more than once."""
        return remove_resent_header(self.record.headers)

    @property
    def origin(self) -> History:
        """The topic, partition, offset and timestamp with which the record was first sent, before any retry."""
        return find_earlier_attempts(self.record, self._topic)

    @property
    def attempt(self) -> int:
        """The number of this attempt: 1 the first time, 2 for the first retry."""
        return self.origin.attempts + 1

    def fail(self, error: Exception) -> None:
        """Retry this record, or make it a dead letter, as if its own handler had raised `error`.

        ctx.records[index].fail(ValueError("no customer"))

        If it waits, the later records of its key in this call are not done, and run again after it. Only the first
        error counts. Raises TypeError if `error` is not an exception, and RuntimeError if the handler has returned.

        Raises `error` if `inbox.is_new` has marked the record in a transaction that is still open, to roll that back.
        """
        self._note_failure(error)
        if self._is_mark_pending():
            raise error

    def _note_failure(self, error: Exception) -> None:
        if not isinstance(error, Exception):
            raise TypeError(f'error = {error!r} is wrong: it is an exception, as in fail(ValueError("no customer")).')
        if self._has_call_ended:
            raise RuntimeError(FAILED_TOO_LATE)
        with fork_scope():  # the handler goes on, and may name the user of the next record
            release_after_attempt(error, read_bound_variables())
        if self.error is None:
            self.error = error
        if self._failed_keys is not None:
            self._failed_keys.add(self._stored)

    def _put_off_behind_failure(self) -> bool:
        """If an earlier record of its key has failed in this call, let this one run in a later call. Return whether.

        It is for an inbox, which would otherwise skip this record when it runs again after the failed one.
        """
        if self._failed_keys is not None and self._failed_keys.has_earlier(self._stored):
            self._is_put_off = True
        return self._is_put_off

    def _fail_after_call(self, error: Exception) -> None:
        """Fail this record after its handler has ended: with the call's exception, or because of its result."""
        self.error = error

    def _own_sends(self) -> AbstractContextManager[object]:
        """Let the sends of a block belong to this record, as `with` does, but without catching its exception."""
        log_fields = LogFields(describe_record, self.record, self._topic, self._group)
        return CURRENT_BLOCK.set(Block(self, log_fields, owner=None, outer=None))

    def __enter__(self) -> None:
        # Log lines and sends belong to this record until `__exit__`.
        log_fields = LogFields(describe_record, self.record, self._topic, self._group)
        log_fields.__enter__()
        CURRENT_BLOCK.set(Block(self, log_fields, owner=_get_task_or_thread(), outer=CURRENT_BLOCK.get()))

    def __exit__(self, error_type: object, error: BaseException | None, trace: object) -> bool:
        """Fail this record with the exception of the block, and suppress it, unless the handler has ended.

        An exception also passes if it must roll back the record's row in an inbox, which would skip its retry.
        """
        block = CURRENT_BLOCK.get()
        # The current block is not ours if the garbage collector closes the handler's coroutine after its event loop has
        # closed. This method then runs in another context, whose variables must stay as they are.
        if block is not None and block.record is self:
            CURRENT_BLOCK.set(block.outer)
            block.log_fields.__exit__(error_type, error, trace)
        if self._has_call_ended or not isinstance(error, Exception):
            return False
        records = [self, *_list_open_records()]  # the exception may have cut their work short, too
        for record in records:
            record._note_failure(error)
        return not any(record._is_mark_pending() for record in records)


def _list_open_records() -> list[BatchRecord]:
    """Return the records whose blocks this task or thread has opened, and is still in."""
    owner = _get_task_or_thread()
    block = CURRENT_BLOCK.get()
    records = []
    # A task inherits the blocks of the one that has started it, but its exceptions do not pass through them.
    while block is not None and block.owner is owner:
        records.append(block.record)
        block = block.outer
    return records


def begin_records(batch: Iterable[Decoded], topic: str, group: str, failed_keys: FailedKeys) -> tuple[BatchRecord, ...]:
    """Return the records for one call of a batch handler. Pass them to `end_records` when it has ended."""
    records = []
    for stored, decoded in batch:
        record = BatchRecord(decoded, topic, group)
        record._stored = stored
        record._failed_keys = failed_keys
        records.append(record)
    return tuple(records)


def end_records(records: Iterable[BatchRecord]) -> None:
    """Note that the handler of these records has ended. A task that it has left behind can no longer fail them."""
    for record in records:
        record._has_call_ended = True


def _get_task_or_thread() -> object:
    """Return the task that is running, or the thread if there is none."""
    task = asyncio.current_task() if get_running_loop_or_none() is not None else None
    return task or threading.current_thread()


class Block(NamedTuple):
    """A `with record:` block that is running in the task or thread `owner`. `outer` is the one around it, if any."""

    record: BatchRecord
    log_fields: LogFields
    owner: object
    outer: Block | None


CURRENT_BLOCK: ContextVar[Block | None] = ContextVar("redbroker_batch_block", default=None)


class BatchContext(SendingContext):
    """The context of one call of a batch handler: its records, and `send` and `blocking.send` for other topics.

    records    a `BatchRecord` for each value, in the same order
    group      the subscription's group

        async def store(orders: list[Order], ctx: BatchContext) -> None:
            for index, error in await insert_many(orders):
                ctx.records[index].fail(error)

    - A batch begins after the one before it. Retries form batches, too. In `app.test()`, `t.advance` ends `batch_wait`.
    - `parallel_by_key` is rejected. Health and metrics count records, not calls.
    - Records that cannot be decoded are left out, and `undecodable` applies to each.
    - If the handler raises, it is called with halves of the batch, until a record fails alone. Only that one uses an
      attempt. Records that have failed with `fail` or in `with record:` are left out.
    - If a failed record waits, the later ones of its key in the same call run again after it.
    - With `to`, return a list with one result or None for each value. A result gets the key of its record, and is sent
      only if that record is done. If the handler returns None, the batch is done without results, with a warning.
    - At a stop or rebalance, running batches may finish.
    - If the process dies twice, the records of its batches run alone. Only then does `delivery_limit` count.
    - A call has one span, with a link to the trace of each record. Log records name the first record, or the one whose
      `with record:` runs.
    - With `inbox`, a call is one transaction, which is `db`, and has only the records that the inbox does not know. If
      one of them fails, the call is rolled back. That record then runs alone, and the others without it.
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

    def _list_current_records(self) -> list[ConsumerRecord]:
        """Return the undecoded records for which the caller works: that of its `with record:`, or else all."""
        block = CURRENT_BLOCK.get()
        records = self.records if block is None else [block.record]
        return [record._stored for record in records]

    @property
    def _topic(self) -> str | None:
        """The subscription's topic; None without records."""
        return self.records[0]._topic if self.records else None
