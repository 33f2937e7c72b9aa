"""The commits of a task: each one stores offsets, state and outputs together, and then the outputs are delivered.

    store ──► StoredTask.commit ──► Delivery ──► a later commit deletes the delivered entries of the outbox

There is only one commit at a time. While Redis stores it, the task processes the next records.

Redis can return to a snapshot from between a commit and its delivery. It then lacks no commit, and only the outbox has
the outputs. So entries are deleted only after three steps: their delivery, a write to the task, and a check of their
partitions. If Redis goes back before the check, the check fails. If it does so later, the write is missing.

For a busy task, the next commit is that write, and its delivery is the check. This costs no round trip. A commit
without outputs takes both steps itself, so that the outbox becomes empty.

The reader of an internal topic gets such lost records again. So it checks in the same way that the topic still has what
it has read, before it commits their effects.
"""

import asyncio
import contextlib
import math
from collections import Counter, deque
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.background import await_shielded, cancel_and_wait, start_own_task
from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.base.progress import DueStep
from redbroker.base.troubles import Owner, Troubles
from redbroker.features.streams.run.outputs.delivery import Delivery
from redbroker.features.streams.storage.stored_task import Changes, Standstill, StoredTask

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.engine import Engine
    from redbroker.features.streams.run.outputs.outputs import Outputs
    from redbroker.features.streams.state.stores.state import State
    from redbroker.features.streams.state.stream_time import StreamTime
    from redbroker.features.streams.storage.keys import TaskKeys


class Position(NamedTuple):
    """The next offset of a topic, and the leader epoch of the record before, which shows if a failover has lost it."""

    offset: int
    leader_epoch: int


class UndeliveredCommit(NamedTuple):
    """A commit whose outputs may not be in their topics yet. `entry_count` counts all outbox entries up to it."""

    entry_count: int
    reached_ms: int
    sent_ms: Mapping[str, int]
    number: int


