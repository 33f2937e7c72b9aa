"""Stores the results of a consumer, and the offsets of the records they were made from, in one transaction.

So each record has its effect exactly once, also if the process is killed at any point. Results are collected in memory,
and the transaction is open only while they are stored. If it is aborted, it is repeated with the same results.

The transactional id is made from the group and the member. So a restarted static member aborts the transaction of its
predecessor. That of other members is aborted when the group removes them (`redbroker/engine/transactions/members.py`).
"""

import logging
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING
from uuid import uuid4

from redbroker.base.backoff import Backoff
from redbroker.base.errors import RECORD_ERRORS, ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.client.consumer.commits import NO_MEMBER_EPOCH, NO_MEMBER_ID
from redbroker.client.consumer.rejected_records import RejectedRecords
from redbroker.client.consumer.transaction_basis import TransactionBasis
from redbroker.client.errors import Aborted, BufferFullError, DeliveryError
from redbroker.client.producer.transactional_queue import NO_PRODUCER
from redbroker.client.producer.transactions import BeforeCommit, EncodedRecord, GroupOffsets, TransactionalSession
from redbroker.client.types import OffsetAndMetadata
from redbroker.engine.transactions.members import transactional_id_of

if TYPE_CHECKING:
    from redbroker.client.consumer.commits import Commits
    from redbroker.client.consumer.config import ConsumerConfig
    from redbroker.client.producer.delivery import Delivery
    from redbroker.client.producer.producer import Producer


log = logging.getLogger(__name__)

