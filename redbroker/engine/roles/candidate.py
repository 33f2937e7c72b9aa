"""Starts and stops the maintenance in this process: workers maintain, and without them, the elected process."""

import asyncio
from typing import TYPE_CHECKING

from redbroker.base.background import TaskSet
from redbroker.base.late_module import IMPORT_LOCK
from redbroker.base.periodic import repeat, repeat_after
from redbroker.engine.janitor.election import Election
from redbroker.engine.janitor.intervals import Intervals

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.lifetime import Task
    from redbroker.engine.metadata.topic import Topic


class Candidate:
    """Every process is a candidate. It builds the maintenance only when that is its duty."""

    def __init__(self, engine: Engine, storage_user: str) -> None:
        self._engine = engine
        self._intervals = Intervals(engine.settings, engine.topics.configs, engine.pressure)
        self.election = Election(
            storage=engine.storage,
            settings=engine.settings,
            workers=engine.workers,
            pressure=engine.pressure,
            intervals=self._intervals,
            user=storage_user,
        )
        self._duties: list[Task] = []
        self._tasks = TaskSet()

    async def run(self) -> None:
        """Take part in the election, and maintain whenever that is the duty of this process. Never returns."""
        await repeat("The election", self._follow_election, lambda: self._intervals.step_s)

    async def close(self) -> None:
        """Stop maintaining, and hand over to another process."""
        await self._tasks.stop()
        await self.election.resign()

    async def _follow_election(self) -> None:
        """Take one step in the election, and start or stop the maintenance tasks if the duty has changed.

        A worker always maintains. Any other process does so only while it is elected. `trimmed_s`, the time of the last
        round of retention, passes through the election from one elected process to the next, so that short-lived ones
        do not put retention off forever.
        """
        engine = self._engine
        election = self.election
        if self._duties:
            election.trimmed_s = engine.janitor.trimmed_s
        is_worker = engine.workers.node_id >= 0
        if not is_worker:
            await election.step(reads=engine.reads)  # a process that reads is preferred to one that only sends
        duties = engine.maintaining.list_tasks() if is_worker or election.is_elected else []
        if duties == self._duties:
            return
        await self._tasks.stop()
        self._duties = duties
        if duties:
            engine.janitor.trimmed_s = election.trimmed_s
            # After an error that other processes may not have, such as a missing permission, this one makes way.
            engine.janitor.on_error = election.note_error
            engine.expiry.on_error = election.note_error
        for duty in duties:
            self._tasks.start(duty())

    async def move_events(self, *, is_alone: bool) -> None:
        """Append delayed events to their partitions when they are due. Never returns.

        The code for that is loaded only when the first topic has any. With `is_alone`, as in memory, this process moves
        all of them without an election.
        """
        engine = self._engine
        changed = asyncio.Event()
        stop_watching = engine.topics.watch(changed.set)
        try:
            while not engine.topics.list_with_delayed_events():
                await changed.wait()
                changed.clear()
        finally:
            stop_watching()
        with IMPORT_LOCK:
            from redbroker.engine.roles.moving import move_events

        await move_events(engine, is_elected=lambda: is_alone or self.election.is_elected)

    # --- where all processes only send -----------------------------------------------------------------------------

    async def compact_own_topics(self) -> None:
        """Compact the topics that this process writes, while no worker and no reader does. Never returns.

        The senders of each topic elect one of them for that.
        """
        await repeat_after("The compaction", self._compact_own_topics_once, self._wait_for_compaction)

    async def _wait_for_compaction(self) -> None:
        await self._intervals.wait(self._intervals.get_compaction_ms, since_s=asyncio.get_running_loop().time())

    async def _compact_own_topics_once(self) -> None:
        """Compact the topics that this process has written to, and whose lease it gets among their senders.

        It does nothing unless the election has found only senders: otherwise a worker or a reader compacts all topics.
        """
        engine = self._engine
        if not self.election.has_only_senders:
            return
        own_names = set()
        for topic in self._list_written_topics():
            if topic.compacted and await self.election.claim_topic(topic.name):
                own_names.add(topic.name)
        if own_names:
            await engine.janitor.compact(lambda topic: topic.name in own_names)

    def _list_written_topics(self) -> list[Topic]:
        topics = map(self._engine.topics.by_id, self._engine.lost_writes.list_topic_ids())
        return [topic for topic in topics if topic is not None]
