"""Commits of one subscription: the offsets that are done, and how often unfinished records were delivered.

The metadata of a commit begins with the counts of deliveries: see `deliveries.py`.

If records are done behind one that waits or is slow, a note of them follows: see `done_notes.py`. The metadata
ends with the events that the group has skipped, if there are any: see `skipped_events.py`.
With an inbox, it also names what the database has: see `DatabaseWatch`.

Each commit has a leader epoch. With it, the next member finds out whether a failover has truncated the log since.
"""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from typing import TYPE_CHECKING

from redbroker.app.handlers.commit.deliveries import NO_DELIVERIES, Deliveries, StoredDeliveries, parse_metadata
from redbroker.app.handlers.commit.done_notes import DELIVERY_CHARACTERS, METADATA_MAX, DoneNotes
from redbroker.app.handlers.handler_inbox import SEAL_CHARACTERS, DatabaseWatch
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.rejected_records import RejectedRecords
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.metadata.configs import METADATA_MIN

if TYPE_CHECKING:
    from redbroker.app.handlers.commit.skipped_events import SkippedEvents
    from redbroker.app.sending.result_buffer import ResultBuffer
    from redbroker.client.consumer.consumer import Consumer


log = logging.getLogger(__name__)

COUNTED_OFFSETS = 1_000
"""Offsets after the committed one whose deliveries are counted after a member died."""
COUNTED_BATCHES = 100
"""Batches whose deliveries are counted, if they have more offsets. Many can be done between two regular commits."""
DELIVERY_COMMIT_MS = 5_000
"""Timeout of a commit that counts a delivery. If it fails, the delivery is not counted."""


class OwnedPartition:
    """What is to be committed for one partition, and what was, since this member owns it."""

    def __init__(self, offset: int, deliveries: Deliveries) -> None:
        self.offset = offset
        """The offset to commit if no further record is done."""
        self.deliveries = deliveries
        self.is_closing = False
        """Whether this member is giving the partition up."""
        self.last_stored: OffsetAndMetadata | None = None
        """This member's last commit that has succeeded, without its leader epoch."""
        self._is_uncertain = False  # whether a later commit has failed or not ended, so that it may be stored or not

    def advance_to(self, offset: int) -> None:
        """Set the offset of the next commit."""
        self.offset = offset

    def close(self) -> None:
        """Note that this member is giving the partition up, also for a periodic commit that follows the last one."""
        self.is_closing = True

    def is_stored(self, commit: OffsetAndMetadata) -> bool:
        """Return whether the group is sure to have this offset and metadata already."""
        return not self._is_uncertain and commit == self.last_stored

    def note_sending(self) -> None:
        """Note that a commit begins. Unless `note_stored` follows, the next one is not skipped as unchanged."""
        self._is_uncertain = True

    def note_stored(self, commit: OffsetAndMetadata) -> None:
        """Note that a commit has succeeded."""
        self.last_stored = commit
        self._is_uncertain = False


