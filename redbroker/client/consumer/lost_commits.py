"""Notices that a failover or a restart of the server has lost commits of a member. Handlers use it.

The member compares what the group has stored with what it has committed: regularly, at each new leader epoch, and when
it gets a partition again. Redis also rejects a commit that would hide a lost one. A member with transactions also
checks the partitions that it has given up: their next owner cannot know that it stores results twice.

A commit is also lost if the group still has its offset, but an older note of done records: see `commit_reach.py`.

The results of those records may be lost, too. So the records are handled again. The exception is a member with
transactions whose results are still committed, on other servers. It would store them twice, so it repeats the commit.
"""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Callable, Collection, Mapping
from typing import TYPE_CHECKING, NamedTuple, Protocol

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat, sleep_to_tick
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.commit_reach import CommitReach, measure_reach
from redbroker.client.consumer.stored_results import StoredResults
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.groups.offsets import UNSTABLE, Committed
from redbroker.engine.interface import require_redis
from redbroker.engine.transactions.members import abort_member_transactions

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.base.progress import RerunCause
    from redbroker.client.consumer.membership import Membership
    from redbroker.client.consumer.partition_state import PartitionState
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic


log = logging.getLogger(__name__)

CHECK_S = 5.0
GIVEN_UP_CHECK_S = 1.0
"""A stop, or the next request to join, waits at most so long for the check of the partitions that are given up."""


class Committer(Protocol):
    """The part of `Commits` that this module uses."""

    membership: Membership | None
    lock: asyncio.Lock
    reruns: Counter[RerunCause]

    def get_topic(self, partition: TopicPartition) -> Topic | None: ...
    def is_deleted(self, topic: Topic | None) -> bool: ...
    async def find_truncation_offset(self, partition: TopicPartition, leader_epoch: int) -> int | None: ...
    async def commit_with_lock_held(
        self, pending: dict[TopicPartition, tuple[OffsetAndMetadata, PartitionState | None]], *, replaces_lost: bool
    ) -> None: ...


class KnownCommit(NamedTuple):
    """A commit that the group has stored for certain. It means nothing in another topic with the same name."""

    topic_id: UUID
    position: OffsetAndMetadata

    @property
    def reach(self) -> CommitReach:
        return measure_reach(self.position.offset, self.position.metadata)


