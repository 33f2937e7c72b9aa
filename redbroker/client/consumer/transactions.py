"""Stores the results of a consumer, and the offsets of the records they were made from, in one transaction.

So each record has its effect exactly once, also if the process is killed at any point. Results are collected in memory,
and the transaction is open only while they are stored. If it is aborted, it is repeated with the same results.

The transactional id is made from the group and the member. So a restarted static member aborts the transaction of its
predecessor. That of other members is aborted when the group removes them (`redbroker/engine/transactions/members.py`).
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING
from uuid import uuid4

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.errors import Aborted, BufferFullError
from redbroker.client.producer.transactions import EncodedRecord, GroupOffsets, TransactionalSession
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.transactions.members import transactional_id_of

if TYPE_CHECKING:
    from redbroker.client.consumer.commits import Commits
    from redbroker.client.consumer.config import ConsumerConfig
    from redbroker.client.producer.producer import Producer


log = logging.getLogger(__name__)

REPEAT_S = 0.1
LOST = frozenset(
    {
        ErrorCode.FENCED_MEMBER_EPOCH,
        ErrorCode.GROUP_ID_NOT_FOUND,
        ErrorCode.ILLEGAL_GENERATION,
        ErrorCode.STALE_MEMBER_EPOCH,
        ErrorCode.UNKNOWN_MEMBER_ID,
    }
)
"""The group has given partitions to another member, which reads their records again. Or Redis has lost the group."""


class MemberTransactions:
    """The transactions of one consumer. `of_consumer`: its other commits."""

    def __init__(self, config: ConsumerConfig, of_consumer: Commits, producer: Producer) -> None:
        if config.group_id is None:
            raise KafkaError(
                ErrorCode.INVALID_GROUP_ID, "A transaction commits the offsets of a group. Fix: set group_id."
            )
        self._group = config.group_id
        self._instance_id = config.group_instance_id
        self._of_consumer = of_consumer
        self._producer = producer
        self._random_id = str(uuid4())
        self._session: TransactionalSession | None = None

    async def commit(
        self, records: Sequence[EncodedRecord], offsets: Mapping[TopicPartition, OffsetAndMetadata]
    ) -> None:
        """Store records and offsets. Returns when that is certain. While Redis is unreachable, it waits.

        Raises an error in `LOST` if the group has given a partition to another member, `Fenced`, and the error of a
        record that can never be stored. Then nothing is stored.
        """
        membership = self._of_consumer.membership
        if membership is None:
            await self._commit(records, offsets, "", -1)
            return
        member_id = membership.member_id
        epoch = membership.epoch
        async with membership.in_transaction:
            await self._commit(records, offsets, member_id, epoch)

    async def _commit(
        self,
        records: Sequence[EncodedRecord],
        offsets: Mapping[TopicPartition, OffsetAndMetadata],
        member_id: str,
        epoch: int,
    ) -> None:
        topics = {each: self._of_consumer.topic_of(each) for each in offsets}

        def of_group() -> GroupOffsets:
            commits = [
                Commit(each.topic, each.partition, at.offset, at.leader_epoch, at.metadata)
                for each, at in offsets.items()
                if not self._of_consumer.is_deleted(topics[each])
            ]
            return GroupOffsets(self._group, commits, member_id, epoch, self._instance_id)

        name = transactional_id_of(self._group, self._instance_id or member_id or self._random_id)
        session = self._session = self._producer.sessions.get(name, lasting=self._instance_id is not None)
        undecided = False  # the session's transaction is this one, and may be committed
        while True:
            try:
                if not (undecided and await session.was_committed()):
                    await self._store(session, records, of_group())
                return
            except Aborted as error:
                log.info("Group %r: a transaction is repeated: %s", self._group, error)
            except KafkaError as error:
                undecided = session.undecided
                if not undecided and error.code is not ErrorCode.REQUEST_TIMED_OUT:
                    raise
                log.warning("Group %r: a transaction is not stored yet, and is repeated: %s", self._group, error)
            await asyncio.sleep(REPEAT_S)

    async def _store(
        self, session: TransactionalSession, records: Sequence[EncodedRecord], offsets: GroupOffsets
    ) -> None:
        await session.begin(offsets.group)
        try:
            with session.state.flushing():
                for record in records:
                    while not accepts(session, record):
                        await self._producer.ready()
        except BaseException:
            await session.abort()
            raise
        await session.commit(offsets)


def accepts(session: TransactionalSession, record: EncodedRecord) -> bool:
    """Add a record to the transaction, unless the producer's buffer is full."""
    try:
        session.send(record)
    except BufferFullError:
        return False
    return True
