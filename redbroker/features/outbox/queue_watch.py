"""Notices that the database of an inbox lacks the changes of finished jobs, and names the command that runs them again.

    after jobs have committed ──► a checkpoint of the queue in `redbroker_groups` ──► its stamp in Redis

A stamp that the database lacks shows that it has gone back, and so does a lost proof: see `checkpoint_rows.py`. The
queue does not go back by itself. Redis does not know which finished jobs were cancelled or removed, and they would run.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from redbroker.base.command_lines import format_command
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat_after
from redbroker.base.troubles import LOST_JOBS, Line, Owner, TroubleKey, Troubles
from redbroker.features.outbox.checkpoint_rows import NO_SERVER, CheckpointRows, NextCheckpoint, Proof, StoredState
from redbroker.features.outbox.checkpoints import Checkpoint
from redbroker.features.outbox.database import Database, describe_error

if TYPE_CHECKING:
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.jobs.storage.store import QueueStore

log = logging.getLogger(__name__)

INTERVAL_S = 1.0
"""The least time between two comparisons that jobs cause."""
RETRIES_S = (1.0, 2.0, 4.0, 8.0, 16.0, 32.0)
"""The delays after a comparison has failed. Then only a job or a doubt causes one, so that the database can sleep."""
PROOF_ROWS_MAX = 10_000
LISTED_S = 86_400.0
REASON = "its database has gone back, as after a restore or a failover, and may lack the changes of finished jobs"
REMEDY = (
    "Stop the service, and run `{command}`. The inbox skips what the database has. Jobs without inbox=, and those that"
    " have failed or were cancelled, can run again, too; --to @TIME leaves out those that were sent before that time."
)


class QueueWatch:
    """Watches one database for one runner of a queue. It implements `InboxWatch`.

    databases    those of the app that have the source of the inbox. Any of them may notice a failover first
    make_row_id  returns the id of a job's row in the inbox
    """

    def __init__(
        self,
        queue: str,
        store: QueueStore,
        rows: CheckpointRows,
        *,
        troubles: Troubles,
        databases: Sequence[Database],
        make_row_id: Callable[[ConsumerRecord], str],
    ) -> None:
        self._queue = queue
        self._store = store
        self._rows = rows
        self._troubles = troubles
        self._databases = databases
        self._make_row_id = make_row_id
        self._row_id = f"queue:{queue}"
        self._database_id: int | None = None
        self._stamp = 0  # of the last checkpoint of this process
        self._proof: dict[str, int] = {}
        self._is_due = asyncio.Event()
        self._lock = asyncio.Lock()

    def note_commit(self, record: ConsumerRecord) -> None:
        """Note that the transaction of a job has committed."""
        if len(self._proof) < PROOF_ROWS_MAX:
            self._proof[self._make_row_id(record)] = self._rows.server_id
        self._is_due.set()

    async def run(self) -> None:
        """Compare at the start, after jobs, and after any statement of ours has failed, until cancelled."""
        loop = asyncio.get_running_loop()

        def note_doubt() -> None:
            loop.call_soon_threadsafe(self._is_due.set)

        async with self._rows.use(), contextlib.AsyncExitStack() as stack:
            for database in self._databases:
                database.doubt_listeners.add(note_doubt)
                stack.callback(database.doubt_listeners.discard, note_doubt)
            self._is_due.set()
            name = f"Queue {self._queue}: the comparison with its database"
            await repeat_after(name, self._compare_with_retries, self._is_due.wait)

    async def finish(self) -> None:
        """Store the checkpoint of the last jobs."""
        if self._proof:
            async with self._rows.use():
                if not await self._try_to_compare():
                    await self._try_to_compare()  # a failover has ended the connection

    async def _compare_with_retries(self) -> None:
        for delay_s in RETRIES_S:
            self._is_due.clear()
            has_new_jobs = bool(self._proof)
            if await self._try_to_compare():
                if has_new_jobs:
                    await asyncio.sleep(INTERVAL_S)
                return
            await asyncio.sleep(delay_s)
        self._is_due.clear()  # each failure was a doubt

    async def _try_to_compare(self) -> bool:
        """Compare, and return whether both stores have responded."""
        try:
            async with self._lock:
                return await self._compare()
        except Exception as error:  # each driver has its own errors for a database that is away
            log.debug("Queue %s cannot be compared with its database: %s", self._queue, describe_error(error))
            return False

    async def _compare(self) -> bool:
        """Report a loss, and store a checkpoint after it, or after jobs. Return False if that must be repeated."""
        if self._database_id is None:
            self._database_id = await self._identify()
        if self._database_id is None:
            return self._note_missing_table()
        # In this order: a checkpoint is stored before its stamp, so the database cannot seem behind by chance.
        needed_stamp = max(self._stamp, await self._swap_stamp(0))
        row_ids = list(self._proof)
        proof = {row_id: server_id for row_id, server_id in self._proof.items() if server_id != NO_SERVER}
        stored = await self._rows.load([self._row_id], proof)
        if stored is None:
            return self._note_missing_table()
        has_lost = stored.get_stamp(self._row_id) < needed_stamp or not stored.has_proof
        if has_lost:
            self._report_loss()
        if stored.database_id != self._database_id:  # the backup is from before the first start
            self._database_id = None
            self._stamp = 0
            self._proof.clear()
            return False
        if (has_lost or row_ids) and not await self._store_checkpoint(stored, needed_stamp, {} if has_lost else proof):
            return False
        for row_id in row_ids:
            del self._proof[row_id]
        return True

    async def _identify(self) -> int | None:
        """Return the id of the database, which gets one if it has none. Return None if it lacks the table."""
        self._rows.table.forget()  # a restore that still runs must get no row
        stored = await self._rows.load(())
        if stored is not None and stored.database_id is None:
            await self._rows.create_database_id()
            stored = await self._rows.load(())
        return None if stored is None else stored.database_id

    def _note_missing_table(self) -> bool:
        """Drop the proof. Return True on old tables, and False if the inbox is gone, too, as during a restore."""
        self._proof.clear()
        return not self._rows.table.lacks_served_table

    async def _store_checkpoint(self, stored: StoredState, needed_stamp: int, proof: Proof) -> bool:
        """Store a checkpoint, and then its stamp. Return False if the database has gone back since `stored`."""
        assert self._database_id is not None
        stamp = max(needed_stamp + 1, time.time_ns() // 1_000_000)  # the time exceeds the stamps that a restore lost
        checkpoint = Checkpoint(stamp, topic_id="", offset=0, leader_epoch=0, notes="")
        next_checkpoint = NextCheckpoint(stored.get_stamp(self._row_id), checkpoint)
        stamps = await self._rows.store(self._database_id, {self._row_id: next_checkpoint}, proof)
        if not stamps:
            return False
        self._stamp = stamps[self._row_id]
        await self._swap_stamp(self._stamp)
        return True

    async def _swap_stamp(self, stamp: int) -> int:
        """Raise the stamp in Redis, and return the one before. That is 0 with a worker of 0.12.0, which keeps none."""
        assert self._database_id is not None
        try:
            return await self._store.swap_stamp(self._database_id, stamp)
        except KafkaError as error:
            if error.retriable:
                raise
            return 0

    def _report_loss(self) -> None:
        remedy = REMEDY.format(command=format_command("group seek", self._queue, options=["--to", "start"]))
        line = Line(log, logging.ERROR, "Queue %s: %s. Fix: %s", self._queue, REASON, remedy)
        key = TroubleKey(Owner(self._queue, self._queue), LOST_JOBS)
        self._troubles.note(key, "skipped", line, reason=REASON, remedy=remedy, count=0, ends_in_s=LISTED_S)