REPEAT_S = 0.1
PARTITION_LOST_ERRORS = frozenset(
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
    """Stores the results and offsets of one consumer in transactions. `consumer_commits` makes its other commits.

    rejections  the errors of records for which it raises `RejectedRecords`
    """

    def __init__(
        self,
        config: ConsumerConfig,
        consumer_commits: Commits,
        producer: Producer,
        rejections: Collection[ErrorCode] = RECORD_ERRORS,
    ) -> None:
        if config.group_id is None:
            raise KafkaError(
                ErrorCode.INVALID_GROUP_ID, "A transaction commits the offsets of a group. Fix: set group_id."
            )
        self._group = config.group_id
        self._instance_id = config.group_instance_id
        self._consumer_commits = consumer_commits
        self._producer = producer
        self._rejections = rejections
        self._random_id = str(uuid4())
        self._session: TransactionalSession | None = None
        # The last attempt may have failed because commits are lost. Then the next one checks those of all partitions.
        self._has_last_attempt_failed = False
        self._last_producer = NO_PRODUCER  # the producer id and epoch of the last attempt

    @property
    def must_make_all_commits(self) -> bool:
        """Whether offsets without results need a transaction, too.

        In Kafka's protocol, an ordinary commit would hide that the brokers have lost an earlier transaction. Another
        transaction fails then, because its producer epoch is lost, too. Its repetition checks the commits.
        """
        return self._session is not None and self._session.state.engine.is_remote

    async def commit(
        self,
        records: Sequence[EncodedRecord],
        offsets: Mapping[TopicPartition, OffsetAndMetadata],
        before_commit: BeforeCommit | None = None,
        before_repeat: BeforeCommit | None = None,
    ) -> None:
        """Store records and offsets. Returns when that is certain. While Redis is unreachable, it waits.

        Raises an error in `PARTITION_LOST_ERRORS` if the group has given a partition to another member, `Fenced`,
        `RejectedRecords`, and the error of a record that can never be stored. Then nothing is stored.

        `before_commit` is awaited in each attempt whose records and offsets are all accepted. `before_repeat` is
        awaited before each attempt that follows a failed one, and may raise `RejectedRecords`.
        """
        membership = self._consumer_commits.membership
        if membership is None:
            await self._commit(records, offsets, NO_MEMBER_ID, NO_MEMBER_EPOCH, basis=None, before_commit=before_commit)
            return
        member_id = membership.member_id
        epoch = membership.epoch
        lost_commits = self._consumer_commits.lost
        basis = None
        try:
            async with membership.transaction_lock:
                # `lost_commits` is set if the consumer watches for what a failover loses. `basis` then stops the
                # transaction if its input records or earlier commits are lost, and `results` remembers its output.
                if lost_commits is not None:
                    basis = TransactionBasis(self._group, self._consumer_commits, offsets)
                await self._commit(
                    records,
                    offsets,
                    member_id,
                    epoch,
                    basis=basis,
                    before_commit=before_commit,
                    before_repeat=before_repeat,
                )
                self._has_last_attempt_failed = False
                self._consumer_commits.note_confirmed(offsets)
                if lost_commits is not None and self._session is not None:
                    lost_commits.results.note(offsets, self._session.state.end_offsets, self._last_producer)
        except KafkaError:
            if basis is not None:
                await basis.repair_truncations()  # without the lock, because a repair may need it
            raise

    async def dry_run(self, records: Sequence[EncodedRecord]) -> None:
        """Send records in a transaction, and abort it. Raises `RejectedRecords` if their topics reject some.

        Other errors say nothing about the records, and are left for their commit to find.
        """
        membership = self._consumer_commits.membership
        if not records or membership is None:
            return
        async with membership.transaction_lock:
            session = self._find_session(membership.member_id)
            try:
                await session.begin()
                deliveries = await self._send_all(session, records)
                try:
                    with session.state.flushing():
                        await session.topics.flush()
                    failure = session.state.failure
                finally:
                    await session.abort()
                if failure is not None:
                    raise self._find_rejected(records, deliveries) or failure
            except RejectedRecords:
                raise
            except KafkaError as error:
                self._has_last_attempt_failed = True
                log.info("Group %r: the dry run of a transaction has failed: %s", self._group, error)

    def find_delay_reason(self) -> KafkaError | str | None:
        """Return why the current transaction does not end, if that is known."""
        return None if self._session is None else self._session.find_delay_reason()

    async def _commit(
        self,
        records: Sequence[EncodedRecord],
        offsets: Mapping[TopicPartition, OffsetAndMetadata],
        member_id: str,
        epoch: int,
        *,
        basis: TransactionBasis | None,
        before_commit: BeforeCommit | None,
        before_repeat: BeforeCommit | None = None,
    ) -> None:
        """Repeat the transaction until it is committed, or until it fails with an error that a repetition cannot solve.

        If the response to a commit is lost, the outcome is looked up first, so that nothing is stored twice. With a
        `basis`, an attempt fails if a failover has lost the records that were read, or earlier commits of the member.
        """
        topics = {partition: self._consumer_commits.get_topic(partition) for partition in offsets}
        # Only once: if the member loses a partition between two attempts, it forgets what it has committed before.
        all_commits = {
            partition: self._consumer_commits.build_commit(partition, offset) for partition, offset in offsets.items()
        }

        def build_group_offsets() -> GroupOffsets:
            """Return the offsets for one attempt, without those of topics that are deleted by now."""
            commits = [
                commit
                for partition, commit in all_commits.items()
                if not self._consumer_commits.is_deleted(topics[partition])
            ]
            return GroupOffsets(self._group, commits, member_id, epoch, self._instance_id)

        session = self._find_session(member_id)
        undecided = False  # whether an earlier attempt of this call has sent a commit whose outcome is unknown
        backoff = Backoff(REPEAT_S)
        while True:
            try:
                if undecided and await session.was_committed():
                    return
                if before_repeat is not None and self._has_last_attempt_failed:
                    await before_repeat()
                group_offsets = build_group_offsets()
                if not records and not group_offsets.commits:
                    return
                if basis is not None:
                    check = partial(basis.find_loss, session.state.engine, checks_commits=self._has_last_attempt_failed)
                    group_offsets = group_offsets._replace(find_obstacle=check)
                await self._store(session, records, group_offsets, before_commit)
                return
            except Aborted as error:
                self._has_last_attempt_failed = True
                self._consumer_commits.note_failure("aborted_transaction", error)
                log.info("Group %r: a transaction is repeated: %s", self._group, error)
            except KafkaError as error:
                self._has_last_attempt_failed = True
                self._consumer_commits.note_failure("failed_commit", error)
                undecided = session.undecided
                if not undecided and error.code is not ErrorCode.REQUEST_TIMED_OUT:
                    raise
                log.warning("Group %r: a transaction is not stored yet, and is repeated: %s", self._group, error)
            await backoff.sleep()

    async def _store(
        self,
        session: TransactionalSession,
        records: Sequence[EncodedRecord],
        offsets: GroupOffsets,
        before_commit: BeforeCommit | None,
    ) -> None:
        """Make one attempt: begin a transaction, send the records as space allows, and commit with the offsets.

        If topics reject records, at once or when they are stored, it raises `RejectedRecords` with the error of each.
        """
        await session.begin(offsets.group)
        self._last_producer = session.state.producer
        deliveries = await self._send_all(session, records)
        try:
            await session.commit(offsets, before_commit)
        except KafkaError:
            if rejected := self._find_rejected(records, deliveries):
                raise rejected from None
            raise

    def _find_session(self, member_id: str) -> TransactionalSession:
        """Return the session for the transactional id of this member. It is created at its first use."""
        transactional_id = transactional_id_of(self._group, self._instance_id or member_id or self._random_id)
        is_static = self._instance_id is not None  # it will use the same transactional id after a restart
        # `_session` keeps it alive: the producer has only a weak reference to it.
        self._session = self._producer.sessions.get(transactional_id, lasting=is_static)
        return self._session

    async def _send_all(self, session: TransactionalSession, records: Sequence[EncodedRecord]) -> list[Delivery]:
        """Add records to the open transaction as space allows, and return their deliveries. An error aborts it.

        Raises `RejectedRecords` if topics reject records at once.
        """
        deliveries = []
        rejections: dict[int, DeliveryError] = {}  # by the index of the record
        try:
            with session.state.flushing():
                for index, record in enumerate(records):
                    try:
                        while (delivery := _try_send(session, record)) is None:
                            await self._producer.ready()
                    except DeliveryError as error:
                        if error.code not in self._rejections:
                            raise
                        rejections[index] = error  # go on, so that one attempt finds all such records
                    else:
                        deliveries.append(delivery)
            if rejections:
                errors = [rejections.get(index) for index in range(len(records))]
                raise RejectedRecords(rejections[min(rejections)], records, errors)
        except BaseException:
            await session.abort()
            raise
        return deliveries

    def _find_rejected(
        self, records: Sequence[EncodedRecord], deliveries: Sequence[Delivery]
    ) -> RejectedRecords | None:
        """Return which records their topics have rejected in a transaction that has failed. None if there are none."""
        errors: list[DeliveryError | None] = []
        for delivery in deliveries:
            error = delivery.exception()
            errors.append(error if error is not None and error.code in self._rejections else None)
        first_error = next(filter(None, errors), None)
        return None if first_error is None else RejectedRecords(first_error, records, errors)


def _try_send(session: TransactionalSession, record: EncodedRecord) -> Delivery | None:
    """Add a record to the transaction, and return its delivery. Return None if the producer's buffer is full."""
    try:
        return session.send(record)
    except BufferFullError:
        return None
