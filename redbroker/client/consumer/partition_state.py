"""The state of an assigned partition: its offsets, and the batches that are fetched and not decoded yet.

    log start offset … done ────── position ────── fetch_offset ────── end offset
                         in progress      buffered

The caller has polled the records before `position`, and has finished those before `finished_offset`. Automatic
commits use `finished_offset`.
The end offset is the high watermark; with `read_committed`, it is the last stable offset.

A position is an offset and a leader epoch in which the log had reached that offset. If that epoch ends before the
offset, a failover has truncated the log (KIP-320).
"""

import time
from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.commit_reach import CommitReach

if TYPE_CHECKING:
    from redbroker.client.types import ConsumerRecord
    from redbroker.engine.log.log import Bounds, ReadResult, StoredBatch
    from redbroker.engine.metadata.topic import Topic


UNKNOWN = -1
"""The position if it has to be looked up, and the committed offset if it is not certain."""
EARLIEST = -2
LATEST = -1
"""Kafka's numbers for the log start offset and the high watermark."""
DEFAULT = 0
"""Reset to what `auto_offset_reset` says."""
RESETS_MAX = 100
"""Resets that a partition remembers until they are committed. A further one replaces the newest."""
ACCESS_ERRORS = frozenset(
    {ErrorCode.TOPIC_AUTHORIZATION_FAILED, ErrorCode.GROUP_AUTHORIZATION_FAILED, ErrorCode.SASL_AUTHENTICATION_FAILED}
)
"""A poll raises these errors. Then the partition is read again: the permission may be there now."""


class LogTruncatedError(KafkaError):
    """A failover has truncated the log to `end_offset`, before the consumer's position (KIP-320)."""

    def __init__(self, partition: TopicPartition, position: int, end_offset: int) -> None:
        self.partition = partition
        self.position = position
        self.end_offset = end_offset
        super().__init__(
            ErrorCode.OFFSET_OUT_OF_RANGE,
            f"{partition}: a restart or failover truncated the log to offset {end_offset}, but records before offset"
            f" {position} were read. Fix: seek to an offset, or set auto_offset_reset to continue automatically.",
        )


class SetAsideRecords(NamedTuple):
    """Decoded records that are kept for later, the index of the next one, and the offset and epoch after them."""

    records: Sequence[ConsumerRecord]
    next_index: int
    end_offset: int
    end_epoch: int


