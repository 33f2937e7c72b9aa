"""Asks `OutageWatch` about the calls of one subscription, and says which of their records must wait."""

from collections.abc import Callable, Sequence
from typing import Literal

from redbroker.app.calls.fault_rule import EARLY_CALL, Call
from redbroker.app.calls.handler import Handler
from redbroker.app.calls.outage_watch import FailureOutcome, OutageWatch, format_reason
from redbroker.app.handlers.batch_context import BatchRecord
from redbroker.app.handlers.order.backlog import Key
from redbroker.app.handlers.order.partition_work import Failure, NotDone
from redbroker.app.handlers.subscription import Subscription
from redbroker.base.types import TopicPartition
from redbroker.client.failure_headers import AT_FAULT_HEADER, find_earlier_attempts
from redbroker.client.types import ConsumerRecord


class RecordOutages:
    """Decides which failed records of a subscription wait for an outage, and which ones use an attempt.

    is_trial  returns whether a record runs before its turn: see `waiting_partition.py`
    """

    def __init__(
        self, subscription: Subscription, watch: OutageWatch, is_trial: Callable[[ConsumerRecord], bool]
    ) -> None:
        self._is_trial = is_trial
        self._topic = subscription.topic.name
        self._retry = subscription.options["retry"]
        self._uses_database = subscription.options["inbox"] is not None
        self._orders_keyless = self._retry.keep_order and subscription.options["parallel_by_key"] <= 1
        self._watch = watch
        self.begin_call = watch.begin_call
        self.format_hint = watch.format_hint
        self.given_up: dict[TopicPartition, set[int]] = {}
        """The offsets of the records whose next failure is their last, because an operator has said so."""
        self.watched: dict[tuple[TopicPartition, int], str] = {}
        """For the records that an operator has asked about: the field of `Answer` that counts them once done."""

    def choose_key(self, record: ConsumerRecord) -> Key:
        """Return what orders a record. Those without a key have an order only with `keep_order`."""
        return record.offset if record.key is None and not self._orders_keyless else record.key

    def is_at_fault(self, record: ConsumerRecord) -> bool:
        """Return whether the failure of a record has counted, although its error is one of an outage."""
        return self._watch.is_at_fault(self._name(record))

    def is_given_up(self, record: ConsumerRecord) -> bool:
        return record.offset in self.given_up.get(TopicPartition(record.topic, record.partition), ())

    def note_sent_away(self, record: ConsumerRecord, outcome: Literal["dead", "failed"]) -> None:
        """Note that a record has gone to the dead-letter topic, or to a retry topic."""
        position = TopicPartition(record.topic, record.partition), record.offset
        if position in self.watched:
            self.watched[position] = outcome

    def note_success(self, handler: Handler, record: ConsumerRecord, call: Call) -> None:
        """Note that a call has handled a record."""
        if call is not EARLY_CALL:
            self._watch.note_success(handler, self._name(record), call)

    async def judge(self, handler: Handler, record: ConsumerRecord, call: Call, error: Exception) -> Failure | None:
        """Return how a failed record must wait for an outage; None if it uses an attempt."""
        attempts = find_earlier_attempts(record, self._topic).attempts
        # Without an earlier attempt, a handler has passed on the headers of another record.
        was_at_fault = attempts > 0 and any(name == AT_FAULT_HEADER for name, _ in record.headers)
        outcome = await self._watch.judge(
            handler,
            self._name(record),
            call,
            error,
            self._retry,
            was_at_fault=was_at_fault,
            uses_database=self._uses_database,
        )
        if outcome is FailureOutcome.COUNTS and self._is_trial(record):  # only a failure in its turn counts
            outcome = FailureOutcome.AWAY
        if outcome is FailureOutcome.COUNTS or self.is_given_up(record):
            return None
        return Failure(record, outcome, format_reason(error), attempts)

    async def judge_batch(
        self, handler: Handler, batch: Sequence[BatchRecord], call: Call, error: Exception | None, *, has_skipped: bool
    ) -> NotDone | None:
        """Return the records of a batch that must run again without using an attempt; None if there are none.

        error        what the handler has raised, if it has
        has_skipped  whether an inbox has skipped records during the call, so that a success proves nothing
        """
        if call is EARLY_CALL and error is None and all(record.error is None for record in batch):
            return None
        # Any record may have caused the handler's error, so none is blamed for it: each must first fail alone.
        is_alone = len(batch) == 1
        is_excused = error is not None and not is_alone and await self._may_be_outage(error)
        failures: dict[Key, Failure] = {}
        others = []
        for record in batch:
            stored = record._stored
            key = self.choose_key(stored)
            own_error = error if is_alone and record.error is None else record.error
            if own_error is not None and key not in failures:
                if failure := await self.judge(handler, stored, call, own_error):
                    failures[key] = failure
            elif own_error is not None or is_excused:
                others.append(stored)
            elif error is None and not has_skipped and key not in failures:
                # Handlers work in order, so this success came after those failures.
                self.note_success(handler, stored, self.begin_call(handler) if failures else call)
        return NotDone(list(failures.values()), others) if failures or others else None

    async def _may_be_outage(self, error: Exception) -> bool:
        return await self._watch.may_be_outage(error, self._retry, uses_database=self._uses_database)

    def _name(self, record: ConsumerRecord) -> tuple[TopicPartition, Key]:
        """Return the key of a record for `OutageWatch`."""
        return TopicPartition(record.topic, record.partition), self.choose_key(record)
