"""Keeps the stream time of one task behind each partition that can still send it events.

    orders:3      read up to 12:05 ─┐
    payments:3    read up to 11:58 ─┼─► complete up to 11:58, until a later time is overdue (`state/silence.py`)
    its senders   at 12:01 or later ─┘

Records are processed meanwhile, unless their order matters (`plan/waits.py`). Only what is due waits.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from redbroker.features.streams.run.tasks.inputs import LIVE_MS
from redbroker.features.streams.state.silence import Overdue, Partition, Reading
from redbroker.features.streams.state.stored_waits import decode_topic_ms, encode_reading, encode_wait

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.features.streams.plan.waits import Waits
    from redbroker.features.streams.run.tasks.held_results import HeldResults
    from redbroker.features.streams.run.tasks.inputs import Input, Inputs
    from redbroker.features.streams.state.stream_time import StreamTime


class PartitionWait:
    """Sets `StreamTime.complete_ms`, and reports how far the task has read its partitions.

    overdue     the last result of the `SilenceWatch`
    awaited     the slowest partition for which the task waits; None if it waits for none
    usable_ms   up to this time, the records that the task sends need not wait for a partition in a later task
    """

    def __init__(
        self,
        waits: Waits,
        inputs: Inputs,
        time: StreamTime,
        fields: Mapping[str, bytes],
        clock: Callable[[], int],
        read_to: Callable[[str], int],
        held_results: HeldResults,
    ) -> None:
        self._held_results = held_results
        self.waits = waits
        self.overdue = Overdue()
        self.awaited: Partition | None = None
        self.usable_ms = -1
        self.checkpoints: dict[str, tuple[float, float]] = {}  # see `passed_senders.py`
        self._inputs = inputs
        self._time = time
        self._clock = clock
        self._read_to = read_to
        self._event_inputs = [inputs.by_topic[topic] for topic in waits.inputs]
        has_senders = any(task_input.source.internal for task_input in self._event_inputs)
        self.has_several_partitions = has_senders or len(self._event_inputs) > 1
        own_topics = [topic for topic, task_input in inputs.by_topic.items() if not task_input.source.internal]
        self._reported_topics = [topic for topic in own_topics if topic in {*waits.inputs, *waits.followed_topics}]
        self._buffered_ms = dict.fromkeys(self._reported_topics, -1)  # about the largest time of the records that wait
        self._resumed_ms = dict.fromkeys(self._reported_topics, -1)
        self._arrival_clock_ms = dict.fromkeys(self._reported_topics, -math.inf)
        self._failed_offsets = dict.fromkeys(self._reported_topics, range(0))  # the last ones that have failed in a row
        self._buffering_since_ms = clock()  # when the task last got records while it had none
        if waits.waiting_records != "none":
            inputs.ordered_topics = waits.inputs
            inputs.limit_records = self.limit_records
        if waits.inputs:
            topic_ms = {topic: decode_topic_ms(fields, topic) for topic in own_topics if topic in waits.inputs}
            time.senders_wait = waits.senders_wait
            time.begin_waiting(topic_ms, has_senders=has_senders, has_one_topic=len(own_topics) == 1)

    def note_arrival(self, task_input: Input, records: Sequence[ConsumerRecord]) -> None:
        """Note records that were just added to an input."""
        clock_ms = self._clock()
        if len(self._inputs) <= len(records):
            self._buffering_since_ms = clock_ms
        topic = task_input.source.topic
        if topic in self._reported_topics or topic in self.waits.inputs:
            self._time.follow_ms = -1
        if topic not in self._reported_topics:
            return
        if clock_ms - self._arrival_clock_ms[topic] >= LIVE_MS:
            self._resumed_ms[topic] = task_input.get_event_ms(records[0])
        self._arrival_clock_ms[topic] = clock_ms
        self._buffered_ms[topic] = task_input.get_event_ms(records[-1])

    def note_failure(self, record: ConsumerRecord) -> None:
        """Note that a record was skipped, or has become a dead letter."""
        if record.topic in self._reported_topics:
            failed = self._failed_offsets[record.topic]
            start = failed.start if failed.stop == record.offset else record.offset
            self._failed_offsets[record.topic] = range(start, record.offset + 1)

    # --- how far the task may go ---------------------------------------------------------------------------------

    @property
    def may_follow_clock(self) -> bool:
        """Whether `idle=` may move the time. Where partitions meet, all of them must be silent."""
        return self.overdue.is_all_silent or not self.has_several_partitions

    @property
    def has_recent_failure(self) -> bool:
        """Whether a partition still gets records that fail. Its own windows stay open for their corrected copies."""
        recent_ms = self._clock() - self.waits.follow_after_ms
        for topic, failed in self._failed_offsets.items():
            if failed and failed.stop == self._read_to(topic) and self._arrival_clock_ms[topic] > recent_ms:
                return True
        return False

    def update_complete_ms(self) -> None:
        """Raise the time up to which all events have arrived."""
        time = self._time
        if not self._event_inputs:
            return
        passed_ms = min(self._compute_own_passed_ms(), time.passed_upstream.time_ms)
        if passed_ms <= time.complete_ms:
            return
        for task_input in self._event_inputs:
            # The task has already taken later records. Nothing may close before these have caught up.
            earliest_ms = max(task_input.earliest_ms, time.topic_ms.get(task_input.source.topic, -1))
            if earliest_ms < time.seen_ms:
                passed_ms = min(passed_ms, earliest_ms)
        time.complete_ms = max(time.complete_ms, passed_ms)

    def limit_records(self, next_ms: int) -> float:
        """Return the time up to which events can be taken if their order matters, and the next one has this time."""
        is_recent = next_ms >= self._buffering_since_ms - self.waits.wait_ms
        if is_recent and self.waits.waiting_records == "old":
            return math.inf
        passed_ms = min(self._compute_own_passed_ms(), self._time.passed_upstream.records_ms)
        if is_recent and self.waits.waiting_records == "behind results" and next_ms < self._held_results.next_result_ms:
            return max(passed_ms, next_ms)  # no further, because this record can set a timer
        return passed_ms

    @property
    def holds_record(self) -> bool:
        """Whether the next record waits for a partition, and for nothing else."""
        if not self._inputs.ordered_topics or not len(self._inputs):
            return False
        next_ms = int(self._inputs.first_ms)
        return self.limit_records(next_ms) < next_ms < self._time.limit_ms

    @property
    def sends_waiting_records(self) -> bool:
        """Whether the records that the task sends now are so old that a later task keeps them until `usable_ms`."""
        return self.waits.feeds_order and self._time.reached_ms < self._clock() - self.waits.wait_ms

    def _compute_own_passed_ms(self) -> float:
        """Return the time that the task's own partitions have passed, or that is overdue; infinite without any."""
        slowest_ms = min(map(self._get_read_ms, self._time.topic_ms), default=math.inf)
        return max(slowest_ms, self._time.overdue_ms)

    def _get_read_ms(self, topic: str) -> int:
        """Return the time up to which a partition of the task is read."""
        processed_ms = self._time.topic_ms.get(topic, self._time.seen_ms)
        return max(processed_ms, self._buffered_ms[topic]) if len(self._inputs.by_topic[topic]) else processed_ms

    def note_first_records(self) -> None:
        """Let the next record of each topic count as read. It can be later than the last one, which usually does."""
        for topic in self._reported_topics:
            self._buffered_ms[topic] = max(self._buffered_ms[topic], self._get_first_ms(topic))

    def _get_first_ms(self, topic: str) -> int:
        task_input = self._inputs.by_topic[topic]
        return task_input.get_event_ms(task_input.get_first_record()) if len(task_input) else -1

    # --- for other tasks and processes ---------------------------------------------------------------------------

    def get_readings(self) -> dict[str, Reading]:
        """Return how far the task has read each event topic."""
        readings = {}
        for topic in self._reported_topics:
            offset = max(self._read_to(topic), self._inputs.by_topic[topic].offset or 0)
            failed = self._failed_offsets[topic]
            good_end = failed.start if failed.stop == offset else offset
            time_ms = max(self._get_read_ms(topic), self._get_first_ms(topic))
            readings[topic] = Reading(offset, time_ms, self._resumed_ms[topic], good_end)
        return readings

    def encode_fields(self) -> dict[str, str]:
        """Return the fields that a commit stores in the task's hash."""
        fields = encode_wait(self.awaited) if self.waits.inputs or self.waits.followed_topics else {}
        for topic, reading in self.get_readings().items():
            processed_ms = self._time.topic_ms.get(topic, self._time.seen_ms)
            fields |= encode_reading(topic, reading, processed_ms)
        return fields
