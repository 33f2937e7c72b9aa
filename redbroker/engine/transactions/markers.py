"""Writes the markers of a transaction to all its partitions and groups.

All calls leave in one pipeline per Redis master, so it takes one round trip. A marker may be written again at any time:
a partition that has it already, or a later transaction of the same producer, does nothing.
"""

import asyncio
import logging
from collections.abc import Coroutine, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple
from uuid import UUID

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.log.log import Append, Appended, Log
from redbroker.wire.markers import build_marker_batch
from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.engine.groups.pending_offsets import PendingOffsets
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.rules.producer_epoch import ProducerEpoch
    from redbroker.engine.rules.transaction import Transaction
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

log = logging.getLogger(__name__)

TOPIC_DELETED_ERRORS = frozenset({ErrorCode.UNKNOWN_TOPIC_OR_PARTITION, ErrorCode.UNKNOWN_TOPIC_ID})
"""The topic was deleted, so there is nothing to mark."""
AT_ONCE = 500
"""How many markers are sent at the same time. With more, the heartbeats of this worker would come too late."""


class OpenTransaction(NamedTuple):
    """A transaction that is open in a partition or group."""

    producer_id: int
    number: int
    transactional_id: str


def parse_open_transaction(producer_id: int, stored: bytes) -> OpenTransaction | None:
    """Decode what a partition or group stores about a producer's last transaction. Return None if that has ended.

    lua/lib/transactions.lua describes the format.
    """
    number, _, state, name = stored.split(b" ", 3)
    return OpenTransaction(producer_id, int(number), name.decode()) if state == b"open" else None


async def collect_errors(coroutines: Sequence[Coroutine[Any, Any, None]]) -> list[BaseException | None]:
    """Run coroutines at the same time, and return their exceptions. The list may have None for a success.

    Most transactions have only one coroutine here. It is awaited directly, because a task would delay the response to
    the client.
    """
    if len(coroutines) > 1:
        return await asyncio.gather(*coroutines, return_exceptions=True)
    try:
        await coroutines[0]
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

        That is CONCURRENT_TRANSACTIONS if an older transaction blocks a marker: see `end_older`.

        Pass `token` if the outcome was sent to the same Redis server but is not confirmed yet. It is the random id of
        that call of swap_transaction.lua, and a marker is written only if that call has succeeded.
        """
        marker = transaction.marker
        assert marker is not None
        partitions = await self._resolve_partitions(transaction)
        number = transaction.number
        commits = transaction.commits
        writes = [self.end(name, partitions, marker, number, commits=commits, now_ms=now_ms, token=token)]
        writes += [
            self._pending_offsets.end(group, marker.id, name, number, commits=commits, token=token)
            for group in transaction.groups
        ]
        for error in await collect_errors(writes):
            if error is not None:
                raise error

    async def abort_lost(self, name: str, lost: Transaction, now_ms: int) -> None:
        """Abort a transaction that its coordinator has lost, in all its partitions and groups. Errors are only logged.

        Writes of it may have arrived after the loss. Those that are still under way are rejected from now on. If this
        fails, held_up.py ends the transaction later.
        """
        try:
            partitions = await self._resolve_partitions(lost)
        except KafkaError as error:
            errors: list[BaseException | None] = [error]
        else:
            writes = [self.end(name, partitions, lost.producer, lost.number, commits=False, now_ms=now_ms)]
            writes += [
                self._pending_offsets.end(group, lost.producer.id, name, lost.number, commits=False)
                for group in lost.groups
            ]
            errors = await collect_errors(writes)
        for failure in filter(None, errors):
            log.info("A transaction of %r that Redis has lost is not aborted everywhere yet: %s", name, failure)

    async def end_older(self, name: str, transaction: Transaction, now_ms: int) -> None:
        """End older transactions of the producer that are still open in the partitions and groups of `transaction`.

        A transaction begins only after all markers of the one before are stored. So if an older one is open, Redis has
        lost its marker. `transaction.committed` has the numbers of the earlier ones that were committed.
        """
        marker = transaction.marker
        assert marker is not None
        for partition in await self._resolve_partitions(transaction):
            key = self._log.partitions.get(*partition).keys.transactions
            older = await self.find_open(key, marker.id)
            if older is not None and older.number < transaction.number:
                commits = older.number in transaction.committed
                await self.end(name, [partition], marker, older.number, commits=commits, now_ms=now_ms)
        for group in transaction.groups:
            older = await self.find_open(self._pending_offsets.transactions_key(group), marker.id)
            if older is not None and older.number < transaction.number:
                commits = older.number in transaction.committed
                await self._pending_offsets.end(group, marker.id, name, older.number, commits=commits)

    async def find_open(self, key: bytes, producer_id: int) -> OpenTransaction | None:
        """Return the open transaction of a producer, or None. `key` has the transactions of a partition or group."""
        stored = await self._storage.call(key, "HGET", key, f"{producer_id:016x}")
        return None if stored is None else parse_open_transaction(producer_id, stored)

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
        """Append the commit or abort marker of transaction `number` to these partitions.

        Raises the first error, after it has tried all partitions. A deleted topic is no error.

        Pass `token` if the outcome was sent to the same Redis server but is not confirmed yet. It is the random id of
        that call of swap_transaction.lua, and a marker is written only if that call has succeeded.
        """
        batch = build_marker_batch(*producer, commits=commits, now_ms=now_ms)
        header = read_header(batch)
        action = "commit" if commits else "abort"
        if token:
            action += f":{token}"
        transaction_argument = f"{action} {number} {name}".encode()
        appends = [Append(topic, partition, batch, header, transaction_argument) for topic, partition in partitions]
        errors = []
        for chunk in split_into_chunks(appends, AT_ONCE):
            for reply in self._log.submit(chunk, acks=-1, timeout_ms=self._timeout_ms):
                result = await reply
                if not isinstance(result, Appended):
                    errors.append(result)
        for error in errors:
            if error.code not in TOPIC_DELETED_ERRORS:
                raise error

    async def _resolve_partitions(self, transaction: Transaction) -> list[tuple[Topic, int]]:
        """Return the partitions of a transaction whose topics still exist."""
        uuids = {topic_id: UUID(topic_id) for topic_id, _ in transaction.partitions}
        if any(self._topics.by_id(uuid) is None for uuid in uuids.values()):
            await self._topics.reload()  # a topic that this process does not know is new, or deleted
        partitions = [
            (self._topics.by_id(uuids[topic_id]), partition) for topic_id, partition in transaction.partitions
        ]
        return [(topic, partition) for topic, partition in partitions if topic is not None]
