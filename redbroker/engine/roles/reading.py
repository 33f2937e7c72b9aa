"""The role of a process that reads: groups, their offsets, and transactions, which can contain offsets."""

from functools import partial
from typing import TYPE_CHECKING

from redbroker.engine.groups.deleted_unread import DeletedUnread
from redbroker.engine.groups.done_journals import DoneJournals
from redbroker.engine.groups.finished_repairs import delete_finished_repairs
from redbroker.engine.groups.first_positions import delete_positions
from redbroker.engine.groups.group_positions import GroupPositions
from redbroker.engine.groups.groups import Groups
from redbroker.engine.groups.lag import Lags
from redbroker.engine.groups.maintenance import Maintenance as GroupMaintenance
from redbroker.engine.groups.offsets import Offsets
from redbroker.engine.groups.pending_offsets import PendingOffsets
from redbroker.engine.groups.presence import Presence
from redbroker.engine.groups.renames import Renames
from redbroker.engine.groups.share_offsets import ShareOffsets
from redbroker.engine.janitor.open_letters import OpenLetters
from redbroker.engine.janitor.other_groups import OtherGroups
from redbroker.engine.janitor.owed import OwedRecords
from redbroker.engine.janitor.unread import UnreadCounter
from redbroker.engine.redis.routing.presence import RedisPresenceLink
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.shares.dead_letters import Cancellations, DeadLetters
from redbroker.engine.shares.reader import ShareReader
from redbroker.engine.storage_url import is_embedded
from redbroker.engine.transactions.abandoned import Abandoned
from redbroker.engine.transactions.held_up import HeldUp
from redbroker.engine.transactions.maintenance import Maintenance as TransactionMaintenance
from redbroker.engine.transactions.markers import Markers
from redbroker.engine.transactions.members import abort_member_transactions
from redbroker.engine.transactions.outages import Outages
from redbroker.engine.transactions.transactions import Transactions
from redbroker.engine.transactions.writes import TransactionalWrites

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping

    from redbroker.base.types import TopicPartition
    from redbroker.engine import Engine
    from redbroker.engine.groups.offsets import Committed
    from redbroker.engine.lifetime import Task


