"""How fast the fetcher searches a queue for jobs that may run in lent slots: see `lent_slots.py`.

It hurries past jobs that it has not seen. The awaited job can also be among the returned ones, for example for a retry,
so these are read again and again. That slows down while it finds nothing: the job may run in another process.
"""

from typing import TYPE_CHECKING

from redbroker.client.clock import Clock, ManualClock

if TYPE_CHECKING:
    from redbroker.client.types import ConsumerRecord

EXTRA_JOBS_MAX = 1_000
DELAY_S_MIN = 0.005
DELAY_S_MAX = 1.0
DELAY_GROWTH = 1.1
OVERDUE_S = 0.5
"""Until one job is awaited for so long, returned jobs are read in small numbers: most awaited jobs are new ones."""


class SearchPace:
    """Chooses the size of the next read of a search, and the delay before it."""

    def __init__(self, clock: Clock) -> None:
        # After a jump of its clock, a test gives the jobs that are due only a moment of real time.
        self._delay_s_max = DELAY_S_MIN if isinstance(clock, ManualClock) else DELAY_S_MAX
        self._now_s = clock.now_s
        self._longest_awaited_id: str | None = None
        self._overdue_at_s = 0.0
        self._last_offsets = dict[tuple[str, int], int]()  # of the returned jobs, by topic and partition
        self._returned_count = 0
        self._has_advanced = False
        self._has_found = False
        self.extra_jobs = 0
        """How many more jobs to lock than slots are free."""
        self.delay_s = 0.0

    def note_found(self) -> None:
        """Note that a job has started in a lent slot."""
        self._has_found = True

    def note_returned(self, record: ConsumerRecord) -> None:
        """Note that a job was returned, because it may not have a lent slot."""
        self._returned_count += 1
        partition = record.topic, record.partition
        if record.offset > self._last_offsets.get(partition, -1):
            self._last_offsets[partition] = record.offset
            self._has_advanced = True

    def end_read(self, longest_awaited_id: str | None) -> None:
        """Set `extra_jobs` and `delay_s` by what was noted since the last call."""
        if longest_awaited_id != self._longest_awaited_id:
            self._longest_awaited_id = longest_awaited_id
            self._overdue_at_s = self._now_s() + OVERDUE_S
        is_overdue = self._now_s() >= self._overdue_at_s  # finding other jobs must not slow down the search for it
        if self._has_found and not is_overdue:
            self.extra_jobs = 0
        elif self._has_advanced or is_overdue:
            self.extra_jobs = min(EXTRA_JOBS_MAX, self.extra_jobs + 2 * self._returned_count)
        if self._has_found or self._has_advanced:
            self.delay_s = 0.0
        else:
            self.delay_s = min(self._delay_s_max, max(DELAY_S_MIN, self.delay_s * DELAY_GROWTH))
        self._returned_count = 0
        self._has_advanced = False
        self._has_found = False
