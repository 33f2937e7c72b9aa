"""The records that a task has read and not processed, and which of them come next.

A task with several topics processes records in the order of their timestamps. It takes the earliest first record of all
topics. If a topic has no record here, but more in its log, the task waits for them: one could be earlier.

    orders   3  5  6  │  9      the next run is 3 5 6, because customers continues at 7
    customers         7  8

The consumer knows where a topic ended at its last fetch, which can be before a record of another topic was written. So
if results depend on time, a record is taken only after the ends were loaded again (`known_ends`).

Other tasks send to an internal topic, and may be behind. So no record passes the slowest of them
(`StreamTime.limit_ms`). If their order changes no result, live records do not wait while all tasks upstream keep up.
"""

import math
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from functools import partial
from heapq import merge
from itertools import chain, groupby, islice, repeat
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING

from redbroker.base.hidden_headers import read_sent_ms
from redbroker.features.streams.run.time_spans import read_time_ms
from redbroker.features.streams.state.reference_data import RowLimit

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.features.streams.plan.nodes import Source
    from redbroker.features.streams.run.operator import Operator
    from redbroker.features.streams.run.references import JudgedTable
    from redbroker.features.streams.state.stream_time import StreamTime


LIVE_MS = 1_000
"""Records that are not older than this are live."""
UNREAD_MS = -2
"""Stands for the time of a record that is not read yet. It could be the earliest, so a batch must end there."""
Run = tuple["Input", Sequence["ConsumerRecord"]]
"""Some records of one topic, which come one after another."""


class Interleaved(list[Run]):
    """The records of several topics, as one run for each.

    `order` has the input of the first record, the second, …
    """

    order: Sequence[Input]

    def split_in_time_order(self) -> list[Run]:
        """Return the records in the order of time, as runs that end wherever the topic changes."""
        remaining = {task_input: iter(records) for task_input, records in self}
        runs: list[Run] = []
        for task_input, turns in groupby(self.order):
            runs.append((task_input, [next(remaining[task_input]) for _ in turns]))
        return runs


