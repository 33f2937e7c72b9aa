"""The records that a task has read and not processed, and which of them come next.

A task with several topics processes records in the order of their timestamps. It takes the earliest first record of all
topics. If a topic has no record here, but more in its log, the task waits for them: one could be earlier.

    orders   3  5  6  │  9      the next run is 3 5 6, because customers continues at 7
    customers         7  8

Other tasks send to an internal topic, and may be behind. So no record passes the slowest of them
(`StreamTime.limit_ms`). Live records do not wait: if all tasks upstream have processed what was there a moment ago, the
order of arrival counts.
"""

from __future__ import annotations

import logging
import math
from bisect import bisect_right
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from heapq import merge
from itertools import chain, groupby, islice, repeat
from operator import attrgetter, itemgetter
from typing import TYPE_CHECKING

from redbroker.base.earlier_names import logger_name
from redbroker.streams.timestamps import in_ms_since_1970
from redbroker.streams.values.any_value import decode_value

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.streams.operator import Operator
    from redbroker.streams.stream_time import StreamTime
    from redbroker.streams.topology import Source


log = logging.getLogger(logger_name(__name__))

LIVE_MS = 1_000
"""Records that are not older than this are live."""
WAITING_MAX = 250_000
"""So many records of an internal topic can wait for a slower task. Each KiB of their values counts as another one.

Then the first half does not wait any longer.
"""
Run = tuple["Input", Sequence["ConsumerRecord"]]
"""Some records of one topic, which come one after another."""


class Interleaved(list[Run]):
    """The records of several topics, as one run for each. `order` has the topic of the first record, the second, …"""

    order: Sequence[Input]

    def in_order(self) -> list[Run]:
        """The runs as they come one after another."""
        left = {source: iter(records) for source, records in self}
        return [(source, [next(left[source]) for _ in some]) for source, some in groupby(self.order)]


