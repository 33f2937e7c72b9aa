"""Ends transactions that are still open in a partition or group, although their coordinator is past them.

This happens only if Redis has lost a marker: without replicas, or if it was restarted without its last writes.
Consumers with read_committed would otherwise wait for ever.
"""

from __future__ import annotations

import logging
import time
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.transactions.markers import OpenTransaction, open_transaction
from redbroker.machines.transaction import ProducerEpoch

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

    async def open_in(self, topic: Topic, partition: int, producer_id: int) -> OpenTransaction | None:
        """The open transaction of a producer in a partition."""
        return await self._markers.open_in(self._log.partitions.get(topic, partition).keys.transactions, producer_id)

    async def oldest_in(self, topic: Topic, partition: int) -> OpenTransaction | None:
        """The open transaction that begins first in a partition. Readers wait for it."""
        key = self._log.partitions.get(topic, partition).keys.open
        first = await self._storage.call(key, "ZRANGE", key, 0, 0)
        return await self.open_in(topic, partition, int(first[0], 16)) if first else None

    async def end_by_hand(self, topic: Topic, partition: int, producer: ProducerEpoch, *, commits: bool) -> None:
        """End the open transaction of a producer in one partition, whatever its coordinator knows.

        Raises INVALID_PRODUCER_EPOCH if the partition knows a newer epoch.
        """
        key = self._log.partitions.get(topic, partition).keys.producers
        known = await self._storage.call(key, "HGET", key, f"{producer.id:016x}")
        if known is not None and int(known.split()[0]) > producer.epoch:
            raise KafkaError(ErrorCode.INVALID_PRODUCER_EPOCH)
        found = await self.open_in(topic, partition, producer.id)
        if found is not None:
            await self._markers.end(
                found.transactional_id,
                [(topic, partition)],
                producer,
                found.number,
                commits=commits,
                now_ms=int(time.time() * 1000),
            )

    async def end(self, topic: Topic, partition: int, producer_id: int) -> bool:
        """End the open transaction of a producer in a partition, if it is abandoned. False if it is still open."""
        found = await self.open_in(topic, partition, producer_id)
        if found is None:
            return True
        outcome = await self._outcome(found)
        if outcome is not None and await self.open_in(topic, partition, producer_id) == found:  # not just marked
            log.warning("%s-%d: %s", topic.name, partition, lost(found, commits=outcome))
            await self._markers.end(
                found.transactional_id,
                [(topic, partition)],
                ProducerEpoch(producer_id, 0),
                found.number,
                commits=outcome,
                now_ms=self._transactions.now_ms(found.transactional_id),
            )
        return await self.open_in(topic, partition, producer_id) is None

    async def end_offsets(self, group: str) -> list[OpenTransaction]:
        """The same for all pending offsets of a group. Returns the transactions that are still open."""
        still_open = []
        key = self._pending_offsets.transactions_key(group)
        flat = iter(await self._storage.call(key, "HGETALL", key))
        for producer, stored in zip(flat, flat, strict=True):
            found = open_transaction(int(producer, 16), stored)
            if found is None:
                continue
            outcome = await self._outcome(found)
            if outcome is None:
                still_open.append(found)
            elif await self._markers.open_in(key, found.producer_id) == found:
                log.warning("Group %r: %s", group, lost(found, commits=outcome))
                await self._pending_offsets.end(
                    group, found.producer_id, found.transactional_id, found.number, commits=outcome
                )
        return still_open

    async def _outcome(self, found: OpenTransaction) -> bool | None:
        """Whether a transaction was committed whose marker is lost. None if it is open, or its coordinator ends it.

        The coordinator remembers which of its last transactions were committed. Older ones are aborted.
        """
        name = found.transactional_id
        number = found.number
        known = await self._transactions.get(name, certain=True)
        if known is not None and not known.is_known:
            return None  # a later version has the outcome
        if known is not None and known.number == number:
            if known.ending:
                await self._transactions.finish(name)
                return None
            if known.is_open:
                return None
        return known is not None and number in known.committed


def lost(found: OpenTransaction, *, commits: bool) -> str:
    """The warning that a marker was lost."""
    outcome = "committed" if commits else "aborted"
    return f"Redis has lost the marker of a transaction of {found.transactional_id!r}. It is {outcome} now."