class Input:
    """One source topic of a task: the records that were read and not processed, in the order of its log.

    offset       the next record to process; None if none was processed yet
    last_taken   the last record that was taken in the order of the log; None if there is none
    operator     receives the records
    one_by_one   each record goes through all operators before the next one (`Subtopology.is_one_by_one`)
    rank         decides which of two records with equal timestamps comes first: by `Source.precedence`, then by topic
    table        set by the task if its records are rows that can be reference data
    turn_times   returns the times by which some next records take turns with those of other topics. The task sets it to
                 `TimestampGuard.iter_turn_times`
    """

    __slots__ = (
        "_in_progress",
        "_records",
        "last_taken",
        "offset",
        "one_by_one",
        "operator",
        "rank",
        "source",
        "table",
        "turn_times",
    )

    def __init__(self, source: Source, operator: Operator, offset: int | None, one_by_one: bool = False) -> None:
        self.source = source
        self.operator = operator
        self.offset = offset
        self.last_taken: ConsumerRecord | None = None
        self.one_by_one = one_by_one
        self.table: JudgedTable | None = None
        self._records: deque[ConsumerRecord] = deque()
        self._in_progress: Sequence[ConsumerRecord] = ()  # taken, and not done
        self.turn_times: Callable[[Iterable[ConsumerRecord]], Iterator[int]] = partial(map, self.get_time_ms)
        self.rank = (*(-part for part in source.precedence), source.topic)

    def __len__(self) -> int:
        return len(self._records)

    @property
    def moves_time(self) -> bool:
        """Whether its records move the stream time. Rows of reference data do not."""
        return self.table is None or self.table.moves_time

    @property
    def is_catching_up(self) -> bool:
        """Whether the topic is read again up to where the last commit was, so that the records that are here must wait.

        Only a `SortedInput` does this.
        """
        return False

    @property
    def held_ms(self) -> float:
        """The earliest stream time of the records that are sorted behind a record with a later time.

        Only a `SortedInput` has such records, so here it is infinite.
        """
        return math.inf

    @property
    def earliest_ms(self) -> float:
        """The time at which the unprocessed records begin; infinite if there are none, and -1 if it is unknown."""
        if self._in_progress:
            return -1
        return self.get_event_ms(self._records[0]) if self._records else math.inf

    def get_event_ms(self, record: ConsumerRecord) -> int:
        """Return the time that the partition has passed with a record; -1 if the record moves no time."""
        return next(self.turn_times([record]))

    def get_time_ms(self, record: ConsumerRecord) -> int:
        """Return the time of a record: its timestamp, or what the source's `timestamp=` function finds in its value.

        If that fails, return -1. The record is then the earliest, so it is processed next, and its failure is handled
        there.
        """
        if self.source.timestamp is None:
            return record.timestamp_ms
        return read_time_ms(self.source, record)

    def add(self, records: Sequence[ConsumerRecord]) -> None:
        """Add records that were read."""
        self._records.extend(records)

    def get_records_after(self, record: ConsumerRecord, max_count: int) -> list[ConsumerRecord]:
        """Return up to `max_count` records that follow `record`, among those that are in progress or wait."""
        later_records: list[ConsumerRecord] = []
        for records in self._in_progress, self._records:
            first = bisect_right(records, record.offset, key=attrgetter("offset"))
            later_records += (records[index] for index in range(first, min(len(records), first + max_count)))
        return later_records[:max_count]

    @property
    def remembered_end(self) -> int:
        """The offset after all records that the task has read, as far as its commits remember them."""
        return self.offset or 0

    def rewind(self, end: int) -> None:
        """Forget the offsets from `end` on, because the log has lost their records. No record may have been added."""
        self.offset = min(self.offset or 0, end)

    def note_log_end(self, log_end: int) -> None:
        """Note that the log has no records from this offset on, also none beyond its high watermark.

        A failover can lose records. Only a `SortedInput` needs to know, because it may wait for them.
        """

    def get_first_ms(self) -> int:
        """Return the time by which the next record is ordered among those of other topics. A record must be waiting."""
        return next(self.turn_times(self._records))

    def get_first_record(self) -> ConsumerRecord:
        """Return the next record without taking it. A record must be waiting."""
        return self._records[0]

    def iter_times_ms(self) -> Iterator[int]:
        """Iterate over the times by which the waiting records are ordered among those of other topics."""
        return self.turn_times(self._records)

    def iter_records(self) -> Iterator[ConsumerRecord]:
        """Iterate over the waiting records, in the order in which they are taken."""
        return iter(self._records)

    def iter_sent_ms(self) -> Iterator[int]:
        """Iterate over the timestamps that the waiting records had in the topics of the application."""
        return map(read_sent_ms if self.source.internal else attrgetter("timestamp_ms"), self.iter_records())

    def get_latest_ms(self) -> int:
        """Estimate the latest time of the waiting records cheaply, from the first and the last one."""
        return max(self.turn_times((self._records[0], self._records[-1])))

    def count_ready(self, limit_ms: float) -> int:
        """Return how many records can be taken if those from the time `limit_ms` on must wait for tasks upstream.

        This input takes records in the order of the log, so it counts all of them. Only a `SortedInput` uses the limit.
        """
        return len(self._records)

    def take(self, max_count: int, until_ms: float) -> Sequence[ConsumerRecord]:
        """Remove and return the next records: at least one, at most `max_count`.

        It stops before the first record whose time is after `until_ms`, but the very first record is always taken.
        """
        records = self._records
        count = min(max_count, len(records))
        if until_ms < math.inf:
            for index, record in enumerate(islice(records, 1, count), 1):
                if self.get_time_ms(record) > until_ms:
                    count = index
                    break
        self._in_progress = [records.popleft() for _ in range(count)]
        self.last_taken = self._in_progress[-1]
        return self._in_progress

    def mark_done(self, records: Sequence[ConsumerRecord]) -> None:
        """Move the offset past `records`, the next ones of those that were taken, because they are processed."""
        self.offset = records[-1].offset + 1
        if self._in_progress and self._in_progress[-1].offset < self.offset:
            self._in_progress = ()

    def skip_to(self, end: int) -> None:
        """Move the offset to `end`, because the log has no records to process before it."""
        self.offset = end

    def make_offset_exact(self) -> bool:
        """Move `offset` to the first unprocessed record, and return whether it has changed.

        Here it is always there already. Only the offset of a `SortedInput` can lag behind.
        """
        return False

    def encode_order(self) -> str:
        """Return what a commit must store besides the offset to know which records are processed.

        This input processes records in the order of the log, so the offset is enough, and the string is empty.
        """
        return ""


