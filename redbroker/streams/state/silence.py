"""Distinguishes a quiet partition from one whose producer is behind. No I/O: see `run/tasks/quiet_tasks.py`.

    clock            0 s     1 s     2 s     3 s     4 s     5 s
    the others       12:00   12:05   12:10   12:15   12:20   12:25
    this partition   write   ·       ·       ·       ·       ·
    may follow to                                    12:00   12:05

The rule: a task may go to the time that the others had a while ago, if it has processed all its records, and none was
written since. That while is `QUIET_MS`, plus twice the largest lag that was seen. So a producer that is behind, if
only at times, sets the time of its partition. And the task stays `STALL_MS` behind the clock, in case it stalls.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

QUIET_MS = 4_000
"""How long a partition without lag must be silent. The retries of a producer take less."""
PATIENCE_MAX_MS = 3_600_000
"""How long a partition with any lag must be silent at most."""
STALL_MS = 900_000
"""How long a producer of live records can stall without loss, as in a deployment."""


class Look(NamedTuple):
    """What is known of one task at one moment.

    others_ms   the largest stream time of the other tasks of its subtopology; -1 if it is unknown
    own_ms      its own stream time
    end         the sum of the end offsets of its topics, with open transactions. It was read after `others_ms`
    is_done     whether it has processed all these records
    """

    clock_ms: int
    others_ms: int
    own_ms: int
    end: int
    is_done: bool


class Silence:
    """Follows for how long nothing was written to the partition of one task, and what the others did meanwhile.

    lag_ms      the most by which a write was behind the time that the others had before it, here or in another task
    follow_ms   the stream time up to which the task may release what it holds; -1 if it must not follow
    """

    def __init__(self, lag_ms: int = 0) -> None:
        self.lag_ms = lag_ms
        self.follow_ms = -1
        self._passed_ms = -1  # the latest time that the others had long enough ago
        self._last_look: Look | None = None
        self._others_before_write_ms: int | None = None  # set until the task has processed that write
        self._waiting: deque[Look] = deque()  # the looks of this silence at which the others had gone on

    @property
    def _patience_ms(self) -> int:
        """How long the partition must be silent after the others have reached a time."""
        return min(QUIET_MS + 2 * self.lag_ms, PATIENCE_MAX_MS)

    def may_reach(self, due_ms: float, others_ms: int, clock_ms: int) -> bool:
        """Return whether a look could bring `follow_ms` nearer to `due_ms` now. If not, its request can be saved."""
        if due_ms > others_ms:
            return False
        if due_ms <= self._passed_ms:
            return due_ms <= clock_ms - STALL_MS
        return not self._waiting or self._waiting[0].clock_ms + self._patience_ms <= clock_ms

    def note_record(self, time_ms: int) -> None:
        """End the silence, and measure the lag of a record. By the next look, later records may have caught up."""
        self.interrupt()
        look = self._last_look
        if look is not None and look.is_done and time_ms >= 0:  # so the record was written after that look
            self.lag_ms = max(self.lag_ms, look.others_ms - max(look.own_ms, time_ms))

    def interrupt(self) -> None:
        """Begin the wait again, because a record has arrived, or producers may have been unable to write."""
        self.follow_ms = -1
        self._passed_ms = -1
        self._waiting.clear()

    def observe(self, look: Look) -> None:
        """Take in the next look, and update `lag_ms` and `follow_ms`."""
        last_look = self._last_look
        self._last_look = look
        if last_look is not None and look.end != last_look.end:
            self._others_before_write_ms = last_look.others_ms
            self.interrupt()
        if not look.is_done:
            self.interrupt()
            return
        if self._others_before_write_ms is not None:
            self.lag_ms = max(self.lag_ms, self._others_before_write_ms - look.own_ms)
            self._others_before_write_ms = None
        latest_ms = self._waiting[-1].others_ms if self._waiting else self._passed_ms
        if look.others_ms > latest_ms:
            self._waiting.append(look)
        while self._waiting and self._waiting[0].clock_ms + self._patience_ms <= look.clock_ms:
            self._passed_ms = self._waiting.popleft().others_ms
        self.follow_ms = max(-1, min(self._passed_ms, look.clock_ms - STALL_MS))
