"""What a relay remembers of redbroker_sent: how far each run goes, and for how long Redis was seen to be whole.

The table can have millions of rows. So a relay stores what it remembers as a summary, and reads only the rows that are
newer, and only if there may be any. An idle relay runs no statement on the table, until its rows expire.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

from redbroker.features.outbox.receipts import IN_LOG, Run
from redbroker.features.outbox.sent_rows import SentRows, Span, StoredRow, Summary

KEEP_MS = 3_600_000
EXPIRY_S = 0.5
"""For so long does one call of `expire` delete rows."""

type RunTest = Callable[[str, Run], bool]
"""It gets the name of a topic, and one of its runs."""


class KeptRuns:
    """The runs in the table, and the clock of its `whole_ms`.

    Each partition also keeps its last run without rows, which shows whether Redis loses expired events.
    """

    def __init__(self, rows: SentRows) -> None:
        self.has_new_rows = True
        """Whether `load` may find any."""
        self._rows = rows
        self._spans = defaultdict[str, dict[Run, Span]](dict)  # by topic
        self._needs_summary = True
        self._is_stored = True  # whether the stored summary has all changes of the spans
        self._clock_ms = 0
        self._stored_clock_ms = 0
        self._whole_since_s: float | None = None
        self._read_since_ms = 0
        self._oldest_ms: int | None = None  # no row is older. None: the table is empty

    def list_runs(self, topic: str) -> list[Run]:
        """Return the runs of a topic."""
        return list(self._spans.get(topic, ()))

    def get_span(self, topic: str, run: Run) -> Span:
        """Return the span of one of `list_runs`."""
        return self._spans[topic][run]

    def expect_rows(self) -> None:
        """Note that the table may have new rows."""
        self.has_new_rows = True

    def forget(self) -> None:
        """Let the next `load` begin with the stored summary, because another relay may have changed the table."""
        self._needs_summary = True
        self.has_new_rows = True
        self.stop_clock()

    async def keep(self, stored_rows: Sequence[StoredRow]) -> None:
        """Move stored rows from the outbox to the table."""
        try:
            await self._rows.keep(stored_rows, self._clock_ms)
        finally:
            self.has_new_rows = True

    async def load(self) -> list[Span]:
        """Read the rows that were kept lately. Return the spans that are new, or have grown."""
        needs_summary = self._needs_summary
        self._needs_summary = False
        self.has_new_rows = False
        try:
            stored_clock_ms = await self._rows.load_clock_ms()
            summary = await self._rows.load_summary() if needs_summary else Summary(self._read_since_ms, spans=[])
            new_spans = await self._rows.summarize(since_ms=summary.until_ms)
        except BaseException:
            self._needs_summary |= needs_summary
            self.has_new_rows = True
            raise
        if needs_summary:
            self._spans.clear()
        grown_spans = [span for span in (*summary.spans, *new_spans) if self._add(span)]
        if grown_spans and (needs_summary or self._oldest_ms is None):
            self._oldest_ms = 0  # `expire` finds the true one
        self._read_since_ms = stored_clock_ms
        self._stored_clock_ms = stored_clock_ms
        self._clock_ms = max(self._clock_ms, stored_clock_ms)
        await self.store()  # a relay on standby gives the stored time to the rows that it keeps
        return grown_spans

    async def cut(self, topic: str, first_by_run: Mapping[Run, int]) -> None:
        """Forget the events of these runs from these positions on."""
        for run, first in first_by_run.items():
            span = self.get_span(topic, run)
            self._set(span._replace(last=first - 1, last_expired=min(span.last_expired, first - 1)))
        await self.store()

    def advance_clock(self, step_max_s: float) -> None:
        """Note that Redis is whole now. The time since the last such call counts, unless it is too long."""
        now_s = time.monotonic()
        if self._whole_since_s is not None and self._oldest_ms is not None:
            self._clock_ms += round(1000 * min(now_s - self._whole_since_s, step_max_s))
        self._whole_since_s = now_s

    def stop_clock(self) -> None:
        """Note that Redis may not have been whole since the last `advance_clock`."""
        self._whole_since_s = None

    async def store(self) -> None:
        """Store the summary and the time of the clock, if one of them has changed."""
        clock_ms = self._clock_ms
        if self._needs_summary or (self._is_stored and clock_ms <= self._stored_clock_ms):
            return
        self._is_stored = True
        try:
            await self._rows.store_summary(Summary(self._read_since_ms, self._list_spans()), clock_ms)
        except BaseException:
            self._is_stored = False
            raise
        self._stored_clock_ms = clock_ms

    async def expire(self, is_doubtful: RunTest, has_topic: RunTest) -> bool:
        """Delete the rows that are older than `KEEP_MS`, but none of a doubtful run. Return whether it has had time."""
        before_ms = self._clock_ms - KEEP_MS
        if self._oldest_ms is None or self._oldest_ms >= before_ms:
            return True
        spared_runs = {span.run for span in self._list_spans() if is_doubtful(span.topic, span.run)}
        deadline_s = time.monotonic() + EXPIRY_S
        is_done = False
        while not is_done and time.monotonic() < deadline_s:
            last_positions = await self._rows.expire(before_ms, spared_runs)
            for (topic, run), position in last_positions.items():
                span = self._spans[topic].get(run)
                if span is not None and position > span.last_expired:
                    self._set(span._replace(last_expired=position))
            is_done = not last_positions
        self._oldest_ms = await self._rows.load_oldest_ms()
        self._drop_empty_spans(spared_runs, has_topic)
        await self.store()
        return is_done

    def _drop_empty_spans(self, spared_runs: set[Run], has_topic: RunTest) -> None:
        """Forget the runs without rows, except for the last one of each partition that exists, and of its deadlines."""
        seen_places = set()
        for span in sorted(self._list_spans(), key=lambda span: span.newest_ms, reverse=True):
            if span.run in spared_runs or (self._oldest_ms is not None and span.newest_ms >= self._oldest_ms):
                continue
            place = (span.run.topic_id, span.run.partition, span.run.writer == IN_LOG)
            if place in seen_places or span.last_expired < 0 or not has_topic(span.topic, span.run):
                del self._spans[span.topic][span.run]
                self._is_stored = False
            else:
                seen_places.add(place)

    def _list_spans(self) -> list[Span]:
        return [span for topic_spans in self._spans.values() for span in topic_spans.values()]

    def _add(self, span: Span) -> bool:
        """Remember a span, and return whether it is new or has grown."""
        known = self._spans[span.topic].get(span.run)
        if known is None:
            self._set(span)
            return True
        if span.last > known.last or span.newest_ms > known.newest_ms:
            self._set(known._replace(last=max(span.last, known.last), newest_ms=max(span.newest_ms, known.newest_ms)))
        return span.last > known.last

    def _set(self, span: Span) -> None:
        self._spans[span.topic][span.run] = span
        self._is_stored = False
