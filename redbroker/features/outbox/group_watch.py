"""Keeps a running member from handling or committing records on a database that has gone back, or is another one.

    a call     ──► its first statement looks for the row of the record before it: see `recent_rows.py`
    a commit   ──► first stores a checkpoint, if the database has the last one and all rows since: `checkpoints.py`
    no traffic ──► a few looks after the last commit, and after any statement of ours has failed

If one of these fails, the member leaves, and `group_return.py` decides what follows. A handler that calls `is_new`
has its own transactions, which are not guarded. Its group runs no statement until it has called that.
"""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from redbroker.app.hosting.restarts import StartAgainError
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.types import ConsumerRecord, OffsetAndMetadata
from redbroker.features.outbox.added_tables import is_lack_of
from redbroker.features.outbox.checkpoint_rows import NO_SERVER, CheckpointRows, NextCheckpoint, Proof
from redbroker.features.outbox.checkpoints import Checkpoint, Seal, add_seal, hash_group, parse_seal, split_metadata
from redbroker.features.outbox.database import Database, describe_error
from redbroker.features.outbox.inbox_marks import (
    CURRENT_GUARD,
    CURRENT_USER_ROWS,
    MissingRowError,
    OtherDatabaseError,
    TransactionGuard,
)
from redbroker.features.outbox.recent_rows import Witnesses
from redbroker.features.outbox.repeated_dead_letters import RepeatedDeadLetters

if TYPE_CHECKING:
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.engine.interface import ClientEngine
    from redbroker.features.outbox.group_return import GroupReturn

log = logging.getLogger(__name__)

STORE_S = 5.0
"""The longest that a commit waits for its checkpoint."""
RETRY_S = 1.0
LOOKS_S = (1.0, 3.0, 7.0, 15.0, 31.0)
"""When the database is checked after the last commit, or after a doubt. The looks then end, so that it can sleep."""


@dataclass(eq=False)
class WatchedPartition:
    """What a member knows of a partition since it owns it. `seal` is that of its last commit, if that had one."""

    seal: Seal | None
    first_offset: int
    has_own_checkpoint: bool = False
    witnesses: Witnesses = field(default_factory=Witnesses)
    proof: dict[str, int] = field(default_factory=dict)