class Reading:
    """The parts of this role. Building them sends nothing to Redis, and starts no task."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._build_groups(engine)
        self._build_transactions(engine)
        self._build_member_watch(engine)
        self._open_letters = OpenLetters(engine.storage, engine.log, engine.topics)
        self.create_share_reader = partial(ShareReader, engine.shares, engine.log)
        self.dead_letters = DeadLetters(engine.log, engine.topics, self._build_cancellations)
        engine.lifetime.at_end(self.dead_letters.close)

    def list_tasks(self) -> list[Task]:
        """Return the periodic tasks. They watch the timeouts of the groups and transactions that this process uses."""
        return [
            self.group_maintenance.run,
            self._transaction_maintenance.run,
            self._outages.run,
            self.held_up.run,
        ]

    def build_unread_counter(self) -> UnreadCounter:
        """Return a counter of unread records for one round of retention, or one expiry of offsets."""
        return UnreadCounter(
            storage=self._engine.storage,
            logs=self._engine.log,
            topics=self._engine.topics,
            status=self._engine.status,
            shares=self._engine.shares,
            groups=self.groups,
            offsets=self.offsets,
            positions=self.positions,
            other_groups=self.other_groups,
            lags=self.lags,
            deleted_unread=self.deleted_unread,
            key_prefix=self._engine.settings.key_prefix,
        )

    def build_owed_records(self) -> OwedRecords:
        """Return what finds the owed records for one round of retention."""
        return OwedRecords(
            logs=self._engine.log,
            topics=self._engine.topics,
            groups=self.groups,
            offsets=self.offsets,
            positions=self.positions,
            other_groups=self.other_groups,
            lags=self.lags,
            open_letters=self._open_letters,
        )

    def _build_cancellations(self) -> Cancellations:
        return self._engine.extensions.create_cancellations(self._engine)

    def _build_groups(self, engine: Engine) -> None:
        """Build the parts for groups: their members, offsets, positions and lags. This only connects them."""
        self.deleted_unread = DeletedUnread(engine.storage, engine.activity, engine.topics, engine.settings.key_prefix)
        self.groups = Groups(
            storage=engine.storage,
            notifications=engine.notifications,
            settings=engine.settings,
            durability=engine.durability,
            topics=engine.topics,
            shares=engine.shares,
            pauses=engine.pauses,
            before_deleting_offsets=self._prepare_deleting_offsets,
            after_forgetting=self.deleted_unread.forget,
        )
        engine.lifetime.at_end(self.groups.close)
        self.offsets = Offsets(self.groups, engine.settings, engine.topics, on_fetched=self._show_commits_to_loss_watch)
        self.done_journals = DoneJournals(self.groups, engine.settings.key_prefix)
        self.positions = GroupPositions(self.offsets, self.done_journals, engine.topics, engine.log)
        self.renames = Renames(engine.storage, engine.settings.key_prefix, self.groups, self.offsets)
        self.share_offsets = ShareOffsets(self.groups, engine.shares, engine.topics)
        self.other_groups = OtherGroups(self.groups, self.offsets, engine.shares)
        self.lags = Lags(
            groups=self.groups,
            offsets=self.offsets,
            positions=self.positions,
            shares=engine.shares,
            topics=engine.topics,
            logs=engine.log,
            status=engine.status,
            renames=self.renames,
            activity=engine.activity,
        )

    async def _prepare_deleting_offsets(self, group: str, partitions: Collection[TopicPartition] | None) -> None:
        await delete_finished_repairs(self._engine.log, self._engine.topics, self.offsets, group, partitions)
        if partitions:  # otherwise the group is deleted, and its positions with it
            await delete_positions(self._engine.activity, group, partitions)

    def _build_transactions(self, engine: Engine) -> None:
        """Build the parts that run transactions, and those that end the ones which have timed out or were abandoned."""
        pending_offsets = PendingOffsets(self.groups, self.offsets, engine.settings)
        markers = Markers(engine.storage, engine.log, pending_offsets, engine.topics, engine.settings)
        self.transactions = Transactions(
            storage=engine.storage,
            settings=engine.settings,
            durability=engine.durability,
            markers=markers,
            new_producer_id=engine.producer_ids.new_transactional,
            expiry=engine.expiry,
        )
        engine.lifetime.at_end(self.transactions.close)
        self.abandoned = Abandoned(engine.storage, engine.log, pending_offsets, self.transactions, markers)
        self.transactional_writes = TransactionalWrites(engine.log, pending_offsets, self.transactions, self.abandoned)
        self._outages = Outages(engine.storage, engine.workers.interval_multiplier)
        self._transaction_maintenance = TransactionMaintenance(self.transactions, engine.workers, self._outages)
        self.held_up = HeldUp(engine.log.partitions, self.offsets, self._transaction_maintenance, self.abandoned)

    def _build_member_watch(self, engine: Engine) -> None:
        """Build the parts that remove dead members: by their sessions, and by their connections."""
        self.group_maintenance = GroupMaintenance(
            self.groups,
            self.offsets,
            engine.workers,
            engine.settings,
            on_expired=partial(abort_member_transactions, self.transactions),
            lags=self.lags,
            build_counter=self.build_unread_counter,
        )
        self.presence = Presence(
            self.groups,
            engine.shares,
            engine.topics,
            self.group_maintenance.expire,
            is_embedded=is_embedded(engine.settings.storage_url),
        )
        engine.lifetime.at_end(self.presence.close)
        self.presence_link: RedisPresenceLink | None = None
        storage = engine.storage
        if isinstance(storage, RedisStorage):
            link = RedisPresenceLink(self.presence, storage.masters, storage.master_of, storage.target.access)
            engine.lifetime.at_end(link.close)
            self.presence_link = link

    def _show_commits_to_loss_watch(self, commits: Mapping[TopicPartition, Committed]) -> None:
        """Pass commits that have a leader epoch to the part that detects records which Redis has lost.

        A commit shows that the log has reached its offset in that epoch. If the epoch ends earlier now, records are
        lost.
        """
        log = self._engine.log
        for name, commit in commits.items():
            topic = self._engine.topics.get(name.topic)
            if commit.leader_epoch > 0 and topic is not None and name.partition < topic.partitions:
                partition = log.partitions.get(topic, name.partition)
                log.loss_watch.note_commit(partition, commit.leader_epoch, commit.offset, commit.commit_ms)
