"""Sends the batches of transactions, with the queues of the producer.

    TransactionalQueue ─► TransactionState.append ─► the partition joins the transaction ─► Log.submit ─► append.lua

All partitions whose batches are sent in one iteration of the event loop join with one request. Only a partition's first
batch waits for it.

Every transaction has an epoch of its own, in which the sequences begin at 0 (KIP-890). A batch that cannot be delivered
makes the whole transaction fail.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from redbroker.base.background import TaskSet, await_shielded, start_own_task
from redbroker.base.errors import KafkaError
from redbroker.client.producer.batch import SEQUENCE_MASK, Batch
from redbroker.client.producer.partition_queue import PartitionQueue, ProducerState
from redbroker.engine.log.committed_transactions import CommittedTransaction
from redbroker.engine.log.log import Append, AppendCallback, Appended, pass_result
from redbroker.engine.rules.producer_epoch import ProducerEpoch

if TYPE_CHECKING:
    from uuid import UUID

    from redbroker.engine.metadata.topic import Topic


NO_PRODUCER = ProducerEpoch(-1, -1)


class TransactionState(ProducerState):
    """What the queues of one transactional id share, and its open transaction.

    producer      the producer id and epoch of this transaction
    number        the transaction's number; None until the first partition or group has joined
    group         a consumer group that joins with the first partition, because its offsets will follow
    failure       why the transaction cannot be committed
    begun_count   how many transactions have begun
    end_offsets   by topic id and partition: where the stored records of the transaction end
    on_commit     what `note_committed` calls
    """

    transactional = True

    def __init__(self, producer_state: ProducerState, name: str) -> None:
        config = producer_state.config.model_copy(update={"acks": -1, "enable_idempotence": True})
        super().__init__(producer_state.engine, config, producer_state.pool, producer_state.clock)
        self.find_or_create_topic = producer_state.find_or_create_topic
        self.sent = producer_state.sent
        self.failed = producer_state.failed
        self.name = name
        self.joins = TaskSet()
        self.begun_count = 0
        self.begin(NO_PRODUCER)

    def begin(self, producer: ProducerEpoch, group: str | None = None) -> None:
        """Reset this state for a new transaction with this producer id and epoch. `group` will commit offsets in it."""
        self.producer = producer
        self.group = group
        self.begun_count += 1
        self.number: int | None = None
        self.failure: KafkaError | None = None
        self.end_offsets: dict[tuple[UUID, int], int] = {}
        self.on_commit: list[Callable[[], None]] = []
        self._joined: set[tuple[Topic, int]] = set()
        self._waiting_to_join: set[tuple[Topic, int]] = set()
        self._joining: asyncio.Task[int] | None = None

    def note_committed(self) -> None:
        """Begin to watch whether a failover loses the transaction's batches. After an abort, it would not matter."""
        for note_stored in self.on_commit:
            note_stored()
        self.on_commit = []

    def create_queue(self, topic: Topic, partition: int) -> PartitionQueue:
        return TransactionalQueue(self, topic, partition)

    def note_failed_record(self, error: KafkaError) -> None:
        """Keep the first error of a record as the reason why the transaction cannot be committed."""
        self.failure = self.failure or error

    async def append(self, entry: Append) -> Appended | KafkaError:
        """Store a batch in the transaction, after adding its partition if that is new.

        An error is returned, not raised.
        """
        timeout_ms = self.config.request_timeout_ms
        try:
            number = await self.join_once(entry.topic, entry.partition)
        except KafkaError as error:
            return error
        return await self.engine.transactional_writes.append(self.name, number, entry, timeout_ms)

    async def join_once(self, topic: Topic, partition: int) -> int:
        """Add a partition to the transaction, unless it has joined already. Return the transaction's number."""
        if (topic, partition) not in self._joined:
            return await self.join((topic, partition))
        assert self.number is not None
        return self.number

    async def join(self, *partitions: tuple[Topic, int]) -> int:
        """Add partitions to the transaction, and return the number by which the storage identifies the transaction.

        The consumer group that was passed to `begin`, if any, is added, too. Concurrent calls share one request.
        """
        self._waiting_to_join.update(partitions)
        if self._joining is None:
            self._joining = self.joins.start(self._join())
            # Read the task's exception, or asyncio would log it as never retrieved if all callers are cancelled.
            self._joining.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await await_shielded(self._joining)

    async def _join(self) -> int:
        """Send one request that adds all collected partitions to the transaction, and return its number."""
        await asyncio.sleep(0)  # collects the other partitions of this iteration of the event loop
        joining = self._waiting_to_join
        self._waiting_to_join = set()
        self._joining = None
        groups = () if self.group is None else (self.group,)
        self.number = await self.engine.transactions.add(self.name, self.producer, joining, groups)
        self._joined |= joining
        return self.number

    async def wait_for_joins(self) -> None:
        """Wait until no request of `join` is running."""
        while self.joins:
            await self.joins.wait()


