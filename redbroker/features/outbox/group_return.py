"""Before a member joins: refuses a database that is not that of its group, and moves the group back to an older one.

A member that finds its database too old leaves, and comes here. Its partitions go to the other members:

    they find their database too old as well ──► all have left, so one of them moves the group
    one stores a further checkpoint ──────────► it has the newer state, so this process has a copy, and is refused
"""

import asyncio
import contextlib
import logging
import math
import time
import uuid
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from redbroker.admin.group_positions import store_note
from redbroker.app.handlers.handler_inbox import SEAL_CHARACTERS
from redbroker.base.command_lines import format_command
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.retry_topics import list_retry_stems
from redbroker.base.troubles import RESTORED, Line, Owner, TroubleKey, Troubles
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.log_offsets import load_epoch_end_offset
from redbroker.engine.groups.group_positions import GroupPositions
from redbroker.engine.groups.offsets import Commit, Committed
from redbroker.engine.metadata.configs import METADATA_MIN
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from redbroker.engine.rules.done_journal import parse_pointer
from redbroker.engine.rules.group_position import GroupPosition, find_done_end
from redbroker.engine.rules.reconciliation import JOIN, LEAVE
from redbroker.engine.rules.skipped_events import parse_ledger
from redbroker.features.outbox.checkpoints import (
    Checkpoint,
    Seal,
    add_seal,
    choose_position,
    find_database_id,
    read_seals,
)

if TYPE_CHECKING:
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.engine.interface import ClientEngine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.outbox.checkpoint_rows import CheckpointRows, StoredState

log = logging.getLogger(__name__)

POLL_S = 0.5
COPY_S = 5.0
"""A member that has the same database notices its restore within this time after its last checkpoint, and leaves."""
LISTED_S = 86_400.0
VISIT_MS = 10_000
OTHER_DATABASE = (
    "Group {group!r} does not start: it belongs to another database, so each would get a part of {topic}. Fix: give a"
    " preview or a test its own Redis or key_prefix. If the database has moved, bring its table redbroker_groups"
    " along. To begin anew with this database, stop the group, and run `{command}`, or --to end, or --to @TIME. If only"
    " that table is new, as after a downgrade and an upgrade, --by 0 keeps the offsets."
)
COPY = (
    "Group {group!r} does not start: its database is an older copy of the one that a running member has. Fix: give a"
    " preview or a test its own Redis or key_prefix. If the database was restored, stop the members that still"
    " use the former one. The group then returns to where this one is."
)
NO_TABLES = "The tables of the inbox are missing, or a restore has not completed them."
RESTORED_FIX = (
    "If the database was not restored, look for a failover, or a preview with a copy. These may happen twice: outside"
    " effects, jobs and tasks without an inbox, events with the time or a random value, and a batch's sends for no"
    " single record. When it has caught up, repeat the erasures since the backup."
)
GAP_FIX = "If a backup of Redis or their sender still has these records, send them again."


class Wait(NamedTuple):
    """Why a member that has left does not join again yet."""

    reason: str
    remedy: str


FOR_MEMBERS = Wait(
    "its database has gone back, and it returns to there when its other members have left",
    "Restart the members that have not noticed it, such as those of an earlier version.",
)
FOR_STORES = Wait(
    "it cannot compare its offsets with its database, which may be away, or have no complete tables",
    "Start the database, finish its restore, or create the tables.",
)


class Comparison(NamedTuple):
    """The commits of a group in its topic and retry topics, and the database a moment later."""

    commits: Mapping[TopicPartition, Committed]
    stored: StoredState
    owner_id: int | None
    """The id of the database to which the group belongs."""
    lost_seals: Mapping[TopicPartition, Seal]
    """The seals whose checkpoints the database lacks."""


