"""Movers append delayed events to the log when they are due (log/delayed_events.py): `engine.movers`.

A move is atomic, so a partition can have any number of movers, and needs no leader. `roles/moving.py` chooses the
partitions of this process. Each has one task:

    settle staged events, and ask for the next due time ──► append what is due
          ▲                          │ nothing is due
          └── wait for that time, for an earlier event, or for the marker of a transaction with staged events

So an idle partition costs the same, however many events wait there.
"""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.background import cancel_and_wait, start_own_task
from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.periodic import keep_running
from redbroker.base.troubles import Line, Owner, TroubleKey, Troubles
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.engine.log.log import Log
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.notifications import Notifications
    from redbroker.engine.storage import Address, Storage

log = logging.getLogger(__name__)

RECHECK_S = 10.0
"""A mover asks at least so often, in case a notification was lost or the clock of Redis was set."""
GAP_S = 0.01
"""After an append, a mover waits at least so long for further events, so that they share a call."""
RETRY_S = 0.5
QUIET_S = 20.0
"""A mover that fails for a shorter time, as in a failover, logs nothing."""
APPENDS_PER_MASTER = 2
"""So many calls can be ahead of the other commands of this process, if very many events are due."""
CAUSE = "delayed events"
DELETED = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID})


class Schedule(NamedTuple):
    """The reply of settle_events.lua."""

    now_ms: int
    due_ms: int
    last_id: int
    written: int
    staging: bytes
    transaction: bytes
    transactional_id: bytes

    @property
    def is_due(self) -> bool:
        """Whether an event must be appended now."""
        return 0 <= self.due_ms <= self.now_ms


