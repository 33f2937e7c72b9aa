"""Reads one partition, without a task of its own.

    recent_result  ── this process has just appended the records: no request is needed
    cached_result  ── the reader is at the end, and a subscription announces new records: no request is needed
    send           ── read_state.lua, and XRANGE unless the reader seems to be at the end, or memory has the records
                                                                                                        ──► Redis
    receive        ◄── the result, or None if another round is needed: more batches fit, or the leader epoch has changed

With `Read.committed`, a read ends at the last stable offset. It returns all batches below, and a list of the aborted
transactions, whose records the reader must skip. The list is read between the two requests, and only if there can be an
aborted transaction. If Redis has lost the script, it runs last. Then the list can be too old, and is read again.

Records of a tiered topic that are no longer in Redis come from the bucket (`Partitions.tier`). If they are not here
yet, the result is empty and has `arriving`.

A Fetch of many partitions first sends the requests of all, so that they share one pipeline, and then receives the
replies (`read_rounds.py`). All calls use `fail_fast`: a master that hangs delays only the reads of its own partitions.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from itertools import accumulate, takewhile
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.partition import stable_offset
from redbroker.engine.log.partitions import LAST_OFFSET_DELTA, Partitions, StoredBatch, split, stored
from redbroker.engine.log.recent import PROVEN_S
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.engine.log.partition import LogState, Partition
    from redbroker.engine.log.recent import Slice
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.notifications import Notifications

log = logging.getLogger(__name__)


ABORTED_MAX = 100
"""How many aborted transactions a read first asks for. More would cost more than the records are worth."""
ABORTED_MORE = 10
"""Later requests of the same read ask for this many times more."""
LARGE_BYTES = 131_072
"""Of batches of this size, none is read only to see whether it fits. With 1 MB, each would be read twice."""


class Read(NamedTuple):
    """What to read from one partition. `leader_epoch` is the one the client knows, or -1 (KIP-320).

    `committed`: only transactions that have ended (`read_committed`). `recent`: the result can have `slices`.
    """

    topic: Topic
    partition: int
    offset: int
    max_bytes: int
    leader_epoch: int = -1
    committed: bool = False
    recent: bool = False


class AbortedTransaction(NamedTuple):
    """The reader must skip the transactional batches of this producer, from `first_offset` up to its next marker.

    `marker` is the offset of this marker. After it, the last stable offset was `last_stable_offset`.
    """

    producer_id: int
    first_offset: int
    marker: int
    last_stable_offset: int


def parse_aborted(reply: Sequence[bytes]) -> list[AbortedTransaction]:
    """A reply of `Partitions.aborted`, in the order of the markers."""
    words = (text.split() for text in reply[::2])
    return [
        AbortedTransaction(int(producer_id, 16), int(first), int(marker), int(stable))
        for (first, producer_id, stable), marker in zip(words, reply[1::2], strict=True)
    ]


def ends_before(reply: Sequence[bytes], marker: int) -> bool:
    """Whether such a reply had room for a marker, and lacks it: it is too old, or a compaction has removed that one."""
    return len(reply) < 2 * ABORTED_MAX and (not reply or int(reply[-1]) < marker)


class ReadResult(NamedTuple):
    """Batches from the requested offset on, and the state of the log. The first batch may begin before the offset.

    `written` is the number of bytes ever appended up to the high watermark; `Log.wait` compares it. `more`: there are
    more records, but the next batch may not fit. `aborted` is sorted by offset, and empty unless `Read.committed`.
    `slices`: instead of `batches`, the records from this process's memory (`recent.py`), or from the bucket.
    `arriving`: the records are on their way from the bucket. When this future ends, read again.
    """

    log_start_offset: int
    high_watermark: int
    leader_epoch: int
    written: int
    batches: list[StoredBatch]
    nbytes: int
    more: bool = False
    last_stable_offset: int = -1
    aborted: Sequence[AbortedTransaction] = ()
    slices: Sequence[Slice] = ()
    arriving: asyncio.Future[None] | None = None

    def within(self, nbytes: int) -> ReadResult:
        """The same with only as many batches, or slices, as fit into `nbytes`."""
        if self.nbytes <= nbytes:
            return self
        sizes = accumulate(len(each[0]) for each in self.slices or self.batches)
        kept = list(takewhile(lambda size: size <= nbytes, sizes))
        end = len(kept)
        size = kept[-1] if kept else 0
        return self._replace(batches=self.batches[:end], slices=self.slices[:end], nbytes=size, more=True)


class PartitionRead:
    """One partition that is being read: call `send` and `await receive()` until there is a result."""

    __slots__ = (
        "_aborted",
        "_aborted_from",
        "_aborted_reply",
        "_batches",
        "_entries",
        "_epoch",
        "_gap",
        "_loads",
        "_max_bytes",
        "_missing",
        "_nbytes",
        "_newest_aborted",
        "_offset",
        "_partitions",
        "_recent",
        "_state",
        "_subscription",
        "_unlisted",
        "partition",
        "read",
    )

    def __init__(self, partitions: Partitions, read: Read, max_bytes: int, *, loads: bool = True) -> None:
        """`loads`: if the records are in the bucket, begin to load them. Otherwise a later read does."""
        self.read = read
        self.partition = partitions.get(read.topic, read.partition)
        self._partitions = partitions
        self._max_bytes = max_bytes
        self._loads = loads
        self._batches: list[StoredBatch] = []
        self._nbytes = 0
        self._offset = read.offset
        self._epoch = (0, 0)  # the leader epoch and its first offset that the last round was based on
        self._missing = False  # the last round found no entry although there should be records
        self._gap = -1  # the last round found a gap at this offset
        self._aborted: list[AbortedTransaction] = []  # in the order of their markers
        self._aborted_from = read.offset  # those with a marker from this offset on are not loaded yet
        self._newest_aborted = -1  # in the state of an earlier round
        self._unlisted = False  # more of them must be loaded before any record can be returned
        self._aborted_reply: asyncio.Future[Any] | None = None
        self._recent = self.partition.recent if read.recent else None  # None: memory does not have the records

    @property
    def needs_epochs(self) -> bool:
        """Whether `load_epochs` must be awaited before `send`."""
        return not self.in_bucket and not self.partition.knows_epoch(self._offset)

    @property
    def in_bucket(self) -> bool:
        """Whether Redis does not have the records any more. It never gets them again."""
        return 0 <= self._offset < self.partition.local_start_offset

    @property
    def state_age_s(self) -> float:
        """How long ago a read of this process has received the state of the log from Redis."""
        return self._partitions.now() - self.partition.updated_s

    async def load_epochs(self) -> KafkaError | None:
        """Load the leader epoch of the offset. An error is the result of the read."""
        try:
            await self._partitions.load_epochs(self.partition, self._offset, fail_fast=True)
        except KafkaError as error:
            return error
        return None

    def _at_end(self, notifications: Notifications) -> bool:
        """Whether the reader has all records that this worker knows of."""
        return (
            self._offset == self.partition.high_watermark
            and notifications.end(self.partition.keys.tail) <= self._offset
        )

    def recent_result(self, now_s: float) -> ReadResult | None:
        """Records that this process has just appended, without a request to Redis."""
        partition = self.partition
        recent = self._recent
        if (
            recent is None
            or now_s - recent.proven_s > PROVEN_S
            or (partition.topic.compacted and self._offset < recent.proven_offset)
            or not self._reads_recent()
            or partition.first_open_offset >= 0
            or self.read.leader_epoch not in (-1, recent.epoch)
            or (self.read.committed and recent.end < partition.high_watermark)  # the others may be in a transaction
            or not (slices := recent.read(self._offset, partition.high_watermark, self._max_bytes))
        ):
            return None
        start = partition.log_start_offset
        end = partition.high_watermark
        more = slices[-1].next_offset < end
        return ReadResult(
            start,
            end,
            recent.epoch,
            partition.written,
            [],
            sum(len(each.batches) for each in slices),
            more,
            end,
            slices=slices,
        )

    def _reads_recent(self) -> bool:
        """Whether the records are in memory, and neither a transaction nor a compaction concerns them."""
        recent = self._recent
        return (
            recent is not None
            and recent.epoch == self.partition.leader_epoch
            and recent.transactional_end <= self._offset
            and self.partition.first_dirty_offset <= self._offset
            and recent.has(self._offset)
            and self._max_bytes > 0
        )

    def has_all(self, notifications: Notifications) -> bool:
        """Whether the reader is at the end, and an active subscription would have announced new records."""
        partition = self.partition
        return (
            self._offset == partition.high_watermark
            and self.read.leader_epoch in (-1, partition.leader_epoch)
            and notifications.unchanged(partition.keys.tail, self._offset, partition.subscription)
        )

    def cached_result(self, notifications: Notifications) -> ReadResult | None:
        """An empty result without a request to Redis, if the reader `has_all`."""
        if not self.has_all(notifications):
            return None
        partition = self.partition
        start = partition.log_start_offset
        end = partition.high_watermark
        stable = stable_offset(start, end, partition.first_open_offset)
        return ReadResult(start, end, partition.leader_epoch, partition.written, [], 0, False, stable)

    def expected_bytes(self, notifications: Notifications) -> int:
        """About how many bytes of records Redis returns in the next round."""
        partition = self.partition
        behind = max(partition.high_watermark, notifications.end(partition.keys.tail)) - self._offset
        if behind <= 0 or self._max_bytes <= 0 or self.in_bucket or self._reads_recent():
            return 0
        return min(behind * partition.record_bytes, self._max_bytes - self._nbytes + partition.batch_bytes)

    def send(self, notifications: Notifications) -> None:
        """Send the requests of one round.

        There is no XRANGE if the reader is at the end, held up by an open transaction, or reads from the bucket. Nor if
        the epoch of the offset is unknown, because another read has found a new leader epoch since `load_epochs`.
        """
        partition = self.partition
        epoch = (partition.leader_epoch, partition.epoch_start_offset)
        if self._batches and epoch != self._epoch:
            self._restart()
        self._epoch = epoch
        committed = self.read.committed
        at_end = self._at_end(notifications) or (committed and 0 <= partition.first_open_offset <= self._offset)
        self._subscription = notifications.subscription(partition.keys.tail)
        self._state = self._partitions.request_state(partition, fail_fast=True)
        self._entries: asyncio.Future[Any] | None = None
        self._aborted_reply = None
        if not self._reads_recent():
            self._recent = None
        elif not at_end:
            return
        if self._max_bytes > 0 and self._offset >= 0 and not (at_end or self.in_bucket or self.needs_epochs):
            if committed and partition.newest_aborted >= self._aborted_from:
                count = ABORTED_MAX * (ABORTED_MORE if self._unlisted else 1)
                self._aborted_reply = self._partitions.aborted(partition, self._aborted_from, count)
            if not self._unlisted:
                nbytes = self._max_bytes - self._nbytes
                if partition.batch_bytes >= LARGE_BYTES and not self._batches:
                    nbytes = max(1, nbytes - partition.batch_bytes)
                self._entries = self._partitions.entries(partition, self._offset, nbytes, fail_fast=True)

    async def receive(self) -> ReadResult | KafkaError | None:
        """The result, or None if another round is needed."""
        try:
            state = self._partitions.update(self.partition, await self._state)
            error = check_read(self.read, state, self.partition)
            aborted = await self._aborted_reply if self._aborted_reply is not None else None
            entries = await self._entries if self._entries is not None else None
            if error is not None:
                return error
            self.partition.subscription = self._subscription
            changed = (state.leader_epoch, state.epoch_start_offset) != self._epoch
            if changed or (entries and epoch_of(entries[-1]) > state.leader_epoch):  # a failover, perhaps between both
                self._restart()
                return None
            limit = state.last_stable_offset if self.read.committed else state.high_watermark
            if self._offset >= limit or self._max_bytes <= 0:
                return self._result(state)
            if self._recent is not None:
                # Since `send`, a whole transaction may have been added.
                if self._reads_recent() and (slices := self._recent.read(self._offset, limit, self._max_bytes)):
                    return self._result(state, slices)
                self._recent = None
            if self.in_bucket:
                return self._result(state) if self._batches else self._from_bucket(state)
            self._unlisted = False
            if self.read.committed and state.newest_aborted >= self._aborted_from:
                earlier = self._newest_aborted
                self._newest_aborted = state.newest_aborted
                if aborted is None or (earlier != state.newest_aborted and ends_before(aborted, state.newest_aborted)):
                    return None  # the next round reads the aborted transactions after this state
                limit = min(limit, self._add_aborted(aborted, limit))
                self._unlisted = limit <= self._offset
            if entries is None or self._unlisted:
                return None
            if not entries and not self._batches and self._offset < limit:
                if self._missing:
                    return log_lost(self.partition)
                self._missing = True  # perhaps the log was trimmed between both requests: try again
                return None
            if entries and self.partition.topic.tiered and self._begins_later(entries[0]):
                return None  # in between, Redis has removed records: now they are in the bucket
            full = self._add(entries, limit)
            if not self._batches and limit < state.last_stable_offset and self.read.committed:
                self._unlisted = True  # a compaction has removed all records before the limit
                return None
            return self._result(state) if full or not entries or self._offset >= limit else None
        except KafkaError as error:
            if self._entries is not None:
                self._entries.cancel()
            if error.code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:  # never opened, because its creator failed
                return await self._open()
            return error

    def _restart(self) -> None:
        self._batches = []
        self._nbytes = 0
        self._offset = self.read.offset
        self._missing = False
        self._aborted = []
        self._aborted_from = self.read.offset
        self._newest_aborted = -1
        self._unlisted = False

    async def _open(self) -> KafkaError | None:
        try:
            await self._partitions.state(self.partition, fail_fast=True)
        except KafkaError as error:
            return error
        return None

    def _add_aborted(self, reply: Sequence[bytes], limit: int) -> int:
        """Add aborted transactions. Returns the offset below which they are complete.

        All transactions after the last one begin at or after the last stable offset behind its marker.
        """
        found = parse_aborted(reply)
        self._aborted += found
        if found:
            self._aborted_from = found[-1].marker + 1
        return found[-1].last_stable_offset if len(found) >= ABORTED_MAX else limit

    def _begins_later(self, entry: Any) -> bool:
        """Whether the first entry is after the wanted offset. The next round accepts a gap that is still there."""
        base_offset = int(entry[0].partition(b"-")[2]) - LAST_OFFSET_DELTA(entry[1][1], 23)[0]
        if base_offset <= self._offset or self._gap == self._offset:
            return False
        self._gap = self._offset
        return True

    def _from_bucket(self, state: LogState) -> ReadResult | KafkaError | None:
        """The records that are only in the bucket. All of them are committed, or belong to an aborted transaction."""
        if not self._loads:
            return self._result(state)
        found = self._partitions.tier.read(self.partition, self._offset, self._max_bytes)
        if isinstance(found, KafkaError):
            return found
        if isinstance(found, asyncio.Future):
            result = self._result(state)
            return result and result._replace(arriving=found, more=False)
        first = self._offset
        result = self._result(state, [found.slice])
        if result is not None and self.read.committed:
            result = result._replace(
                aborted=[
                    AbortedTransaction(*each, -1)
                    for each in sorted(found.aborted, key=lambda each: each.first_offset)
                    if each.marker >= first and each.first_offset < found.slice.next_offset
                ]
            )
        if result is not None and not self.read.recent:
            result = result._replace(batches=split(found.slice), slices=())
        return result

    def _add(self, entries: list[Any], limit: int) -> bool:
        """Add the entries that fit; returns True if no more will fit, or be readable."""
        for id_, fields in entries:
            try:
                each = stored(id_, fields)
            except KafkaError as error:
                if self._batches:
                    return True
                raise lasting_error(self.partition, error.code, f"{self.partition.name}: {error.message}") from None
            next_offset = each.next_offset
            nbytes = len(each.batch)
            if next_offset <= self._offset:
                continue
            if next_offset > limit or (self._batches and self._nbytes + nbytes > self._max_bytes):
                return True
            self._batches.append(each)
            self._nbytes += nbytes
            self._offset = next_offset
        room = self._max_bytes - self._nbytes
        last = len(self._batches[-1].batch) if self._batches else 0
        return room <= 0 or (last >= LARGE_BYTES and last > room)

    def _aborted_here(self) -> list[AbortedTransaction] | None:
        """The aborted transactions that have records in the batches, sorted by their first offset.

        Between the requests, a compaction may have removed a transaction with its marker. It is not returned, because a
        reader that never finds the marker would skip later records of the producer. If the batches have records of it
        from an earlier round, the result is None, and the read must begin again.
        """
        lasts = {each.next_offset - 1 for each in self._batches}
        found = []
        for each in self._aborted:
            if each.marker >= self._offset or each.marker in lasts:
                if each.first_offset < self._offset:
                    found.append(each)
            elif any(belongs(batch, each) for batch in self._batches):
                return None
        return sorted(found, key=lambda each: each.first_offset)

    def _result(self, state: LogState, slices: Sequence[Slice] = ()) -> ReadResult | None:
        if slices:
            self._offset = slices[-1].next_offset
            self._nbytes = sum(len(each.batches) for each in slices)
        aborted = self._aborted_here() if self._aborted and self._batches else ()
        if aborted is None:
            self._restart()
            return None
        limit = state.last_stable_offset if self.read.committed else state.high_watermark
        more = self._offset < limit
        if not more and limit < state.high_watermark:  # an open transaction holds up the reader
            self._partitions.held_up.add(self.partition)
        return ReadResult(
            state.log_start_offset,
            state.high_watermark,
            state.leader_epoch,
            state.written,
            self._batches,
            self._nbytes,
            more,
            state.last_stable_offset,
            aborted,
            slices,
        )


def belongs(stored: StoredBatch, transaction: AbortedTransaction) -> bool:
    """Whether a batch has records of an aborted transaction."""
    if not transaction.first_offset <= stored.base_offset < transaction.marker:
        return False
    header = read_header(stored.batch)
    return header.transactional and header.producer_id == transaction.producer_id


def log_lost(partition: Partition) -> KafkaError:
    """The error of a partition that should have records but has no log."""
    name = partition.name
    return lasting_error(
        partition,
        ErrorCode.CORRUPT_MESSAGE,
        f"{name}: Redis has lost the log of this partition (evicted or deleted); fix: restore a backup, or continue"
        " without the lost records (in a queue, the word end also removes delayed jobs, so pass its offset):"
        f" redbroker topic trim {name.topic} -p {name.partition} --before end",
    )


def lasting_error(partition: Partition, code: ErrorCode, message: str) -> KafkaError:
    """An error that each read returns until its cause is corrected. The first one of a partition is logged."""
    if not partition.loss_logged:
        partition.loss_logged = True
        log.error(message)
    return KafkaError(code, message)


def epoch_of(entry: Any) -> int:
    """The leader epoch of a stream entry."""
    return int(entry[0].partition(b"-")[0])


def check_read(read: Read, state: LogState, partition: Partition) -> KafkaError | None:
    """The error if the client's leader epoch or offset does not match the log (KIP-320, KIP-101)."""
    if read.leader_epoch >= 0 and read.leader_epoch < state.leader_epoch:
        return KafkaError(
            ErrorCode.FENCED_LEADER_EPOCH,
            f"{partition.name}: leader epoch {read.leader_epoch} is older than {state.leader_epoch}.",
        )
    if read.leader_epoch > state.leader_epoch:
        return KafkaError(
            ErrorCode.UNKNOWN_LEADER_EPOCH,
            f"{partition.name}: leader epoch {read.leader_epoch} is newer than {state.leader_epoch}.",
        )
    if not state.log_start_offset <= read.offset <= state.log_end_offset:
        return KafkaError(
            ErrorCode.OFFSET_OUT_OF_RANGE,
            f"{partition.name}: offset {read.offset} is not between {state.log_start_offset} and"
            f" {state.log_end_offset}.",
        )
    return None
