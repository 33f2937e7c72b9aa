"""Events that are appended at their time: `engine.delayed_events`.

    store ─► store_events.lua ─► `delayed` ──────────────────────► append.lua ─► the log
                    └─► staged, in a transaction ─► settle_events.lua ─┘

An event waits in the slot of its partition, in the keys of delayed jobs. One script moves it into the log, so it is
appended once, whatever fails. janitor/movers.py decides who calls that script, and when.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.durations import StartTime
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.log.appends import NOT_STORED
from redbroker.engine.log.event_batch import compute_timestamp_ms
from redbroker.engine.log.log import ACKS_ALL
from redbroker.engine.log.stored_events import StoredEvents
from redbroker.engine.scripts import script
from redbroker.wire.records import NO_PRODUCER, read_header, with_append_time

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.log.lost_writes import LostWrites
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.log.partitions import Partitions
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.rules.producer_epoch import ProducerEpoch
    from redbroker.engine.storage import Argument, Storage
    from redbroker.settings.config import Settings

    WriteInTransaction = Callable[[str, ProducerEpoch, Topic, int, Callable[[int], Awaitable[None]]], Awaitable[None]]
    """`TransactionalWrites.write_beside_log`."""

TIME_MS_MAX = 4 * 10**14
"""Beyond the year 9999. The sum of two such times is still below the scores in `delayed` that are no due times."""
NUMBER_MAX = 2**53
"""Lua's numbers are exact up to here."""
AT_ONCE = 500
EVENT_ID_PREFIX = b"#"
"""As in lua/lib/delayed.lua."""


class DelayedEvent(NamedTuple):
    """An event to store. `batch` has one record and no producer id, and its timestamp is the due time.

    If `due_ms` is 0, it is due `delay_ms` from now, by the clock of Redis.
    """

    due_ms: int
    delay_ms: int
    batch: bytes


class WaitingEvents(NamedTuple):
    """The events that wait in a partition. Those of an open transaction are left out.

    `overdue_count` of them are due already, the first one since `overdue_ms`. `next_due_ms` is None if none waits.
    Beside them, `undecided_count` events are kept because nothing shows whether their transaction has committed.
    """

    partition: int
    count: int  # type: ignore[assignment]  # hides tuple.count, which is not needed here
    overdue_count: int
    next_due_ms: int | None
    overdue_ms: int
    undecided_count: int