class SubscriptionCommits:
    """Commits the offsets of one subscription, and counts in their metadata how often records were delivered.

    committable_offsets  returns the offset to commit per partition: every record below it is done
    redelivery_lock      held while a record is handled that was delivered before: one at a time in the process
    skipped_events       supplies the end of the metadata
    done_notes           supplies the part before that
    counts_deliveries    whether deliveries are counted; they are useless without a `delivery_limit`
    fast_recovery        whether a backlog of single records shares one commit, instead of being counted in one each
    buffer               commits offsets together with the results of handlers, if they are handled exactly once
    take_back            lets the records run again whose results a broker has rejected in such a commit
    batch                the most records in one call of the handler
    restart_positions    gets the first commit of each partition, for the case that Redis loses all its commits
    database_watch       stores each commit in the database of the inbox first
    has_inbox            whether the inbox stores each call's results in its database, and skips what it has
    """

    def __init__(
        self,
        consumer: Consumer,
        committable_offsets: Callable[[], Mapping[TopicPartition, int]],
        redelivery_lock: asyncio.Lock,
        *,
        skipped_events: SkippedEvents,
        done_notes: DoneNotes,
        counts_deliveries: bool,
        fast_recovery: bool = False,
        buffer: ResultBuffer | None = None,
        take_back: Callable[[RejectedRecords], None] = lambda _: None,
        batch: int = 1,
        restart_positions: dict[TopicPartition, OffsetAndMetadata] | None = None,
        database_watch: DatabaseWatch | None = None,
        has_inbox: bool = False,
    ) -> None:
        self._consumer = consumer
        self._database_watch = database_watch
        self._seal_characters = 0 if database_watch is None else SEAL_CHARACTERS
        self.skipped_events = skipped_events
        self._done_notes = done_notes
        self._lost_commits = consumer.commits.watch_for_losses(has_transactions=buffer is not None, has_inbox=has_inbox)
        self._lost_commits.on_repeated = done_notes.ask_for_new_note
        # Without a record, a partition can have an offset here after it has passed transaction markers.
        consumer.commits.forget_position = lambda partition: self.forget([partition])
        self._committable_offsets = committable_offsets
        self._redelivery_lock = redelivery_lock
        self._counts_deliveries = counts_deliveries
        self._fast_recovery = fast_recovery
        self._buffer = buffer
        self._take_back = take_back
        self._counted_offsets = max(COUNTED_OFFSETS, COUNTED_BATCHES * batch)
        self._restart_positions = {} if restart_positions is None else restart_positions
        self.partitions: dict[TopicPartition, OwnedPartition] = {}
        self._commit_lock = asyncio.Lock()
        self.starting: TopicPartition | None = None
        """The partition whose first record waits for `start`."""
        self._has_logged_recovery = False  # since partitions were last assigned

    # --- getting and losing partitions ---------------------------------------------------------------------------

    def note_assigned(self, partitions: Iterable[TopicPartition]) -> None:
        """Drop any earlier state of partitions that are assigned. If their previous member died, one line says so."""
        self.forget(partitions)
        self._has_logged_recovery = False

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
        stored = NO_DELIVERIES
        if self._counts_deliveries:
            with contextlib.suppress(KafkaError):  # revoked, or Redis is unreachable: count nothing
                stored = await self._load_deliveries(partition)
        skipped_earlier = await self.skipped_events.load_ledger(partition, offset)  # events that had no handler
        if self._database_watch is not None and self.starting == partition:
            await self._database_watch.begin(partition, offset)
        if self.starting != partition:  # the partition was lost meanwhile, and may begin at another offset now
            return
        self.skipped_events.begin(partition, skipped_earlier)
        deliveries = Deliveries(stored)
        if stored.has_died:
            self._recover(deliveries, offset)
        self.partitions[partition] = OwnedPartition(offset, deliveries)
        # If this process died before a position from `latest` is stored, the next one would skip this record.
        has_unstored_start = self.find_reset_position(partition) is not None
        could_skip = has_unstored_start and self._consumer.config.auto_offset_reset != "earliest"
        if self._counts_deliveries or could_skip:
            await self._commit_deliveries(partition)

    def _recover(self, deliveries: Deliveries, first_offset: int) -> None:
        """Count the next deliveries of a partition from `first_offset` on, because its previous member has died.

        Each is then committed before its handler runs, to find a record that kills the process. With `fast_recovery`,
        many quick records can share one such commit instead: a "running range".
        """
        if self._fast_recovery:
            deliveries.use_running_ranges(asyncio.get_running_loop().time)
            # The previous member may have passed its last running range without another commit.
            first_offset = max(first_offset, deliveries.interrupted_end - 1)
        deliveries.count_after_death(first_offset, self._counted_offsets)
        self._log_recovery()

    def _log_recovery(self) -> None:
        """Log that the previous member died, in one line for all partitions that were assigned together."""
        if self._has_logged_recovery:
            return
        self._has_logged_recovery = True
        log.info(
            "Group %r continues after a process that ended or lost its connection. Some records may be handled again.",
            self._consumer.config.group_id,
        )

    async def _load_deliveries(self, partition: TopicPartition) -> StoredDeliveries:
        """Return whether the previous member died, and how often it delivered the records that are still in the log.

        The counts are by offset, and come from the metadata of the last commit. If a failover has truncated the log
        since, the counts from there on are dropped, because other records have these offsets now.
        """
        committed = (await self._consumer.committed(partition))[partition]
        if committed is None:
            return NO_DELIVERIES
        stored = parse_metadata(committed)
        if not stored.counts:
            return stored
        end_offset = await self._consumer.commits.find_truncation_offset(partition, committed.leader_epoch)
        if end_offset is None:
            return stored
        return stored._replace(counts={offset: count for offset, count in stored.counts.items() if offset < end_offset})

    def find_reset_position(self, partition: TopicPartition) -> int | None:
        """Return where `auto_offset_reset` has put a partition before its first record, unless that is committed."""
        position = self._consumer.commits.apply_resets(partition, done_offset=-1)  # there, -1 stands for none
        return None if position < 0 else position

    def start_offsets(self, unread_offsets: Mapping[TopicPartition, int]) -> dict[TopicPartition, int]:
        """Return the offset to commit for each partition if no further record is done.

        `unread_offsets` has the first unread offset of each partition, or -1 if that is unknown. A partition that is
        not in `self.partitions` yet, because none of its records was submitted, is added with that offset.
        """
        for partition, offset in unread_offsets.items():
            if offset >= 0:
                self.partitions.setdefault(partition, OwnedPartition(offset, Deliveries(NO_DELIVERIES)))
        return {partition: owned.offset for partition, owned in self.partitions.items()}

    async def repeat_lost_commits(self, revoked: Collection[TopicPartition]) -> None:
        """Repeat the commits of these partitions that the group has lost, if their results would be stored twice."""
        await self._lost_commits.check_revoked(revoked)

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
            self.skipped_events.forget(partition)
            self._done_notes.forget(partition)
            if self._database_watch is not None:
                self._database_watch.forget(partition)
            if self._buffer is not None:
                self._buffer.forget(partition)

    # --- counting deliveries -------------------------------------------------------------------------------------

    def find_interrupted_end(self, partition: TopicPartition) -> int:
        """Return the offset before which all records lie that an earlier member has started and not finished."""
        owned = self.partitions.get(partition)
        return 0 if owned is None else owned.deliveries.interrupted_end

    def counts_delivery(self, partition: TopicPartition, offset: int) -> bool:
        """Return whether deliveries of this record are counted. If so, its handler must run within `count_delivery`.

        After a member's death, they are counted up to `counted_end`, some offsets after the commit. But if records have
        run far ahead of the commit, the one that killed the member can be anywhere. Then the next `counted_left`
        deliveries are counted, too.
        """
        owned = self.partitions.get(partition)
        if owned is None:
            return False
        deliveries = owned.deliveries
        if deliveries.counted_left > 0 and self._done_notes.was_ahead(partition):
            return True
        return offset < deliveries.counted_end

    @contextlib.asynccontextmanager
    async def count_delivery(self, partition: TopicPartition, offset: int, limit: int) -> AsyncIterator[bool]:
        """Commit one more delivery of a record, or a running range that covers it, before the block handles the record.

        Yields whether the handler may run: False if the record was delivered `limit` times before and never finished.
        Only `fast_recovery` has running ranges: one commit then says that many records may be running.
        """
        deliveries = self.partitions[partition].deliveries
        deliveries.note_counted_call()
        running_range = deliveries.running_range
        if running_range is None:
            async with self._count_alone(partition, offset, limit, is_suspect=False) as may_deliver:
                yield may_deliver
        elif running_range.try_to_cover(offset, last_polled_offset=self._consumer.polled_to(partition) - 1):
            if offset >= running_range.committed_end:  # no commit says yet that this record may be running
                running_end = running_range.end  # another handler may extend the range during the commit
                await self._commit_deliveries(partition)
                running_range.note_committed(running_end)
            with running_range.measure_handler():
                yield True
        else:  # an earlier member may have died of this record, or a range would save too little
            is_suspect = offset < running_range.interrupted_end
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
        deliveries = self.partitions[partition].deliveries
        earlier_count = deliveries.counts.get(offset, 0)
        may_deliver = earlier_count < limit
        # A record that was delivered before may kill the process. Such records run one at a time, so that only the
        # faulty one reaches the limit.
        lock = self._redelivery_lock if earlier_count or is_suspect else contextlib.nullcontext()
        async with lock:
            if may_deliver:
                deliveries.set_count(offset, earlier_count + 1)
                await self._commit_deliveries(partition)
            try:
                yield may_deliver
            except BaseException:  # a regular revocation or stop, or `NotDone`: this delivery does not count
                deliveries.set_count(offset, earlier_count)
                raise
            deliveries.set_count(offset, 0)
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
        deliveries = self.partitions[partition].deliveries
        deliveries.begin_batch(first_offset, last_offset)
        try:
            await self._commit_deliveries(partition)
            yield
        finally:  # the process has survived: the batch is done, or was cancelled by a revocation or stop
            deliveries.end_batch()

    async def _commit_deliveries(self, partition: TopicPartition) -> None:
        """Commit offsets and deliveries now, because the next handler may kill this process."""
        offset = self.partitions[partition].offset
        await asyncio.sleep(0)  # lets a record that has just finished count as done
        try:
            await self.commit({partition: offset, **self._committable_offsets()}, DELIVERY_COMMIT_MS)
        except KafkaError as error:
            log.debug("%s: a delivery is not counted: %s", partition, error)

    # --- committing ----------------------------------------------------------------------------------------------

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
            while True:  # it ends, because later results get a dry run: see `ResultBuffer.needs_dry_run`
                try:
                    await self._commit_once(offsets, timeout_ms, closing, owned_before)
                    return
                except RejectedRecords as rejected:
                    self._take_back(rejected)

    async def _commit_once(
        self,
        offsets: Mapping[TopicPartition, int],
        timeout_ms: float | None,
        closing: Collection[TopicPartition],
        owned_before: Mapping[TopicPartition, OwnedPartition],
    ) -> None:
        """Make one attempt of `commit`, whose `offsets` are those of the partitions in `owned_before`."""
        now_s = asyncio.get_running_loop().time
        began_s = now_s()
        step_ms = (DELIVERY_COMMIT_MS if timeout_ms is None else timeout_ms) / 3
        # Each wait in the next two steps may take a third of the time. The commit itself gets at least a third.
        inherited_deliveries = await self._load_inherited_deliveries(step_ms)
        await self._renew_notes(closing, step_ms)
        if timeout_ms is not None:
            timeout_ms -= min(2 * step_ms, (now_s() - began_s) * 1000)
        offsets = {  # without those of partitions that were lost meanwhile
            partition: offset
            for partition, offset in offsets.items()
            if self.partitions.get(partition) is owned_before.get(partition)
        }
        for partition in self.partitions.keys() & closing:
            self.partitions[partition].close()
            if self._database_watch is not None:  # a new checkpoint shows the next owner whether it has a mere copy
                self.partitions[partition].note_sending()
        changes = self._collect_changes(offsets, inherited_deliveries)
        if changes:
            await self._store(changes, timeout_ms)

    async def _renew_notes(self, closing: Collection[TopicPartition], timeout_ms: float) -> None:
        """Bring the notes of done records up to date, unless a transaction that has timed out still uses them."""
        if self._buffer is None or await self._buffer.wait_for_earlier_commit(timeout_ms):
            await self._done_notes.renew(closing, timeout_ms / 1000)

    def has_changes(self, offsets: Mapping[TopicPartition, int]) -> bool:
        """Advance the owned partitions to `offsets`, and return whether `commit` would store anything."""
        return bool(self._collect_changes(offsets, inherited={}))

    async def _load_inherited_deliveries(self, timeout_ms: float) -> dict[TopicPartition, StoredDeliveries]:
        """Return the delivery counts that earlier members have committed, so that the next commit can keep them.

        That is only needed for partitions of which no record has arrived, and whose commit is about to be replaced by
        the position from `auto_offset_reset`.

        After an error or `timeout_ms`, the remaining partitions are left out: positions matter more than these counts.
        """
        if not self._counts_deliveries:
            return {}
        commits = self._consumer.commits
        inherited = {}
        reset_partitions = [
            partition
            for partition in self._consumer.assignment() - self.partitions.keys()
            if commits.has_commit(partition) and self.find_reset_position(partition) is not None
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
        self, offsets: Mapping[TopicPartition, int], inherited: Mapping[TopicPartition, StoredDeliveries]
    ) -> dict[TopicPartition, OffsetAndMetadata]:
        """Advance the owned partitions to `offsets`. Return offset and metadata of each one that needs a commit.

        A partition that is not in `self.partitions` has had no record. It needs a commit only if `auto_offset_reset`
        has moved it, and then keeps the delivery counts that it has `inherited` from earlier members.
        """
        assigned = self._consumer.assignment()
        changes: dict[TopicPartition, OffsetAndMetadata] = {}
        for partition in assigned - self.partitions.keys():
            position = self.find_reset_position(partition)
            if position is not None:
                stored = inherited.get(partition, NO_DELIVERIES)
                # With `closing=False`, the metadata goes on showing that the previous member has died.
                metadata = Deliveries(stored).format(position, closing=not stored.has_died)
                changes[partition] = OffsetAndMetadata(position, self._add_notes(metadata, partition, position))
        for partition in self.partitions.keys() & assigned:
            owned = self.partitions[partition]
            done_offset = max(owned.offset, offsets.get(partition, 0))
            if self._buffer is not None:
                done_offset = self._stop_at_unfinished(partition, done_offset)
                done_offset = self._buffer.move_before_batches(partition, done_offset)
            owned.advance_to(self._consumer.commits.apply_resets(partition, done_offset))
            metadata = ""
            if self._counts_deliveries:
                metadata = owned.deliveries.format(owned.offset, closing=owned.is_closing)
            commit = OffsetAndMetadata(owned.offset, self._add_notes(metadata, partition, owned.offset))
            if not owned.is_stored(commit):
                changes[partition] = commit
        return changes

    def _stop_at_unfinished(self, partition: TopicPartition, offset: int) -> int:
        """Return `offset`, or that of an earlier record which was done, and runs again because of a rejected result."""
        backlog = self._done_notes.get_backlog(partition)
        if backlog is None or not backlog.unfinished:
            return offset
        return min(offset, backlog.unfinished[0])

    def _add_notes(self, metadata: str, partition: TopicPartition, offset: int) -> str:
        """Return the whole metadata of a commit at `offset`, which begins with the delivery counts in `metadata`.

        Two notes follow: which records after `offset` are done, and which events before it were skipped. If that is too
        long, the last counts are left out. The limit is `METADATA_MIN`, which every cluster accepts, unless the notes
        need more.
        """
        skipped = self.skipped_events.advance(partition, offset)
        done = self._done_notes.advance(partition, offset)
        notes = f"{done} {skipped}".strip()
        taken = len(notes) + self._seal_characters
        if not taken:
            return metadata
        length_max = METADATA_MIN if taken <= METADATA_MIN - DELIVERY_CHARACTERS // 2 else METADATA_MAX
        words = metadata.split()
        while len(words) > 2 and len(" ".join(words)) + 1 + taken > length_max:
            del words[-2]  # the first word can be "open", and the last one the end of a running batch
        return " ".join([*words, notes]).strip()

    def _shrink_notes(self) -> None:
        """Keep to the least metadata that a cluster may allow, because this one has rejected a commit as too long."""
        self.skipped_events.shrink()
        self._done_notes.shrink()
        for partition, owned in self.partitions.items():
            self._done_notes.go_back(partition, owned.last_stored)

    async def _store(self, changes: Mapping[TopicPartition, OffsetAndMetadata], timeout_ms: float | None) -> None:
        """Commit an offset and its metadata for each partition, with the leader epoch of its position.

        Afterwards, remember what is stored, and delete the lists of done records ("journals") to which the new metadata
        no longer points.
        """
        commits: dict[TopicPartition, OffsetAndMetadata] = {}
        for partition, change in changes.items():
            leader_epoch = self._consumer.commits.get_leader_epoch(partition)
            commits[partition] = OffsetAndMetadata(change.offset, change.metadata, leader_epoch)
        if self._database_watch is not None:
            commits = await self._database_watch.seal(commits, timeout_ms)
            if not commits:
                return
        # A partition that is lost and assigned again during the commit has a new entry, which must stay as it is.
        owned_before = {partition: self.partitions[partition] for partition in commits.keys() & self.partitions.keys()}
        for owned in owned_before.values():
            owned.note_sending()
        await self._send(commits, timeout_ms)
        for partition, commit in commits.items():
            self._restart_positions.setdefault(partition, commit)  # for the case that Redis loses all commits
            self._consumer.commits.forget_committed_resets(partition, commit.offset)
        for partition, owned in owned_before.items():
            owned.note_stored(changes[partition])
        still_owned = [key for key, owned in owned_before.items() if self.partitions.get(key) is owned]
        for partition in still_owned:
            self.skipped_events.note_stored(partition, commits[partition].offset)
        self._done_notes.delete_unused_journals({partition: commits[partition].metadata for partition in still_owned})

    async def _send(self, commits: Mapping[TopicPartition, OffsetAndMetadata], timeout_ms: float | None) -> None:
        """Send commits, with `exactly_once` in one transaction with the results that they cover. Raises KafkaError.

        Before that is raised, look for lost commits if the member is fenced, and shorten metadata that is too long.
        """
        try:
            if self._buffer is None:
                await self._consumer.commit(commits, timeout_ms=timeout_ms)
            else:
                # The metadata can call records after the offset done. Their results belong in the transaction, too.
                done_tests = {partition: self._done_notes.get_own_done(partition) for partition in commits}
                await self._buffer.commit(commits, done_tests, timeout_ms)
        except KafkaError as error:
            if error.code is ErrorCode.FENCED_MEMBER_EPOCH:  # it does not say which partition has lost a commit
                await self._lost_commits.check(self._consumer.assignment())
            if error.code is ErrorCode.OFFSET_METADATA_TOO_LARGE:
                self._shrink_notes()
            raise
