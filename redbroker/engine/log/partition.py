"""What a worker remembers of one partition.

The ID of an entry is `<leader epoch>-<last offset>`. So a read needs the leader epoch in which its first record was
written. The table of epochs is short, with one row per failover, and it is only a cache: each read also asks Redis for
the current epoch. If that has changed, the table is loaded again and the read is repeated.
"""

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
type ObjectsVersion = tuple[int, int]


class LogState(NamedTuple):
    """The reply of read_state.lua, and the high watermark that `Watermark.limit_state` derives from it."""

    log_start_offset: int
    log_end_offset: int
    leader_epoch: int
    epoch_start_offset: int
    written: int
    """The bytes that were ever appended."""
    batches: int
    """The number of batches that were ever appended."""
    trimmed: int
    """How many of the written bytes have left Redis."""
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
    replaced_objects: int
    """How many objects in the bucket erasures have replaced."""
    erased_end_offset: int
    """The offset after the last batch that an erasure has changed."""
    high_watermark: int

    @property
    def last_stable_offset(self) -> int:
        """The offset up to which all transactions have ended, and consumers with read_committed can read."""
        return compute_stable_offset(self.log_start_offset, self.high_watermark, self.first_open_offset)


def compute_stable_offset(log_start_offset: int, high_watermark: int, first_open_offset: int) -> int:
    """Return the last stable offset: where the oldest open transaction begins, or else the high watermark.

    It is never before the log start offset: retention can delete the beginning of an open transaction, as in Kafka.
    """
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


class Sighting(NamedTuple):
    """A log had the records from `start_offset` to before `end_offset` in this leader epoch.

    If that is known from a commit, `commit_ms` is its time.
    """

    epoch: int
    start_offset: int
    end_offset: int
    commit_ms: int = -1


