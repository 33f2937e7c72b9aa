"""What a process has written to one partition, and what a failover has taken of it. See lost_writes.py."""

import math
from collections import deque
from typing import TYPE_CHECKING, NamedTuple, Protocol

from redbroker.engine.log.committed_transactions import CommittedTransaction, CommittedTransactions

if TYPE_CHECKING:
    from redbroker.engine.log.log import Appended, EpochEnd
    from redbroker.wire.records import BatchHeader

UNKNOWN_EPOCH = -1
EPOCHS_MAX = 100
"""The most epochs of a partition that wait for a check."""
OUTPUTS_MAX = 32
"""The most batches of stream tasks that are recognised when they are sent again."""
LOSSES_MAX = 100
"""The most losses of a partition that wait for their report, and that are remembered after it."""


class Check(NamedTuple):
    """When a check of a partition began, by the event loop, and its `write_count` and leader at that time."""

    began_s: float
    write_count: int
    leader: object


class DelayedWrites(Protocol):
    """The calls with which this process has stored delayed records in a partition. These have no offsets yet."""

    noun: str
    """What they are, in the plural: jobs or events."""
    sent_ms: int
    """The Unix time of the first call."""
    are_doubtful: bool
    """Whether Redis may have failed since the records were last known to be stored."""

    @property
    def is_empty(self) -> bool:
        """Whether all calls are forgotten."""

    def needs_check(self, checked_s: float, now_s: float) -> bool:
        """Return whether the records must be looked up, or a check after that at `checked_s` can forget calls."""

    def forget_needless(self, checked_s: float) -> None:
        """Forget the calls that need no watch any more. Redis must have had all records at `checked_s`."""

    async def are_stored(self) -> bool:
        """Ask Redis, and return whether it is certain that it has all records. Raises KafkaError."""


