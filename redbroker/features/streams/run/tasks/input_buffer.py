"""Takes in the records that are read for a task. It knows whether the task needs more, and how far it has got."""

from collections.abc import Callable, Iterable, Sequence
from operator import itemgetter
from typing import TYPE_CHECKING

from redbroker.features.streams.run.tasks.commits import Position

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.features.streams.advice.partitioners import PartitionerCheck
    from redbroker.features.streams.run.tasks.inputs import Input, Inputs, Run


BUFFERED_RECORDS = 8_000
BUFFERED_BYTES = 8 << 20
"""From so many waiting records, or bytes, of a topic on, its partition is paused. At half of that, it is resumed."""
get_value = itemgetter(5)
"""Returns the value of a ConsumerRecord."""


class InputBuffer:
    """The bookkeeping around the `inputs` of one task.

    leader_epochs   by topic: that of the record before the offset, at first from the last commit
    read_to         returns the offset after the records that were added, and after the markers of transactions that
                    follow
    read_epoch      returns the leader epoch of that offset
    """

    def __init__(
        self,
        inputs: Inputs,
        leader_epochs: dict[str, int],
        read_to: Callable[[str], int],
        read_epoch: Callable[[str], int],
        partitioner_check: PartitionerCheck,
    ) -> None:
        self.inputs = inputs
        self.read_to = read_to
        self._read_epoch = read_epoch
        self._leader_epochs = leader_epochs
        self._partitioner_check = partitioner_check
        self._waiting_bytes: dict[str, int] = {}  # by topic: an estimate for the values that wait
        self._broken: dict[tuple[str, int], Exception] = {}  # by topic and offset

    def add(self, topic: str, records: Sequence[ConsumerRecord]) -> None:
        """Add records that were read to the input of their topic, and check that their keys belong here."""
        task_input = self.inputs.by_topic[topic]
        task_input.add(records)
        self._partitioner_check.check(records)
        if task_input.source.is_awaited and not task_input.is_catching_up:
            # This topic is processed in the order of time, not of offsets. The epoch of the last processed record could
            # end before the committed offset, so take the epoch of the last record that was read.
            self._leader_epochs[topic] = records[-1].leader_epoch
        added_bytes = sum(map(len, filter(None, map(get_value, records))))
        self._waiting_bytes[topic] = self._waiting_bytes.get(topic, 0) + added_bytes

    def note_taken(self, task_input: Input, count: int) -> None:
        """Reduce the estimated bytes of an input in proportion, after `count` records were taken from it."""
        topic = task_input.source.topic
        remaining_count = len(task_input)
        self._waiting_bytes[topic] = self._waiting_bytes.get(topic, 0) * remaining_count // (remaining_count + count)

    def has_room(self, task_input: Input) -> bool:
        """Return whether an input can take more records, so that its partition need not be paused."""
        return self._has_less_than(task_input, BUFFERED_RECORDS, BUFFERED_BYTES)

    def is_half_empty(self, task_input: Input) -> bool:
        """Return whether an input has so few records that its partition should be read again."""
        return self._has_less_than(task_input, BUFFERED_RECORDS // 2, BUFFERED_BYTES // 2)

    def _has_less_than(self, task_input: Input, max_records: int, max_bytes: int) -> bool:
        """Return whether the records that can be processed are below both limits.

        Those that wait for other tasks do not count.
        """
        ready_count = self.inputs.count_ready(task_input)
        if not ready_count:
            return True
        if ready_count >= max_records:
            return False
        # The ready records have their share of the bytes: waiting_bytes * ready_count / len(task_input).
        return self._waiting_bytes[task_input.source.topic] * ready_count < max_bytes * len(task_input)

    # --- batches that cannot be decoded --------------------------------------------------------------------------

    def mark_broken(self, record: ConsumerRecord, error: Exception) -> None:
        """Note that a record stands for a batch that cannot be decoded, so that it fails with this error."""
        self._broken[record.topic, record.offset] = error

    def raise_if_broken(self, runs: Iterable[Run]) -> None:
        """Raise the error of the first of these records that is marked as broken, if there is one."""
        if not self._broken:
            return
        for _, records in runs:
            for record in records:
                if error := self._broken.get((record.topic, record.offset)):
                    raise error.with_traceback(None)  # each attempt would add its frames

    def forget_broken(self, record: ConsumerRecord) -> None:
        """Remove the mark of a record, if it has one, because it is skipped or has become a dead letter."""
        self._broken.pop((record.topic, record.offset), None)

    # --- positions -----------------------------------------------------------------------------------------------

    def mark_done(self, runs: Iterable[Run]) -> None:
        """Move the positions past these records, so that the next commit stores that they are processed."""
        for task_input, records in runs:
            task_input.mark_done(records)
            if not task_input.source.is_awaited:  # for topics that are sorted by time, `add` sets the epoch
                self._leader_epochs[task_input.source.topic] = records[-1].leader_epoch

    def skip_to_read_end(self, topic: str) -> None:
        """Move the position of a topic to where it was read, because no records to process are before that."""
        task_input = self.inputs.by_topic[topic]
        task_input.skip_to(self.read_to(topic))
        if not task_input.is_catching_up:  # until then, the stored epoch is that of later records
            self._leader_epochs[topic] = self._read_epoch(topic)

    def get_positions(self) -> dict[str, Position]:
        """Return where to continue each topic that has an offset."""
        return {
            topic: Position(task_input.offset, self._leader_epochs[topic])
            for topic, task_input in self.inputs.by_topic.items()
            if task_input.offset is not None
        }

    def encode_orders(self) -> dict[str, str]:
        """Return, for each topic that is sorted by time, which records after its position are done."""
        orders = {}
        for topic, task_input in self.inputs.by_topic.items():
            if order := task_input.encode_order():
                orders[topic] = order
        return orders
