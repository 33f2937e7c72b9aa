"""Commits of one subscription: the offsets that are done, and how often unfinished records were delivered.

A record may kill the process that handles it, or block it until its partition is lost. Then the next member handles the
same record, and so on. To stop that, the metadata of commits counts deliveries. Without failures this needs no extra
write:

    a member owns the partition      "open", in each of its commits
    the partition is revoked         ""
    it starts and finds "open"       The previous member died. For the next 1,000 offsets, each delivery is committed
                                     before the handler runs: "open 3:1 7:2" means that the records 3 and 7 after the
                                     committed offset were delivered once and twice.

Records up to the last one that was delivered before are handled one at a time. Only the faulty record is delivered
again and again, because the commit of its delivery covers the finished records around it.

A batch is not counted, because any of its records may be the faulty one. "open 499:0" names its last record before the
handler runs. The next member handles the records up to that one alone, and counts them. With `fast_recovery`, a backlog
of single records is noted as running in the same way: see `fast_recovery.py`.

If records are done behind one that waits or is slow, a note of them follows: see `done_notes.py`. The metadata
ends with the events that the group has skipped, if there are any: see `skipped_events.py`.

Each commit has a leader epoch. With it, the next member finds out whether a failover has truncated the log since.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING

from redbroker.app.handlers.commit.done_notes import DELIVERY_CHARACTERS, METADATA_MAX, DoneNotes
from redbroker.app.handlers.commit.fast_recovery import RunningRange
from redbroker.app.handlers.order.backlog import NO_OFFSET
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.metadata.configs import METADATA_MIN
from redbroker.engine.rules.done_records import PREFIX as DONE_PREFIX
from redbroker.engine.rules.skipped_events import PREFIX

if TYPE_CHECKING:
    from redbroker.app.handlers.commit.skipped_events import SkippedEvents
    from redbroker.app.sending.result_buffer import ResultBuffer
    from redbroker.client.consumer.consumer import Consumer


log = logging.getLogger(__name__)

OPEN = "open"
UNCERTAIN = (-1, "")
"""Stands for the last commit if that has failed. It may be stored or not, so the next commit is never skipped."""
COUNTED_OFFSETS = 1_000
"""Offsets after the committed one whose deliveries are counted after a member died."""
COUNTED_BATCHES = 100
"""Batches whose deliveries are counted, if they have more offsets. Many can be done between two regular commits."""
DELIVERIES_MAX = 250
"""Deliveries in one commit: metadata may have 4,096 characters."""
DELIVERY_COMMIT_MS = 5_000
"""Timeout of a commit that counts a delivery. If it fails, the delivery is not counted."""


class OwnedPartition:
    """What was committed for one partition since this member owns it."""

    def __init__(self, offset: int, deliveries: dict[int, int], count_below_offset: int) -> None:
        """Begin with what the previous owner has committed.

        offset              the offset to commit if no further record is done
        deliveries          how often unfinished records were delivered, by offset. A count of 0 means instead:
                            a handler had begun a batch that ends at this offset, and may have died of any record in it
        count_below_offset  for records below this offset, each delivery is counted in a commit before the handler runs
        """
        self.offset = offset
        # How often each record that is not done was delivered, by offset.
        self.deliveries = {record_offset: count for record_offset, count in deliveries.items() if count}
        batch_ends = deliveries.keys() - self.deliveries.keys()
        self.running_batch_end = max(batch_ends, default=NO_OFFSET)  # the last offset of an unfinished batch
        self.count_below_offset = count_below_offset
        self.committed: tuple[int, str] | None = None  # offset and metadata of this member's last commit
        self.last_stored = UNCERTAIN  # the last one that has succeeded
        self.uncounted_count = 0  # so many more deliveries are counted, however far they are behind a waiting record
        self.is_closing = False  # whether this member is giving the partition up
        self.running_range: RunningRange | None = None  # only if the previous member died, and with `fast_recovery`

    def format_metadata(self, *, closing: bool) -> str:
        """Return the metadata of the next commit. If this member is `closing`, it has survived its running range."""
        running_end = self.running_batch_end
        if self.running_range is not None and not closing:
            running_end = max(running_end, self.running_range.end)
        return format_metadata(self.offset, self.deliveries, running_end, closing=closing)


class SubscriptionCommits:
    """Commits the offsets of one subscription, and counts in their metadata how often records were delivered.

    committable_offsets  returns the offset to commit per partition: every record below it is done
    redelivery_lock      held while a record is handled that was delivered before: one at a time in the process
    counts_deliveries    whether deliveries are counted; they are useless without a dead-letter topic
    fast_recovery        whether a backlog of single records shares one commit, instead of being counted in one each
    buffer               commits offsets together with the results of handlers, if they are handled exactly once
    batch                the most records in one call of the handler
    ahead_records        how far handlers can be ahead of the committed offset without a note of done records
    restart_positions    gets the first commit of each partition, for the case that Redis loses all its commits
    skipped_events       supplies the end of the metadata
    done_notes           supplies the part before that
    """

    def __init__(
        self,
        consumer: Consumer,
        committable_offsets: Callable[[], Mapping[TopicPartition, int]],
        redelivery_lock: asyncio.Lock,
        *,
        counts_deliveries: bool,
        fast_recovery: bool = False,
        buffer: ResultBuffer | None = None,
        batch: int = 1,
        ahead_records: int = 0,
        restart_positions: dict[TopicPartition, OffsetAndMetadata] | None = None,
        skipped_events: SkippedEvents | None = None,
        done_notes: DoneNotes | None = None,
    ) -> None:
        self._consumer = consumer
        self.skipped_events = skipped_events
        self._done_notes = done_notes
        self._lost_commits = consumer.commits.watch_for_losses(has_transactions=buffer is not None)
        # Without a record, a partition can have an offset here after it has passed transaction markers.
        consumer.commits.forget_position = lambda partition: self.forget([partition])
        self._committable_offsets = committable_offsets
        self._redelivery_lock = redelivery_lock
        self._counts_deliveries = counts_deliveries
        self._fast_recovery = fast_recovery
        self._buffer = buffer
        self._counted_offsets = max(COUNTED_OFFSETS, COUNTED_BATCHES * batch) + ahead_records
        self._restart_positions = {} if restart_positions is None else restart_positions
        self.partitions: dict[TopicPartition, OwnedPartition] = {}
        self._commit_lock = asyncio.Lock()
        self.starting: TopicPartition | None = None
        """The partition whose first record waits for `start`."""
        self.has_logged_recovery = False
        """Whether the log says that a previous member died. Clear it when partitions are assigned."""

    async def start(self, partition: TopicPartition, offset: int) -> None:
        """Read the deliveries that earlier members counted. Call it before the first record, at `offset`."""
        self.starting = partition
        try:
            await self._take_over(partition, offset)
        finally:
            self.starting = None

    async def _take_over(self, partition: TopicPartition, offset: int) -> None:
        """Begin to track a newly assigned partition at `offset`, with the delivery counts of earlier members.

        If deliveries are counted, also commit the metadata "open". A regular revocation removes it. So if the next
        member still finds it, that member knows that this one has died.
        """
        previous_member_died = False
        deliveries: dict[int, int] = {}
        if self._counts_deliveries:
            with contextlib.suppress(KafkaError):  # revoked, or Redis is unreachable: count nothing
                previous_member_died, deliveries = await self._load_deliveries(partition)
        ledger = await self.skipped_events.load_ledger(partition, offset) if self.skipped_events else None
        if self.starting != partition:  # the partition was lost meanwhile, and may begin at another offset now
            return
        if self.skipped_events and ledger:
            self.skipped_events.begin(partition, ledger)
        last_suspect_offset = max(deliveries, default=NO_OFFSET)
        owned = OwnedPartition(offset, deliveries, count_below_offset=last_suspect_offset + 1)
        if previous_member_died:
            owned.count_below_offset = offset + self._counted_offsets
            owned.uncounted_count = self._counted_offsets
            if self._fast_recovery:
                owned.running_range = RunningRange(last_suspect_offset, asyncio.get_running_loop().time)
                # The previous member may have passed its last running range without another commit.
                owned.count_below_offset = max(offset, last_suspect_offset) + self._counted_offsets
            self._log_recovery()
        self.partitions[partition] = owned
        # If this process died before a position from `latest` is stored, the next one would skip this record.
        has_unstored_start = self._consumer.commits.apply_resets(partition, NO_OFFSET) != NO_OFFSET
        could_skip = has_unstored_start and self._consumer.config.auto_offset_reset != "earliest"
        if self._counts_deliveries or could_skip:
            await self._commit_deliveries(partition)

    def _log_recovery(self) -> None:
        """Log that the previous member died, in one line for all partitions that were assigned together."""
        if self.has_logged_recovery:
            return
        self.has_logged_recovery = True
        log.info(
            "Group %r continues after a process that ended or lost its connection. Some records may be handled again.",
            self._consumer.config.group_id,
        )

    async def _load_deliveries(self, partition: TopicPartition) -> tuple[bool, dict[int, int]]:
        """Return whether the previous member died, and how often it delivered the records that are still in the log.

        The counts are by offset, and come from the metadata of the last commit. If a failover has truncated the log
        since, the counts from there on are dropped, because other records have these offsets now.
        """
        committed = (await self._consumer.committed(partition))[partition]
        if committed is None:
            return False, {}
        died, deliveries = parse_metadata(committed)
        if deliveries:
            end_offset = await self._consumer.commits.find_truncation_offset(partition, committed.leader_epoch)
            if end_offset is not None:
                deliveries = {offset: times for offset, times in deliveries.items() if offset < end_offset}
        return died, deliveries

    def start_offsets(self, unread_offsets: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        """Return the offset to commit for each partition if no further record is done.

        `unread_offsets` has the first unread offset of each partition, or -1 if that is unknown. A partition that is
        not in `self.partitions` yet, because none of its records was submitted, is added with that offset.
        """
        for partition, offset in unread_offsets.items():
            if offset >= 0:
                self.partitions.setdefault(partition, OwnedPartition(offset, deliveries={}, count_below_offset=0))
        return {partition: owned.offset for partition, owned in self.partitions.items()}

    def last_unfinished_offset(self, partition: TopicPartition) -> int:
        """Return the last offset that an earlier member has started and not finished; `NO_OFFSET` if there is none."""
        owned = self.partitions.get(partition)
        if owned is None:
            return NO_OFFSET
        return max([owned.running_batch_end, *owned.deliveries])

    def counts_delivery(self, partition: TopicPartition, offset: int) -> bool:
        """Return whether deliveries of this record are counted. If so, its handler must run within `count_delivery`."""
        owned = self.partitions.get(partition)
        if owned is None:
            return False
        if owned.uncounted_count > 0 and self._done_notes is not None and self._done_notes.was_ahead(partition):
            return True
        return offset < owned.count_below_offset

    @contextlib.asynccontextmanager
    async def count_delivery(self, partition: TopicPartition, offset: int, limit: int) -> AsyncIterator[bool]:
        """Commit one more delivery of a record, or a running range that covers it, before the block handles the record.

        Yields whether the handler may run: False if the record was delivered `limit` times before and never finished.
        """
        self.partitions[partition].uncounted_count -= 1
        running_range = self.partitions[partition].running_range
        if running_range is None:
            async with self._count_alone(partition, offset, limit, is_suspect=False) as may_deliver:
                yield may_deliver
        elif running_range.try_to_cover(offset, last_polled_offset=self._consumer.polled_to(partition) - 1):
            if offset > running_range.committed_end:
                running_end = running_range.end  # another handler may extend the range during the commit
                await self._commit_deliveries(partition)
                running_range.committed_end = max(running_range.committed_end, running_end)
            with running_range.measure_handler():
                yield True
        else:
            is_suspect = offset <= running_range.last_suspect_offset
            async with self._count_alone(partition, offset, limit, is_suspect=is_suspect) as may_deliver:
                with running_range.measure_handler():
                    yield may_deliver

    @contextlib.asynccontextmanager
    async def _count_alone(
        self, partition: TopicPartition, offset: int, limit: int, *, is_suspect: bool
    ) -> AsyncIterator[bool]:
        """Commit one more delivery of a record, yield whether it is within `limit`, and forget its count afterwards.

        `is_suspect`: whether an earlier member may have died of the record, even if it has no count.
        """
        owned = self.partitions[partition]
        earlier_count = owned.deliveries.get(offset, 0)
        may_deliver = earlier_count < limit
        # A record that was delivered before may kill the process. Such records run one at a time, so that only the
        # faulty one reaches the limit.
        lock = self._redelivery_lock if earlier_count or is_suspect else contextlib.nullcontext()
        async with lock:
            if may_deliver:
                owned.deliveries[offset] = earlier_count + 1
                await self._commit_deliveries(partition)
            try:
                yield may_deliver
            except BaseException:  # a regular revocation or stop, or `NotDone`: this delivery does not count
                owned.deliveries[offset] = earlier_count
                if not earlier_count:
                    del owned.deliveries[offset]
                raise
            del owned.deliveries[offset]
            # Commit at once that a redelivered record is done. If the next record killed this process before that,
            # this one would be blamed again.
            if earlier_count:
                await self._commit_deliveries(partition)

    @contextlib.asynccontextmanager
    async def note_running_batch(
        self, partition: TopicPartition, first_offset: int, last_offset: int
    ) -> AsyncIterator[None]:
        """If deliveries are counted, commit the batch's last offset as metadata before the block handles the batch.

        If this process dies meanwhile, the next member finds that offset, and handles the records up to it one at a
        time.
        """
        if not self.counts_delivery(partition, first_offset):
            yield
            return
        owned = self.partitions[partition]
        owned.running_batch_end = last_offset
        owned.uncounted_count -= last_offset - first_offset + 1
        try:
            await self._commit_deliveries(partition)
            yield
        finally:  # the process has survived: the batch is done, or was cancelled by a revocation or stop
            owned.running_batch_end = NO_OFFSET

    async def commit(
        self,
        offsets: Mapping[TopicPartition, int],
        timeout_ms: float | None = None,
        *,
        closing: Collection[TopicPartition] = (),
    ) -> None:
        """Commit those offsets that have changed, except for partitions that this member no longer owns.

        `closing` are the partitions that it is giving up. Their metadata loses the word "open", which shows the next
        member that this one has not died.

        `auto_offset_reset` sets the position if the group has no commit, or if its offset is not in the log. That
        position is committed as soon as all earlier records are done, even if no later record has arrived or is done.
        The next member continues there, whatever `auto_offset_reset` is. If records were deleted meanwhile, it notices
        the gap and logs it. A queue keeps its jobs from that offset on.
        """
        owned_before = dict(self.partitions)
        async with self._commit_lock:
            now_s = asyncio.get_running_loop().time
            began_s = now_s()
            step_ms = (DELIVERY_COMMIT_MS if timeout_ms is None else timeout_ms) / 3  # the rest is for the commit
            inherited = await self._load_inherited_deliveries(step_ms)
            await self._renew_notes(closing, step_ms)
            if timeout_ms is not None:
                timeout_ms -= min(2 * step_ms, (now_s() - began_s) * 1000)
            offsets = {  # without those of partitions that were lost during the wait for the lock
                partition: offset
                for partition, offset in offsets.items()
                if self.partitions.get(partition) is owned_before.get(partition)
            }
            for partition in self.partitions.keys() & closing:
                self.partitions[partition].is_closing = True  # also for a periodic commit that follows
            changes = self._collect_changes(offsets, inherited)
            if changes:
                await self._store(changes, timeout_ms)

    async def _renew_notes(self, closing: Collection[TopicPartition], timeout_ms: float) -> None:
        """Bring the notes of done records up to date, unless a transaction that has timed out still uses them."""
        if self._done_notes is None:
            return
        if self._buffer is None or await self._buffer.wait_for_earlier_commit(timeout_ms):
            await self._done_notes.renew(closing, timeout_ms / 1000)

    def has_changes(self, offsets: Mapping[TopicPartition, int]) -> bool:
        """Advance the owned partitions to `offsets`, and return whether `commit` would store anything."""
        return bool(self._collect_changes(offsets, inherited={}))

    async def _load_inherited_deliveries(self, timeout_ms: float) -> dict[TopicPartition, tuple[bool, dict[int, int]]]:
        """Return `_load_deliveries` of each partition whose commit a reset replaces before a record has arrived.

        After an error or `timeout_ms`, the remaining partitions are left out: positions matter more than these counts.
        """
        if not self._counts_deliveries:
            return {}
        commits = self._consumer.commits
        inherited = {}
        reset_partitions = [
            partition
            for partition in self._consumer.assignment() - self.partitions.keys()
            if commits.has_commit(partition) and commits.apply_resets(partition, NO_OFFSET) != NO_OFFSET
        ]
        try:
            async with asyncio.timeout(timeout_ms / 1000):
                for partition in reset_partitions:
                    inherited[partition] = await self._load_deliveries(partition)
        except (KafkaError, TimeoutError) as error:
            unread_names = ", ".join(str(partition) for partition in reset_partitions if partition not in inherited)
            log.info("%s: earlier deliveries cannot be read, so their count begins again: %r", unread_names, error)
        return inherited

    def _collect_changes(
        self,
        offsets: Mapping[TopicPartition, int],
        inherited: Mapping[TopicPartition, tuple[bool, dict[int, int]]],
    ) -> dict[TopicPartition, tuple[int, str]]:
        """Advance the owned partitions to `offsets`. Return offset and metadata of each one that needs a commit."""
        assigned = self._consumer.assignment()
        apply_resets = self._consumer.commits.apply_resets
        changes: dict[TopicPartition, tuple[int, str]] = {}
        for partition in assigned - self.partitions.keys():  # no record has arrived, so the metadata stays as it is
            position = apply_resets(partition, NO_OFFSET)
            if position != NO_OFFSET:
                has_died, deliveries = inherited.get(partition, (False, {}))
                owned = OwnedPartition(position, deliveries, count_below_offset=0)
                metadata = owned.format_metadata(closing=not has_died)
                changes[partition] = position, self._add_notes(metadata, partition, position)
        for partition in self.partitions.keys() & assigned:
            owned = self.partitions[partition]
            done_offset = max(owned.offset, offsets.get(partition, 0))
            owned.offset = apply_resets(partition, done_offset)
            metadata = ""
            if self._counts_deliveries:
                metadata = owned.format_metadata(closing=owned.is_closing)
            metadata = self._add_notes(metadata, partition, owned.offset)
            if owned.committed != (owned.offset, metadata):
                changes[partition] = owned.offset, metadata
        return changes

    def _add_notes(self, metadata: str, partition: TopicPartition, offset: int) -> str:
        """Return metadata with what is done after `offset`, and skipped before. The last deliveries make room."""
        if self.skipped_events is None:
            return metadata
        ledger = self.skipped_events.advance(partition, offset)
        done = self._done_notes.format(partition, offset) if self._done_notes else ""
        notes = f"{done} {ledger}".strip()
        if not notes:
            return metadata
        length_max = METADATA_MIN if len(notes) <= METADATA_MIN - DELIVERY_CHARACTERS // 2 else METADATA_MAX
        words = metadata.split()
        while len(words) > 2 and len(" ".join(words)) + 1 + len(notes) > length_max:
            del words[-2]  # the last word can be the end of a running batch
        return " ".join([*words, notes])

    def _shrink_notes(self) -> None:
        """Keep to the least metadata that a cluster may allow, because this one has rejected a commit as too long."""
        if self.skipped_events is not None and self._done_notes is not None:
            self.skipped_events.shrink()
            for partition, owned in self.partitions.items():
                self._done_notes.go_back(partition, *owned.last_stored)

    async def _store(self, changes: Mapping[TopicPartition, tuple[int, str]], timeout_ms: float | None) -> None:
        """Commit an offset and its metadata for each partition, with the leader epoch of its position."""
        commits: dict[TopicPartition, OffsetAndMetadata] = {}
        for partition, (offset, metadata) in changes.items():
            leader_epoch = self._consumer.commits.get_leader_epoch(partition)
            commits[partition] = OffsetAndMetadata(offset, metadata, leader_epoch)
        # A partition that is lost and assigned again during the commit has a new entry, which must stay as it is.
        owned_before = {partition: self.partitions[partition] for partition in changes.keys() & self.partitions.keys()}
        for owned in owned_before.values():
            owned.committed = UNCERTAIN  # stays if the commit raises, so that the next one is not skipped as unchanged
        try:
            if self._buffer is None:
                await self._consumer.commit(commits, timeout_ms=timeout_ms)
            else:
                assert self._done_notes is not None
                noted = {partition: self._done_notes.get_own_done(partition) for partition in commits}
                await self._buffer.commit(commits, noted, timeout_ms)
        except KafkaError as error:
            if error.code is ErrorCode.FENCED_MEMBER_EPOCH:  # it does not say which partition has lost a commit
                await self._lost_commits.check(self._consumer.assignment())
            if error.code is ErrorCode.OFFSET_METADATA_TOO_LARGE:
                self._shrink_notes()
            raise
        for partition, commit in commits.items():
            self._restart_positions.setdefault(partition, commit)
            self._consumer.commits.forget_committed_resets(partition, commit.offset)
        for partition, owned in owned_before.items():
            owned.committed = changes[partition]
            owned.last_stored = changes[partition]
        if self._done_notes is not None:
            still_owned = [key for key, owned in owned_before.items() if self.partitions.get(key) is owned]
            self._done_notes.clean_up({partition: commits[partition].metadata for partition in still_owned})

    async def report_lost_commits(self, leaving: Collection[TopicPartition]) -> None:
        """Log it if the group has lost commits of these partitions, or of those that were given up earlier."""
        await self._lost_commits.check_given_up(leaving)

    def forget(self, partitions: Iterable[TopicPartition]) -> None:
        """Drop all state of these partitions, also their buffered results, because their owner has changed."""
        for partition in partitions:
            self.partitions.pop(partition, None)
            if self.starting == partition:
                self.starting = None
            self._consumer.commits.forget_resets(partition)
            if self.skipped_events:
                self.skipped_events.forget(partition)
            if self._done_notes:
                self._done_notes.forget(partition)
            if self._buffer is not None:
                self._buffer.forget(partition)

    async def _commit_deliveries(self, partition: TopicPartition) -> None:
        """Commit offsets and deliveries now, because the next handler may kill this process."""
        offset = self.partitions[partition].offset
        await asyncio.sleep(0)  # lets a record that has just finished count as done
        try:
            await self.commit({partition: offset, **self._committable_offsets()}, DELIVERY_COMMIT_MS)
        except KafkaError as error:
            log.debug("%s: a delivery is not counted: %s", partition, error)


def format_metadata(
    offset: int, deliveries: Mapping[int, int], running_batch_end: int = NO_OFFSET, *, closing: bool = False
) -> str:
    """Return the metadata of a commit at `offset`, such as "open 3:1 7:2", with up to `DELIVERIES_MAX` deliveries.

    "open" says that a member owns the partition, and is left out if it is `closing`. "3:1" says that the record at
    `offset + 3` was delivered once. "499:0" says that a running batch ends at `offset + 499`: `running_batch_end`.
    """
    words = [] if closing else [OPEN]
    delivery_words = [
        f"{record_offset - offset}:{count}"
        for record_offset, count in sorted(deliveries.items())
        if record_offset >= offset and count
    ]
    words += delivery_words[:DELIVERIES_MAX]
    if running_batch_end >= offset and not deliveries.get(running_batch_end):
        words.append(f"{running_batch_end - offset}:0")
    return " ".join(words)


def parse_metadata(committed: OffsetAndMetadata) -> tuple[bool, dict[int, int]]:
    """Return whether the previous member died, and the deliveries by offset. Ignores metadata of other clients.

    The metadata looks like "open 3:1 7:2". A member removes "open" when it gives up the partition, so the word remains
    only if it died. "3:1" says that the record 3 after the committed offset was delivered once.
    """
    without_ledger = committed.metadata.partition(" " + PREFIX)[0]
    words = without_ledger.partition(" " + DONE_PREFIX)[0].split(" ")
    died = words[0] == OPEN
    deliveries: dict[int, int] = {}
    delivery_words = words[1:] if died else words
    for word in delivery_words:
        distance, _, count = word.partition(":")
        if not (distance.isascii() and distance.isdigit() and count.isascii() and count.isdigit()):
            return False, {}
        deliveries[committed.offset + int(distance)] = int(count)
    return died, deliveries
