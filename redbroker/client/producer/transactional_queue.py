"""Sends the batches of transactions, with the queues of the producer.

    TransactionalQueue ─► TransactionState.append ─► the partition joins the transaction ─► Log.submit ─► append.lua

All partitions whose batches are sent in one iteration of the event loop join with one request. Only a partition's first
batch waits for it.

Every transaction has an epoch of its own, in which the sequences begin at 0 (KIP-890). A batch that cannot be delivered
makes the whole transaction fail.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from redbroker.base.background import Tasks, shielded
from redbroker.base.errors import KafkaError
from redbroker.client.producer.batch import Batch
from redbroker.client.producer.partition_queue import PartitionQueue, ProducerState
from redbroker.engine.log.log import Append, Appended
from redbroker.machines.transaction import ProducerEpoch

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic


NO_PRODUCER = ProducerEpoch(-1, -1)


class TransactionState(ProducerState):
    """What the queues of one transactional id share, and its open transaction.

    producer    the producer id and epoch of this transaction
    number      the transaction's number; None until the first partition or group has joined
    group       a consumer group that joins with the first partition, because its offsets will follow
    failure     why the transaction cannot be committed
    begun       how many transactions have begun
    """

    transactional = True

    def __init__(self, of_producer: ProducerState, name: str) -> None:
        config = of_producer.config.model_copy(update={"acks": -1, "enable_idempotence": True})
        super().__init__(of_producer.engine, config, of_producer.pool, of_producer.clock)
        self.sent = of_producer.sent
        self.failed = of_producer.failed
        self.name = name
        self.joins = Tasks()
        self.begun = 0
        self.begin(NO_PRODUCER)

    def begin(self, producer: ProducerEpoch, group: str | None = None) -> None:
        """Prepare the next transaction."""
        self.producer = producer
        self.group = group
        self.begun += 1
        self.number: int | None = None
        self.failure: KafkaError | None = None
        self._joined: set[tuple[Topic, int]] = set()
        self._due: set[tuple[Topic, int]] = set()
        self._joining: asyncio.Task[int] | None = None

    def new_queue(self, topic: Topic, partition: int) -> PartitionQueue:
        return TransactionalQueue(self, topic, partition)

    def lost(self, error: KafkaError) -> None:
        self.failure = self.failure or error

    async def append(self, entry: Append) -> Appended | KafkaError:
        """Store a batch in the transaction."""
        timeout_ms = self.config.request_timeout_ms
        partition = (entry.topic, entry.partition)
        try:
            number = self.number if partition in self._joined else await self.join(partition)
        except KafkaError as error:
            return error
        assert number is not None
        return await self.engine.transactional_writes.append(self.name, number, entry, timeout_ms)

    async def join(self, *partitions: tuple[Topic, int]) -> int:
        """Add partitions, and the group, to the transaction. Returns its number."""
        self._due.update(partitions)
        if self._joining is None:
            self._joining = self.joins.start(self._join())
            self._joining.add_done_callback(lambda task: task.cancelled() or task.exception())  # its batches have it
        return await shielded(self._joining)

    async def _join(self) -> int:
        await asyncio.sleep(0)  # the other partitions of this iteration of the event loop
        joining = self._due
        self._due = set()
        self._joining = None
        groups = () if self.group is None else (self.group,)
        self.number = await self.engine.transactions.add(self.name, self.producer, joining, groups)
        self._joined |= joining
        return self.number

    async def no_joins(self) -> None:
        """Wait until no request of `join` is running."""
        while self.joins:
            await self.joins.wait()


class TransactionalQueue(PartitionQueue):
    """The batches of one partition. The first one of a transaction is sent alone."""

    _state: TransactionState
    _transaction = 0

    def send_due(self, lingered: bool = False) -> None:
        if self._transaction != self._state.begun:
            self._transaction = self._state.begun
            self._producer_id, self._epoch = self._state.producer
            self._sequence = 0
            self._accepted = False
            # an abort also cancels the next attempt
            self._failure = None
            self._restart_sequence = False
        super().send_due(lingered)

    def _append(self, entry: Append) -> asyncio.Future[Appended | KafkaError]:
        return self._loop.create_task(self._state.append(entry))

    def _begin_epoch(self) -> None:
        """The log lacks an earlier batch of the transaction."""
        self._restart_sequence = False
        assert self._failure is not None
        self.fail_all(self._failure)

    def _fail(self, batch: Batch, error: KafkaError) -> None:
        self._state.lost(error)
        self._drop(batch, error)