class GroupReturn:
    """Compares the group of one subscription with its database. It lasts for all runners of the subscription."""

    def __init__(
        self, subscription: Subscription, engine: ClientEngine, rows: CheckpointRows, troubles: Troubles, keep_ms: int
    ) -> None:
        self._group = subscription.group
        self._topic = subscription.topic.name
        self._engine = engine
        self._rows = rows
        self._troubles = troubles
        self._keep_ms = keep_ms
        self._owner = Owner(self._group, self._topic)
        self._name = f"Group {self._group!r} of {self._topic}"
        self._stamps_at_leaving: dict[TopicPartition, int] | None = None
        self._refusal_due_s = math.inf
        self.is_in_doubt = subscription.options["inbox"] is not None
        """Whether the database has yet to be compared, or does not fit. It may be a preview's, and so gets no jobs."""

    @property
    def has_left(self) -> bool:
        """Whether this process has left the group because of its database, and must not join until that is settled."""
        return self._stamps_at_leaving is not None

    def note_leaving(self, stamps: Mapping[TopicPartition, int]) -> None:
        """Note that the member leaves, and the stamps of its partitions. Later ones are those of other members."""
        self._stamps_at_leaving = dict(stamps)
        self.is_in_doubt = True
        self._refusal_due_s = math.inf

    async def compare(self) -> Comparison | None:
        """Compare the commits with the database. Return None on old tables.

        Raises the errors of both stores, and LookupError if the group has had tables that are all gone.
        """
        commits = await load_commits(self._engine, self._group, self._topic)
        seals = read_seals(commits)
        # Only now: a checkpoint is stored before its commit, so the database cannot seem behind by chance.
        stored = await self._rows.load([seal.build_row_id(partition) for partition, seal in seals.items()])
        if stored is None:
            if seals and self._rows.table.lacks_served_table:
                raise LookupError(NO_TABLES)
            return None
        lost_seals = {}
        for partition, seal in seals.items():
            if seal.database_id == stored.database_id:
                is_lost = stored.get_stamp(seal.build_row_id(partition)) < seal.stamp
            else:  # a new beginning leaves such seals in the retry topics
                is_lost = partition.topic == self._topic
            if is_lost:
                lost_seals[partition] = seal
        return Comparison(commits, stored, find_database_id(seals, self._topic), lost_seals)

    async def prepare(self) -> None:
        """Return when the member may join. Raises KafkaError if it is refused.

        While a store is away, a member that has not left joins anyway. It is checked before its first record.
        """
        key = TroubleKey(self._owner, "older database")
        try:
            while wait := await self._try_to_settle():
                if not self.has_left:  # only a handover of partitions makes idle members look at their database
                    return
                line = Line(log, logging.WARNING, "%s waits: %s.", self._name, wait.reason)
                self._troubles.note(key, "stopped", line, reason=wait.reason, remedy=wait.remedy, count=0, quiet_s=20)
                await asyncio.sleep(POLL_S)
            self._stamps_at_leaving = None
            self.is_in_doubt = False
        finally:
            self._troubles.end(key)

    def report_return(self, what: str) -> None:
        """Log and list that the database has gone back, and `what` the group handles again."""
        reason = f"its database has gone back, as after a restore or a failover, so it handles {what} again"
        line = Line(log, logging.WARNING, "%s: %s. Its inbox skips what the database still has.", self._name, reason)
        key = TroubleKey(self._owner, RESTORED)
        self._troubles.note(
            key, "skipped", line, reason=reason, remedy=RESTORED_FIX, count=0, remind_s=0, ends_in_s=LISTED_S
        )

    # --- inside --------------------------------------------------------------------------------------------------

    async def _try_to_settle(self) -> Wait | None:
        """Make the commits fit the database, by moving them if no member reads the topic. Return what prevents that."""
        self._rows.table.forget()  # the tables of a restore that still runs would seem those of another database
        try:
            comparison = await self.compare()
        except Exception as error:  # each driver has its own errors for a database that is away
            log.debug("%s: its commits cannot be compared with its database yet: %r", self._name, error)
            self.is_in_doubt = self.has_left
            return FOR_STORES
        if comparison is None:
            return None
        self._refuse_other_database(comparison)
        if not comparison.lost_seals:
            return None
        try:
            if self._topic in await self._engine.groups.list_read_topics(self._group):
                self._refuse_copy(comparison)
                return FOR_MEMBERS
            await self._move(comparison)
        except KafkaError as error:
            if not error.retriable:
                raise
            return FOR_STORES
        return None

    def _refuse_other_database(self, comparison: Comparison) -> None:
        """Raise INVALID_REQUEST if the group belongs to another database."""
        if comparison.owner_id not in (None, comparison.stored.database_id):
            command = format_command("group seek", self._group, options=["--topic", self._topic, "--to", "start"])
            message = OTHER_DATABASE.format(group=self._group, topic=self._topic, command=command)
            raise KafkaError(ErrorCode.INVALID_REQUEST, message, kind="other_database")

    def _refuse_copy(self, comparison: Comparison) -> None:
        """Raise INVALID_REQUEST if a member has stored a checkpoint elsewhere since this one left, and stays."""
        if self._stamps_at_leaving is None:
            return
        for partition, seal in comparison.lost_seals.items():
            if seal.stamp > self._stamps_at_leaving.setdefault(partition, seal.stamp):
                self._refusal_due_s = min(self._refusal_due_s, time.monotonic() + COPY_S)
        if time.monotonic() >= self._refusal_due_s:
            raise KafkaError(ErrorCode.INVALID_REQUEST, COPY.format(group=self._group), kind="other_database")

    async def _move(self, comparison: Comparison) -> None:
        """Commit the positions that the database has, and say so."""
        moves = []
        for partition in comparison.lost_seals:
            topic = await self._engine.topics.find(partition.topic)
            if topic is None:  # it has just been deleted, with its commits
                continue
            moves.append(await self._plan_move(topic, partition, comparison))
        await self._commit_as_visitor([move.commit for move in moves])
        repeats = [move.repeat for move in moves if move.repeat.size > 0]
        if repeats:
            self.report_return(_format_spans(repeats))
        deleted = [move.deleted for move in moves if move.deleted.size > 0]
        self._report_gap("deleted after restore", deleted, "retention has deleted them")
        forgotten = [move.forgotten for move in moves if move.forgotten.size > 0]
        self._report_gap("forgotten after restore", forgotten, "they are older than what its inbox remembers")

    async def _plan_move(self, topic: Topic, partition: TopicPartition, comparison: Comparison) -> Move:
        """Return the commit with which a partition continues, and the records that it leaves out."""
        engine = self._engine
        commit = comparison.commits[partition]
        seal = comparison.lost_seals[partition]
        row_id = seal.build_row_id(partition)
        checkpoint = comparison.stored.checkpoints.get(row_id)
        if checkpoint is not None and checkpoint.topic_id != topic.id.hex:  # of a deleted topic with the same name
            checkpoint = None
        known, unknown_end = await self._load_known(partition, seal, checkpoint)
        loader = GroupPositions(engine.offsets, engine.done_journals, engine.topics, engine.log)
        current = await loader.load(self._group, partition, commit)
        log_start, remembered_start = await self._load_starts(topic, partition.partition)
        position = choose_position(known, current, forgotten_end=min(unknown_end, remembered_start))
        forgotten = Span(partition, known.offset, position.offset)
        deleted = Span(partition, position.offset, min(log_start, commit.offset))
        if deleted.size > 0:  # otherwise `auto_offset_reset` could skip the rest as well
            position = position.advance_to(deleted.end)
        done_end = find_done_end(commit.offset, commit.metadata)
        assert comparison.stored.database_id is not None
        new_seal = seal._replace(
            database_id=comparison.stored.database_id,
            stamp=comparison.stored.get_stamp(row_id),
            repeat_end=max(seal.repeat_end, done_end),
        )
        ledger = self._choose_ledger(partition, commit, seal, checkpoint)
        room = METADATA_MIN - SEAL_CHARACTERS - len(ledger) - 1
        note = await store_note(engine.done_journals, self._group, partition, position, room=room)
        metadata = add_seal(f"{note} {ledger}".strip(), new_seal)
        repeat = Span(partition, position.offset, position.offset if position == current else done_end)
        return Move(Commit(*partition, position.offset, metadata=metadata), repeat, deleted, forgotten)

    async def _load_known(
        self, partition: TopicPartition, seal: Seal, checkpoint: Checkpoint | None
    ) -> tuple[GroupPosition, int]:
        """Return what the database has for certain, and the offset before which it may have had more for long."""
        if checkpoint is None:
            return GroupPosition(seal.first_offset), 0
        unknown_end = 0
        if checkpoint.stamp < seal.first_stamp:  # a seek or an earlier version has moved the group since
            if seal.first_offset < checkpoint.offset:
                return GroupPosition(seal.first_offset), 0
            unknown_end = seal.first_offset
        truncation = await load_epoch_end_offset(self._engine, partition, checkpoint.leader_epoch)
        if truncation is not None and truncation < checkpoint.offset:  # Redis has given those offsets to other records
            return GroupPosition(truncation), unknown_end
        entries: list[bytes] = []
        if pointer := parse_pointer(checkpoint.offset, checkpoint.notes):
            entries = await self._engine.done_journals.load(self._group, partition, pointer.name, pointer.entry_count)
            if len(entries) < pointer.entry_count:  # the group has replaced that journal
                unknown_end = max(unknown_end, pointer.end)
        return GroupPosition.parse(checkpoint.offset, checkpoint.notes, entries), unknown_end

    async def _load_starts(self, topic: Topic, index: int) -> tuple[int, int]:
        """Return the first offset of a partition, and the first one whose row the inbox cannot have deleted."""
        [bounds_or_error] = await self._engine.log.bounds([(topic, index)])
        bounds = value_or_raise(bounds_or_error)
        cutoff_ms = max(0, time.time_ns() // 1_000_000 - self._keep_ms)
        [result] = await self._engine.log.find_time([(topic, index, cutoff_ms)])
        first_young = value_or_raise(result)
        return bounds.log_start_offset, bounds.high_watermark if first_young is None else first_young[0]

    def _choose_ledger(
        self, partition: TopicPartition, commit: Committed, seal: Seal, checkpoint: Checkpoint | None
    ) -> str:
        """Return the list of skipped events as it was in the database's time: those resent since are skipped again."""
        if checkpoint is not None and checkpoint.stamp >= seal.first_stamp:
            return parse_ledger(checkpoint.notes).encode()
        return parse_ledger(commit.metadata).encode() if partition.topic == self._topic else ""

    async def _commit_as_visitor(self, commits: list[Commit]) -> None:
        """Commit as a member without topics. Others may not commit while the group has members for other topics."""
        groups = self._engine.groups
        member_id = str(uuid.uuid4())
        join = ConsumerHeartbeat(member_id, JOIN, rebalance_timeout_ms=VISIT_MS, topics=(), owned=frozenset())
        epoch = (await groups.consumer_heartbeat(self._group, join)).member_epoch
        try:
            for error in await self._engine.offsets.commit(self._group, commits, member_id=member_id, epoch=epoch):
                if error is not None:
                    raise error
        finally:
            with contextlib.suppress(KafkaError):  # its session ends by itself
                await groups.consumer_heartbeat(self._group, ConsumerHeartbeat(member_id, LEAVE))

    def _report_gap(self, cause: str, spans: list[Span], why: str) -> None:
        """Log and list records that the database may lack, and that the group does not handle again."""
        if not spans:
            return
        reason = f"its database has gone back, and may lack {_format_spans(spans)} for good, because {why}"
        line = Line(log, logging.ERROR, "%s: %s. Fix: %s", self._name, reason, GAP_FIX)
        self._troubles.note(
            TroubleKey(self._owner, cause),
            "skipped",
            line,
            reason=reason,
            remedy=GAP_FIX,
            count=sum(span.size for span in spans),
            remind_s=0,
            ends_in_s=LISTED_S,
        )


class Span(NamedTuple):
    """The offsets of a partition from `start` to before `end`."""

    partition: TopicPartition
    start: int
    end: int

    @property
    def size(self) -> int:
        return self.end - self.start


class Move(NamedTuple):
    """The new commit of a partition, the records that are read again, and those that cannot be."""

    commit: Commit
    repeat: Span
    deleted: Span
    forgotten: Span


async def load_commits(engine: ClientEngine, group: str, topic: str) -> dict[TopicPartition, Committed]:
    """Return the commits of a group in a topic and in its retry topics."""
    retry_stems = list_retry_stems(topic, group)
    commits = {}
    for partition, commit in (await engine.offsets.fetch(group)).items():
        stem, _, _ = partition.topic.rpartition(".retry-")
        if partition.topic == topic or stem in retry_stems:
            commits[partition] = commit
    return commits


def _format_spans(spans: list[Span]) -> str:
    """Return words such as `the records orders:0:10 to 29, orders:1:7 to 7`."""
    return "the records " + ", ".join(f"{span.partition}:{span.start} to {span.end - 1}" for span in spans)