class DelayedEvents:
    """Stores and counts the delayed events of all topics."""

    def __init__(
        self,
        *,
        storage: Storage,
        settings: Settings,
        topics: Topics,
        partitions: Partitions,
        durability: Durability,
        pressure: Pressure,
        lost_writes: LostWrites,
        write_in_transaction: WriteInTransaction,
    ) -> None:
        self._storage = storage
        self._settings = settings
        self._topics = topics
        self._partitions = partitions
        self._durability = durability
        self._pressure = pressure
        self._lost_writes = lost_writes
        self._write_in_transaction = write_in_transaction
        self._marking = asyncio.Lock()
        self._marked_topic_ids: set[UUID] = set()
        """The topics to which this process has sent events. It knows that the replicas have their marks."""

    async def store(
        self,
        topic: Topic,
        partition: int,
        events: Sequence[DelayedEvent],
        *,
        sender: int,
        number: int,
        acks: int,
        timeout_ms: int,
        transaction: tuple[str, ProducerEpoch] | None = None,
        is_kept_by_caller: bool = False,
    ) -> None:
        """Store events that are appended to a partition when they are due. Raises KafkaError as an append would.

        `sender` is a random id, and `number` grows with each of its calls to this partition, from 0 or above. A call
        that is repeated with the same two stores nothing twice. So a sender has only one call under way per partition.

        With `transaction`, a transactional id and its producer, the partition is added to the open transaction, and the
        events are stored only if that commits. With `is_kept_by_caller`, a loss of them is not logged: the caller finds
        and repairs it.
        """
        _check_call(events, number)
        if not events:
            return
        if topic.mirror_source:
            raise topic.mirror_error()
        if topic.log_append_time:
            events = [_stamp_with_due_time(event) for event in events]
        target = self._partitions.get(topic, partition)
        await self._pressure.require_memory(target.keys.log)
        await self._mark(topic)
        waits_for_copies = acks == ACKS_ALL or transaction is not None
        copies = self._durability.required_copies(topic, target.slot) if waits_for_copies else 0
        write = partial(
            self._write,
            target,
            events,
            sender=sender,
            number=number,
            copies=copies,
            timeout_ms=timeout_ms,
            is_kept_by_caller=is_kept_by_caller,
        )
        if transaction is None:
            await write()
            return
        name, producer = transaction

        async def stage(transaction_number: int) -> None:
            await write(transaction=f"{producer.id:016x} {transaction_number}", name=name)

        await self._write_in_transaction(name, producer, topic, partition, stage)

    async def summarize(self, topic: Topic) -> list[WaitingEvents]:
        """Return what waits in each partition, or an empty list if no event was ever sent to the topic for later."""
        topic = self._topics.by_id(topic.id) or topic  # it may have got its first event since
        if not topic.has_delayed_events:
            return []
        summaries: list[WaitingEvents] = []
        for chunk in split_into_chunks(range(topic.partitions), AT_ONCE):
            summaries += await asyncio.gather(*(self._summarize_partition(topic, partition) for partition in chunk))
        return summaries

    async def _summarize_partition(self, topic: Topic, partition: int) -> WaitingEvents:
        key = self._partitions.get(topic, partition).keys.delayed
        reply = await self._storage.run(script("count_events"), (key,), ())
        count, overdue_count, due_ms, overdue_ms, undecided_count = reply
        return WaitingEvents(partition, count, overdue_count, due_ms if count else None, overdue_ms, undecided_count)

    async def _mark(self, topic: Topic) -> None:
        """Mark a topic, so that movers watch it. The mark of another process may not be on the replicas yet.

        The mark is the topic's `has_delayed_events`, and movers are the tasks that append due events. So each process
        stores the mark once itself, even if it sees it already.
        """
        if self._is_marked(topic):
            return
        async with self._marking:
            if not self._is_marked(topic):
                await self._topics.mark_delayed_events(topic)
                self._marked_topic_ids.add(topic.id)

    def _is_marked(self, topic: Topic) -> bool:
        current = self._topics.by_id(topic.id)
        return current is not None and current.has_delayed_events and topic.id in self._marked_topic_ids

    async def _write(
        self,
        partition: Partition,
        events: Sequence[DelayedEvent],
        *,
        sender: int,
        number: int,
        copies: int,
        timeout_ms: int,
        is_kept_by_caller: bool,
        transaction: str = "",
        name: str = "",
    ) -> None:
        """Run store_events.lua, and watch for a loss. If the log of the partition is missing, create it first.

        `transaction` is `<producer id> <number>` and `name` the transactional id; both are empty outside a transaction.
        The script returns the number of the sender's previous call. It is remembered with `number`, so that
        `LostWrites` can look the calls up after a failover, and warn if events are missing.
        """
        args: list[Argument] = [
            partition.topic.hex,
            copies,
            self._storage.non_replicas(partition.slot) if copies > 1 else b"",
            self._settings.producer_id_expiration_ms // 1000,
            self._settings.producers_max,
            f"{sender:016x}",
            number,
            transaction,
            name,
        ]
        for event in events:
            args += event
        written = await self._lost_writes.watch_epoch(partition.topic, partition.name.partition)
        try:
            previous_number = await self._run(partition, args, copies, timeout_ms)
        except KafkaError as error:
            if error.code is not ErrorCode.UNKNOWN_TOPIC_OR_PARTITION:
                raise
            await self._partitions.reopen(partition)
            previous_number = await self._run(partition, args, copies, timeout_ms)
        if written.delayed_jobs is None:
            written.delayed_jobs = StoredEvents(self._storage, partition.keys.producers)
        stored_events = written.delayed_jobs
        if not isinstance(stored_events, StoredEvents):  # in a queue, its jobs are watched instead
            return
        stored_events.note_predecessor(sender, previous_number)
        if not is_kept_by_caller:
            stored_events.add(sender, max(number, previous_number), _find_longest_wait_s(events))

    async def _run(self, partition: Partition, args: Sequence[Argument], copies: int, timeout_ms: int) -> int:
        """Run store_events.lua once, and wait until `copies` copies have the events. Return its reply."""
        keys = partition.keys
        script_keys = keys.state, keys.producers, keys.transactions, keys.open, keys.delayed, keys.delayed_batches
        if copies:
            reply = self._storage.run_acked(
                script("store_events"), script_keys, args, replicas=copies - 1, timeout_ms=timeout_ms
            )
        else:
            reply = self._storage.run(script("store_events"), script_keys, args)
        try:
            result = await reply
        except KafkaError as error:
            if error.code in NOT_STORED and reply.may_have_run:
                message = f"{error.message.rstrip('.')}. An earlier attempt may have stored the events."
                raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, message) from error
            raise
        if not copies:
            return int(result)
        previous_number, acked = result
        if acked + 1 < copies:
            advice = self._durability.format_copies_advice(partition.topic, partition.slot) or "."
            message = f"Too few copies had the events in time (min.insync.replicas: {copies}){advice}"
            raise KafkaError(ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND, message)
        return int(previous_number)


def _stamp_with_due_time(event: DelayedEvent) -> DelayedEvent:
    """Return an event for a topic with LogAppendTime, where the sender does not choose the timestamp."""
    now_ms = int(time.time() * 1000)
    due_ms = compute_timestamp_ms(StartTime(event.due_ms, event.delay_ms), now_ms)
    return event._replace(batch=with_append_time(event.batch, due_ms))


def _find_longest_wait_s(events: Sequence[DelayedEvent]) -> float:
    """Return in how many seconds the last of these events is due."""
    now_ms = time.time() * 1000
    waits_ms = [event.due_ms - now_ms if event.due_ms else event.delay_ms for event in events]
    return max(0, *waits_ms) / 1000


def _check_call(events: Sequence[DelayedEvent], number: int) -> None:
    """Raise INVALID_REQUEST or INVALID_RECORD for what the scripts could not store or append later."""
    if not 0 <= number < NUMBER_MAX:
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"The number of a call must be from 0 to 2^53 - 1, not {number}.")
    for due_ms, delay_ms, batch in events:
        if not (0 <= due_ms <= TIME_MS_MAX and 0 <= delay_ms <= TIME_MS_MAX):
            message = f"The time and the delay of an event must be from 0 to {TIME_MS_MAX} ms."
            raise KafkaError(ErrorCode.INVALID_REQUEST, message)
        header = read_header(batch)
        has_one_record = header.count == 1 and header.last_offset_delta == 0
        if not has_one_record or header.producer_id != NO_PRODUCER or header.transactional or header.control:
            message = "A delayed event must be a batch with one record, and without a producer id."
            raise KafkaError(ErrorCode.INVALID_RECORD, message)
