"""Recognises a job that waits for another one by reading its `status()` again and again.

That is a guess: the job may work between two reads. So it lends no slot, and only counts for `deadlocks.py`.
"""

from dataclasses import dataclass

READS_MIN = 5
SPAN_S_MIN = 20.0
"""A job polls after so many reads of one status within at least this time, and while it keeps its pace."""
SLACK_S = 1.0
JOBS_MAX = 100


@dataclass(slots=True)
class Reads:
    """When a job has read one status."""

    first_s: float
    last_s: float
    count: int = 0
    longest_gap_s: float = 0.0


class Polls:
    """The unfinished jobs whose status one running job has read, by queue and id."""

    def __init__(self) -> None:
        self._reads = dict[tuple[str, str], Reads]()

    def add(self, queue: str, job_id: str, now_s: float) -> None:
        """Note a read. Of very many jobs, only the first ones and the latest are remembered."""
        reads = self._reads.setdefault((queue, job_id), Reads(now_s, now_s))
        reads.count += 1
        reads.longest_gap_s = max(reads.longest_gap_s, now_s - reads.last_s)
        reads.last_s = now_s
        if len(self._reads) > JOBS_MAX:
            del self._reads[list(self._reads)[-2]]

    def list_polled(self, now_s: float) -> list[tuple[str, str]]:
        """Return the queues and ids of the jobs that are being polled."""
        polled_jobs = []
        for job, reads in self._reads.items():
            is_loop = reads.count >= READS_MIN and reads.last_s - reads.first_s >= SPAN_S_MIN
            keeps_pace = now_s - reads.last_s <= 2 * reads.longest_gap_s + SLACK_S
            if is_loop and keeps_pace:
                polled_jobs.append(job)
        return polled_jobs
