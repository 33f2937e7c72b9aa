"""Asks `OutageWatch` about the calls of one subscription, and says which of their records must wait."""

from collections.abc import Callable, Sequence

from redbroker.app.calls.fault_rule import EARLY_CALL, Call
from redbroker.app.calls.handler import Handler
from redbroker.app.calls.outage_watch import FailureOutcome, OutageWatch, format_reason
from redbroker.app.handlers.batch_context import BatchRecord
from redbroker.app.handlers.call.requested_records import RequestedRecords
from redbroker.app.handlers.order.item import Key
from redbroker.app.handlers.order.partition_work import Failure
from redbroker.app.handlers.subscription import Subscription
from redbroker.base.types import TopicPartition
from redbroker.client.failure_headers import find_earlier_attempts, has_at_fault_header
from redbroker.client.types import ConsumerRecord


class RecordOutages:
    """Decides which failed records of a subscription wait for an outage, and which ones use an attempt.

    is_trial      returns whether a record runs before an earlier one that waits: see `order/waiting_partition.py`
    note_failure  gets each record that waits for an outage, with its error: see `Chain.note_failure`
    """

    def __init__(
        self,
        subscription: Subscription,
        watch: OutageWatch,
        requested_records: RequestedRecords,
        is_trial: Callable[[ConsumerRecord], bool],
        note_failure: Callable[[ConsumerRecord, Exception], None],
    ) -> None:
        self._requested_records = requested_records
        self._is_trial = is_trial
        self._note_failure = note_failure
        self._topic = subscription.topic.name
        self._retry = subscription.retry
        self._uses_database = subscription.options["inbox"] is not None
        self._orders_keyless = subscription.orders_keyless
        self._watch = watch
        self.begin_call = watch.begin_call
        self.format_hint = watch.format_hint

    def choose_key(self, record: ConsumerRecord) -> Key:
        """Return the key by which the executor orders a record: records with equal keys run one after the other.

        A record without a key gets its offset, so it waits for no other. But if the subscription orders such
        records, they share the key None.
        """
        return record.offset if record.key is None and not self._orders_keyless else record.key

    def is_at_fault(self, record: ConsumerRecord) -> bool:
        """Return whether a record fails with an error of `outage_on` while others succeed, so that it uses attempts."""
        return self._watch.is_at_fault(self._build_watch_key(record))

    def note_success(self, handler: Handler, record: ConsumerRecord, call: Call) -> None:
        """Report to the watch that a handler has succeeded, which may show that its outage is over."""
        if call is not EARLY_CALL:  # a call that has begun before any failure shows nothing
            self._watch.note_success(handler, self._build_watch_key(record), call)

    async def judge(self, handler: Handler, record: ConsumerRecord, call: Call, error: Exception) -> Failure | None:
        """Return how a failed record must wait, if an outage may be the cause. Return None if it uses an attempt.

        A record that an operator has given up never waits.
        """
        attempts = find_earlier_attempts(record, self._topic).attempts
        # The header says that its last attempt has failed while other records succeeded. On a first attempt, it is not
        # ours: the sender has copied the headers of another record.
        was_at_fault = attempts > 0 and has_at_fault_header(record)
        outcome = await self._watch.judge(
            handler,
            self._build_watch_key(record),
            call,
            error,
            self._retry,
            was_at_fault=was_at_fault,
            uses_database=self._uses_database,
        )
        # A trial has passed an earlier record that waits, and may have failed for lack of it. So it uses no attempt,
        # but waits as if a server were away.
        if outcome is FailureOutcome.COUNTS and self._is_trial(record):
            outcome = FailureOutcome.AWAY
        if outcome is FailureOutcome.COUNTS or self._requested_records.is_given_up(record):
            return None
        self._note_failure(record, error)
        return Failure(record, outcome, format_reason(error), attempts)

    async def may_be_outage(self, error: Exception) -> bool:
        """Return whether an outage may have caused the exception of a call with any number of records."""
        return await self._watch.may_be_outage(error, self._retry, uses_database=self._uses_database)

    async def judge_batch(
        self, handler: Handler, batch: Sequence[BatchRecord], call: Call, *, shows_success: bool
    ) -> list[Failure]:
        """Return how those failed records of a batch must wait that an outage may have failed. A key has at most one.

        call           when the call has begun. It is `EARLY_CALL` if no outage was suspected then
        shows_success  whether the records that have not failed may show that an outage is over
        """
        waits: list[Failure] = []
        for record in batch:
            if record.error is not None:
                if wait := await self.judge(handler, record._stored, call, record.error):
                    waits.append(wait)
            elif shows_success:
                # Handlers work in order, so this success came after the failures above. It counts as a later call,
                # because only those show that the failed records are at fault themselves.
                self.note_success(handler, record._stored, self.begin_call(handler) if waits else call)
        return waits

    def _build_watch_key(self, record: ConsumerRecord) -> tuple[TopicPartition, Key]:
        """Return the partition and the key of a record, by which `OutageWatch` distinguishes records."""
        return TopicPartition(record.topic, record.partition), self.choose_key(record)
