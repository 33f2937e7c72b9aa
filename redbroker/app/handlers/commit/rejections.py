"""Takes back records that count as done, because a broker has rejected one of their results in a transaction.

Such a record runs again, and so do the later records of its key, whose results are dropped. The commit is repeated
without them. Nothing fails here: if the broker rejects the result again, in a dry run, that call fails like any other.

There is no `await` here. So no commit sees a record as done whose results are gone.
"""

import logging
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from redbroker.app.handlers.order.item import Item, Key
from redbroker.base.types import TopicPartition, format_record_position
from redbroker.client.types import ConsumerRecord

if TYPE_CHECKING:
    from redbroker.app.handlers.commit.done_notes import DoneNotes
    from redbroker.app.handlers.commit.skipped_events import SkippedEvents
    from redbroker.app.handlers.order.executor import Executor
    from redbroker.app.sending.result_buffer import ResultBuffer, Results
    from redbroker.client.consumer.rejected_records import RejectedRecords

log = logging.getLogger(__name__)


class Rejections:
    """Deals with the rejected commits of one subscription with `exactly_once`.

    choose_key  returns the key by which the executor orders a record
    """

    def __init__(
        self,
        buffer: ResultBuffer,
        *,
        executor: Executor,
        done_notes: DoneNotes,
        skipped_events: SkippedEvents,
        choose_key: Callable[[ConsumerRecord], Key],
    ) -> None:
        self._buffer = buffer
        self._executor = executor
        self._done_notes = done_notes
        self._skipped_events = skipped_events
        self._choose_key = choose_key

    def take_back(self, rejected: RejectedRecords) -> None:
        """Let the records with a rejected result run again, each in front of the later records of its key."""
        for partition, all_results in self._buffer.list_results().items():
            rejected_records: list[ConsumerRecord] = []
            for results in all_results:
                if results.find_error(rejected):
                    rejected_records += results.source
            if not rejected_records:
                continue
            position = format_record_position(*partition, rejected_records[0].offset)
            log.info("%s is handled again, because its transaction has failed: %s", position, rejected)
            for record in rejected_records:
                self._buffer.note_rejected(record)
            self._reopen(partition, self._add_later_records(rejected_records, all_results))

    def _add_later_records(self, records: list[ConsumerRecord], all_results: list[Results]) -> list[ConsumerRecord]:
        """Return these records, and the later ones of their keys that have results. The oldest is the first.

        Records of a batch can share their results, and so bring in further keys.
        """
        found = {record.offset: record for record in records}
        earlier_count = 0
        while len(found) > earlier_count:
            earlier_count = len(found)
            first_offsets = {self._choose_key(found[offset]): offset for offset in sorted(found, reverse=True)}
            for results in all_results:
                if any(self._is_behind(record, first_offsets) for record in results.source):
                    found.update((record.offset, record) for record in results.source)
        return [found[offset] for offset in sorted(found)]

    def _is_behind(self, record: ConsumerRecord, first_offsets: dict[Key, int]) -> bool:
        """Return whether `first_offsets` has the key of a record, with its offset or an earlier one."""
        first_offset = first_offsets.get(self._choose_key(record))
        return first_offset is not None and first_offset <= record.offset

    def _reopen(self, partition: TopicPartition, records: list[ConsumerRecord]) -> None:
        """Drop the results of these records, return them to the backlog, and let the next commit leave them open."""
        backlog = self._done_notes.get_backlog(partition)
        assert backlog is not None
        keys = set[Key]()
        for record in records:
            key = self._choose_key(record)
            keys.add(key)
            if backlog.is_done(record.offset):  # otherwise it runs or waits
                self._buffer.discard(record)
                backlog.reopen(record.offset)
                backlog.put_back(Item(record.offset, key, record))
        for task, running_records in self._executor.start_over(partition, keys):
            task.add_done_callback(partial(self._discard_after_call, running_records))
        self._done_notes.go_back(partition, self._buffer.last_commits.get(partition))
        self._skipped_events.ledgers[partition].go_back()

    def _discard_after_call(self, records: list[ConsumerRecord], _task: object) -> None:
        """Drop the results of a call that has ended. If they were dropped earlier, its sends would fail."""
        for record in records:
            self._buffer.discard(record)
