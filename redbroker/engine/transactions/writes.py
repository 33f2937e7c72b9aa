"""Appends batches in a transaction.

A partition accepts a batch only with the number of the transaction that is open now. This process may remember an older
number, because other workers serve the same transactional id. Then the partition rejects the batch, and it is sent once
more with the current number.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from redbroker.base.background import await_shielded, ensure_own_future
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.log import Append, Appended
from redbroker.engine.rules.producer_epoch import ProducerEpoch

if TYPE_CHECKING:
    from redbroker.engine.groups.offsets import Commit
    from redbroker.engine.groups.pending_offsets import PendingOffsets
    from redbroker.engine.log.log import Log
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.transactions.abandoned import Abandoned
    from redbroker.engine.transactions.transactions import Transactions

OUTDATED = frozenset({ErrorCode.INVALID_TXN_STATE, ErrorCode.CONCURRENT_TRANSACTIONS})
"""A partition rejects the number of a transaction with these errors."""


class TransactionalWrites:
    """Appends of one key space that belong to transactions: `engine.transactional_writes`."""

    def __init__(
        self, log: Log, pending_offsets: PendingOffsets, transactions: Transactions, abandoned: Abandoned
    ) -> None:
        self._log = log
        self._pending_offsets = pending_offsets
        self._transactions = transactions
        self._abandoned = abandoned
        self._renewals: dict[tuple[bytes, int, bytes], asyncio.Future[bytes | KafkaError]] = {}

    async def enter(
        self, name: str, producer: ProducerEpoch, partitions: Sequence[tuple[Topic, int]], *, add: bool
    ) -> bytes:
        """Make sure that the transaction includes these partitions. Return the value of `Append.transaction` for them.

        That value names the transaction and its number, which a partition checks before it accepts a batch.

        With `add`, missing partitions are added, and the producer's sequences begin with 0 in each transaction
        (KIP-890). Otherwise INVALID_TXN_STATE is raised if one was not added before. Other errors are those of
        `Transactions.add`.
        """
        for topic, partition in partitions:
            self._watch(topic, partition)
        number = self._transactions.find_open_number(name, producer, partitions)
        if number is None:
            number = await self._transactions.add(name, producer, partitions, new=add)
        return encode_transaction(name, number, add)

    async def append(self, name: str, number: int, entry: Append, timeout_ms: int) -> Appended | KafkaError:
        """Store a batch of a partition that was added to the transaction with this number."""
        self._watch(entry.topic, entry.partition)
        entry = entry._replace(transaction=encode_transaction(name, number))
        [reply] = self._log.submit([entry], acks=-1, timeout_ms=timeout_ms)
        result = await reply
        if isinstance(result, KafkaError) and result.code in OUTDATED:
            return await self.append_again(name, entry, result, timeout_ms, add=True)
        return result

    async def write_beside_log(
        self, name: str, producer: ProducerEpoch, topic: Topic, partition: int, write: Callable[[int], Awaitable[None]]
    ) -> None:
        """Add a partition to the transaction, and call `write` with its number. Raises KafkaError.

        `write` must check the number as append.lua does. If the partition rejects it, `write` gets the current one.
        """
        self._watch(topic, partition)
        partitions = [(topic, partition)]
        number = self._transactions.find_open_number(name, producer, partitions)
        if number is None:
            number = await self._transactions.add(name, producer, partitions)
        try:
            await write(number)
        except KafkaError as error:
            if error.code not in OUTDATED:
                raise
            if error.code is ErrorCode.CONCURRENT_TRANSACTIONS:
                await self._abandoned.end(topic, partition, producer.id)
            await write(await self._transactions.add(name, producer, partitions))

    async def commit_offsets(
        self,
        name: str,
        producer: ProducerEpoch,
        group: str,
        commits: Sequence[Commit],
        *,
        add: bool = True,
        number: int | None = None,
        member_id: str = "",
        epoch: int = -1,
        instance_id: str | None = None,
    ) -> list[KafkaError | None]:
        """Store offsets of a group that become valid when the transaction commits. Return an error or None for each.

        Pass `number` if the group was added to the transaction with this number. Otherwise it is added here; without
        `add`, INVALID_TXN_STATE is raised if it was not added before.

        Raises the errors of `PendingOffsets.commit` and `Transactions.add`.
        """
        commit = partial(
            self._pending_offsets.commit,
            group,
            commits,
            producer.id,
            name,
            member_id=member_id,
            epoch=epoch,
            instance_id=instance_id,
        )
        if number is None:
            cached_number = self._transactions.find_open_number_with_group(name, producer, group)
            if cached_number is not None:
                try:
                    return await commit(cached_number, unchecked=True)
                except KafkaError as error:
                    # Unless the error is a temporary one, ask the coordinator below and try again: the cached number
                    # may be outdated, and an error of the transaction takes precedence over one of the group.
                    if error.retriable and error.code not in OUTDATED:
                        raise
            number = await self._transactions.add(name, producer, groups=[group], new=add)
        try:
            try:
                return await commit(number)
            except KafkaError as error:
                if error.code is not ErrorCode.CONCURRENT_TRANSACTIONS:
                    raise
                await self._abandoned.end_offsets(group)  # an older transaction has not ended in this group
                return await commit(number)
        except KafkaError as error:
            if error.code is ErrorCode.INVALID_TXN_STATE:
                # The transaction has just ended. If the producer was fenced, this call raises that clearer error.
                await self._transactions.add(name, producer, groups=[group], new=False)
            raise

    async def append_again(
        self, name: str, append: Append, error: KafkaError, timeout_ms: int, *, add: bool
    ) -> Appended | KafkaError:
        """Append a batch again, after its partition has rejected the number of its transaction with `error`.

        The coordinator is asked for the current number first. Later batches of the producer are rejected in the same
        way. They all wait for this one request to the coordinator, so that they stay in order.
        """
        key = (append.topic.hex, append.partition, append.transaction)
        renewal = self._renewals.get(key)
        if renewal is None:
            renewal = ensure_own_future(self._renew(name, append, error, add))
            self._renewals[key] = renewal
            renewal.add_done_callback(lambda _: self._renewals.pop(key))
        transaction = await await_shielded(renewal)
        if isinstance(transaction, KafkaError):
            return transaction
        [result] = self._log.submit([append._replace(transaction=transaction)], acks=-1, timeout_ms=timeout_ms)
        return await result

    def _watch(self, topic: Topic, partition: int) -> None:
        """Let held_up.py check from now on that no transaction stays open in this partition."""
        partitions = self._log.partitions
        partitions.written_in_transactions.add(partitions.get(topic, partition))

    async def _renew(self, name: str, append: Append, error: KafkaError, add: bool) -> bytes | KafkaError:
        """Ask the coordinator for the open transaction, after a partition has rejected a batch with `error`.

        Return the new value for `Append.transaction`, or the error for the producer. If an older transaction blocks the
        partition because Redis has lost its marker, that one is ended first.
        """
        producer = ProducerEpoch(append.header.producer_id, append.header.producer_epoch)
        try:
            if error.code is ErrorCode.CONCURRENT_TRANSACTIONS:
                await self._abandoned.end(append.topic, append.partition, producer.id)
            number = await self._transactions.add(name, producer, [(append.topic, append.partition)], new=add)
        except KafkaError as failure:
            return failure
        transaction = encode_transaction(name, number, add)
        # If the number is the same as before, it was not outdated: the partition has the end of this transaction.
        has_ended = transaction == append.transaction and error.code is ErrorCode.INVALID_TXN_STATE
        return error if has_ended else transaction


def encode_transaction(name: str, number: int, add: bool = True) -> bytes:
    """Encode `Append.transaction` for a batch in the transaction with this number.

    With `add`, the producer adds partitions by writing to them, and its sequences begin with 0 (KIP-890).
    """
    return b"%s %d %s" % (b"write0" if add else b"write", number, name.encode())
