"""Writes the markers of a transaction to all its partitions and groups.

All calls leave in one pipeline per Redis master, so it takes one round trip. A marker may be written again at any time:
a partition that has it already, or a later transaction of the same producer, does nothing.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.log.log import Append, Appended, Log
from redbroker.wire.markers import marker_batch
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.engine.groups.pending_offsets import PendingOffsets
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.storage import Storage
    from redbroker.machines.transaction import ProducerEpoch, Transaction
    from redbroker.settings.config import Settings

DELETED = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID})
"""The topic was deleted, so there is nothing to mark."""
AT_ONCE = 500
"""How many markers are sent at the same time. With more, the heartbeats of this worker would come too late."""


class OpenTransaction(NamedTuple):
    """A transaction that is open in a partition or group."""

    producer_id: int
    number: int
    transactional_id: str


def open_transaction(producer_id: int, stored: bytes) -> OpenTransaction | None:
    """Decode an entry of lua/lib/transactions.lua. None if the transaction has ended."""
    number, _, state, name = stored.split(b" ", 3)
    return OpenTransaction(producer_id, int(number), name.decode()) if state == b"open" else None


async def errors_of(works: Sequence[Coroutine[Any, Any, None]]) -> list[BaseException | None]:
    """Run them at the same time. A single one, as in most transactions, needs no task: its client waits for it."""
    if len(works) > 1:
        return await asyncio.gather(*works, return_exceptions=True)
    try:
        await works[0]
    except Exception as error:
        return [error]
    return []


class Markers:
    """The markers of all transactions in one key space."""

    def __init__(
        self, storage: Storage, log: Log, pending_offsets: PendingOffsets, topics: Topics, settings: Settings
    ) -> None:
        self._storage = storage
        self._log = log
        self._pending_offsets = pending_offsets
        self._topics = topics
        self._timeout_ms = settings.storage_timeout_ms

    async def write(self, name: str, transaction: Transaction, now_ms: int, token: str = "") -> None:
        """Write all markers of a transaction that is being ended. Raises the first error if some are missing.

        With a `token`, its outcome is still on the way to the same server. Then each marker is written only if the call
        of swap_transaction.lua with this token has stored it.
        """
        marker = transaction.marker
        assert marker is not None
        partitions = await self._partitions(transaction)
        number = transaction.number
        commits = transaction.commits
        ends = [self.end(name, partitions, marker, number, commits=commits, now_ms=now_ms, token=token)]
        ends += [
            self._pending_offsets.end(group, marker.id, name, number, commits=commits, token=token)
            for group in transaction.groups
        ]
        for error in await errors_of(ends):
            if isinstance(error, KafkaError) and error.code is ErrorCode.CONCURRENT_TRANSACTIONS and not token:
                await self._end_older(name, transaction, partitions, marker, now_ms)
            if error is not None:
                raise error

    async def _end_older(
        self,
        name: str,
        transaction: Transaction,
        partitions: list[tuple[Topic, int]],
        marker: ProducerEpoch,
        now_ms: int,
    ) -> None:
        """End older transactions of the producer. All their markers were stored, so Redis has lost some."""
        for partition in partitions:
            found = await self.open_in(self._log.partitions.get(*partition).keys.transactions, marker.id)
            if found is not None and found.number < transaction.number:
                commits = found.number in transaction.committed
                await self.end(name, [partition], marker, found.number, commits=commits, now_ms=now_ms)
        for group in transaction.groups:
            found = await self.open_in(self._pending_offsets.transactions_key(group), marker.id)
            if found is not None and found.number < transaction.number:
                commits = found.number in transaction.committed
                await self._pending_offsets.end(group, marker.id, name, found.number, commits=commits)

    async def open_in(self, key: bytes, producer_id: int) -> OpenTransaction | None:
        """The open transaction of a producer in a partition or group. `key` has its transactions."""
        stored = await self._storage.call(key, "HGET", key, f"{producer_id:016x}")
        return None if stored is None else open_transaction(producer_id, stored)

    async def end(
        self,
        name: str,
        partitions: list[tuple[Topic, int]],
        producer: ProducerEpoch,
        number: int,
        *,
        commits: bool,
        now_ms: int,
        token: str = "",
    ) -> None:
        """End one transaction in some partitions. Raises the first error, after it has tried all."""
        batch = marker_batch(*producer, commits=commits, now_ms=now_ms)
        header = read_header(batch)
        words = f"{'commit' if commits else 'abort'}{token and ':'}{token} {number} {name}".encode()
        appends = [Append(topic, each, batch, header, words) for topic, each in partitions]
        errors = []
        for some in split_into_chunks(appends, AT_ONCE):
            results = self._log.submit(some, acks=-1, timeout_ms=self._timeout_ms)
            errors += [each for each in [await each for each in results] if not isinstance(each, Appended)]
        for error in errors:
            if error.code not in DELETED:
                raise error

    async def _partitions(self, transaction: Transaction) -> list[tuple[Topic, int]]:
        """The partitions of a transaction whose topics exist."""
        ids = {topic_id: UUID(topic_id) for topic_id, _ in transaction.partitions}
        if any(self._topics.by_id(each) is None for each in ids.values()):
            await self._topics.reload()  # a topic that this process does not know is new, or deleted
        found = [(self._topics.by_id(ids[topic_id]), number) for topic_id, number in transaction.partitions]
        return [(topic, number) for topic, number in found if topic is not None]