class Commits:
    """Stores what a task has done, and delivers its outputs.

    states      everything that a commit stores, by Redis key
    positions   by topic: where the last commit ends
    time_ms     the stream time of the newest commit
    wanted_ms   its `StreamTime.wanted_ms`
    """

    def __init__(
        self,
        engine: Engine,
        keys: TaskKeys,
        states: Mapping[bytes, State],
        counts: Counter[tuple[str, str]],
        troubles: Troubles,
        owner: Owner,
    ) -> None:
        self._engine = engine
        self._keys = keys
        self._states = states
        self._stored = StoredTask(engine.storage, engine.durability, keys, engine.settings.storage_timeout_ms)
        self._delivery = Delivery(engine, self.are_lost, counts, troubles, owner)
        self._running: asyncio.Task[None] | None = None
        self.positions: Mapping[str, Position] = {}
        self.time_ms = -1
        self.wanted_ms = -1
        self._entry_count = 0  # how many entries the outbox has had since this process took the task
        self._undelivered: deque[UndeliveredCommit] = deque()
        self._unchecked_reads: dict[str, ConsumerRecord] = {}  # by internal topic

    async def take(self, owner: str, producer_id: int) -> Mapping[str, bytes]:
        """Become the task's owner, and begin to deliver the outputs that the previous owner has left in the outbox.

        Return the fields of the task's hash in Redis, such as its offsets and stream time. `keys.py` lists them.
        """
        fields, outbox = await self._stored.take(owner, producer_id)
        self._entry_count = len(outbox)
        await self._delivery.begin(outbox)
        return fields

    @property
    def number(self) -> int:
        """The number of the last commit."""
        return self._stored.commit_number

    @property
    def undelivered(self) -> int:
        """How many batches of outputs are not in their topics yet."""
        return self._entry_count - self._delivery.delivered

    @property
    def error(self) -> KafkaError | None:
        """The error because of which a commit, or the delivery of its outputs, is being retried; None if neither is."""
        return self._stored.error or self._delivery.error

    @property
    def is_running(self) -> bool:
        """Whether a commit is on its way to Redis."""
        return self._running is not None and not self._running.done()

    def list_due_steps(self, task_name: str) -> list[DueStep]:
        """Return the step `commit` while a commit runs, and `send` while outputs are not in their topics."""
        if self.is_running:
            return [DueStep("commit", task_name, self.number, self.error)]
        if self.undelivered:
            return [DueStep("send", task_name, self._delivery.delivered, self.error)]
        return []

    @property
    def can_trim(self) -> bool:
        """Whether the outbox has entries that are delivered."""
        return self._delivery.delivered > self._delivery.trimmed

    async def store(
        self,
        positions: Mapping[str, Position],
        orders: Mapping[str, str],
        time: StreamTime,
        outputs: Outputs,
        sink_delays: Mapping[str, int],
        next_due_ms: float,
        result_due_ms: Mapping[str, float],
        sent_ms: Mapping[str, int],
        wait_fields: Mapping[str, str],
    ) -> int:
        """Begin a commit of everything that was accepted, as soon as the one before has ended.

        Return the size of the commit in bytes, without waiting for it: it runs in the background. If an earlier commit
        or the delivery of its outputs has failed, that error is raised.

        positions       where the next owner reads each topic
        orders          for internal topics: which records after the position are done (`SortedInput.encode_order`)
        sink_delays     how far the records for each internal topic can be behind the stream time
        next_due_ms     the stream time at which the operators have work again
        result_due_ms   by internal topic: the stream time at which the next result for it is due
        sent_ms         by internal topic: the time before which it has all records, once this commit is delivered
        wait_fields     see `state/stored_waits.py`
        """
        await self.wait_until_stored()
        await self._delivery.catch_up()
        changes = Changes()
        for state in self._states.values():
            state.save(changes)
        delivered = self._delivery.delivered
        # The outbox is a Redis list of outputs. Remove the entries that have reached their topics.
        can_check_later = bool(outputs.entries) and not self._delivery.has_failed_check
        trimmed_count = max(self._delivery.checked, self._delivery.trimmed) if can_check_later else delivered
        if trimmed_count > self._delivery.trimmed:
            changes.add("LTRIM", self._keys.outbox, [trimmed_count - self._delivery.trimmed, -1])
        self.time_ms = time.now_ms
        # Other tasks need the due time only if this one sends delayed results to an internal topic.
        fields = _build_progress_fields(positions, orders, time, next_due_ms if any(sink_delays.values()) else None)
        for name, value in wait_fields.items():
            fields += name, value
        for topic, due_ms in result_due_ms.items():
            stored_due_ms = -1 if due_ms == math.inf else int(max(0, due_ms))
            fields += f"held {topic}", f"{self.number + 1} {stored_due_ms} {sink_delays[topic]}"
        if time.wanted_ms > self.wanted_ms:
            fields += "wanted", time.wanted_ms
            self.wanted_ms = time.wanted_ms
        self._entry_count += len(outputs.entries)
        # If work is left, later commits have more results of the same records. Readers must wait for these, too.
        if next_due_ms > -math.inf:
            self._undelivered.append(UndeliveredCommit(self._entry_count, time.reached_ms, sent_ms, self.number + 1))
        # Find the newest commit whose outputs are all in their topics.
        last_delivered = None
        while self._undelivered and self._undelivered[0].entry_count <= delivered:
            last_delivered = self._undelivered.popleft()
        if last_delivered is not None and last_delivered.reached_ms >= 0 and sink_delays:
            # The tasks that read the internal topics find here how far this one is.
            fields += "delivered", last_delivered.number
            for topic, time_ms in last_delivered.sent_ms.items():
                fields += f"sent {topic}", time_ms
                fields += f"reached {topic}", last_delivered.reached_ms - sink_delays[topic]
        changes.add("HSET", self._keys.task, fields, step=2)
        self._running = start_own_task(self._commit(changes, outputs.entries, trimmed_count, positions))
        return changes.nbytes

    def note_internal_record(self, record: ConsumerRecord) -> None:
        """Note the last record that was read from an internal topic. The next commit fails if the topic has lost it."""
        self._unchecked_reads[record.topic] = record

    async def mark(self, standstill: Standstill) -> None:
        """Let other tasks know why this one stands still. If Redis fails, the next call tries again."""
        with contextlib.suppress(KafkaError):
            await self.wait_until_stored()  # a commit that ends later would cancel it
            await self._stored.mark(standstill)

    async def are_lost(self) -> bool:
        """Return whether Redis lacks a commit that it has confirmed. Raises KafkaError."""
        return await self._stored.has_lost_commits()

    async def wait_until_stored(self) -> None:
        """Wait until Redis has stored the last commit. If the commit fails, its error is raised."""
        if self._running is not None:
            await await_shielded(self._running)

    async def finish(self) -> None:
        """Wait until the last commit is stored, and its outputs are delivered. If either fails, its error is raised."""
        await self.wait_until_stored()
        await self._delivery.finish()

    async def cancel(self) -> None:
        """Stop everything. The next owner continues after the last commit."""
        self._delivery.cancel()
        await cancel_and_wait(self._running)

    async def _commit(
        self, changes: Changes, entries: list[bytes], trimmed_count: int, positions: Mapping[str, Position]
    ) -> None:
        """Send a commit to Redis. Once it is stored, notify all state, and begin to deliver its outbox `entries`."""
        delivered_before = self._delivery.delivered
        reads = list(self._unchecked_reads.values())
        self._unchecked_reads.clear()
        trims_unchecked = trimmed_count > max(self._delivery.checked, self._delivery.trimmed)
        check = partial(self._check_logs, reads, has_outputs=trims_unchecked)
        ahead_counts = await self._delivery.compare_sequences(entries)
        await self._stored.commit(changes, check if reads or trims_unchecked else None)
        self._delivery.report_lost_commits(ahead_counts)
        self._delivery.trimmed = trimmed_count
        self.positions = positions
        for state in self._states.values():
            state.saved()
        self._delivery.send(entries, delivered_before)

    async def _check_logs(self, reads: list[ConsumerRecord], *, has_outputs: bool) -> None:
        """Raise OUT_OF_ORDER_SEQUENCE_NUMBER if one of `reads` is lost, or with `has_outputs` a delivered record."""
        checks = [self._check_read(record) for record in reads]
        if has_outputs:
            checks.append(self._delivery.check_delivered())
        await asyncio.gather(*checks)

    async def _check_read(self, record: ConsumerRecord) -> None:
        """Raise OUT_OF_ORDER_SEQUENCE_NUMBER if a restart or failover has removed a record from its log."""
        topic = self._engine.topics.get(record.topic)
        if topic is None or record.partition >= topic.partitions or record.leader_epoch < 0:
            return
        [result] = await self._engine.log.epoch_end([(topic, record.partition, record.leader_epoch)])
        if 0 <= value_or_raise(result).end_offset <= record.offset:
            raise KafkaError(
                ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER, f"{record.topic} has lost records that this task has read."
            )


def _build_progress_fields(
    positions: Mapping[str, Position], orders: Mapping[str, str], time: StreamTime, next_due_ms: float | None
) -> list[Any]:
    """Return the names and values of the fields that say how far a task is (see storage/keys.py), for an HSET.

    `next_due_ms` is None if no other task needs it.
    """
    fields: list[Any] = ["time", time.now_ms, "reached", time.reached_ms, "seen", time.seen_ms]
    if time.shared_ms >= 0:
        fields += "shared", time.shared_ms
    if cause := time.describe_cause(time.seen_ms):
        fields += "cause", f"{time.seen_ms} {cause}"
    if next_due_ms is not None:
        fields += "due", int(next_due_ms) if math.isfinite(next_due_ms) else -1  # -1: no due time
    for topic, (offset, epoch) in positions.items():
        fields += f"in {topic}", offset, f"epoch {topic}", epoch
    for topic, order in orders.items():
        fields += f"order {topic}", order
    return fields