class Inputs:
    """All source topics of a task. It decides which records come next.

    at_end          returns whether all records were read that a topic had at its last fetch
    read_to         returns the offset up to which a topic was read
    known_ends      where topics of the application ended when that was last asked. Until a topic is read so far, it is
                    not at its end. `confirm_ends` sets them; or `Upstream`, with each limit, if the task awaits a topic
    live_until_ms   until then, live records do not wait, because the tasks upstream had read what was there a moment
                    ago. `Upstream` sets it again and again. While it cannot, such as in a failover, they wait
    checkpoint      a moment, and the time of the latest record that was here then. This record stops waiting when the
                    tasks upstream have sent the results of what was there at that moment
    ordered_topics  those whose records wait for other partitions. `limit_records` returns up to when they need not
    """

    def __init__(
        self,
        inputs: Sequence[Input],
        at_end: Callable[[str], bool],
        time: StreamTime,
        clock: Callable[[], int],
        read_to: Callable[[str], int] = lambda topic: -1,
    ) -> None:
        self.by_topic = {task_input.source.topic: task_input for task_input in inputs}
        self._is_fetched = at_end
        self._read_to = read_to
        self.known_ends: dict[str, int] = {}
        self._time = time
        self._clock = clock
        self._has_awaited_topic = any(task_input.source.is_awaited for task_input in inputs)
        self._references = [task_input for task_input in inputs if task_input.source.reference is not None]
        self._depends_on_order = any(task_input.source.depends_on_order for task_input in inputs)
        depends_on_time = any(task_input.source.depends_on_time for task_input in inputs)
        self.confirms_ends = depends_on_time and len(inputs) > 1 and not self._has_awaited_topic
        self._confirmed_counts = Counter[Input]()  # how many waiting records were read before `known_ends`
        self.ordered_topics: Collection[str] = ()
        self.limit_records: Callable[[int], float] = lambda next_ms: math.inf
        self.live_until_ms = -1
        self.checkpoint: tuple[float, int] = (-math.inf, -1)
        # The same for rows that move no time, and how far each topic was read then.
        self.row_checkpoint: tuple[float, int, dict[str, int]] = (-math.inf, -1, {})

    def __len__(self) -> int:
        return sum(map(len, self.by_topic.values()))

    @property
    def is_live(self) -> bool:
        """Whether recent records need not wait: their order does not matter, and the tasks upstream keep up."""
        return not self._depends_on_order and self._clock() <= self.live_until_ms

    def _at_end(self, topic: str) -> bool:
        """Return whether all records of a topic were read, as far as is known."""
        return self._is_fetched(topic) and max(0, self._read_to(topic)) >= self.known_ends.get(topic, 0)

    @property
    def needs_ends(self) -> bool:
        """Whether a topic's next record was read after the ends were loaded, so it must wait for `confirm_ends`."""
        if not self.confirms_ends:
            return False
        return any(not self._confirmed_counts[task_input] for task_input in self._get_non_empty())

    def count_waiting(self) -> Counter[Input]:
        """Return how many records of each topic wait."""
        return Counter({task_input: len(task_input) for task_input in self.by_topic.values()})

    def confirm_ends(self, counts: Counter[Input], ends: Mapping[str, int]) -> None:
        """Let the first `counts` records of each topic be taken. They were here before `ends` were loaded."""
        self._confirmed_counts = counts
        self.known_ends.update(ends)

    def _count_confirmed(self, task_input: Input) -> int:
        """Return how many records of a topic need not wait for `confirm_ends`."""
        return self._confirmed_counts[task_input] if self.confirms_ends else len(task_input)

    def _take(self, task_input: Input, max_count: int, until_ms: float) -> Run:
        """Take records of one topic as `Input.take` does, but only confirmed ones."""
        records = task_input.take(min(max_count, self._count_confirmed(task_input)), until_ms)
        if self.confirms_ends:
            self._confirmed_counts[task_input] -= len(records)
        return task_input, records

    @property
    def next_ms(self) -> float:
        """The earliest time that the next record can have, also if it is not read yet; infinite if there is none.

        A topic of the application continues at the time of its last record. Unread records of awaited topics do not
        count, because the limit of the stream time covers them.
        """
        next_ms = self.first_ms
        for topic, task_input in self.by_topic.items():
            source = task_input.source
            if source.depends_on_time and not source.is_awaited and not len(task_input) and not self._at_end(topic):
                last_ms = -1 if task_input.last_taken is None else task_input.get_time_ms(task_input.last_taken)
                next_ms = min(next_ms, last_ms, self._time.seen_ms)
        return next_ms

    @property
    def first_ms(self) -> float:
        """The time of the next record; infinite if there is none."""
        first_times_ms = [task_input.get_first_ms() for task_input in self._get_non_empty()]
        return min(first_times_ms, default=math.inf)

    @property
    def postponed_ms(self) -> dict[str, float]:
        """By topic: the earliest stream time of the records that are sorted behind a later one; infinite without any.

        A record of an internal topic is sorted like that if it must not pass an earlier record of its sender.
        """
        if not self._has_awaited_topic:
            return {}
        return {topic: task_input.held_ms for topic, task_input in self.by_topic.items()}

    @property
    def latest_ms(self) -> int:
        """The latest time of the waiting records, which is an estimate for unsorted topics; -1 if there is none."""
        timed_inputs = [task_input for task_input in self._get_non_empty() if task_input.moves_time]
        return max((task_input.get_latest_ms() for task_input in timed_inputs), default=-1)

    def list_first_records(self) -> list[ConsumerRecord]:
        """Return the next record of each topic that has waiting records."""
        return [task_input.get_first_record() for task_input in self._get_non_empty()]

    def _get_non_empty(self) -> list[Input]:
        """Return the inputs that have waiting records."""
        return [task_input for task_input in self.by_topic.values() if len(task_input)]

    def take_run(self, max_count: int) -> Run | None:
        """Take the next records in the order of time, at most `max_count`, all of one topic.

        The run ends where another topic has an earlier record. Return None if the task must wait, for records or for
        tasks upstream.
        """
        if len(self.by_topic) == 1 and not self._has_awaited_topic:
            [only] = self.by_topic.values()
            return (only, only.take(max_count, until_ms=math.inf)) if len(only) else None
        if self._must_read or not len(self):
            return None
        tables = self._list_loaded_tables()
        if tables or any(rows.source.is_awaited and not rows.moves_time for rows in self._references):
            if rows := self._take_first_load(tables, max_count):
                return rows
            for task_input, turns in groupby(islice(self._iter_turns(tables), max_count)):
                return self._take(task_input, len(list(turns)), until_ms=math.inf)
        candidates = [(task_input.get_first_ms(), task_input.rank, task_input) for task_input in self._get_non_empty()]
        candidates.sort(key=itemgetter(0, 1))  # by time; `rank` decides between equal times
        time_ms, rank, earliest = candidates[0]
        until_ms = self._compute_until_ms(time_ms) if self._has_awaited_topic else math.inf
        until_ms = max(until_ms, self._get_row_limit_ms(earliest) - 1)
        if earliest.source.topic in self.ordered_topics:
            until_ms = min(until_ms, self.limit_records(time_ms))
        if time_ms > until_ms or self._get_covered_end(earliest) < math.inf:  # only `_iter_turns` takes such events
            return None
        if len(candidates) > 1:
            second_ms, second_rank, _ = candidates[1]
            wins_ties = rank < second_rank
            until_ms = min(until_ms, second_ms if wins_ties else second_ms - 1)
        return self._take(earliest, max_count, until_ms)

    def _list_loaded_tables(self) -> list[Input]:
        """Return the inputs whose next row can come before earlier events, because the table was loaded later."""
        return [
            rows
            for rows in self._references
            if len(rows) and rows.table and rows.table.goes_by_sending(rows.get_first_record().timestamp_ms)
        ]

    def get_read_ends(self) -> dict[str, int]:
        """Return the offset up to which each topic was read."""
        return {topic: self._read_to(topic) for topic in self.by_topic}

    def _get_covered_end(self, events: Input) -> float:
        """Return the offset from which events wait, because rows from before them may still be in a task upstream.

        The limit of the stream time does not hold events that are out of order, such as those of a second import.
        """
        end = math.inf
        for rows in self._references:
            if rows.source.is_awaited and not rows.moves_time and events.table is None:
                ends = self._time.row_limits.get(rows.source.topic, RowLimit()).event_ends
                if ends is not None:
                    end = min(end, ends.get(events.source.topic, 0))
        return end

    def _waits_for_rows(self, events: Input) -> bool:
        return events.get_first_record().offset >= self._get_covered_end(events)

    def _take_first_load(self, tables: Sequence[Input], max_count: int) -> Run | None:
        """Take rows that come before all events, so that they need not wait for the first one."""
        for rows in tables:
            limit_ms = self._get_load_limit_ms(rows)
            if rows.get_first_ms() < limit_ms:
                return self._take(rows, max_count, limit_ms - 1)
        return None

    def _get_load_limit_ms(self, rows: Input) -> float:
        """Return the time before which rows come before all events: those of the first load."""
        if rows.table is None or not rows.table.is_loaded_later:
            return -1
        if not rows.source.is_awaited:
            return rows.table.load_end_ms + 1
        limit_ms = self._time.row_limits.get(rows.source.topic, RowLimit()).first_ms
        return min(limit_ms, rows.table.load_end_ms + 1)

    def _get_row_limit_ms(self, rows: Input) -> float:
        """Return the time before which rows need not wait for tasks upstream; -1 if the input moves the time."""
        if rows.moves_time:
            return -1
        limit_ms = self._time.row_limits.get(rows.source.topic, RowLimit()).in_turn_ms
        for events in self._get_non_empty():
            if events.moves_time:  # rows behind an event wait with it, so they must not pause their partition
                limit_ms = min(limit_ms, events.get_first_ms() + 1)
        return max(limit_ms, self._get_load_limit_ms(rows))

    def _iter_turns(self, tables: Sequence[Input]) -> Iterator[Input]:
        """Yield the input of each record that can be taken now, in the order of time.

        The rows of `tables` come just before the first record that must see them.
        """
        until_ms = self._compute_until_ms(int(self.first_ms)) if self._has_awaited_topic else math.inf
        if self.ordered_topics:
            until_ms = min(until_ms, self.limit_records(int(self.first_ms)))
        inputs = sorted(set(self._get_non_empty()).difference(tables), key=attrgetter("rank"))
        timelines = [zip(self._iter_known_times(other), repeat(index)) for index, other in enumerate(inputs)]
        sent_times = [task_input.iter_sent_ms() for task_input in inputs]
        row_times = {rows: self._iter_known_times(rows) for rows in tables}
        next_row_ms = {rows: next(row_times[rows]) for rows in tables}
        for time_ms, index in merge(*timelines):
            if time_ms == UNREAD_MS or time_ms > until_ms:
                return
            sent_ms = next(sent_times[index]) if tables else -1
            for rows in tables:
                last_row_ms = time_ms
                if rows.table and inputs[index].source.topic in rows.table.reference.event_inputs:
                    last_row_ms = max(time_ms, rows.table.compute_last_row_ms(sent_ms))
                while next_row_ms[rows] <= last_row_ms and next_row_ms[rows] < math.inf:
                    if next_row_ms[rows] == UNREAD_MS:
                        return
                    yield rows
                    next_row_ms[rows] = next(row_times[rows], math.inf)
            yield inputs[index]

    def _iter_known_times(self, task_input: Input) -> Iterator[float]:
        """Iterate over the times of a topic's confirmed records, and then `UNREAD_MS` if its log can have more."""
        count = self._count_confirmed(task_input)
        is_complete = count == len(task_input) and self._at_end(task_input.source.topic)
        times_ms: Iterator[int] = islice(task_input.iter_times_ms(), count)
        end = self._get_covered_end(task_input)
        if end < math.inf:
            pairs = zip(times_ms, task_input.iter_records(), strict=False)
            times_ms = (time_ms if record.offset < end else UNREAD_MS for time_ms, record in pairs)
        return chain(times_ms, [] if is_complete else [UNREAD_MS])

    def take_interleaved(self, max_count: int) -> list[Run]:
        """Take the next records of all topics in the order of time, at most `max_count`, as one run per topic.

        The result is empty if the task must wait. With records of several topics, it is an `Interleaved`.
        """
        if len(self._get_non_empty()) < 2 or self._must_read:
            run = self.take_run(max_count)
            return [] if run is None else [run]
        tables = self._list_loaded_tables()
        if rows := self._take_first_load(tables, max_count):
            return [rows]
        order = list(islice(self._iter_turns(tables), max_count))
        if not order and (self._references or self.ordered_topics):  # rows have limits of their own
            run = self.take_run(max_count)
            return [] if run is None else [run]
        runs = Interleaved()
        for task_input, count in Counter(order).items():
            runs.append(self._take(task_input, count, until_ms=math.inf))
        runs.order = order
        return runs

    @property
    def _must_read(self) -> bool:
        """Whether the task must read more before it takes a record, because the earliest one may not be here yet."""
        # An input that is catching up reads again what the previous owner of the task had read. It waits even at the
        # end of its topic, because the high watermark can be lower now than it was for that owner.
        for topic, task_input in self.by_topic.items():
            if task_input.is_catching_up:
                return True
            is_known = self._count_confirmed(task_input) if len(task_input) else self._at_end(topic)
            if not is_known:
                return True
        return False

    def count_ready(self, task_input: Input) -> int:
        """Return how many records of a topic need not wait for tasks upstream."""
        if task_input.is_catching_up:
            return 0
        if task_input.source.is_awaited and any(map(self._waits_for_rows, self._get_non_empty())):
            return 0  # the next limit counts only when this topic is read to its end
        is_live = self.is_live and len(task_input) > 0 and task_input.get_first_ms() >= self._clock() - LIVE_MS
        limit_ms = max(self._time.limit_ms, self._get_row_limit_ms(task_input))
        if task_input.source.topic in self.ordered_topics and task_input.source.internal and len(task_input):
            limit_ms = min(limit_ms, self.limit_records(task_input.get_first_ms()) + 1)
        return len(task_input) if is_live else task_input.count_ready(limit_ms)

    def _compute_until_ms(self, next_record_ms: int) -> float:
        """Return the latest time that a record can have without having to wait for slower tasks upstream.

        That is just before the stream time's `limit_ms`. But a recent record does not wait while `is_live`: then the
        result is infinite. The limit stays, so such a record makes no other one late.
        """
        is_held = bool(self.ordered_topics) and next_record_ms > self.limit_records(next_record_ms)
        must_wait = is_held or next_record_ms >= self._time.limit_ms
        if must_wait and self.is_live and next_record_ms >= self._clock() - LIVE_MS:
            return math.inf
        return self._time.limit_ms - 1
