"""Reads one partition, without a task of its own.

    read_recent    ── this process has just appended the records: no request is needed
    read_cached    ── the reader is at the end, and a subscription reports new records: no request is needed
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

import asyncio
import logging
from collections.abc import Sequence
from operator import attrgetter
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.partition import compute_stable_offset
from redbroker.engine.log.partitions import (
    LAST_OFFSET_DELTA_AT,
    Partitions,
    StoredBatch,
    parse_entry,
    parse_last_offset,
    split_batches,
    unpack_int32,
)
from redbroker.engine.log.recent import PROVEN_S, TRUSTED_S
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.engine.log.partition import LogState, Partition
    from redbroker.engine.log.recent import Slice
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.notifications import Notifications

log = logging.getLogger(__name__)


ABORTED_MAX = 100
"""How many aborted transactions a read first asks for. More would cost more than the records are worth."""
ABORTED_GROWTH_FACTOR = 10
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
    """Parse a page of the sorted set of aborted transactions. They are in the order of their markers."""
    transactions = []
    for member, marker in zip(reply[::2], reply[1::2], strict=True):
        first_offset, hex_id, last_stable_offset = member.split()
        transactions.append(
            AbortedTransaction(int(hex_id, 16), int(first_offset), int(marker), int(last_stable_offset))
        )
    return transactions


def page_ends_before(reply: Sequence[bytes], marker: int) -> bool:
    """Return whether a page of aborted transactions is the last one, and still does not reach the offset `marker`.

    This happens if the page was read before that abort marker was written, or if a compaction has removed the marker.
    The last element of `reply` is the offset of the last marker in the page.
    """
    is_full = len(reply) >= 2 * ABORTED_MAX  # a member and a score for each transaction
    if is_full:
        return False
    return not reply or int(reply[-1]) < marker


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

    def limit_to(self, nbytes: int) -> ReadResult:
        """Return this result with only as many batches, or slices, as fit into `nbytes`. That can be none."""
        if self.nbytes <= nbytes:
            return self
        kept_count = 0
        kept_bytes = 0
        for piece in self.slices or self.batches:
            size = len(piece[0])  # the first field of both types has the bytes
            if kept_bytes + size > nbytes:
                break
            kept_count += 1
            kept_bytes += size
        return self._replace(
            batches=self.batches[:kept_count], slices=self.slices[:kept_count], nbytes=kept_bytes, more=True
        )


class PartitionRead:
    """One partition that is being read: call `send` and `await receive()` until there is a result."""

    __slots__ = (
        "_aborted",
        "_aborted_from",
        "_aborted_reply",
        "_batches",
        "_entries_reply",
        "_found_no_entry",
        "_gap_offset",
        "_max_bytes",
        "_may_load",
        "_nbytes",
        "_needs_more_aborted",
        "_newest_aborted",
        "_offset",
        "_partitions",
        "_recent",
        "_round_epoch",
        "_state_reply",
        "_subscription",
        "partition",
        "read",
    )

    def __init__(self, partitions: Partitions, read: Read, max_bytes: int, *, may_load: bool = True) -> None:
        """Prepare a read. Without `may_load`, records in the bucket are left for a later read to load."""
        self.read = read
        self.partition = partitions.get(read.topic, read.partition)
        self._partitions = partitions
        self._max_bytes = max_bytes
        self._may_load = may_load
        self._batches: list[StoredBatch] = []
        self._nbytes = 0
        self._offset = read.offset
        self._round_epoch = (0, 0)  # the leader epoch and its first offset that the last round was based on
        self._found_no_entry = False  # the last round found no entry although there should be records
        self._gap_offset = -1  # the last round found a gap at this offset
        self._aborted: list[AbortedTransaction] = []  # in the order of their markers
        self._aborted_from = read.offset  # transactions with a marker from this offset on are not loaded yet
        self._newest_aborted = -1  # in the state of an earlier round
        self._needs_more_aborted = False  # more aborted transactions must be loaded before records are returned
        self._aborted_reply: asyncio.Future[Any] | None = None
        self._recent = self.partition.recent if read.recent else None  # None: memory does not have the records

    @property
    def needs_epochs(self) -> bool:
        """Whether `load_epochs` must be awaited before `send`."""
        return not self.in_bucket and not self.partition.knows_epoch(self._offset)

    @property
    def in_bucket(self) -> bool:
        """Whether the next offset to read has left Redis, and is only in the bucket. Records never move back."""
        return 0 <= self._offset < self.partition.local_start_offset

    @property
    def state_age_s(self) -> float:
        """How long ago a read of this process has received the state of the log from Redis."""
        return self._partitions.now() - self.partition.updated_s

    async def load_epochs(self) -> KafkaError | None:
        """Load the leader epoch of the offset. Return None, or the error that ends this read."""
        try:
            await self._partitions.load_epochs(self.partition, self._offset, fail_fast=True)
        except KafkaError as error:
            return error
        return None

    def _is_at_end(self, notifications: Notifications) -> bool:
        """Return whether the reader has all records that this worker knows of."""
        return (
            self._offset == self.partition.high_watermark
            and notifications.get_end_offset(self.partition.keys.tail) <= self._offset
        )

    def read_recent(self, now_s: float) -> ReadResult | None:
        """Return records that this process has just appended, from its memory. Return None if Redis must be asked.

        Memory is used without asking Redis only for `PROVEN_S` after an append, whose reply has shown the current state
        of the log.

        Redis must also be asked while a transaction is open, and if the client has another leader epoch, for which it
        gets an error.
        """
        partition = self.partition
        recent = self._recent
        if recent is None or now_s - recent.proven_s > PROVEN_S:
            return None
        if self._offset < recent.proven_offset and (partition.topic.compacted or self.state_age_s > TRUSTED_S):
            return None  # a compaction or an erasure may have changed the records before the last append
        if not self._can_read_recent() or partition.first_open_offset >= 0:
            return None
        if self.read.leader_epoch not in (-1, recent.epoch):  # -1: the client knows no epoch
            return None
        if self.read.committed and recent.end < partition.high_watermark:
            return None  # the records that others have appended may be in a transaction
        slices = recent.read(self._offset, partition.high_watermark, self._max_bytes)
        if not slices:
            return None
        return ReadResult(
            log_start_offset=partition.log_start_offset,
            high_watermark=partition.high_watermark,
            leader_epoch=recent.epoch,
            written=partition.written,
            batches=[],
            nbytes=sum(len(slice_.batches) for slice_ in slices),
            more=slices[-1].next_offset < partition.high_watermark,
            last_stable_offset=partition.high_watermark,
            slices=slices,
        )

    def _can_read_recent(self) -> bool:
        """Return whether the records are in memory, and no transaction, compaction or erasure concerns them."""
        recent = self._recent
        return (
            recent is not None
            and recent.epoch == self.partition.leader_epoch
            and recent.transactional_end <= self._offset
            and self.partition.first_dirty_offset <= self._offset
            and self.partition.erased_end_offset <= self._offset
            and recent.has(self._offset)
            and self._max_bytes > 0
        )

    def is_caught_up(self, notifications: Notifications) -> bool:
        """Return whether the reader is at the end, and an active subscription would have reported new records."""
        partition = self.partition
        return (
            self._offset == partition.high_watermark
            and self.read.leader_epoch in (-1, partition.leader_epoch)  # -1: the client knows no epoch
            and notifications.is_unchanged(partition.keys.tail, self._offset, partition.subscription)
        )

    def read_cached(self, notifications: Notifications) -> ReadResult | None:
        """Return an empty result from the cached state if the reader is known to be at the end; otherwise None."""
        if not self.is_caught_up(notifications):
            return None
        partition = self.partition
        last_stable_offset = compute_stable_offset(
            partition.log_start_offset, partition.high_watermark, partition.first_open_offset
        )
        return ReadResult(
            log_start_offset=partition.log_start_offset,
            high_watermark=partition.high_watermark,
            leader_epoch=partition.leader_epoch,
            written=partition.written,
            batches=[],
            nbytes=0,
            last_stable_offset=last_stable_offset,
        )

    def estimate_bytes(self, notifications: Notifications) -> int:
        """Estimate how many bytes of records Redis returns in the next round."""
        partition = self.partition
        records_behind = max(partition.high_watermark, notifications.get_end_offset(partition.keys.tail)) - self._offset
        if records_behind <= 0 or self._max_bytes <= 0 or self.in_bucket or self._can_read_recent():
            return 0
        return min(records_behind * partition.record_bytes, self._max_bytes - self._nbytes + partition.batch_bytes)

    def send(self, notifications: Notifications) -> None:
        """Send the requests of one round: the state of the log and, if needed, aborted transactions and records.

        No records are requested if they are in memory or in the bucket, if there is no room for them, if the offset is
        negative or at the end of the log, or if the reader has stopped at an open transaction. Nor are they if the
        leader epoch of the offset is unknown, because another read has found a new epoch since `load_epochs`.

        With `_needs_more_aborted`, the last round could return no records, because the aborted transactions among them
        were not all loaded. This round then requests only a larger page of those.
        """
        partition = self.partition
        epoch = (partition.leader_epoch, partition.epoch_start_offset)
        if self._batches and epoch != self._round_epoch:
            self._restart()  # a failover may have replaced the batches of earlier rounds
        self._round_epoch = epoch
        is_held_up = self.read.committed and 0 <= partition.first_open_offset <= self._offset
        at_end = self._is_at_end(notifications) or is_held_up
        # `receive` stores this number in the partition. While it stays the same, no notification since this request was
        # lost, and readers at the end need not ask Redis.
        self._subscription = notifications.get_subscription(partition.keys.tail)
        self._state_reply = self._partitions.request_state(partition, fail_fast=True)
        self._entries_reply: asyncio.Future[Any] | None = None
        self._aborted_reply = None
        if self._can_read_recent():
            return  # memory has the records, so only the state is needed
        self._recent = None
        if self._max_bytes <= 0 or self._offset < 0 or at_end or self.in_bucket or self.needs_epochs:
            return
        if self.read.committed and partition.newest_aborted >= self._aborted_from:
            count = ABORTED_MAX * ABORTED_GROWTH_FACTOR if self._needs_more_aborted else ABORTED_MAX
            self._aborted_reply = self._partitions.request_aborted(partition, self._aborted_from, count)
        if not self._needs_more_aborted:
            nbytes = self._max_bytes - self._nbytes
            if partition.batch_bytes >= LARGE_BYTES and not self._batches:
                # The request returns one batch more than fit into `nbytes`. Do not read a large one in vain. A later
                # round needs no such cut: `_add_entries` allows one only if another large batch seems to fit.
                nbytes = max(1, nbytes - partition.batch_bytes)
            self._entries_reply = self._partitions.request_entries(partition, self._offset, nbytes, fail_fast=True)

    async def receive(self) -> ReadResult | KafkaError | None:
        """Wait for the replies to `send`. Return the result or error, or None if another round is needed."""
        try:
            state = self._partitions.update(self.partition, await self._state_reply)
            error = check_read(self.read, state, self.partition)
            aborted_page = await self._aborted_reply if self._aborted_reply is not None else None
            entries = await self._entries_reply if self._entries_reply is not None else None
            if error is not None:
                return error
            # The cached state is valid as long as the pub/sub subscription lasts that was active before `send`.
            self.partition.subscription = self._subscription
            return self._evaluate_round(state, aborted_page, entries)
        except KafkaError as error:
            if self._entries_reply is not None:
                self._entries_reply.cancel()
            if error.code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:  # never opened, because its creator failed
                return await self._open_log()
            return error

    def _evaluate_round(
        self, state: LogState, aborted_page: Sequence[bytes] | None, entries: list[Any] | None
    ) -> ReadResult | KafkaError | None:
        """Take the records from memory, the bucket or `entries`. Return the result, or None for another round.

        `aborted_page` and `entries` are None if this round has not requested them.
        """
        epoch_changed = (state.leader_epoch, state.epoch_start_offset) != self._round_epoch
        if epoch_changed or (entries and parse_epoch(entries[-1]) > state.leader_epoch):
            self._restart()  # there was a failover, perhaps between the two requests
            return None
        end_offset = state.last_stable_offset if self.read.committed else state.high_watermark
        # There is nothing more to read, or no room for it.
        if self._offset >= end_offset or self._max_bytes <= 0:
            return self._build_result(state)
        # `send` has found the records in the memory of this process, and has not requested them.
        if self._recent is not None:
            if self._can_read_recent():  # since `send`, a whole transaction may have been added
                slices = self._recent.read(self._offset, end_offset, self._max_bytes)
                if slices:
                    return self._build_result(state, slices)
            self._recent = None
        if self.in_bucket:
            # Batches that earlier rounds have read from Redis are returned first; the next read uses the bucket.
            return self._build_result(state) if self._batches else self._read_from_bucket(state)
        self._needs_more_aborted = False
        # A read_committed reader gets records only as far as the aborted transactions among them are loaded.
        if self.read.committed and state.newest_aborted >= self._aborted_from:
            has_new_abort = state.newest_aborted != self._newest_aborted
            self._newest_aborted = state.newest_aborted
            if aborted_page is None or (has_new_abort and page_ends_before(aborted_page, state.newest_aborted)):
                return None  # the page is missing or older than `state`, so the next round reads it again
            end_offset = min(end_offset, self._add_aborted(aborted_page, end_offset))
            self._needs_more_aborted = end_offset <= self._offset
        if entries is None or self._needs_more_aborted:
            return None
        return self._evaluate_entries(state, entries, end_offset)

    def _evaluate_entries(self, state: LogState, entries: list[Any], end_offset: int) -> ReadResult | KafkaError | None:
        """Add the stream entries before `end_offset` that fit. Return the result, or None for another round.

        If two rounds find no entry although there should be records, return the error that the log is lost.

        `end_offset` is where the readable records end. For read_committed it is below the last stable offset if later
        aborted transactions are not loaded yet; `_needs_more_aborted` lets the next round load them.
        """
        if not entries and not self._batches and self._offset < end_offset:
            if self._found_no_entry:
                return report_lost_log(self.partition)
            self._found_no_entry = True  # perhaps the log was trimmed between both requests: try again
            return None
        if entries and self.partition.topic.tiered and self._detect_new_gap(entries[0]):
            return None  # in between, Redis has removed records: now they are in the bucket
        is_full = self._add_entries(entries, end_offset)
        if not self._batches and end_offset < state.last_stable_offset and self.read.committed:
            self._needs_more_aborted = True  # a compaction has removed all records before `end_offset`
            return None
        if is_full or not entries or self._offset >= end_offset:
            return self._build_result(state)
        return None

    def _restart(self) -> None:
        """Discard what earlier rounds have read, so that the next one begins at the requested offset."""
        self._batches = []
        self._nbytes = 0
        self._offset = self.read.offset
        self._found_no_entry = False
        self._aborted = []
        self._aborted_from = self.read.offset
        self._newest_aborted = -1
        self._needs_more_aborted = False

    async def _open_log(self) -> KafkaError | None:
        """Create the missing log. Return None so that another round follows, or the error that ends this read."""
        try:
            await self._partitions.load_state(self.partition, fail_fast=True)
        except KafkaError as error:
            return error
        return None

    def _add_aborted(self, aborted_page: Sequence[bytes], end_offset: int) -> int:
        """Add a page of aborted transactions, and return the offset below which all of them are known now.

        That offset is `end_offset` if the page is the last one. After a full page, more transactions may follow. None
        of them can begin before the last stable offset that the log had after the last marker of the page, so that
        offset is returned.
        """
        transactions = parse_aborted(aborted_page)
        self._aborted += transactions
        if transactions:
            self._aborted_from = transactions[-1].marker + 1
        if len(transactions) >= ABORTED_MAX:
            return transactions[-1].last_stable_offset
        return end_offset

    def _detect_new_gap(self, first_entry: Any) -> bool:
        """Return True if the first entry begins after the offset to read, but only the first time for this offset.

        Such a gap can mean that the records have just moved to the bucket, so the caller reads again. If the gap is
        still there in the next round, it is accepted.
        """
        entry_id, fields = first_entry
        base_offset = parse_last_offset(entry_id) - unpack_int32(fields[1], LAST_OFFSET_DELTA_AT)[0]
        if base_offset <= self._offset or self._gap_offset == self._offset:
            return False
        self._gap_offset = self._offset
        return True

    def _read_from_bucket(self, state: LogState) -> ReadResult | KafkaError | None:
        """Return records from the bucket. If they must be loaded first, the result is empty and has `arriving`.

        The bucket has no open transactions, so a read_committed reader needs only the list of aborted ones, which comes
        with the records. Return None if another round is needed.
        """
        if not self._may_load:
            return self._build_result(state)
        records = self._partitions.tier.read(self.partition, self._offset, self._max_bytes)
        if isinstance(records, KafkaError):
            return records
        if isinstance(records, asyncio.Future):
            empty_result = self._build_result(state)
            if empty_result is None:
                return None
            return empty_result._replace(arriving=records, more=False)
        first_offset = self._offset
        result = self._build_result(state, [records.slice])
        if result is None:
            return None
        if self.read.committed:
            aborted = []
            for transaction in sorted(records.aborted, key=attrgetter("first_offset")):
                if transaction.marker_offset < first_offset or transaction.first_offset >= records.slice.next_offset:
                    continue  # it has no records in this slice
                aborted.append(AbortedTransaction(*transaction, last_stable_offset=-1))
            result = result._replace(aborted=aborted)
        if not self.read.recent:  # this caller does not accept slices
            result = result._replace(batches=split_batches(records.slice), slices=())
        return result

    def _add_entries(self, entries: list[Any], end_offset: int) -> bool:
        """Add the batches of the entries that fit and end before `end_offset`. Return True if no more can follow.

        The first batch is added even if it is too large. An entry that this version cannot read ends the result, or
        raises KafkaError if it is the first one.
        """
        for entry_id, fields in entries:
            try:
                stored_batch = parse_entry(entry_id, fields)
            except KafkaError as error:
                if self._batches:
                    return True
                raise report_lasting_error(
                    self.partition, error.code, f"{self.partition.name}: {error.message}"
                ) from None
            next_offset = stored_batch.next_offset
            nbytes = len(stored_batch.batch)
            if next_offset <= self._offset:
                continue
            if next_offset > end_offset or (self._batches and self._nbytes + nbytes > self._max_bytes):
                return True
            self._batches.append(stored_batch)
            self._nbytes += nbytes
            self._offset = next_offset
        free_bytes = self._max_bytes - self._nbytes
        last_batch_bytes = len(self._batches[-1].batch) if self._batches else 0
        # The next batch probably has the size of the last one. If that is large and would not fit, do not read it.
        return free_bytes <= 0 or (last_batch_bytes >= LARGE_BYTES and last_batch_bytes > free_bytes)

    def _select_aborted(self) -> list[AbortedTransaction] | None:
        """Return the aborted transactions that have records in the batches, sorted by their first offset.

        A compaction may have removed a transaction and its abort marker after the list of aborted transactions was
        read. Such a transaction is left out: a reader that never sees the marker would also skip later records of that
        producer. If an earlier round has already read records of such a transaction, return None: the read must then
        begin again.
        """
        last_offsets = {batch.next_offset - 1 for batch in self._batches}
        transactions = []
        for transaction in self._aborted:
            reader_gets_marker = transaction.marker >= self._offset or transaction.marker in last_offsets
            if reader_gets_marker:
                if transaction.first_offset < self._offset:
                    transactions.append(transaction)
            elif any(belongs_to_transaction(batch, transaction) for batch in self._batches):
                return None
        return sorted(transactions, key=attrgetter("first_offset"))

    def _build_result(self, state: LogState, slices: Sequence[Slice] = ()) -> ReadResult | None:
        """Return the batches that were read, or these `slices`, with the state of the log.

        If a compaction has made the batches inconsistent, restart the read and return None. If an open transaction
        holds up the reader, add the partition to `Partitions.held_up`.
        """
        if slices:
            self._offset = slices[-1].next_offset
            self._nbytes = sum(len(slice_.batches) for slice_ in slices)
        aborted = self._select_aborted() if self._aborted and self._batches else ()
        if aborted is None:
            self._restart()
            return None
        end_offset = state.last_stable_offset if self.read.committed else state.high_watermark
        more = self._offset < end_offset
        if not more and end_offset < state.high_watermark:  # the reader has stopped at an open transaction
            self._partitions.held_up.add(self.partition)
        return ReadResult(
            log_start_offset=state.log_start_offset,
            high_watermark=state.high_watermark,
            leader_epoch=state.leader_epoch,
            written=state.written,
            batches=self._batches,
            nbytes=self._nbytes,
            more=more,
            last_stable_offset=state.last_stable_offset,
            aborted=aborted,
            slices=slices,
        )


def belongs_to_transaction(stored_batch: StoredBatch, transaction: AbortedTransaction) -> bool:
    """Return whether a batch has records of this aborted transaction."""
    if not transaction.first_offset <= stored_batch.base_offset < transaction.marker:
        return False
    header = read_header(stored_batch.batch)
    return header.transactional and header.producer_id == transaction.producer_id


def report_lost_log(partition: Partition) -> KafkaError:
    """Return the error of a partition that should have records but has no log. Log it the first time."""
    name = partition.name
    return report_lasting_error(
        partition,
        ErrorCode.CORRUPT_MESSAGE,
        f"{name}: Redis has lost the log of this partition (evicted or deleted); fix: in a Redis Cluster, first run"
        " `redbroker doctor`, because another master may have it. Otherwise restore a backup, or continue"
        " without the lost records (in a queue, the word end also removes delayed jobs, so pass its offset):"
        f" redbroker topic trim {name.topic} -p {name.partition} --before end",
    )


def report_lasting_error(partition: Partition, code: ErrorCode, message: str) -> KafkaError:
    """Return an error that each read gets until its cause is corrected. Log the first one of a partition."""
    if not partition.loss_logged:
        partition.loss_logged = True
        log.error(message)
    return KafkaError(code, message)


def parse_epoch(entry: Any) -> int:
    """Return the leader epoch of a stream entry, whose ID is `<leader epoch>-<last offset>`."""
    entry_id, _ = entry
    return int(entry_id.partition(b"-")[0])


def check_read(read: Read, state: LogState, partition: Partition) -> KafkaError | None:
    """Return an error if the client's leader epoch or offset does not match the log (KIP-320, KIP-101)."""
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
