"""What a worker remembers of one partition.

The ID of an entry is `<leader epoch>-<last offset>`. So a read needs the leader epoch in which its first record was
written. The table of epochs is short, with one row per failover, and it is only a cache: each read also asks Redis for
the current epoch. If that has changed, the table is loaded again and the read is repeated.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.types import TopicPartition
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.slots import key_slot

if TYPE_CHECKING:
    from redbroker.engine.log.recent import Recent
    from redbroker.engine.metadata.topic import Topic

    OwnPartitions = Callable[[Callable[[Topic], bool]], Awaitable[list["Partition"]]]
    """Returns the partitions that this process leads, of the topics that a function selects."""

PARTITIONS_CACHED_MAX = 200_000
SIZES_VALID_S = 1.0
BATCH_BYTES_UNKNOWN = 1 << 20
ENTRIES_MAX = 10_000
NO_WATERMARK = (-1, b"")
"""The arguments of a script that has no high watermark to store."""


class LogState(NamedTuple):
    """The reply of read_state.lua, and the high watermark that `Watermark.limit` derives from it."""

    log_start_offset: int
    log_end_offset: int
    leader_epoch: int
    epoch_start_offset: int
    written: int
    batches: int
    trimmed: int
    batch_bytes_max: int
    max_timestamp: int
    max_timestamp_offset: int
    confirmed: bytes
    """The high watermark that Redis has stored: `<offset> <written>`, or empty."""
    first_open_offset: int
    """Where the oldest open transaction begins; -1 without one."""
    newest_aborted: int
    """The offset of the newest marker that aborts a transaction; -1 without one."""
    local_start_offset: int
    """The first offset in Redis. The records before it are in the bucket."""
    first_dirty_offset: int
    """The first offset that no compaction has rewritten."""
    high_watermark: int

    @property
    def last_stable_offset(self) -> int:
        """The offset up to which all transactions have ended, and consumers with read_committed can read."""
        return stable_offset(self.log_start_offset, self.high_watermark, self.first_open_offset)


def stable_offset(log_start_offset: int, high_watermark: int, first_open_offset: int) -> int:
    """The last stable offset. Retention can delete the beginning of an open transaction, as in Kafka."""
    if first_open_offset < 0:
        return high_watermark
    return max(log_start_offset, min(high_watermark, first_open_offset))


class LogEnd(NamedTuple):
    """The log end after an append of this process, and the replication id of the master that stored it."""

    replication_id: bytes
    log_start_offset: int
    leader_epoch: int
    log_end_offset: int
    written: int


class Partition:
    """One partition of one topic. A topic that is deleted and created again gets new objects."""

    __slots__ = (
        "_epoch_starts",
        "_epochs",
        "_epochs_of",
        "_unstored",
        "announced_end",
        "append_calls",
        "batch_bytes",
        "batch_bytes_max",
        "confirm_due",
        "epoch_start_offset",
        "first_dirty_offset",
        "first_open_offset",
        "high_watermark",
        "keys",
        "last_failure",
        "leader_epoch",
        "local_start_offset",
        "log_end_offset",
        "log_start_offset",
        "loss_logged",
        "name",
        "newest_aborted",
        "pending_calls",
        "recent",
        "slot",
        "subscription",
        "topic",
        "unconfirmed",
        "updated_s",
        "watermark_epoch",
        "written",
    )

    def __init__(self, prefix: str, topic: Topic, partition: int) -> None:
        self.topic = topic
        self.name = TopicPartition(topic.name, partition)
        self.keys = PartitionKeys(prefix, self.name)
        self.slot = key_slot(self.keys.log)

        self.leader_epoch = 0  # 0: not known yet; Redis begins with 1
        self.epoch_start_offset = 0
        # the second one differs only if the topic is tiered
        self.log_start_offset = -1
        self.local_start_offset = -1
        self.high_watermark = -1
        self.written = -1  # bytes ever appended up to the high watermark
        # as in `LogState`
        self.first_open_offset = -1
        self.newest_aborted = -1
        self.first_dirty_offset = 0  # as in `LogState`
        self.subscription = 0  # `Notifications.subscription` at the last read; 0: none
        self.loss_logged = False
        self.recent: Recent | None = None  # only in workers
        self._epochs: list[int] = []
        self._epoch_starts: list[int] = []
        self._epochs_of = (0, 0)  # the leader epoch and its first offset when the table of epochs was loaded

        # of an average batch, and of the largest one
        self.batch_bytes = BATCH_BYTES_UNKNOWN
        self.batch_bytes_max = BATCH_BYTES_UNKNOWN
        self.updated_s = float("-inf")  # when a read has last returned the state

        self.append_calls = 0  # how many script calls have appended so far
        self.pending_calls: set[int] = set()  # the numbers of those without a reply
        self.last_failure = (0, 0.0)  # the newest call when one last failed, and the time of the event loop

        # Used only with replicas, by watermark.py:
        self.watermark_epoch = 0  # the leader epoch in which replicas confirmed the high watermark; 0: they did not
        self.log_end_offset = -1
        self.announced_end = -1  # the log end offset as last announced
        self.unconfirmed: LogEnd | None = None  # after the last append that no replica has acknowledged yet
        self.confirm_due = False  # the next round will confirm the log end
        self._unstored = NO_WATERMARK

    def __repr__(self) -> str:
        return (
            f"<Partition {self.name.topic}:{self.name.partition}: leader epoch {self.leader_epoch}, log start"
            f" {self.log_start_offset}, high watermark {self.high_watermark}, log end {self.log_end_offset},"
            f" {len(self.pending_calls)} pending appends>"
        )

    def update(self, state: LogState, now: float) -> None:
        """Store what a read has returned, except the high watermark."""
        self.leader_epoch = state.leader_epoch
        self.epoch_start_offset = state.epoch_start_offset
        self.log_start_offset = state.log_start_offset
        self.local_start_offset = state.local_start_offset
        self.first_open_offset = state.first_open_offset
        self.newest_aborted = state.newest_aborted
        self.first_dirty_offset = state.first_dirty_offset
        self.batch_bytes = max(1, state.written // max(1, state.batches))
        self.batch_bytes_max = max(1, state.batch_bytes_max)
        self.updated_s = now

    @property
    def record_bytes(self) -> int:
        """The average size of a record, at least 1."""
        return max(1, self.written // max(1, self.high_watermark))

    # --- the high watermark ----------------------------------------------------------------------------------

    def set_high_watermark(self, epoch: int, offset: int, written: int, *, stored: bool = True) -> None:
        """Set the high watermark and the leader epoch in which replicas confirmed it (0 without replicas).

        `stored`: Redis has it already.
        """
        self.watermark_epoch = epoch
        self.high_watermark = offset
        self.written = written
        self._unstored = NO_WATERMARK if stored else self.watermark()

    def watermark(self) -> tuple[int, bytes]:
        """The high watermark as arguments of a script."""
        return self.watermark_epoch, b"%d %d" % (self.high_watermark, self.written)

    def unstored_watermark(self) -> tuple[int, bytes]:
        """The same for an append, but only once: storing it again would cost every copy a little."""
        unstored = self._unstored
        self._unstored = NO_WATERMARK
        return unstored

    # --- reading -----------------------------------------------------------------------------------------------

    def entry_count(self, nbytes: int, overshoot: int, now: float) -> int:
        """How many entries an XRANGE may return: about `nbytes` of average batches, and at most `overshoot` more if
        each were as large as the largest.

        Sizes older than a second are not used, because the log may have other batches by now. Each then counts 1 MiB.
        """
        average = BATCH_BYTES_UNKNOWN
        largest = BATCH_BYTES_UNKNOWN
        if now - self.updated_s < SIZES_VALID_S:
            average = self.batch_bytes
            largest = self.batch_bytes_max
        return max(1, min(nbytes // average + 1, (nbytes + overshoot) // largest, ENTRIES_MAX))

    def set_epochs(self, state: LogState, rows: Sequence[bytes]) -> None:
        """Store the table of epochs as read_epochs.lua returns it: epoch, first offset, epoch, first offset …"""
        pairs = sorted((int(float(rows[i + 1])), int(rows[i])) for i in range(0, len(rows), 2))
        self._epoch_starts = [start for start, _ in pairs]
        self._epochs = [epoch for _, epoch in pairs]
        self._epochs_of = (state.leader_epoch, state.epoch_start_offset)

    def knows_epoch(self, offset: int) -> bool:
        """Whether `epoch_of` and `first_id` can be called for this offset."""
        return bool(self.leader_epoch) and (
            offset >= self.epoch_start_offset or self._epochs_of == (self.leader_epoch, self.epoch_start_offset)
        )

    def epoch_of(self, offset: int) -> int:
        """The leader epoch in which the record at this offset was written."""
        if offset >= self.epoch_start_offset or not self._epochs:
            return self.leader_epoch
        return self._epochs[max(bisect_right(self._epoch_starts, offset) - 1, 0)]

    def first_id(self, offset: int) -> str:
        """Where an XRANGE must start so that its first entry is the batch with this offset."""
        return f"{self.epoch_of(offset)}-{offset}"