class Input:
    """One source topic of a task, in the order of its log.

    offset     the next record to process; None if none was processed yet
    operator   receives the records
    one_by_one each record goes through all operators before the next one; see `Subtopology.is_one_by_one`
    rank       decides which of two records with equal timestamps comes first: that of a table, then by topic
    in_turn    returns the times by which some next records take turns with those of other topics; see `Clocks`
    """

    __slots__ = ("_batch", "_records", "in_turn", "offset", "one_by_one", "operator", "rank", "source")

    def __init__(self, source: Source, operator: Operator, offset: int | None, one_by_one: bool = False) -> None:
        self.source = source
        self.operator = operator
        self.offset = offset
        self.one_by_one = one_by_one
        self._records: deque[ConsumerRecord] = deque()
        self._batch: Sequence[ConsumerRecord] = ()  # taken, and not done
        self.in_turn: Callable[[Iterable[ConsumerRecord]], Iterator[int]] = lambda records: map(self.time_ms, records)
        self.rank = (not source.is_table, source.topic)

    def __len__(self) -> int:
        return len(self._records)

    @property
    def is_full(self) -> bool:
        """Whether too many records wait for a slower task."""
        return False

    @property
    def repeats(self) -> bool:
        """Whether the next records of the log can be done already, so that those that are here must wait."""
        return False

    @property
    def held_ms(self) -> float:
        """See `StreamTime`."""
        return math.inf

    def time_ms(self, record: ConsumerRecord) -> int:
        """The time of a record. It is -1 if the record is wrong: then it comes next, and fails."""
        if self.source.timestamp is None:
            return record.timestamp_ms
        try:
            value = decode_value(self.source.value, record.value, record.headers)
            return in_ms_since_1970([self.source.timestamp(value)])[0]
        except Exception:
            return -1

    def add(self, records: Sequence[ConsumerRecord]) -> None:
        """Add records that were read."""
        self._records.extend(records)

    def behind(self, record: ConsumerRecord, most: int) -> list[ConsumerRecord]:
        """The records after one that is not done yet."""
        found: list[ConsumerRecord] = []
        for records in self._batch, self._records:
            first = bisect_right(records, record.offset, key=attrgetter("offset"))
            found += (records[at] for at in range(first, min(len(records), first + most)))
        return found[:most]

    def ends_at(self, log_end: int) -> None:
        """The log has no records from this offset on, also none beyond its high watermark. A failover can lose some."""

    def first_ms(self) -> int:
        """The time of the next record."""
        return next(self.in_turn(self._records))

    def times_ms(self) -> Iterator[int]:
        """The times of the next records."""
        return self.in_turn(self._records)

    def latest_ms(self) -> int:
        """A time that no record before the last one has to wait for."""
        return max(self.time_ms(self._records[0]), self.time_ms(self._records[-1]))

    def middle_ms(self) -> int:
        """The time of the record in the middle."""
        return self.time_ms(self._records[len(self._records) // 2])

    def count(self, limit_ms: float) -> int:
        """How many records can be taken if those from `limit_ms` on must wait."""
        return len(self._records)

    def take(self, most: int, until_ms: float) -> Sequence[ConsumerRecord]:
        """Remove and return the next records, at least one. None of the others is later than `until_ms`."""
        records = self._records
        count = min(most, len(records))
        if until_ms < math.inf:
            for place, record in enumerate(islice(records, 1, count), 1):
                if self.time_ms(record) > until_ms:
                    count = place
                    break
        self._batch = [records.popleft() for _ in range(count)]
        return self._batch

    def done(self, records: Sequence[ConsumerRecord]) -> None:
        """The next ones of the records that were taken are processed."""
        self.offset = records[-1].offset + 1
        if self._batch and self._batch[-1].offset < self.offset:
            self._batch = ()

    def skip_to(self, end: int) -> None:
        """Nothing is left before this offset."""
        self.offset = end

    def close(self) -> bool:
        """Find the exact offset, because earlier versions know nothing else. Returns whether it has changed."""
        return False

    def left_out(self) -> Sequence[ConsumerRecord]:
        """Take what an earlier version would not find after the offset; see `SortedInput`."""
        return ()

    def order(self) -> str:
        """What a commit stores besides the offset; see `SortedInput`."""
        return ""


class Inputs:
    """All source topics of a task. `at_end` returns whether all records of a topic were read.

    live_until_ms   until then, live records do not wait, because the tasks upstream had read what was there a moment
                    ago. `Upstream` sets it again and again. While it cannot, such as in a failover, they wait
    mark            a moment, and the latest record that was here then. It stops waiting when the tasks upstream have
                    sent the results of what was there at this moment
    """

    def __init__(
        self, inputs: Sequence[Input], at_end: Callable[[str], bool], time: StreamTime, clock: Callable[[], int]
    ) -> None:
        self.by_topic = {each.source.topic: each for each in inputs}
        self._at_end = at_end
        self._time = time
        self._clock = clock
        self._awaited = any(each.source.awaited for each in inputs)
        self.live_until_ms = -1
        self.mark: tuple[float, int] = (-math.inf, -1)

    def __len__(self) -> int:
        return sum(map(len, self.by_topic.values()))

    @property
    def is_live(self) -> bool:
        """Whether live records do not wait."""
        return self._clock() <= self.live_until_ms

    @property
    def first_ms(self) -> float:
        """The time of the next record; infinite if there is none."""
        return min((each.first_ms() for each in self.by_topic.values() if len(each)), default=math.inf)

    @property
    def held_ms(self) -> float:
        """See `StreamTime`."""
        return min(each.held_ms for each in self.by_topic.values()) if self._awaited else math.inf

    @property
    def latest_ms(self) -> int:
        """The latest time of a record that was read, as far as it matters; -1 if there is none."""
        return max((each.latest_ms() for each in self.by_topic.values() if len(each)), default=-1)

    def next(self, most: int) -> Run | None:
        """The next records, at most `most`, all of one topic. None if the task must wait for records."""
        if len(self.by_topic) == 1 and not self._awaited:
            [only] = self.by_topic.values()
            return (only, only.take(most, math.inf)) if len(only) else None
        if self._must_read or not len(self):
            return None
        waiting = [(each.first_ms(), each.rank, each) for each in self.by_topic.values() if len(each)]
        waiting.sort(key=itemgetter(0, 1))
        (time_ms, rank, first), *others = waiting
        until_ms = self._until_ms(time_ms) if self._awaited else math.inf
        if time_ms > until_ms:
            return None
        if others:
            other_ms, other, _ = others[0]
            until_ms = min(until_ms, other_ms if rank < other else other_ms - 1)
        return first, first.take(most, until_ms)

    def next_runs(self, most: int) -> list[Run]:
        """The next records, at most `most`, of all topics."""
        here = sorted(filter(len, self.by_topic.values()), key=lambda each: each.rank)
        if len(here) < 2 or self._must_read:
            found = self.next(most)
            return [] if found is None else [found]
        until_ms = self._until_ms(int(self.first_ms)) if self._awaited else math.inf
        # After the last record of a topic that has more, nothing can follow: its next one could be earlier.
        ends = [[] if self._at_end(each.source.topic) else [(-1, -1)] for each in here]
        times = [chain(zip(each.times_ms(), repeat(number)), ends[number]) for number, each in enumerate(here)]
        order = []
        for time_ms, number in islice(merge(*times), most):
            if number < 0 or time_ms > until_ms:
                break
            order.append(here[number])
        runs = Interleaved((each, each.take(count, math.inf)) for each, count in Counter(order).items())
        runs.order = order
        return runs

    @property
    def _must_read(self) -> bool:
        """Whether the next record can be one that is not here yet."""
        # The high watermark can be lower than it was for the owner before, so `at_end` does not end the repetition.
        return any(each.repeats or not (len(each) or self._at_end(topic)) for topic, each in self.by_topic.items())

    def ready(self, source: Input) -> int:
        """How many records of a topic need not wait for tasks upstream."""
        if source.repeats:
            return 0
        is_live = self.is_live and len(source) > 0 and source.first_ms() >= self._clock() - LIVE_MS
        return len(source) if is_live else source.count(self._time.limit_ms)

    def _until_ms(self, time_ms: int) -> float:
        """Up to which time records need not wait for tasks upstream. `time_ms`: of the next one."""
        time = self._time
        if time_ms >= time.limit_ms:
            live_ms = self._clock() - LIVE_MS
            if self.is_live and time_ms >= live_ms:
                time.limit_ms = max(time.limit_ms, live_ms)  # older ones would be late
                return math.inf
            for each in self.by_topic.values():
                if each.is_full:
                    log.warning(
                        "%s has %d records that wait for a slower task. They are processed now, so the results of later"
                        " ones can be different.",
                        each.source.topic,
                        len(each),
                    )
                    time.limit_ms = each.middle_ms() + 1
        return time.limit_ms - 1