class Movers:
    """The movers of this process. `find_outcome` asks the coordinator about a transactional id and a number."""

    def __init__(
        self,
        *,
        storage: Storage,
        notifications: Notifications,
        topics: Topics,
        logs: Log,
        find_outcome: Callable[[str, int], Awaitable[bool | None]],
        get_troubles: Callable[[], Troubles],
    ) -> None:
        self._storage = storage
        self._notifications = notifications
        self._topics = topics
        self._logs = logs
        self._find_outcome = find_outcome
        self._get_troubles = get_troubles
        self._tasks: dict[tuple[UUID, int], asyncio.Task[None]] = {}
        self._turns: defaultdict[Address, asyncio.Semaphore] = defaultdict(
            partial(asyncio.Semaphore, APPENDS_PER_MASTER)
        )
        self._backoff = Backoff(RETRY_S)

    async def assign(self, partitions: Iterable[tuple[Topic, int]]) -> None:
        """Move the events of these partitions from now on, and of no others."""
        topics_by_key = {(topic.id, index): topic for topic, index in partitions}
        for key in topics_by_key.keys() - self._tasks.keys():
            _, index = key
            self._tasks[key] = start_own_task(self._run(topics_by_key[key], index))
        ended_keys = self._tasks.keys() - topics_by_key.keys()
        await cancel_and_wait(*(self._tasks.pop(key) for key in ended_keys))

    async def close(self) -> None:
        """Stop all movers."""
        await self.assign(())

    async def deliver_due(self) -> int | None:
        """Append the due events of all topics now. Return when the next one is due, or None. For tests with a clock."""
        due_times = []
        for topic in self._topics.list_with_delayed_events():
            for index in range(topic.partitions):
                schedule, _ = await self._append_all_due(self._logs.partitions.get(topic, index))
                if schedule.due_ms >= 0:
                    due_times.append(schedule.due_ms)
        return min(due_times, default=None)

    async def settle_undecided(self, topic: Topic, *, commits: bool) -> None:
        """Deliver the undecided events of a topic at their times, or delete them. Raises KafkaError.

        Events are undecided if they were sent in a transaction whose outcome nothing shows any more. An operator passes
        it as `commits`.
        """
        decision = "commit" if commits else "abort"
        for index in range(topic.partitions):
            partition = self._logs.partitions.get(topic, index)
            schedule = await self._settle(partition, b"undecided", decision)
            while schedule.staging == b"more":
                schedule = await self._settle(partition, b"undecided", decision)
            await self._append_all_due(partition)

    async def _run(self, topic: Topic, index: int) -> None:
        """Move the events of one partition, until cancelled."""
        key = TroubleKey(Owner(topic=topic.name), CAUSE, index)
        try:
            await keep_running("The delivery of delayed events", partial(self._step, topic, index, key))
        finally:
            self._get_troubles().end(key)

    async def _step(self, topic: Topic, index: int, key: TroubleKey) -> None:
        """Append what is due, and wait until more may be due.

        The wait ends at the next due time, when an event is stored, or, if events belong to an open transaction, when a
        marker is written. `key` names this partition in the list of problems, which has it while appends fail.
        """
        partition = self._logs.partitions.get(self._topics.by_id(topic.id) or topic, index)
        try:
            schedule, has_appended = await self._append_all_due(partition)
        except KafkaError as error:
            if error.code not in DELETED:
                self._note_failure(key, partition, error)
                await self._backoff.sleep()
                return
            # The log is deleted, or not open yet. Then its first event wakes this mover.
            await self._notifications.wait({partition.keys.delayed: 0}, 1, RECHECK_S)
            await asyncio.sleep(GAP_S)
            return
        self._get_troubles().end(key, Line(log, logging.INFO, "%s gets its delayed events again.", partition.name))
        counters = {partition.keys.delayed: schedule.last_id}
        if schedule.staging == b"open":
            counters[partition.keys.stable] = schedule.written
        wait_s = RECHECK_S
        if schedule.due_ms >= 0:
            wait_s = min(wait_s, (schedule.due_ms - schedule.now_ms) / 1000)
        if has_appended:
            wait_s = max(wait_s, GAP_S)
        await self._notifications.wait(counters, 1, wait_s)

    async def _append_all_due(self, partition: Partition) -> tuple[Schedule, bool]:
        """Append events until none is due. Return the last schedule, and whether any was due. Raises KafkaError."""
        schedule = await self._settle_all(partition)
        was_due = schedule.is_due
        while schedule.is_due:
            await self._storage.idleness.wake_if_idle()
            async with self._turns[self._storage.master_of(partition.keys.log)]:
                await self._logs.append_due(partition.topic, partition.name.partition)
            schedule = await self._settle_all(partition)
        return schedule, was_due

    async def _settle_all(self, partition: Partition) -> Schedule:
        """Give the events of committed transactions their due times, and delete those of aborted ones.

        That comes before any append, so that events keep the order of time. `staging` is "more" if the script needs
        another call, and "unknown" if the partition cannot show the outcome of `schedule.transaction`.
        """
        schedule = await self._settle(partition)
        while schedule.staging in (b"more", b"unknown"):
            if schedule.staging == b"more":
                schedule = await self._settle(partition)
                continue
            decision = await self._ask_coordinator(partition, schedule)
            schedule = await self._settle(partition, schedule.transaction, decision)
        return schedule

    async def _ask_coordinator(self, partition: Partition, schedule: Schedule) -> str:
        """Return "commit", "abort" or "undecided" for a transaction whose outcome the partition has lost.

        That takes a marker that was stored without `note_outcome` (lib/staged_events.lua), and a trim or compaction
        before any mover has seen it.
        """
        name = schedule.transactional_id.decode()
        _, number = schedule.transaction.split()
        is_committed = await self._find_outcome(name, int(number))
        if is_committed is not None:
            return "commit" if is_committed else "abort"
        log.warning(
            "%s: nothing shows any more whether a transaction of %r has committed, so its delayed events are kept back."
            " Fix: `redbroker transaction settle %s --outcome commit` delivers them, and abort deletes them.",
            partition.name,
            name,
            partition.topic.name,
        )
        return "undecided"

    async def _settle(self, partition: Partition, decided: bytes = b"", decision: str = "") -> Schedule:
        """Run settle_events.lua once. `decision` is the outcome of the transaction `decided`, if one is passed."""
        keys = partition.keys
        script_keys = keys.state, keys.transactions, keys.aborted, keys.delayed, keys.delayed_batches
        args = partition.topic.hex, decided, decision
        return Schedule._make(await self._storage.run(script("settle_events"), script_keys, args))

    def _note_failure(self, key: TroubleKey, partition: Partition, error: KafkaError) -> None:
        self._get_troubles().note(
            key,
            "failing",
            Line(log, logging.WARNING, "The delayed events of %s wait: %s", partition.name, error.message),
            reason=f"the delayed events of {partition.name} cannot be appended: {error.message}",
            remedy="They wait in Redis, and come when the cause is gone. `redbroker doctor` checks Redis.",
            count=1,
            quiet_s=QUIET_S,
        )
