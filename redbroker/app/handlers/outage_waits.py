"""Keeps records that have met an outage in their place, and runs them again.

    executor ──► processor raises Excused ──► the task is suspended ──► its turn ──► processor, again
                                                                                        └── fails: try a later record

The record stays in front of its key, or of its partition, and no commit passes it. While its task is suspended, it is
not stuck, and a stop or rebalance does not wait for it.

Without an independent probe, only the successes of other records can show that this one is at fault. So after each
failed probe, later records of the partition run out of turn, until one fails: those that have no earlier record with
their key. In a real outage, the first one that needs the dependency fails as well, so the order of such records stays.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Callable, Collection, Iterator
from functools import partial
from typing import Any

from redbroker.app.calls.handler import Handler
from redbroker.app.calls.outages import Outages
from redbroker.app.handlers.batch_executor import BatchExecutor
from redbroker.app.handlers.batch_processor import BatchProcessor
from redbroker.app.handlers.keyed_executor import AHEAD_RECORDS_MAX, KeyedExecutor
from redbroker.app.handlers.ordered_executor import HELD_BYTES_MAX, RetryLater, measure_record
from redbroker.app.handlers.processor import RecordProcessor
from redbroker.app.handlers.record_outages import Excuse, Excused, Work, name_work
from redbroker.app.handlers.subscription import Subscription
from redbroker.app.retries import RetriedRecord
from redbroker.base.types import TopicPartition
from redbroker.client.types import ConsumerRecord

PROBES_IN_ORDER = 1
"""So many probes of a record must have failed before later records are tried, too: most hiccups are shorter."""


class OutageWaits:
    """Stands between the executor and the processor of a subscription. Set `executor` before the first record.

    resume   lets the consumer read a partition again
    """

    executor: KeyedExecutor[ConsumerRecord] | BatchExecutor[ConsumerRecord]

    def __init__(
        self,
        subscription: Subscription,
        processor: RecordProcessor,
        outages: Outages,
        resume: Callable[[TopicPartition], None],
    ) -> None:
        self._topic = subscription.topic
        self._processor = processor
        self._outages = outages
        self._resume = resume
        options = subscription.options
        self._orders_records_without_key = options["retry"].keep_order and options["parallel_by_key"] <= 1
        self._waiting: dict[asyncio.Task[Any] | None, list[ConsumerRecord]] = {}  # what each task has left to do
        self._trials: dict[TopicPartition, asyncio.Event] = {}  # set when the record that runs out of turn has ended
        self._trial_numbers = itertools.count(1)
        self._last_trials: dict[Work, int] = {}  # of the records that have failed out of turn
        self._ended_early: dict[Work, RetryLater | None] = {}  # how the other ones have ended
        processor.outages.has_untried = self._has_untried

    @property
    def partitions(self) -> set[TopicPartition]:
        """The partitions with a record that waits for an outage."""
        return {name_work(records[0]).partition for records in self._waiting.values() if records}

    async def handle(self, record: ConsumerRecord) -> None:
        """Process a record, and return when it is done, however long an outage lasts."""
        if (self._trials or self._ended_early) and await self._has_ended_early(record):
            return None
        try:
            try:
                return await self._processor.process(record)
            except Excused as excused:
                excuse = excused.excuse
            await self._ride_out(excuse)  # not in `except`, which would keep the failed call's variables
        finally:
            if self._outages.has_suspects:
                self._forget(record)

    async def handle_batch(self, records: list[ConsumerRecord]) -> None:
        """Process a batch, and return when all its records are done, however long an outage lasts."""
        if self._ended_early:
            records = [record for record in records if not await self._has_ended_early(record)]
        try:
            if records and (excuse := await self._try(records)):
                await self._ride_out(excuse)
        finally:
            if self._outages.has_suspects:
                for record in records:
                    self._forget(record)

    def forget_partitions(self, partitions: Collection[TopicPartition]) -> None:
        """Drop all that is known of the records of these partitions. Call it when their handlers have ended."""
        for work in [*self._outages.list_suspects(), *self._last_trials, *self._ended_early]:
            if work.partition in partitions:
                self._outages.forget(work)
                self._last_trials.pop(work, None)
                self._ended_early.pop(work, None)

    # --- inside --------------------------------------------------------------------------------------------------

    async def _ride_out(self, excuse: Excuse) -> None:
        """Run excused records again until all are done."""
        task = asyncio.current_task()
        records = self._waiting[task] = list(excuse.records)
        failed_probe_count = 0
        try:
            await asyncio.sleep(0)  # an eager task factory runs this before the executor knows the task
            while True:
                work = excuse.work
                self._processor.key_guard.leave()
                is_probe = await self.executor.suspend(records[0].offset, partial(self._outages.wait_for_turn, work))
                next_excuse = await self._continue(records)
                if next_excuse is None:
                    return
                excuse = next_excuse
                if excuse.work != work:
                    failed_probe_count = 0
                    if work.is_batch:
                        self._outages.forget(work)
                elif is_probe and not self._outages.has_own_probe(work):
                    failed_probe_count += 1
                    goes_on = failed_probe_count > PROBES_IN_ORDER
                    while goes_on and not self._outages.should_run_now(work):
                        goes_on = await self._try_later_record(excuse.handler, records)
        finally:
            del self._waiting[task]

    async def _continue(self, records: list[ConsumerRecord]) -> Excuse | None:
        """Process these records in order, and remove those that are done, until some are excused.

        The first batch has one record, and each further one twice as many. So one that is at fault soon fails alone.
        """
        size = 1
        while records:
            chunk = records[:size]
            excuse = await self._try_again(chunk)
            left = [] if excuse is None else excuse.records
            records[:size] = left
            for work in {*map(name_work, chunk)} - {*map(name_work, left)}:
                self._outages.forget(work)
            if excuse is not None:
                return excuse
            size *= 2
        return None

    async def _try_again(self, records: list[ConsumerRecord]) -> Excuse | None:
        """Make another call in the task of an earlier one."""
        self._begin_again(records)
        return await self._try(records)

    def _begin_again(self, records: list[ConsumerRecord]) -> None:
        """Let the executor and the key guard take the current task for a new handler of these records."""
        self._processor.key_guard.leave()
        if isinstance(self.executor, BatchExecutor):
            self.executor.begin_again(records)
        else:
            self.executor.begin_again(records[0])

    async def _try(self, records: list[ConsumerRecord]) -> Excuse | None:
        """Process a batch, or a single record. Return None if all are done."""
        try:
            if isinstance(self._processor, BatchProcessor):
                await self._processor.process_batch(records)
            else:
                await self._processor.process(records[0])
        except Excused as excused:
            return excused.excuse
        return None

    async def _try_later_record(self, handler: Handler, own_records: list[ConsumerRecord]) -> bool:
        """Run a record out of turn: the first one that was never tried, or else the one that was tried longest ago.

        Return False if there is none, or if it must wait for the outage, too.
        """
        first = own_records[0]
        partition = name_work(first).partition
        self._begin_again([first])  # or the record of the last trial would still take its key
        if self._topic.has_schemas:
            await self._topic.load_schemas(self.executor.list_queued(partition))
        if partition in self._trials:
            return False
        if not self._has_untried(handler, first):
            self._read_ahead(partition)
        candidates = sorted(self._list_free(first), key=lambda record: self._last_trials.get(name_work(record), 0))
        record = next((record for record in candidates if self._processor.find_handler(record) is handler), None)
        if record is None:
            return False
        work = name_work(record)
        self._last_trials[work] = next(self._trial_numbers)
        trial = self._trials[partition] = asyncio.Event()
        self._processor.outages.out_of_turn.add(work)
        try:
            if await self._try_again([record]) is not None:
                return False
            if record in own_records:
                own_records.remove(record)
            else:
                self._ended_early[work] = None
            self._forget(record)
        except RetryLater as retry_later:
            self._ended_early[work] = retry_later
            self._forget(record)
        finally:
            self._processor.outages.out_of_turn.remove(work)
            del self._trials[partition]
            trial.set()
        return True

    def _has_untried(self, handler: Handler, failed: ConsumerRecord) -> bool:
        """Return whether a record for this handler that has not failed can run out of turn, before `failed`."""
        untried = (record for record in self._list_free(failed) if not self._outages.is_suspect(name_work(record)))
        return any(self._processor.find_handler(record) is handler for record in untried)

    def _list_free(self, failed: ConsumerRecord) -> Iterator[ConsumerRecord]:
        """Yield the records of the partition of `failed` that wait for their turn, but not for one with their key."""
        partition = name_work(failed).partition
        own_records = self._waiting.get(asyncio.current_task(), [])
        begun = [failed, *own_records[:1], *self.executor.list_begun(partition)]
        begun_offsets = {record.offset for record in begun}
        taken_keys = {record.key for record in begun}
        for record in [*own_records, *self.executor.list_queued(partition)]:
            work = name_work(record)
            if work in self._ended_early and self._ended_early[work] is None:
                continue
            has_order = record.key is not None or self._orders_records_without_key
            is_behind_another = has_order and record.key in taken_keys
            taken_keys.add(record.key)
            if is_behind_another or record.offset in begun_offsets:
                continue
            waits_for_retry = work in self._ended_early or type(record) is RetriedRecord
            if not (waits_for_retry or self._processor.outages.was_at_fault(record)):
                yield record

    def _read_ahead(self, partition: TopicPartition) -> None:
        """Let one more poll read a full partition, which may bring other keys, unless a limit is reached."""
        if partition not in self.executor.full_partitions:
            return
        queued = self.executor.list_queued(partition)
        has_room = len(queued) < AHEAD_RECORDS_MAX and sum(map(measure_record, queued)) < HELD_BYTES_MAX
        if has_room and not self.executor.is_too_far_ahead(partition):
            self.executor.full_partitions.remove(partition)
            self._resume(partition)

    async def _has_ended_early(self, record: ConsumerRecord) -> bool:
        """Return whether a record whose turn has come is done already. Raises `RetryLater` if it has ended so."""
        work = name_work(record)
        if work in self._processor.outages.out_of_turn:
            await self._trials[work.partition].wait()
        if work not in self._ended_early:
            return False
        if retry_later := self._ended_early.pop(work):
            raise retry_later
        return True

    def _forget(self, record: ConsumerRecord) -> None:
        """Drop what is known of the failures of a record, and of a batch that began with it."""
        self._outages.forget(name_work(record))
        self._outages.forget(name_work(record, is_batch=True))
        self._last_trials.pop(name_work(record), None)
