"""Ends transactions that are still open in a partition or group, although their coordinator is past them.

This happens only if Redis has lost a marker: without replicas, or if it was restarted without its last writes.
Consumers with read_committed would otherwise wait for ever.
"""

import logging
import time
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.rules.producer_epoch import ProducerEpoch
from redbroker.engine.transactions.markers import OpenTransaction, parse_open_transaction

if TYPE_CHECKING:
    from redbroker.engine.groups.pending_offsets import PendingOffsets
    from redbroker.engine.log.log import Log
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.storage import Storage
    from redbroker.engine.transactions.markers import Markers
    from redbroker.engine.transactions.transactions import Transactions

log = logging.getLogger(__name__)


class Abandoned:
    """Ends abandoned transactions of one key space: `engine.abandoned_transactions`."""

    def __init__(
        self, storage: Storage, log: Log, pending_offsets: PendingOffsets, transactions: Transactions, markers: Markers
    ) -> None:
        self._storage = storage
        self._log = log
        self._pending_offsets = pending_offsets
        self._transactions = transactions
        self._markers = markers

    async def find_open(self, topic: Topic, partition: int, producer_id: int) -> OpenTransaction | None:
        """Return the open transaction of a producer in a partition, or None."""
        return await self._markers.find_open(self._log.partitions.get(topic, partition).keys.transactions, producer_id)

    async def find_oldest_open(self, topic: Topic, partition: int) -> OpenTransaction | None:
        """Return the open transaction that begins first in a partition, or None. Readers wait for that one."""
        key = self._log.partitions.get(topic, partition).keys.open
        hex_producer_ids = await self._storage.call(key, "ZRANGE", key, 0, 0)
        if not hex_producer_ids:
            return None
        return await self.find_open(topic, partition, int(hex_producer_ids[0], 16))

    async def end_by_hand(self, topic: Topic, partition: int, producer: ProducerEpoch, *, commits: bool) -> None:
        """End the open transaction of a producer in one partition, whatever its coordinator knows.

        Raises INVALID_PRODUCER_EPOCH if the partition knows a newer epoch.
        """
        key = self._log.partitions.get(topic, partition).keys.producers
        stored_producer = await self._storage.call(key, "HGET", key, f"{producer.id:016x}")
        if stored_producer is not None:
            stored_epoch = int(stored_producer.split()[0])
            if stored_epoch > producer.epoch:
                raise KafkaError(ErrorCode.INVALID_PRODUCER_EPOCH)
        transaction = await self.find_open(topic, partition, producer.id)
        if transaction is not None:
            await self._markers.end(
                transaction.transactional_id,
                [(topic, partition)],
                producer,
                transaction.number,
                commits=commits,
                now_ms=int(time.time() * 1000),
            )

    async def end(self, topic: Topic, partition: int, producer_id: int) -> bool:
        """End the open transaction of a producer in a partition, if it is abandoned.

        It is abandoned if its coordinator has ended it, but Redis has lost its marker in this partition. Return whether
        the producer has no open transaction there afterwards.
        """
        transaction = await self.find_open(topic, partition, producer_id)
        if transaction is None:
            return True
        commits = await self._find_outcome(transaction)
        # Read it again, because its marker may have been written just now.
        if commits is not None and await self.find_open(topic, partition, producer_id) == transaction:
            log.warning("%s-%d: %s", topic.name, partition, format_lost_marker(transaction, commits=commits))
            await self._markers.end(
                transaction.transactional_id,
                [(topic, partition)],
                ProducerEpoch(producer_id, epoch=0),
                transaction.number,
                commits=commits,
                now_ms=self._transactions.now_ms(transaction.transactional_id),
            )
        return await self.find_open(topic, partition, producer_id) is None

    async def end_offsets(self, group: str) -> list[OpenTransaction]:
        """End the abandoned transactions that have pending offsets in a group. Return those that are still open.

        A transaction is abandoned if its coordinator has ended it, but Redis has lost its marker in this group.
        """
        still_open = []
        key = self._pending_offsets.transactions_key(group)
        reply = await self._storage.call(key, "HGETALL", key)
        for hex_producer_id, stored in zip(reply[::2], reply[1::2], strict=True):
            transaction = parse_open_transaction(int(hex_producer_id, 16), stored)
            if transaction is None:
                continue
            commits = await self._find_outcome(transaction)
            if commits is None:
                still_open.append(transaction)
            elif await self._markers.find_open(key, transaction.producer_id) == transaction:
                log.warning("Group %r: %s", group, format_lost_marker(transaction, commits=commits))
                await self._pending_offsets.end(
                    group, transaction.producer_id, transaction.transactional_id, transaction.number, commits=commits
                )
        return still_open

    async def _find_outcome(self, transaction: OpenTransaction) -> bool | None:
        """Ask the coordinator whether a transaction that is still open in a partition or group was committed.

        Return None if the caller must not end it: it is really open, or its coordinator is still ending it. In the
        latter case, this call writes the missing markers.

        The coordinator remembers only which of its last transactions were committed. An older one counts as aborted.
        """
        name = transaction.transactional_id
        number = transaction.number
        latest = await self._transactions.get(name, certain=True)
        if latest is not None and not latest.is_known:
            return None  # only a later version of RedBroker can read its state
        if latest is not None and latest.number == number:
            if latest.is_ending:
                await self._transactions.finish(name)
                return None
            if latest.is_open:
                return None
        return latest is not None and number in latest.committed


def format_lost_marker(transaction: OpenTransaction, *, commits: bool) -> str:
    """Format the warning that a marker was lost."""
    outcome = "committed" if commits else "aborted"
    return f"Redis has lost the marker of a transaction of {transaction.transactional_id!r}. It is {outcome} now."