class TransactionalQueue(PartitionQueue):
    """The batches of one partition. The first one of a transaction is sent alone."""

    _state: TransactionState
    _transaction = 0  # `begun_count` of the transaction for which the sequences count

    def send_due(self, lingered: bool = False) -> None:
        """Send the batches that are due.

        In a new transaction, first take its producer epoch and restart the sequences.
        """
        if self._transaction != self._state.begun_count:  # a new transaction has begun since the last call
            self._transaction = self._state.begun_count
            self._producer_id, self._epoch = self._state.producer
            self._sequence = 0
            self._epoch_accepted = False
            self._failure = None  # an abort has cancelled the retry that would have cleared it
            self._restart_sequence = False
        super().send_due(lingered)

    def _append(self, batch: Batch, done: AppendCallback) -> None:
        entry = Append.of(self.topic, self.partition, batch.encoded)
        pass_result(start_own_task(self._state.append(entry)), done)

    def _note_stored(self, batch_number: int, record_count: int, appended: Appended) -> None:
        """Remember where the log has a batch, so that this process notices if a failover loses it or its commit.

        That watch begins only at the commit (`on_commit`), because the loss of an aborted batch would not matter.
        """
        state = self._state
        key = (self.topic.id, self.partition)
        is_first_batch = key not in state.end_offsets  # of the transaction; it is sent alone, so its reply comes first
        if is_first_batch and appended.base_offset >= 0:
            state.on_commit.append(partial(self._watch_transaction, appended.base_offset))
        state.end_offsets[key] = max(state.end_offsets.get(key, 0), appended.base_offset + record_count)
        state.on_commit.append(partial(super()._note_stored, batch_number, record_count, appended))

    def _watch_transaction(self, first_offset: int) -> None:
        """Remember the transaction that was just committed, so that this process notices if its marker is lost."""
        end_offset = self._state.end_offsets[self.topic.id, self.partition]
        assert self._producer_id is not None
        producer = ProducerEpoch(self._producer_id, self._epoch)
        transaction = CommittedTransaction(producer, range(first_offset, end_offset))
        self._state.engine.lost_writes.watch_transaction(self.topic, self.partition, transaction)

    def _begin_epoch(self) -> None:
        """Fail all batches instead of beginning a new epoch.

        The base class calls this when the log lacks an earlier batch, to send the others again in a new epoch. But a
        transaction is bound to its epoch, so it cannot recover in that way.
        """
        self._restart_sequence = False
        assert self._failure is not None
        self.fail_all(self._failure)

    def _reject(self, batch: Batch, error: KafkaError) -> None:
        """Fail a batch that the log will never store, and give its sequences to the batches after it.

        The transaction cannot be committed any more. But the other records still get results of their own, so one
        attempt finds all that the topic rejects.
        """
        for later in self._queue:
            if later.number > batch.number and later.sequence >= 0:
                later.sequence = (later.sequence - len(batch)) & SEQUENCE_MASK
                later.encoded = b""  # it is encoded again, with the new sequence
        self._sequence = (self._sequence - len(batch)) & SEQUENCE_MASK
        self._fail(batch, error)

    def _fail(self, batch: Batch, error: KafkaError) -> None:
        """Fail a batch, and with it the transaction. It is not logged, because the commit raises the error."""
        self._state.note_failed_record(error)
        self._drop(batch, error)
