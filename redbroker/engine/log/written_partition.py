"""What a process has written to one partition, and what a failover has taken of it. See lost_writes.py."""

from __future__ import annotations

import math
from collections import deque
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from redbroker.engine.log.log import Appended, EpochEnd

UNKNOWN_EPOCH = -1
EPOCHS_MAX = 100
"""The most epochs of a partition that wait for a check."""
LOSSES_MAX = 10


class Check(NamedTuple):
    """When a check of a partition began, by the event loop, and its `write_count` and leader at that time."""

    began_s: float
    write_count: int
    leader: object


class DelayedJobs(NamedTuple):
    """When the first of some delayed jobs was sent (Unix time), and when the last one is due, by the event loop."""

    sent_ms: int
    due_s: float


class WrittenPartition:
    """Where the acknowledged records of this process end in one partition."""

    __slots__ = ("delayed_jobs", "end_by_epoch", "last_check", "leader_epoch", "losses", "lost_offsets", "write_count")

    def __init__(self) -> None:
        self.end_by_epoch: dict[int, int] = {}
        self.lost_offsets: range | None = None  # until they are reported
        self.losses: deque[int] = deque(maxlen=LOSSES_MAX)  # the first offset of each reported loss
        self.write_count = 0
        self.last_check = Check(began_s=-math.inf, write_count=0, leader=None)
        self.leader_epoch = UNKNOWN_EPOCH  # at the last check
        self.delayed_jobs: DelayedJobs | None = None

    def note_stored(self, appended: Appended, count: int, earlier_end: int = 0) -> None:
        """Remember a batch of `count` records. `earlier_end` is where a batch ends that the log has before it."""
        ends = self.end_by_epoch
        epoch = appended.leader_epoch
        end = appended.base_offset + count
        if appended.base_offset < 0:  # Kafka does not name the offset of an old duplicate
            return
        self.write_count += 1
        if appended.base_offset < earlier_end <= ends.get(UNKNOWN_EPOCH, 0):
            self.lost_offsets = range(appended.base_offset, earlier_end)
            ends[epoch] = end
        elif end > ends.get(epoch, 0):
            ends[epoch] = end
            if len(ends) > EPOCHS_MAX:
                del ends[min(ends)]

    def compare(self, epoch: int, end: int, log_end: EpochEnd) -> None:
        """Note a loss if an epoch ends in the log before `end`, which was its entry when the log was asked."""
        ends = self.end_by_epoch
        if ends.get(epoch, 0) < end:  # `note_stored` has found a loss meanwhile
            return
        if 0 <= log_end.end_offset < end:
            self.lost_offsets = range(log_end.end_offset, end)
        if ends[epoch] == end:  # otherwise more was written meanwhile
            del ends[epoch]
        if log_end.end_offset >= 0:
            # What is left is also in the log of the current epoch, so one entry is enough for all of it.
            kept_end = min(end, log_end.end_offset)
            ends[log_end.leader_epoch] = max(kept_end, ends.get(log_end.leader_epoch, 0))

    def note_delayed_job(self, sent_ms: int, due_s: float) -> None:
        """Remember a job that waits beside the log until `due_s`, a time of the event loop."""
        earlier = self.delayed_jobs or DelayedJobs(sent_ms, due_s)
        self.delayed_jobs = DelayedJobs(earlier.sent_ms, max(earlier.due_s, due_s))

    def needs_check(self, leader: object, now_s: float) -> bool:
        """Return whether it was written or got another leader since its last check, or has something to report."""
        if self.lost_offsets:
            return True
        are_jobs_due = self.delayed_jobs is not None and self.delayed_jobs.due_s < now_s
        return are_jobs_due or self.last_check.write_count != self.write_count or self.last_check.leader != leader

    def is_affected(self, epoch: int, offset: int) -> bool:
        """Return whether the end of `epoch` at `offset` takes records of this process, or has taken them."""
        if self.lost_offsets is not None and self.lost_offsets.start == offset:
            return True
        return self.end_by_epoch.get(epoch, 0) > offset or offset in self.losses