class PartitionState:
    """The offsets and the fetched batches of one assigned partition.

    While it has no position, the fetcher looks one up: from `reset_to` or `reset_time_ms` if one is set, and otherwise
    from the committed offset.
    """

    __slots__ = (
        "batches",
        "buffered_bytes",
        "committed",
        "confirmed",
        "default_epoch",
        "default_offset",
        "end_offset",
        "error",
        "fetch_offset",
        "finished_offset",
        "from_beginning",
        "latest_end_offset",
        "leader_epoch",
        "log_start_offset",
        "partition",
        "paused",
        "polled_end_offset",
        "position",
        "progress_s",
        "read_count",
        "read_error",
        "read_version",
        "rebalancing",
        "record_epoch",
        "reset_time_ms",
        "reset_to",
        "resets",
        "retry_s",
        "set_aside",
        "topic",
        "version",
        "was_polled",
        "was_read_lately",
    )

    def __init__(self, partition: TopicPartition, topic: Topic | None) -> None:
        self.partition = partition
        self.topic = topic
        self.position = UNKNOWN
        self.fetch_offset = UNKNOWN
        self.finished_offset = UNKNOWN
        self.committed = UNKNOWN  # what the group has stored, if this consumer knows it
        self.confirmed = CommitReach.without_note(UNKNOWN)  # the last commit that the group has stored for certain
        self.record_epoch = -1  # leader epoch of the position; -1 if it is unknown
        self.was_polled = False  # whether the caller has received a record
        self.polled_end_offset = UNKNOWN  # after the last polled record, or where the caller has sought since
        self.leader_epoch = -1  # leader epoch of the log at the last read; the next read sends it
        self.log_start_offset = -1  # where readable records begin, at the last read
        self.end_offset = -1  # where they end
        self.latest_end_offset = -1  # the same, or a newer one from `LogEnds`; only for reports of the lag
        self.was_read_lately = False  # since `LogEnds` has last reset it
        self.batches: deque[StoredBatch] = deque()
        self.buffered_bytes = 0  # of `batches`
        self.set_aside: SetAsideRecords | None = None  # kept during a pause or a transaction
        self.paused = False  # by the caller
        self.rebalancing = False  # being assigned or revoked
        self.from_beginning = False  # without a committed offset, overrides `auto_offset_reset`
        self.default_offset = UNKNOWN  # where to begin without a committed offset; overrides `auto_offset_reset`
        self.default_epoch = -1  # the leader epoch of `default_offset`
        self.resets: dict[
            int, int
        ] = {}  # positions that are not committed yet, oldest first: see `remember_uncommitted_reset`
        self.reset_to: int | None = None  # EARLIEST, LATEST or DEFAULT
        self.reset_time_ms: int | None = None
        self.error: KafkaError | None = None  # raised when the caller polls this partition
        self.read_count = 0  # reads that have returned batches, or have shown that there are none
        self.read_error: KafkaError | None = None  # the last error since such a read
        self.retry_s = 0.0  # do not read before
        self.progress_s = time.monotonic()  # when records were polled last, or the partition was resumed
        self.version = 0  # grows with each change of the position: results of earlier reads are discarded
        self.read_version = -1  # `version` at the last read

    @property
    def has_position(self) -> bool:
        """Whether the position is known."""
        return self.fetch_offset >= 0

    @property
    def at_end(self) -> bool:
        """Whether all records were polled that the log had at the last read.

        False if there was no read since the last seek (`read_version` differs), because `end_offset` may be outdated.
        """
        return self.has_position and self.read_version == self.version and self.position >= self.end_offset

    @property
    def fetchable(self) -> bool:
        """Whether its records may be fetched and polled."""
        return not (self.paused or self.rebalancing)

    @property
    def waits_for_read(self) -> bool:
        """Whether only a read can let it go on: it may be fetched, and has no fetched records left."""
        return self.fetchable and not self.buffered_bytes

    @property
    def in_progress(self) -> bool:
        """Whether the caller may still work on a polled record."""
        return self.has_position and self.finished_offset < self.position

    @property
    def lag(self) -> int:
        """Records between the position and the end at the last read."""
        return max(0, self.end_offset - self.position) if self.has_position and self.end_offset >= 0 else 0

    @property
    def latest_lag(self) -> int:
        """Records between the position and the latest known end. Unlike `lag`, it also grows without reads."""
        return max(0, self.latest_end_offset - self.position) if self.has_position else 0

    def update_log(self, log: Bounds | ReadResult, *, committed: bool) -> None:
        """Store the log's offsets and leader epoch. With `committed`, the log ends at its last stable offset."""
        self.log_start_offset = log.log_start_offset
        self.end_offset = get_end_offset(log, committed=committed)
        self.latest_end_offset = self.end_offset
        self.was_read_lately = True
        self.leader_epoch = log.leader_epoch
        self.read_version = self.version

    def note_read_progress(self) -> None:
        """Note that reading has made progress: batches have arrived, or the partition has no new ones."""
        self.read_count += 1
        self.read_error = None

    def seek(self, offset: int, epoch: int = -1) -> None:
        """Continue at `offset`, and discard the fetched records and any error. `epoch` is its leader epoch, or -1."""
        self.clear_buffer()
        self.position = offset
        self.fetch_offset = offset
        self.finished_offset = offset
        self.record_epoch = epoch
        self.leader_epoch = epoch
        self.reset_to = None
        self.reset_time_ms = None
        self.error = None
        self.retry_s = 0.0
        self.progress_s = time.monotonic()

    def reset(self, to: int | None = None, time_ms: int | None = None) -> None:
        """Forget the position, so that the fetcher looks it up again.

        It uses `to` (EARLIEST, LATEST or DEFAULT) or `time_ms` (since 1970); without both, the committed offset.
        """
        self.seek(UNKNOWN)
        self.reset_to = to
        self.reset_time_ms = time_ms

    def remember_uncommitted_reset(self) -> None:
        """Remember the position in `resets`, because it comes from `auto_offset_reset` or a default, not from a commit.

        It must be committed even if no record follows, or the next consumer could begin elsewhere. Its key is the
        offset below which all records must be done before it is committed; UNKNOWN if none was polled.
        """
        if len(self.resets) >= RESETS_MAX:
            self.resets.popitem()  # the newest
        self.resets[self.polled_end_offset] = self.position

    def clear_buffer(self) -> None:
        """Discard the records that were not polled. They are fetched again."""
        self.batches.clear()
        self.set_aside = None
        self.buffered_bytes = 0
        self.fetch_offset = self.position
        self.version += 1  # makes the fetcher ignore the results of reads that are in flight

    def append(self, batches: Sequence[StoredBatch], nbytes: int) -> None:
        """Buffer fetched batches. The next fetch begins after them."""
        self.batches.extend(batches)
        self.buffered_bytes += nbytes
        self.fetch_offset = batches[-1].next_offset

    def pop_batch(self) -> StoredBatch:
        """Remove and return the oldest buffered batch."""
        stored = self.batches.popleft()
        self.buffered_bytes -= len(stored.batch)
        return stored


def get_end_offset(log: Bounds | ReadResult, *, committed: bool) -> int:
    """Return where readable records end: the high watermark or, with `committed`, the last stable offset."""
    return log.last_stable_offset if committed else log.high_watermark


def make_not_assigned_error(partition: TopicPartition) -> KafkaError:
    """Return the error for a request that needs an assigned partition."""
    return KafkaError(
        ErrorCode.STALE_MEMBER_EPOCH,
        f"{partition} is not assigned to this consumer, so nothing was changed. The group may have moved it to another"
        " member.",
    )