class GroupWatch:
    """Watches the database for one runner of a subscription. It implements `DatabaseWatch`.

    databases  those of the app that have the source of the inbox. Any of them may notice a failover first
    """

    def __init__(
        self,
        subscription: Subscription,
        engine: ClientEngine,
        consumer: Consumer,
        *,
        rows: CheckpointRows,
        group_return: GroupReturn,
        databases: Sequence[Database],
    ) -> None:
        self._subscription = subscription
        self._engine = engine
        self._consumer = consumer
        self._rows = rows
        self._return = group_return
        self._databases = databases
        self._dead_letters = RepeatedDeadLetters(engine, subscription)
        self._is_parallel = subscription.options["parallel_by_key"] > 1
        self._partitions: dict[TopicPartition, WatchedPartition] = {}
        self._database_id: int | None = None
        self._has_many_databases = False
        self._failed_s = -math.inf
        self._look_times_s: list[float] = []
        self._wake = asyncio.Event()
        self.is_leaving = False
        """Whether the database does not fit the commits. Nothing is handled or committed from then on."""

    # --- the runner ----------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def prepare(self) -> AsyncIterator[None]:
        """Wait until the member may join, which it does within the block. Raises KafkaError if it is refused."""
        loop = asyncio.get_running_loop()

        def note_doubt() -> None:  # it does not put off the next look, because doubts may keep coming
            loop.call_soon_threadsafe(lambda: self._plan_looks(kept_s=self._look_times_s[:1]))

        async with self._rows.use(), contextlib.AsyncExitStack() as stack:
            if self._subscription.uses_inbox:
                await self._return.prepare()
            for database in self._databases:
                database.doubt_listeners.add(note_doubt)
                stack.callback(database.doubt_listeners.discard, note_doubt)
            yield

    async def run(self) -> None:
        """Look at the database when traffic has ended, until cancelled. Raises StartAgainError if it does not fit."""
        while not self.is_leaving:
            self._wake.clear()
            try:
                async with asyncio.timeout_at(self._look_times_s[0] if self._look_times_s else None):
                    await self._wake.wait()
            except TimeoutError:
                del self._look_times_s[:1]
                if self._database_id is not None:  # before that, its calls and commits look
                    with contextlib.suppress(Exception):  # a statement that fails plans further looks
                        await self._check()
        raise StartAgainError

    def _plan_looks(self, kept_s: Sequence[float] = ()) -> None:
        """Replace the times of the next looks, except those in `kept_s`."""
        now_s = asyncio.get_running_loop().time()
        self._look_times_s = sorted([*kept_s, *(now_s + delay_s for delay_s in LOOKS_S)])
        self._wake.set()

    # --- the partitions ------------------------------------------------------------------------------------------

    async def begin(self, partition: TopicPartition, offset: int) -> None:
        """Begin to watch a partition whose first record is at `offset`."""
        seal = self._watch(partition, offset).seal
        if seal is not None and offset < seal.repeat_end:
            await self._dead_letters.load()

    def forget(self, partition: TopicPartition) -> None:
        """Drop the state of a partition whose owner has changed."""
        self._partitions.pop(partition, None)

    def was_given_up(self, partition: TopicPartition, record: ConsumerRecord) -> bool:
        """Return whether a record became a dead letter before the group went back with its database."""
        watched = self._partitions.get(partition)
        if watched is None or watched.seal is None or record.offset >= watched.seal.repeat_end:
            return False
        return self._dead_letters.contains(record)

    # --- calls ---------------------------------------------------------------------------------------------------

    async def call(self, record: ConsumerRecord, run_handler: Callable[[], Awaitable[Any]]) -> Any:
        """Run a call that begins with `record`, and return its result. Raises the errors of handler and database.

        If the database has gone back, this waits until the runner cancels it.
        """
        partition = TopicPartition(record.topic, record.partition)
        watched = self._watch(partition, record.offset)
        await self._rows.wait_for_overdue_store()
        if self._subscription.options["inbox"] is None:
            return await self._call_unguarded(watched, run_handler)
        key = record.key if self._is_parallel else None
        has_reconnected = False
        while True:
            # Without an id, the table is gone, and a witness is only from a call that has ended after that.
            witness_id = None if self._database_id is None else watched.witnesses.find(key)
            is_watched = witness_id is not None or await self._check_before_call(watched)
            if self.is_leaving:
                await asyncio.Event().wait()
            if not is_watched:
                return await run_handler()
            seal = self._choose_seal(partition, watched)
            guard = TransactionGuard(seal.database_id, seal.build_row_id(partition), seal.stamp, witness_id)
            try:
                with CURRENT_GUARD.set(guard):
                    return await run_handler()
            except Exception as error:
                is_elsewhere = isinstance(error, OtherDatabaseError) or self._rows.table.note_error(error)
                is_misfit = is_elsewhere or isinstance(error, MissingRowError)
                if witness_id is not None and (is_misfit or is_lack_of("redbroker_inbox", error)):
                    watched.witnesses.clear()  # a restore, or a row that has expired: the next round finds out
                elif is_misfit and not has_reconnected:  # the check may have reached a server that was replaced
                    has_reconnected = True
                    await self._rows.reconnect()
                elif is_elsewhere:
                    await self._stop_watching_tenants()
                else:
                    raise
            finally:
                self._note_committed(watched, key, guard)

    async def _call_unguarded(self, watched: WatchedPartition, run_handler: Callable[[], Awaitable[Any]]) -> Any:
        """Run a handler that opens its own transactions. Only the checkpoint of the previous owner is checked first."""
        if watched.seal is not None and not watched.has_own_checkpoint:
            await self._check()
        if self.is_leaving:
            await asyncio.Event().wait()
        server_id = self._rows.server_id
        if self._database_id is None:
            return await run_handler()
        row_ids: list[str] = []
        with CURRENT_USER_ROWS.set(row_ids):
            result = await run_handler()
        watched.proof.update(dict.fromkeys(row_ids, server_id))
        return result

    async def _check_before_call(self, watched: WatchedPartition) -> bool:
        """Do what `_check` does. But a partition that has never been watched runs even if our statements fail.

        The application's hooks may let a connection work only within a handler, where they know its tenant.
        """
        if self._database_id is not None or watched.seal is not None:
            return await self._check()
        if time.monotonic() - self._failed_s < RETRY_S:
            return False
        try:
            return await self._check()
        except Exception as error:
            self._failed_s = time.monotonic()
            log.debug("Group %r cannot identify its database: %s", self._subscription.group, describe_error(error))
            return False

    def _note_committed(self, watched: WatchedPartition, key: object, guard: TransactionGuard) -> None:
        for row in guard.committed_rows:
            watched.witnesses.add(key, row)
            if row.is_new and guard.witness_id is not None:  # it was committed later, and so vouches for its witness
                watched.proof.pop(guard.witness_id, None)
            watched.proof[row.id] = NO_SERVER

    async def _stop_watching_tenants(self) -> None:
        """Stop watching if our own statements still reach our database, and only a handler has reached another one."""
        if await self._check() and not self.is_leaving:
            log.info("Group %r writes to several databases, so it notices no restore.", self._subscription.group)
            self._has_many_databases = True
        for watched in self._partitions.values():
            watched.witnesses.clear()

    # --- commits -------------------------------------------------------------------------------------------------

    async def seal(
        self, commits: Mapping[TopicPartition, OffsetAndMetadata], timeout_ms: float | None
    ) -> dict[TopicPartition, OffsetAndMetadata]:
        """Store a checkpoint for each commit, and return the commits with their seals. Those left out must wait."""
        partitions = {partition: self._watch(partition, commit.offset) for partition, commit in commits.items()}
        limit_s = STORE_S if timeout_ms is None else min(STORE_S, timeout_ms / 3_000)
        is_last_try = timeout_ms is not None
        is_watched = None
        if is_last_try or time.monotonic() - self._failed_s >= RETRY_S:
            is_watched = await self._try_to_store(commits, partitions, limit_s)
        sealed = {}
        for partition, watched in partitions.items():
            if self.is_leaving or self._partitions.get(partition) is not watched:
                continue
            # While the database is away, only a commit that needs nothing of it may pass, with the seal that it had.
            if is_watched is None and (watched.proof or (watched.seal and not watched.has_own_checkpoint)):
                continue
            commit = commits[partition]
            if is_watched is not False and watched.seal is not None:
                commit = commit._replace(metadata=add_seal(commit.metadata, watched.seal))
            sealed[partition] = commit
        return sealed

    async def _try_to_store(
        self,
        commits: Mapping[TopicPartition, OffsetAndMetadata],
        partitions: Mapping[TopicPartition, WatchedPartition],
        limit_s: float,
    ) -> bool | None:
        """Store the checkpoints. Return whether this database has any, or None if it does not respond."""
        try:
            async with asyncio.timeout(limit_s):
                return await self._identify() and await self._store(commits, partitions)
        except Exception as error:  # each driver has its own errors for a database that is away
            self._failed_s = time.monotonic()
            reason = f"Its database has not stored how far the group is: {describe_error(error)}"
            self._consumer.commits.last_error = KafkaError(ErrorCode.REQUEST_TIMED_OUT, reason)
            log.debug("Group %r: a commit waits. %s", self._subscription.group, reason)
            return None

    async def _store(
        self, commits: Mapping[TopicPartition, OffsetAndMetadata], partitions: Mapping[TopicPartition, WatchedPartition]
    ) -> bool:
        """Store the checkpoints, and renew the seals. Return False on old tables."""
        assert self._database_id is not None
        seals = {partition: self._choose_seal(partition, watched) for partition, watched in partitions.items()}
        if any(seal.database_id != self._database_id for seal in seals.values()):
            self._leave()
            return True
        checkpoints = {}
        for partition, seal in seals.items():
            checkpoint = self._build_checkpoint(partition, commits[partition], seal, partitions[partition])
            checkpoints[seal.build_row_id(partition)] = NextCheckpoint(seal.stamp, checkpoint)
        proof = _collect_proof(partitions)
        stamps = await self._rows.store(self._database_id, checkpoints, proof)
        if stamps is None:
            return self._begin_without_table()
        if len(stamps) < len(checkpoints):
            await self._check()  # it reports rows that are lost
            self._leave()
            return True
        for partition, seal in seals.items():
            stamp = stamps[seal.build_row_id(partition)]
            watched = partitions[partition]
            watched.seal = seal._replace(stamp=stamp, first_stamp=seal.first_stamp or stamp)
            watched.has_own_checkpoint = True
            watched.proof = {row_id: server_id for row_id, server_id in watched.proof.items() if row_id not in proof}
        self._return.is_in_doubt = self.is_leaving
        self._plan_looks()
        return True

    def _build_checkpoint(
        self, partition: TopicPartition, commit: OffsetAndMetadata, seal: Seal, watched: WatchedPartition
    ) -> Checkpoint:
        """Return the checkpoint of a commit. An owner begins at the time, to exceed the stamps that a restore lost."""
        stamp = seal.stamp + 1
        if not watched.has_own_checkpoint:
            stamp = max(stamp, time.time_ns() // 1_000_000)
        topic = self._consumer.commits.get_topic(partition)
        _, notes = split_metadata(commit.metadata)
        return Checkpoint(stamp, "" if topic is None else topic.id.hex, commit.offset, commit.leader_epoch, notes)

    # --- inside --------------------------------------------------------------------------------------------------

    def _watch(self, partition: TopicPartition, offset: int) -> WatchedPartition:
        """Return the state of a partition. Add it if this member has not used the partition yet."""
        if partition not in self._partitions:
            commit = self._consumer.commits.start_commits.get(partition)
            seal = None if commit is None else parse_seal(commit.metadata)
            self._partitions[partition] = WatchedPartition(seal, first_offset=offset)
            self._subscription.uses_inbox |= seal is not None
        return self._partitions[partition]

    def _choose_seal(self, partition: TopicPartition, watched: WatchedPartition) -> Seal:
        """Return the seal that the database must fit: that of the last commit, or else one that needs nothing."""
        assert self._database_id is not None
        seal = watched.seal
        is_retry = partition.topic != self._subscription.topic.name
        if seal is not None and (seal.database_id == self._database_id or not is_retry):
            return seal
        return Seal(
            self._database_id,
            hash_group(self._subscription.group),
            stamp=0,
            first_stamp=0,
            first_offset=watched.first_offset,
            repeat_end=0,
        )

    async def _identify(self) -> bool:
        """Find the id of the database, and leave if the group has another one. Return whether it can be watched."""
        if not self._subscription.uses_inbox:
            return False
        while self._database_id is None and not self._has_many_databases and not self.is_leaving:
            comparison = await self._return.compare() if await self._rows.has_table() else None
            if comparison is None:
                return self._begin_without_table()
            if comparison.owner_id not in (None, comparison.stored.database_id):
                self._leave()
            elif comparison.stored.database_id is None:
                await self._rows.create_database_id()
            else:
                self._database_id = comparison.stored.database_id
        return not self._has_many_databases and not self.is_leaving

    async def _check(self) -> bool:
        """Leave if the database lacks a checkpoint or a row of this member. Return whether it can be watched."""
        if not await self._identify():
            return False
        seals = {}
        for partition, watched in self._partitions.items():
            seal = self._choose_seal(partition, watched)
            seals[seal.build_row_id(partition)] = seal
        stored = await self._rows.load(seals, _collect_proof(self._partitions))
        if stored is None:
            return self._begin_without_table()
        has_checkpoints = stored.database_id == self._database_id and all(
            seal.database_id == stored.database_id and seal.stamp <= stored.get_stamp(row_id)
            for row_id, seal in seals.items()
        )
        if has_checkpoints and not stored.has_proof and not self.is_leaving:
            self._return.report_return("the records since its last commit")
        if not (has_checkpoints and stored.has_proof):
            self._leave()
        return True

    def _begin_without_table(self) -> bool:
        """Forget all checkpoints, because their table is gone, or leave if the inbox is gone, too. Return False."""
        has_seals = any(watched.seal for watched in self._partitions.values())
        if self._rows.table.lacks_served_table and (has_seals or self._database_id is not None):
            self._leave()  # after a restore, only the seals show what it lacks
            return False
        self._database_id = None
        for watched in self._partitions.values():
            watched.seal = None
            watched.proof.clear()
            watched.witnesses.clear()
        return False

    def _leave(self) -> None:
        if self.is_leaving:
            return
        self.is_leaving = True
        stamps = {partition: watched.seal.stamp for partition, watched in self._partitions.items() if watched.seal}
        self._return.note_leaving(stamps)
        self._wake.set()


def _collect_proof(partitions: Mapping[TopicPartition, WatchedPartition]) -> Proof:
    return {row_id: server_id for watched in partitions.values() for row_id, server_id in watched.proof.items()}
