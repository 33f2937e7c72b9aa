"""What a relay remembers of redbroker_sent: how far each run goes, and for how long Redis was seen to be whole.

The table is read whole only when a relay takes over or repairs. Otherwise only its newest rows are read, and only if
there are any. So an idle relay runs no statement on it, until its rows expire.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence

from redbroker.features.outbox.receipts import Run
from redbroker.features.outbox.sent_rows import SentRows, Span, StoredRow

KEEP_MS = 3_600_000
EXPIRY_S = 0.5
"""For so long does one call of `expire` delete rows."""


class KeptRuns:
    """The runs in the table, and the clock of its `whole_ms`. An expired run stays until its epoch ends."""

    def __init__(self, rows: SentRows) -> None:
        self.has_new_rows = True
        """Whether `load` may find any."""
        self._rows = rows
        self._spans = defaultdict[str, dict[Run, Span]](dict)  # by topic. Their `first` is not kept up to date
        self._clock_ms = 0
        self._stored_clock_ms = 0
        self._whole_since_s: float | None = None
        self._read_since_ms = 0
        self._oldest_ms: int | None = None  # None: the table is empty

    @property
    def has_expired_rows(self) -> bool:
        """Whether any row may have been deleted for its age."""
        return self._clock_ms > KEEP_MS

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
        """Let the next `load` read the whole table."""
        self._read_since_ms = 0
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
        since_ms = self._read_since_ms
        self.has_new_rows = False
        try:
            stored_clock_ms = await self._rows.load_clock_ms()
            spans = await self._rows.summarize(since_ms)
        except BaseException:
            self.has_new_rows = True
            raise
        if self._read_since_ms == since_ms:  # otherwise `forget` was called
            self._read_since_ms = stored_clock_ms
        self._stored_clock_ms = stored_clock_ms
        self._clock_ms = max(self._clock_ms, stored_clock_ms)
        grown_spans = [span for span in spans if self._add(span)]
        await self.store_clock()  # a relay on standby gives this time to the rows that it keeps
        return grown_spans

    async def load_whole_spans(self, topic: str) -> list[Span]:
        """Return the spans of a topic with their true `first`. In an expired one, that is after its `last`."""
        spans = {run: span._replace(first=span.last + 1) for run, span in self._spans[topic].items()}
        spans |= {span.run: span for span in await self._rows.summarize(since_ms=0) if span.topic == topic}
        return list(spans.values())

    def cut(self, topic: str, first_by_run: Mapping[Run, int]) -> None:
        """Forget the events of these runs from these positions on."""
        spans = self._spans[topic]
        for run, first in first_by_run.items():
            spans[run] = spans[run]._replace(last=first - 1)

    def advance_clock(self, step_max_s: float) -> None:
        """Note that Redis is whole now. The time since the last such call counts, unless it is too long."""
        now_s = time.monotonic()
        if self._whole_since_s is not None and self._oldest_ms is not None:
            self._clock_ms += round(1000 * min(now_s - self._whole_since_s, step_max_s))
        self._whole_since_s = now_s

    def stop_clock(self) -> None:
        """Note that Redis may not have been whole since the last `advance_clock`."""
        self._whole_since_s = None

    async def store_clock(self) -> None:
        """Store the time of the clock, if it has advanced."""
        clock_ms = self._clock_ms
        if clock_ms > self._stored_clock_ms:
            await self._rows.store_clock_ms(clock_ms)
            self._stored_clock_ms = clock_ms

    async def expire(self, is_doubtful: Callable[[str, Run], bool], is_current: Callable[[str, Run], bool]) -> None:
        """Delete the rows that are older than `KEEP_MS`, but none of a doubtful run. The functions get its topic."""
        before_ms = self._clock_ms - KEEP_MS
        if self._oldest_ms is None or self._oldest_ms >= before_ms:
            return
        spans = [span for topic_spans in self._spans.values() for span in topic_spans.values()]
        spared_runs = {span.run for span in spans if is_doubtful(span.topic, span.run)}
        for span in spans:
            if span.newest_ms < before_ms and span.run not in spared_runs and not is_current(span.topic, span.run):
                del self._spans[span.topic][span.run]
        await self.store_clock()
        deadline_s = time.monotonic() + EXPIRY_S
        while await self._rows.expire(before_ms, spared_runs) and time.monotonic() < deadline_s:
            pass
        self._oldest_ms = await self._rows.load_oldest_ms()

    def _add(self, span: Span) -> bool:
        """Remember a span, and return whether it is new or has grown."""
        if self._oldest_ms is None or span.oldest_ms < self._oldest_ms:
            self._oldest_ms = span.oldest_ms
        known = self._spans[span.topic].get(span.run)
        if known is not None and span.last <= known.last:
            return False
        self._spans[span.topic][span.run] = span
        return True