class LostCommits:
    """Watches the commits of one member of `group`.

    has_transactions  it stores its results with its commits
    has_inbox         it stores its results in a database, which knows the records that it has handled
    can_skip_records  without a commit, it may begin after the first record
    """

    def __init__(
        self,
        group: str,
        commits: Committer,
        partitions: Mapping[TopicPartition, PartitionState],
        engine: Callable[[], ClientEngine],
        *,
        instance_id: str | None,
        has_transactions: bool,
        has_inbox: bool,
        can_skip_records: bool,
    ) -> None:
        self._group = group
        self._commits = commits
        self._partitions = partitions
        self._engine = engine
        self._instance_id = instance_id
        self._has_transactions = has_transactions
        self._can_skip_records = can_skip_records
        self._is_loss_harmless = has_inbox and not can_skip_records
        self._last_commits: dict[TopicPartition, KnownCommit] = {}  # also of partitions that were revoked
        self.results = StoredResults()
        self.on_repeated: Callable[[TopicPartition], None] = lambda _: None
        """Is called when a lost commit is stored again. The journal to which it points may still lack entries."""

    @property
    def _always_handles_again(self) -> bool:
        """Whether the records of a lost commit are always handled again, without a look at their stored results.

        Without transactions, results may be stored twice anyway. A single Redis loses them together with the commit.
        """
        engine = self._engine()
        is_single_redis = not engine.is_remote and not require_redis(engine).storage.cluster
        return is_single_redis or not self._has_transactions

    def note_stored(self, partition: TopicPartition, position: OffsetAndMetadata) -> None:
        """Remember a commit that the group has stored."""
        if topic := self._commits.get_topic(partition):
            self._last_commits[partition] = KnownCommit(topic.id, position)

    async def run(self, epoch_changed: asyncio.Event) -> None:
        """Check the commits of all assigned and given up partitions every `CHECK_S`, until cancelled.

        Given up partitions are also checked at each new member epoch. Their next owner can begin then, and its commits
        soon hide a loss.
        """
        watch = repeat("The check of given up partitions", self.check_given_up, CHECK_S, wake_up=epoch_changed)
        watching = start_own_task(watch)
        try:
            while True:
                await sleep_to_tick(CHECK_S)
                try:
                    await self.check(list(self._partitions))
                except KafkaError as error:
                    log.debug("Group %r: its commits will be checked later: %s", self._group, error)
        finally:
            await cancel_and_wait(watching)

    async def check_revoked(self, revoked: Collection[TopicPartition]) -> None:
        """With transactions, repeat the lost commits of partitions before their next owner begins, if that is safe."""
        if self._always_handles_again:
            return
        unreported = [partition for partition in revoked if partition in self._last_commits]
        with contextlib.suppress(KafkaError):  # `check_given_up` then reports a loss
            await self.check(unreported)

    async def check_given_up(self, leaving: Collection[TopicPartition] = ()) -> None:
        """Report the lost commits of the partitions that the member no longer has, or is `leaving`.

        That matters only with transactions: the next owner cannot know that it stores results twice. A loss shows only
        until that owner has committed as far. If the server fails, nothing is reported.
        """
        kept = self._partitions.keys() - leaving
        known_commits = {partition: known for partition, known in self._last_commits.items() if partition not in kept}
        if not self._has_transactions or not known_commits:
            return
        with contextlib.suppress(KafkaError, TimeoutError):
            async with asyncio.timeout(GIVEN_UP_CHECK_S):
                # Not `stable`: the next owner has an open transaction most of the time.
                stored = await self._engine().offsets.fetch(self._group, list(known_commits))
                for partition, known in known_commits.items():
                    is_lost = await self._is_lost(partition, known, stored[partition])
                    is_current = self._last_commits.get(partition) is known  # not replaced or reported during the wait
                    if is_lost and is_current:
                        self._report(partition, known.reach, self._describe_rerun())
                        del self._last_commits[partition]

    async def check(self, partitions: Collection[TopicPartition]) -> None:
        """Report each of these partitions whose last commit a failover has lost, and repair that. Raises KafkaError.

        It is lost if the stored commit is behind one that was confirmed. A partition whose offset an open transaction
        may still change (`UNSTABLE`) is not judged.
        """
        states = [self._partitions[partition] for partition in partitions if partition in self._partitions]
        if not states:
            return
        confirmed_before = {state: state.confirmed for state in states}  # now: a commit may end meanwhile
        stored = await self._fetch([state.partition for state in states])
        for state, confirmed in confirmed_before.items():
            commit = stored[state.partition]
            reach = measure_reach(commit.offset, commit.metadata)
            if commit is not UNSTABLE and reach.is_behind(confirmed) and reach.is_behind(state.confirmed):
                await self._repair(state, lost=confirmed, stored=reach)

    async def check_start(self, stored: Mapping[TopicPartition, Committed]) -> None:
        """Report each newly assigned partition whose stored commit is before one that this member has seen.

        Nothing is repaired: other members may have had it since, so reading begins at the stored commit. Later checks
        compare with that one. Raises KafkaError.
        """
        for partition, commit in stored.items():
            if commit is UNSTABLE:  # an open transaction may still change it, so the fetcher asks again
                continue
            known = self._last_commits.get(partition)
            if known is not None and await self._is_lost(partition, known, commit):
                self._report(partition, known.reach, self._describe_rerun())
            self._last_commits.pop(partition, None)
            self.results.begin(partition, measure_reach(commit.offset, commit.metadata))
            if commit.offset >= 0:
                self.note_stored(partition, OffsetAndMetadata(commit.offset, commit.metadata, commit.leader_epoch))

    async def _fetch(self, partitions: list[TopicPartition]) -> dict[TopicPartition, Committed]:
        """Return the stored commits; `UNSTABLE` for each that an open transaction may still change.

        If Redis has restarted from a snapshot, that can be an old transaction of this member. It is aborted first.
        """
        engine = self._engine()
        stored = await engine.offsets.fetch(self._group, partitions, stable=True)
        has_open_transaction = any(commit is UNSTABLE for commit in stored.values())
        membership = self._commits.membership
        # Brokers end such a transaction after its timeout. A member that is busy ends it with its next one.
        if not has_open_transaction or engine.is_remote or membership is None or membership.transaction_lock.locked():
            return stored
        async with membership.transaction_lock:
            member = self._instance_id or membership.member_id
            await abort_member_transactions(require_redis(engine).transactions, self._group, [member])
        return await engine.offsets.fetch(self._group, partitions, stable=True)

    async def _is_lost(self, partition: TopicPartition, known: KnownCommit, stored: Committed) -> bool:
        """Return whether `stored` is behind `known`, in a partition that others may have committed since.

        If the topic was deleted, or its log was truncated before `known`, it is right that a commit says less.
        """
        topic = self._commits.get_topic(partition) or self._engine().topics.get(partition.topic)
        if topic is None or topic.id != known.topic_id or not _has_gone_back(known.reach, stored):
            return False
        end_offset = await self._commits.find_truncation_offset(partition, known.position.leader_epoch)
        if end_offset is None:
            return True
        return end_offset >= known.position.offset and _has_gone_back(known.reach.cut_at(end_offset), stored)

    async def _repair(self, state: PartitionState, lost: CommitReach, stored: CommitReach) -> None:
        """Report a lost commit, and let its records be handled again, by assigning the partition anew.

        But if transactions have stored their results, and those are still committed, only repeat the commit.
        """
        partition = state.partition
        handles_again = self._always_handles_again
        if not handles_again:
            are_committed = await self.results.check_committed(self._engine(), partition, stored)
            if are_committed is None:
                return  # a server does not respond, so the next check decides
            handles_again = not are_committed
        membership = self._commits.membership
        # In a rebalance, the next owner begins at the stored commit anyway. A repeated commit must come before that.
        is_left_to_next_owner = state.rebalancing and handles_again
        is_still_assigned = self._partitions.get(partition) is state
        if (
            membership is None
            or not is_still_assigned
            or is_left_to_next_owner
            or self._commits.is_deleted(state.topic)
        ):
            return
        if handles_again:
            self._report(partition, lost, self._describe_rerun())
            self._last_commits.pop(partition, None)
            state.rebalancing = True  # stops reads and polls
            membership.reassign(partition)
            return
        self._report(partition, lost, "The results of its records are still committed, so it is repeated.")
        async with self._commits.lock, membership.transaction_lock:
            if known := self._last_commits.get(partition):  # only now: a later commit may have ended during the wait
                await self._commits.commit_with_lock_held({partition: (known.position, state)}, replaces_lost=True)
                self.on_repeated(partition)

    def _describe_rerun(self) -> str:
        """Return the part of the log line that says what a lost commit means if it is not repeated.

        It promises nothing: the records may be lost, too, and an earlier commit may have outlived its results.
        """
        if self._is_loss_harmless:
            return "Its records may be handled again, and the inbox skips those that its database has."
        consequence = "Its records may be handled again, and results may be missing."
        if self._has_transactions and not self._always_handles_again:
            consequence += " Results that are left may be stored twice."
        if self._can_skip_records:
            consequence += " If no commit is left, auto_offset_reset may skip records."
        return f"{consequence} Fix: check that the recent records of this partition have their results or dead letters."

    def _report(self, partition: TopicPartition, lost: CommitReach, consequence: str) -> None:
        """Log and count a lost commit, unless it makes no difference. All its records lie before the logged offset."""
        if lost.done_end == 0 and not self._can_skip_records:  # without a commit, reading begins at the start, too
            return
        log.log(
            logging.WARNING if self._is_loss_harmless else logging.ERROR,
            "%s: %s has lost the commit of offset %d in group %r. %s",
            partition,
            self._engine().server,
            lost.done_end,
            self._group,
            consequence,
        )
        self._commits.reruns["lost_commit"] += 1


def _has_gone_back(known: CommitReach, stored: Committed) -> bool:
    """Return whether `stored` is behind `known` in a way that no seek and no later owner explains."""
    if stored.offset < known.offset:
        return True
    reach = measure_reach(stored.offset, stored.metadata)
    if not reach.has_note:
        # A seek drops the note, and has no leader epoch. A consumer that knows no notes drops it as it moves on.
        return known.has_note and stored.offset == known.offset and stored.leader_epoch >= 0
    is_same_journal = bool(known.journal) and reach.journal == known.journal
    if known.may_skip and not is_same_journal:
        return reach.is_behind(known.without_count())
    return reach.is_behind(known)
