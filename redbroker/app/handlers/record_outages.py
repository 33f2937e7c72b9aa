"""Asks `Outages` about the failed calls of one subscription. `outage_waits.py` runs the excused records again."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import NamedTuple

from redbroker.app.calls.handler import Handler
from redbroker.app.calls.outage_rule import EARLY_CALL, Call
from redbroker.app.calls.outages import Outages
from redbroker.app.handlers.batch_context import BatchRecord
from redbroker.app.handlers.subscription import Subscription
from redbroker.app.retries import AT_FAULT_HEADER, find_earlier_attempts
from redbroker.base.types import TopicPartition
from redbroker.client.types import ConsumerRecord


class Work(NamedTuple):
    """Names a record for `Outages`, or the batch that begins with it."""

    partition: TopicPartition
    offset: int
    is_batch: bool = False


def name_work(record: ConsumerRecord, *, is_batch: bool = False) -> Work:
    """Return the name of a record, or of the batch that begins with it."""
    return Work(TopicPartition(record.topic, record.partition), record.offset, is_batch)


class Excuse(NamedTuple):
    """An outage may have failed a call of `handler`. `records` must run again, when it is the turn of `work`."""

    handler: Handler
    work: Work
    records: list[ConsumerRecord]


class Excused(BaseException):
    """Ends a call that has an `excuse`. Like a cancellation, it is no `Exception`: its delivery does not count."""

    def __init__(self, excuse: Excuse) -> None:
        super().__init__()
        self.excuse = excuse


class RecordOutages:
    """Decides which failed records of a subscription wait for an outage, and which ones use an attempt."""

    def __init__(self, subscription: Subscription, outages: Outages) -> None:
        self._subscription = subscription
        self._outages = outages
        self.begin_call = outages.begin_call
        self.format_hint = outages.format_hint
        self.out_of_turn: set[Work] = set()
        """The records that run now, although an earlier one of their partition waits."""
        self.has_untried: Callable[[Handler, ConsumerRecord], bool] = lambda handler, record: False
        """Returns whether a record for this handler that has not failed can run before the given one."""

    def was_at_fault(self, record: ConsumerRecord) -> bool:
        """Return whether the last attempt of a record has counted, although `outage_on` lists its error."""
        if not any(name == AT_FAULT_HEADER for name, _ in record.headers):
            return False
        # Without an earlier attempt, a handler has passed on the headers of another record.
        return find_earlier_attempts(record, self._subscription.topic.name).attempts > 0

    def note_success(self, handler: Handler, record: ConsumerRecord, call: Call) -> None:
        """Note that a call has handled a record, or a batch that begins with it."""
        if call is not EARLY_CALL:
            self._outages.note_success(handler, call, name_work(record))

    async def judge(self, handler: Handler, record: ConsumerRecord, call: Call, error: Exception) -> Excuse | None:
        """Return an excuse if a failed record must wait for an outage; None if it uses an attempt."""
        work = name_work(record)
        is_excused = await self._excuses(
            handler,
            work,
            call,
            error,
            has_untried=lambda: self.has_untried(handler, record),
            was_at_fault=self.was_at_fault(record),
        )
        return Excuse(handler, work, [record]) if is_excused else None

    async def judge_batch(
        self, handler: Handler, batch: Sequence[BatchRecord], call: Call, error: Exception | None, *, has_skipped: bool
    ) -> Excuse | None:
        """Return an excuse if records of a batch must wait for an outage; None if there are none.

        error        what the handler has raised, if it has
        has_skipped  whether an inbox has skipped records during the call, so that a success proves nothing
        """
        shows_successes = error is None and not has_skipped
        if error is None and all(record.error is None for record in batch):
            if shows_successes:
                self.note_success(handler, batch[0]._stored, call)
            return None
        if len(batch) == 1:
            own_error = batch[0].error or error
            assert own_error is not None
            return await self.judge(handler, batch[0]._stored, call, own_error)
        works = []
        excused_records = []
        # Any record may have caused the handler's error, so none is blamed for it: each must first fail alone.
        batch_work = name_work(batch[0]._stored, is_batch=True)
        is_batch_excused = error is not None and await self._excuses(handler, batch_work, call, error)
        for record in batch:
            work = name_work(record._stored)
            if record.error is not None:
                was_at_fault = self.was_at_fault(record._stored)
                if await self._excuses(handler, work, call, record.error, was_at_fault=was_at_fault):
                    works.append(work)
                    excused_records.append(record._stored)
            elif is_batch_excused:
                excused_records.append(record._stored)
            elif shows_successes and works:  # handlers work in order, so this success came after those failures
                self.note_success(handler, record._stored, self.begin_call(handler))
        if not excused_records:
            self._outages.forget(batch_work)
            return None
        return Excuse(handler, batch_work if is_batch_excused else works[0], excused_records)

    async def _excuses(
        self,
        handler: Handler,
        work: Work,
        call: Call,
        error: Exception,
        *,
        has_untried: Callable[[], bool] = lambda: True,
        was_at_fault: bool = False,
    ) -> bool:
        options = self._subscription.options
        return await self._outages.excuses(
            handler,
            work,
            call,
            error,
            options["retry"],
            has_untried=has_untried,
            was_at_fault=was_at_fault,
            uses_database=options["inbox"] is not None,
        )