class WrittenPartition:
    """Where the acknowledged records of this process end in one partition."""

    __slots__ = (
        "delayed_jobs",
        "end_by_epoch",
        "last_check",
        "leader_epoch",
        "losses",
        "lost_ranges",
        "other_end",
        "outputs",
        "rewind_count",
        "transactions",
        "write_count",
    )

    def __init__(self) -> None:
        self.end_by_epoch: dict[int, int] = {}
        self.lost_ranges: list[range] = []  # the offsets of each loss, until it is reported
        self.losses: deque[int] = deque(maxlen=LOSSES_MAX)  # the first offset of each reported or repaired loss
        self.outputs: dict[int, tuple[int, int]] = {}  # by the hash of a batch's header: its last epoch and end offset
        self.other_end = 0  # where the batches end that are not among them
        self.write_count = 0
        self.rewind_count = 0  # how often the offset of a batch has proved a loss
        self.last_check = Check(began_s=-math.inf, write_count=0, leader=None)
        self.leader_epoch = UNKNOWN_EPOCH  # at the last check
        self.delayed_jobs: DelayedWrites | None = None
        self.transactions = CommittedTransactions()

    @property
    def end_offset(self) -> int:
        """Where the records end that are not known to be lost."""
        return max(self.end_by_epoch.values(), default=0)

    def note_stored(self, appended: Appended, count: int, earlier_end: int = 0) -> None:
        """Remember a batch of `count` records. `earlier_end` is where a batch ends that was stored before it.

        Offsets only grow. So a batch that begins before `earlier_end` proves a loss, whatever the leader epochs are.

        `write_count` shows the next check that there were writes. `other_end` is where the records end that are not
        known to be sent again after a loss, as those in `outputs` can be.
        """
        ends = self.end_by_epoch
        epoch = appended.leader_epoch
        end = appended.base_offset + count
        if appended.base_offset < 0:  # Kafka does not name the offset of an old duplicate
            return
        self.write_count += 1
        self.other_end = max(self.other_end, end)
        if appended.base_offset < earlier_end <= self.end_offset:  # with a lower `end_offset`, a check has found it
            self._rewind(appended.base_offset)
        if end > ends.get(epoch, 0):
            ends[epoch] = end
            if len(ends) > EPOCHS_MAX:
                del ends[min(ends)]

    def note_output(self, appended: Appended, header: BatchHeader) -> None:
        """Remember a batch of a stream task. If the task has sent it before, the earlier copy is no longer needed.

        `outputs` has the last place of each recent batch, by the hash of its header, so that a check does not report a
        lost batch that was stored again. `other_end` is where all batches end that are not in `outputs`. So it must not
        grow by this batch, as `note_stored` lets it, but by one that leaves `outputs`.
        """
        other_end = self.other_end
        self.note_stored(appended, header.count)
        if appended.base_offset >= 0:
            self.outputs[hash(header)] = appended.leader_epoch, appended.base_offset + header.count
        if len(self.outputs) > OUTPUTS_MAX:
            _, forgotten_end = self.outputs.pop(next(iter(self.outputs)))
            other_end = max(other_end, forgotten_end)
        self.other_end = other_end

    def compare(self, epoch: int, end: int, log_end: EpochEnd) -> None:
        """Note a loss if a leader epoch ends in the log before `end`, where this process's records ended in it.

        `log_end` is the log's reply for that epoch; its offset is -1 if that is unknown. Batches that a stream task has
        stored again go only to `losses`, and are not reported. The surviving records are then watched under the current
        epoch.
        """
        ends = self.end_by_epoch
        if ends.get(epoch, 0) < end:  # it was removed meanwhile, because of `EPOCHS_MAX`
            return
        if 0 <= log_end.end_offset < end:
            if self._was_sent_again(epoch, log_end.end_offset):
                self.losses.append(log_end.end_offset)
            else:
                self._note_truncation(range(log_end.end_offset, end))
        if ends[epoch] == end:  # otherwise more was written meanwhile
            del ends[epoch]
        if log_end.end_offset >= 0:
            # What is left is also in the log of the current epoch, so one entry is enough for all of it.
            kept_end = min(end, log_end.end_offset)
            ends[log_end.leader_epoch] = max(kept_end, ends.get(log_end.leader_epoch, 0))

    def note_aborted(self, transaction: CommittedTransaction) -> None:
        """Note the loss of a transaction that was committed, and is aborted now."""
        self.transactions.forget(transaction)
        self._note_loss(transaction.offsets)

    def needs_check(self, leader: object, now_s: float) -> bool:
        """Return whether it was written or got another leader since its last check, or has something to report."""
        if self.lost_ranges or self.transactions.doubtful:
            return True
        if self.delayed_jobs is not None and self.delayed_jobs.needs_check(self.last_check.began_s, now_s):
            return True
        return self.last_check.write_count != self.write_count or self.last_check.leader != leader

    def is_affected(self, epoch: int, offset: int) -> bool:
        """Return whether the end of `epoch` at `offset` takes records of this process, or has taken them."""
        if any(offsets.start == offset for offsets in self.lost_ranges):
            return True
        return self.end_by_epoch.get(epoch, 0) > offset or offset in self.losses

    def _was_sent_again(self, epoch: int, offset: int) -> bool:
        """Return whether each batch that `epoch` has lost from `offset` on was stored again in a later one."""
        if self.other_end > offset:
            return False
        return all(last_epoch > epoch or end <= offset for last_epoch, end in self.outputs.values())

    def _rewind(self, offset: int) -> None:
        """Note that all records from `offset` on are lost, and stop watching them."""
        self.rewind_count += 1
        self._note_loss(range(offset, self.end_offset))
        for epoch, end in self.end_by_epoch.items():
            self.end_by_epoch[epoch] = min(end, offset)

    def _note_truncation(self, offsets: range) -> None:
        """Note a loss that a check has found, or add it to the loss that begins where it ends.

        If others have written first after a truncation, `_rewind` has seen only the later part of it.
        """
        for index, known in enumerate(self.lost_ranges):
            if known.start == offsets.stop:
                self.lost_ranges[index] = range(offsets.start, known.stop)
                return
        self._note_loss(offsets)

    def _note_loss(self, offsets: range) -> None:
        """Keep a loss for its report. If too many wait, the last one grows to include it."""
        if len(self.lost_ranges) >= LOSSES_MAX:
            last = self.lost_ranges.pop()
            offsets = range(min(last.start, offsets.start), max(last.stop, offsets.stop))
        self.lost_ranges.append(offsets)