class Partition:
    """One partition of one topic. A topic that is deleted and created again gets new objects."""

    __slots__ = (
        "_epoch_starts",
        "_epochs",
        "_epochs_loaded_in",
        "_unstored_watermark",
        "append_calls",
        "append_keys",
        "batch_bytes",
        "batch_bytes_max",
        "confirmation_scheduled",
        "epoch_start_offset",
        "erased_end_offset",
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
        "notified_end_offset",
        "pending_calls",
        "recent",
        "replaced_objects",
        "seen_commits",
        "seen_end",
        "seen_epoch",
        "seen_start",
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
        keys = PartitionKeys(prefix, self.name)
        self.keys = keys
        self.append_keys = (keys.log, keys.state, keys.epochs, keys.producers, keys.times, keys.tail)
        """The keys that each call of append.lua begins with."""
        self.slot = key_slot(self.keys.log)

        self.leader_epoch = 0  # 0: not known yet; Redis begins with 1
        self.epoch_start_offset = 0
        self.log_start_offset = -1
        self.local_start_offset = -1  # the first offset in Redis; after the log start only if the topic is tiered
        self.high_watermark = -1
        self.written = -1  # bytes ever appended up to the high watermark
        self.first_open_offset = -1  # where the oldest open transaction begins; -1 without one
        self.newest_aborted = -1  # the offset of the newest marker that aborts a transaction; -1 without one
        self.first_dirty_offset = 0  # the first offset that no compaction has rewritten
        self.replaced_objects = 0  # in the bucket, by erasures
        self.erased_end_offset = 0  # the offset after the last batch that an erasure has changed
        self.subscription = 0  # `Notifications.get_subscription` at the last read; 0: none
        self.loss_logged = False
        self.recent: Recent | None = None  # only in workers
        self._epochs: list[int] = []
        self._epoch_starts: list[int] = []
        self._epochs_loaded_in = (0, 0)  # the leader epoch and its first offset when the table of epochs was loaded

        self.batch_bytes = BATCH_BYTES_UNKNOWN  # of an average batch
        self.batch_bytes_max = BATCH_BYTES_UNKNOWN
        self.updated_s = float("-inf")  # when a read has last returned the state

        self.append_calls = 0  # how many script calls have appended so far
        self.pending_calls: set[int] = set()  # the numbers of those without a reply
        self.last_failure = (0, 0.0)  # the newest call when one last failed, and the time of the event loop

        # What this process has seen of the log, for loss_watch.py:
        self.seen_epoch = 0
        self.seen_start = 0
        self.seen_end = 0
        self.seen_commits: dict[int, Sighting] = {}  # the furthest one of each other leader epoch

        # Used only with replicas, by watermark.py:
        self.watermark_epoch = 0  # the leader epoch in which replicas confirmed the high watermark; 0: they did not
        self.log_end_offset = -1
        self.notified_end_offset = -1  # the log end offset in the last notification
        self.unconfirmed: LogEnd | None = None  # after the last append that no replica has acknowledged yet
        self.confirmation_scheduled = False  # the next round will confirm the log end
        self._unstored_watermark = NO_WATERMARK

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
        self.replaced_objects = state.replaced_objects
        self.erased_end_offset = state.erased_end_offset
        self.batch_bytes = max(1, state.written // max(1, state.batches))
        self.batch_bytes_max = max(1, state.batch_bytes_max)
        self.updated_s = now

    @property
    def objects_version(self) -> ObjectsVersion:
        """Changes whenever the same offsets may be in other objects of the bucket."""
        return self.leader_epoch, self.replaced_objects

    @property
    def record_bytes(self) -> int:
        """The average size of a record, at least 1."""
        return max(1, self.written // max(1, self.high_watermark))

    # --- the high watermark ----------------------------------------------------------------------------------

    def set_high_watermark(self, epoch: int, offset: int, written: int, *, stored: bool = True) -> None:
        """Set the high watermark and the leader epoch in which replicas confirmed it (0 without replicas).

        `written` is the number of bytes ever appended up to `offset`. Pass `stored=False` if Redis does not have this
        high watermark yet: the next append then sends it along.
        """
        self.watermark_epoch = epoch
        self.high_watermark = offset
        self.written = written
        self._unstored_watermark = NO_WATERMARK if stored else self.pack_watermark()

    def pack_watermark(self) -> tuple[int, bytes]:
        """Return the high watermark as arguments of a script: its leader epoch, and `<offset> <written>`."""
        return self.watermark_epoch, b"%d %d" % (self.high_watermark, self.written)

    def take_unstored_watermark(self) -> tuple[int, bytes]:
        """Return the high watermark as arguments of append.lua if Redis lacks it; otherwise `NO_WATERMARK`.

        Each high watermark is returned only once, because storing it again would be a needless write on the master and
        on every replica.
        """
        unstored = self._unstored_watermark
        self._unstored_watermark = NO_WATERMARK
        return unstored

    # --- reading -----------------------------------------------------------------------------------------------

    def estimate_entry_count(self, nbytes: int, overshoot: int, now: float) -> int:
        """Return the COUNT for an XRANGE that should return about `nbytes`.

        The count is based on the average size of a batch. It is limited so that the reply exceeds `nbytes` by at most
        `overshoot` bytes, even if every batch is as large as the largest one so far.

        If the known sizes are older than a second, the log may have other batches by now. Each batch is then assumed to
        have 1 MiB.
        """
        average = BATCH_BYTES_UNKNOWN
        largest = BATCH_BYTES_UNKNOWN
        if now - self.updated_s < SIZES_VALID_S:
            average = self.batch_bytes
            largest = self.batch_bytes_max
        needed_count = nbytes // average + 1
        safe_count = (nbytes + overshoot) // largest
        return max(1, min(needed_count, safe_count, ENTRIES_MAX))

    def set_epochs(self, state: LogState, rows: Sequence[bytes]) -> None:
        """Store the table of epochs as read_epochs.lua returns it: epoch, first offset, epoch, first offset …"""
        epochs = [int(epoch) for epoch in rows[::2]]
        starts = [int(float(score)) for score in rows[1::2]]
        table = sorted(zip(starts, epochs, strict=True))
        self._epoch_starts = [start for start, _ in table]
        self._epochs = [epoch for _, epoch in table]
        self._epochs_loaded_in = (state.leader_epoch, state.epoch_start_offset)

    def knows_epoch(self, offset: int) -> bool:
        """Return whether the leader epoch of this offset is known, as `get_epoch` and `format_start_id` require."""
        if not self.leader_epoch:
            return False
        if offset >= self.epoch_start_offset:
            return True
        # An older offset needs the table of epochs, which is valid only if it was loaded in the current epoch.
        return self._epochs_loaded_in == (self.leader_epoch, self.epoch_start_offset)

    def get_epoch(self, offset: int) -> int:
        """Return the leader epoch in which the record at this offset was written."""
        if offset >= self.epoch_start_offset or not self._epochs:
            return self.leader_epoch
        row = bisect_right(self._epoch_starts, offset) - 1
        return self._epochs[max(row, 0)]

    def format_start_id(self, offset: int) -> str:
        """Return the ID where an XRANGE must start so that its first entry is the batch with this offset."""
        return f"{self.get_epoch(offset)}-{offset}"
