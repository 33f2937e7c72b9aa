"""Transactions of a producer: all records are stored and visible, or none (KIP-98).

    async with producer.transaction() as t:
        t.send("orders", b"1 x tea")
        t.send("invoices", b"3.50")

begin ─► send ─► commit: store all batches ─► end the transaction ─► its outcome is certain
                   └── an error, or an exception in the block: abort ─► `Aborted`, or `Fenced`
"""

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime
from types import TracebackType
from typing import TYPE_CHECKING, Any, NamedTuple
from weakref import WeakValueDictionary

from redbroker.base.backoff import Backoff
from redbroker.base.durations import Duration, StartTime, parse_event_start
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.progress import NO_RESPONSE
from redbroker.client.errors import Aborted, Fenced, ProducerRecord
from redbroker.client.producer.delivery import Delivery
from redbroker.client.producer.topic_queues import KnownTopics
from redbroker.client.producer.transactional_queue import TransactionState
from redbroker.client.producer.validation import check_record
from redbroker.client.types import EncodedHeaders, Headers
from redbroker.engine.rules.producer_epoch import TRANSACTION_OVER_ERRORS

if TYPE_CHECKING:
    from redbroker.client.producer.partition_queue import ProducerState
    from redbroker.engine.groups.offsets import Commit


log = logging.getLogger(__name__)


RETRY_S = 0.05
RETRY_MAX_S = 1.0


class EncodedRecord(NamedTuple):
    """A record to send. `nbytes` is the most that it can take in a batch. With a `start`, it is a delayed event."""

    topic: str
    value: bytes | None
    key: bytes | None
    headers: EncodedHeaders
    partition: int | None
    timestamp_ms: int | None
    nbytes: int
    start: StartTime | None = None


Send = Callable[[KnownTopics, EncodedRecord], "Delivery"]
"""Accepts a record for these topics: `Producer` does."""
Encode = Callable[..., EncodedRecord]
"""Encodes a record from its topic, value, key, headers, partition, timestamp and start. Raises SerializationError."""
BeforeCommit = Callable[[], Awaitable[None]]
"""Is awaited when all records and offsets of a transaction are accepted, right before the request that commits it."""


class GroupOffsets(NamedTuple):
    """Offsets that a consumer commits in a transaction, with its membership.

    `find_obstacle` is awaited while the transaction is open. If it returns an error, the transaction fails with that.
    """

    group: str
    commits: Sequence[Commit]
    member_id: str = ""
    epoch: int = -1
    instance_id: str | None = None
    find_obstacle: Callable[[], Awaitable[KafkaError | None]] | None = None


class TransactionalSession:
    """One transactional id of a producer. It has at most one open transaction.

    The first `begin` fences earlier producers with this id, and aborts their open transaction. `undecided` is true if
    the last commit got no response, so that it may have succeeded or not. `lasting` says that a restarted process will
    use the same id; otherwise `close` deletes the id from the storage.
    """

    def __init__(self, name: str, producer_state: ProducerState, send: Send, *, lasting: bool) -> None:
        self._lasting = lasting
        self.name = name
        self._config = producer_state.config
        self._send = send
        producer_state.engine.watch_timeouts()
        self._transactions = producer_state.engine.transactions
        self._writes = producer_state.engine.transactional_writes
        self.state = TransactionState(producer_state, name)
        self.topics = KnownTopics(self.state)
        self.undecided = False
        self._transaction_lock = asyncio.Lock()  # held from `begin` to the end of the transaction
        self._owner: asyncio.Task[Any] | None = None  # the task that has called `begin`
        self._has_valid_epoch = False  # if not, the next `begin` gets a new one for `state.producer`
        self.last_error: KafkaError | None = None
        """Why a request is being repeated; None if none is."""
        self._committing = False
        self._closed = False
        self._fenced: Fenced | None = None

    async def begin(self, group: str | None = None) -> None:
        """Begin a transaction. If another task has one open in this session, first wait for its end.

        `group` is the consumer group whose offsets the transaction will commit, if any. Raises `Fenced` if another
        producer has taken over the transactional id, and REQUEST_TIMED_OUT if the wait takes longer than
        `max_block_ms`.
        """
        if self._owner is not None and self._owner is asyncio.current_task():
            raise RuntimeError("A transaction is open in this task already. Fix: end it first; they cannot be nested.")
        limit_ms = self._config.max_block_ms
        try:
            async with asyncio.timeout(limit_ms / 1000):
                await self._transaction_lock.acquire()
        except TimeoutError:
            raise KafkaError(
                ErrorCode.REQUEST_TIMED_OUT,
                f"Another task has had a transaction of {self.name!r} open for max_block_ms ({limit_ms}). Fix: end it"
                " earlier, or use another transactional_id",
            ) from None
        try:
            if self._closed:
                raise RuntimeError("The producer was closed before the transaction began.")
            await self.state.wait_for_joins()  # requests that add partitions to the previous transaction
            if not self._has_valid_epoch:  # the first transaction, or the previous one has not ended cleanly
                await self._retry_until_timeout(self._initialize)
            self.state.begin(self.state.producer, group)
            self.undecided = False
        except BaseException:
            self._transaction_lock.release()
            raise
        self._owner = asyncio.current_task()

    def send(self, record: EncodedRecord) -> Delivery:
        """Add a record to the open transaction.

        Raises BufferFullError, or DeliveryError if its topic does not accept it.
        """
        return self._send(self.topics, record)

    async def commit(self, offsets: GroupOffsets | None = None, before_commit: BeforeCommit | None = None) -> None:
        """Store all records and the offsets, and commit. Returns when that is certain.

        Raises `Aborted`, `Fenced`, the error of a record that can never be stored, or REQUEST_TIMED_OUT if the outcome
        is `undecided` after `delivery_timeout_ms`.
        """
        if self._owner is None:  # no transaction is open any more, because `close` has aborted it
            raise _make_aborted_error("The producer was closed.")
        state = self.state
        self._committing = True
        try:
            await self._store(offsets)
            if before_commit is not None:
                await before_commit()
            if state.number is not None:  # a transaction gets its number with its first record or offset
                self.undecided = True
                await self._retry_until_timeout(self._commit)
                self.undecided = False
                state.note_committed()
        except KafkaError as error:
            ended_elsewhere = error.code in TRANSACTION_OVER_ERRORS  # by its timeout, or by another producer
            if self.undecided and not ended_elsewhere:
                # The commit was sent and may have succeeded, so this must not report an abort.
                self._has_valid_epoch = False
                raise
            # The transaction is certainly not committed.
            self.undecided = False
            await self._abort(ended_elsewhere=ended_elsewhere)
            if self._fenced is not None:
                raise self._fenced from error
            has_lost_batch = error.code is ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER  # in a failover
            if error.retriable or ended_elsewhere or has_lost_batch:  # a new transaction may succeed
                raise _make_aborted_error(str(error)) from error
            raise
        except BaseException:  # cancelled: the next `begin` aborts the transaction if it is still open
            self._has_valid_epoch = False
            self.topics.fail_unstored_records(_make_aborted_error("The commit was cancelled."))
            raise
        finally:
            self._committing = False
            self._release()

    async def abort(self) -> None:
        """Abort the open transaction, if there is one, and discard its records.

        If Redis does not respond, the next `begin` or the transaction's timeout aborts it.
        """
        if self._owner is None:
            return
        try:
            await self._abort()
        finally:
            self._release()

    async def was_committed(self) -> bool:
        """Find out whether the last transaction, whose commit got no response, was committed.

        This first gets a new epoch, which aborts the transaction if it is still open. So the result cannot change
        later.
        """
        with contextlib.suppress(Fenced):
            await self._retry_until_timeout(self._initialize)
        committed = await self._retry_until_timeout(self._is_committed)
        self.undecided = False
        if committed:
            self.state.note_committed()
        return committed

    def find_delay_reason(self) -> KafkaError | str | None:
        """Return why the transaction does not end: the error of a request, or a partition that stores no records."""
        for queue in self.state.incomplete.values():
            due = queue.describe_due_step()
            return f"{due.partition} has not stored its records: {due.reason or NO_RESPONSE}"
        return self.last_error

    async def close(self) -> None:
        """Abort the open transaction, or wait for its end if it is being committed.

        Then delete the transactional id from the storage, unless a restarted process will use it again (`lasting`).
        """
        self._closed = True
        if not self._committing:
            await self.abort()
        async with self._transaction_lock:
            if self._has_valid_epoch and not self._lasting:
                with contextlib.suppress(KafkaError):  # then it expires later
                    await self._transactions.forget(self.name)

    # --- inside --------------------------------------------------------------------------------------------------

    def _release(self) -> None:
        self._owner = None
        self._transaction_lock.release()

    async def _retry_until_timeout[T](self, request: Callable[[], Awaitable[T]]) -> T:
        """Return the result of a request, and repeat it after retriable errors.

        Raises REQUEST_TIMED_OUT after `delivery_timeout_ms`.
        """
        limit_ms = self._config.delivery_timeout_ms

        def should_retry(error: KafkaError) -> bool:
            self.last_error = error
            return error.retriable

        try:
            return await Backoff(RETRY_S, RETRY_MAX_S).retry(request, should_retry, within_s=limit_ms / 1000)
        except KafkaError as error:
            if not error.retriable:
                raise
            outcome_note = " The last transaction may be committed or not." if self.undecided else ""
            raise KafkaError(
                ErrorCode.REQUEST_TIMED_OUT,
                f"Transactional id {self.name!r}: {self.state.engine.server} did not respond within delivery_timeout_ms"
                f" ({limit_ms}).{outcome_note} Last error: {error}",
            ) from error
        finally:
            self.last_error = None

    async def _initialize(self) -> None:
        """Get a new producer id and epoch. That aborts the last transaction if it is open.

        If another producer has taken over the transactional id, this call and all later ones raise `Fenced`. If
        `transaction_timeout_ms` has its default value, it is lowered to the cluster's maximum where needed.
        """
        if self._fenced is not None:
            raise self._fenced
        state = self.state
        timeout_ms = self._config.transaction_timeout_ms
        if timeout_ms == type(self._config).model_fields["transaction_timeout_ms"].default:
            timeout_ms = min(timeout_ms, state.engine.settings.transaction_timeout_ms_max)
        previous = None if state.producer.id < 0 else state.producer  # the id is -1 before the first call
        try:
            # The flags prevent fencing after Redis was restored from a backup, and if only this producer has the id.
            state.producer = await self._transactions.init_producer(
                self.name, timeout_ms, previous, outlives_restore=True, is_private=not self._lasting
            )
        except KafkaError as error:
            if error.code is ErrorCode.PRODUCER_FENCED:
                self._fenced = Fenced(self.name)
                raise self._fenced from error
            raise
        self._has_valid_epoch = True

    async def _store(self, offsets: GroupOffsets | None) -> None:
        """Store all records and the offsets. Raises the first error.

        `offsets.find_obstacle` returns a reason not to commit, such as input records that a failover has lost. On Redis
        it runs together with the writes, and with Kafka's protocol after them.
        """
        last_check = None
        if offsets is not None and self.state.engine.is_remote:
            # With Kafka's protocol, each write opens the transaction, also one that a restart has lost. So an obstacle
            # can arise unnoticed until the last write is stored.
            last_check = offsets.find_obstacle
            offsets = offsets._replace(find_obstacle=None)
        with self.state.flushing():
            if offsets is None:
                await self.topics.flush()
            else:
                await asyncio.gather(self.topics.flush(), self._store_offsets(offsets))
        if self.state.failure is not None:
            raise self.state.failure
        if last_check is not None and (obstacle := await last_check()):
            raise obstacle

    async def _store_offsets(self, offsets: GroupOffsets) -> None:
        """Add the group to the transaction, and store its offsets there. Raises the first error.

        That may be one of `offsets.find_obstacle`, which checks meanwhile for a reason not to commit.
        """
        state = self.state
        # `join` adds the group that was passed to `begin`. It returns the storage's number for this transaction.
        transaction_number = await state.join()
        storing = self._writes.commit_offsets(
            self.name,
            state.producer,
            offsets.group,
            offsets.commits,
            number=transaction_number,
            member_id=offsets.member_id,
            epoch=offsets.epoch,
            instance_id=offsets.instance_id,
        )
        obstacle = None
        if offsets.find_obstacle is None:
            errors = await storing
        else:
            errors, obstacle = await asyncio.gather(storing, offsets.find_obstacle())
        for error in [*errors, obstacle]:
            if error is not None:
                raise error

    async def _commit(self) -> None:
        """Send the request that commits the transaction. It is safe to call this again after a lost response.

        Usually a repeated request just succeeds again (KIP-890). But if the epoch has changed since, it fails because
        the transaction is over. An earlier attempt may still have committed it, so the error is raised only if none
        has.
        """
        state = self.state
        try:
            state.producer = await self._transactions.end(self.name, state.producer, commit=True)
        except KafkaError as error:
            if error.code not in TRANSACTION_OVER_ERRORS or not await self._is_committed():
                raise
            self._has_valid_epoch = False

    async def _is_committed(self) -> bool:
        if self.state.number is None:
            return False
        return await self._transactions.is_committed(self.name, self.state.number)

    async def _abort(self, *, ended_elsewhere: bool = False) -> None:
        """Discard all records, and abort the transaction. If the request fails, that is only logged.

        `ended_elsewhere` means that the transaction is over already: it has timed out, or another producer has taken
        over the transactional id. Then this only asks for a new epoch, which sets `_fenced` in the second case.
        """
        state = self.state
        self.topics.fail_unstored_records(_make_aborted_error("The transaction was aborted."))
        await state.wait_for_joins()  # requests that add partitions; the first reply sets `state.number`
        if state.number is None and self._has_valid_epoch and not ended_elsewhere:
            # No partition or group is known to have joined, so there is nothing to abort. But the transaction may have
            # timed out before the reply to its first request. In that case, the next transaction needs a new epoch.
            self._has_valid_epoch = state.failure is None or state.failure.code not in TRANSACTION_OVER_ERRORS
            return
        self._has_valid_epoch = False
        try:
            if ended_elsewhere:
                await self._initialize()
            else:
                state.producer = await self._transactions.end(self.name, state.producer, commit=False)
                self._has_valid_epoch = True
        except KafkaError as error:
            if error.code in TRANSACTION_OVER_ERRORS:
                return
            log.warning(
                "Transactional id %r: a transaction could not be aborted yet. Consumers wait for it until its time-out,"
                " %d ms (transaction_timeout_ms): %s",
                self.name,
                self._config.transaction_timeout_ms,
                error,
            )


class TransactionalSessions:
    """The transactional ids that a producer uses, and how it encodes records."""

    def __init__(self, state: ProducerState, default_name: str, encode: Encode, send: Send, *, lasting: bool) -> None:
        self._state = state
        self._default_name = default_name
        self.encode = encode
        self._send = send
        self._lasting = lasting
        self.cluster_id = state.engine.cluster_id
        self._by_name: WeakValueDictionary[str, TransactionalSession] = WeakValueDictionary()
        self._default_session: TransactionalSession | None = None

    def get(self, name: str | None = None, *, lasting: bool = True) -> TransactionalSession:
        """Return the session of the transactional id `name`, or of the producer's own. It is created at its first use.

        A session for a `name` is referenced only weakly here, so the caller must keep a reference. `lasting` applies
        only with a `name`: it says that a restarted process will use this id again, so the id is not deleted at the
        end.
        """
        transactional_id = name or self._default_name
        session = self._by_name.get(transactional_id)
        if session is None:
            session = TransactionalSession(
                transactional_id, self._state, self._send, lasting=lasting if name else self._lasting
            )
            self._by_name[transactional_id] = session
            if not name:
                self._default_session = session  # `_by_name` has only weak references
        return session

    async def check(self, topic: str, *fields: Any) -> EncodedRecord:
        """Encode a record and return it. Raises DeliveryError if its topic does not accept it.

        `fields` are its value, key, headers, partition, timestamp and, for a delayed event, its `StartTime`.
        """
        record = self.encode(topic, *fields)
        topic_metadata = self._state.engine.topics.get(topic) or await self.get().topics.find(topic)
        if record.partition is not None:
            await self.get().topics.refresh_if_partition_unknown(topic, record.partition)
        producer_record = ProducerRecord(
            topic, record.value, record.key, record.headers, record.partition, record.timestamp_ms
        )
        check_record(topic_metadata, producer_record, record.nbytes, self._state.clock.now_ms())
        return record

    @property
    def topics(self) -> list[KnownTopics]:
        """The topics of each session."""
        return [session.topics for session in self._by_name.values()]

    async def close(self) -> None:
        """End all transactions."""
        for session in list(self._by_name.values()):
            await session.close()


def _make_aborted_error(reason: str) -> Aborted:
    """Return the error for a transaction that was aborted for this reason."""
    return Aborted(f"The transaction was aborted, so nothing of it is stored. It can be repeated. Reason: {reason}")


class Transaction:
    """An `async with` block whose records are stored all together, or not at all. `Producer.transaction` returns it.

        async with producer.transaction() as t:
            t.send("orders", b"1 x tea", key=b"table-4")
            sent = await t.send("invoices", b"3.50")  # the offset is known before the commit

    The end of the block commits, and an exception aborts. The commit raises `Aborted` if the block can be repeated, and
    `Fenced` if another producer has the same `transactional_id`.
    """

    def __init__(self, session: TransactionalSession, encode: Encode) -> None:
        self._session = session
        self._encode = encode
        self._state = "new"

    async def __aenter__(self) -> Transaction:
        if self._state != "new":
            raise RuntimeError("This transaction has ended. Fix: call `producer.transaction()` for each one.")
        await self._session.begin()
        self._state = "open"
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._state = "ended"
        if error is None:
            await self._session.commit()
        else:
            await self._session.abort()

    def send(
        self,
        topic: str,
        value: Any = None,
        *,
        key: Any = None,
        headers: Headers = (),
        partition: int | None = None,
        timestamp_ms: int | None = None,
        delay: Duration | None = None,
        at: datetime | None = None,
    ) -> Delivery:
        """Add one record, with the arguments of `Producer.send`, and return its `Delivery`. You need not await it.

        Raises `BufferFullError`, `SerializationError`, `DeliveryError` if the topic does not accept the record, and
        RuntimeError outside of the block.
        """
        if self._state != "open":
            raise RuntimeError("This transaction is not open. Fix: send inside `async with producer.transaction()`.")
        start = parse_event_start(delay, at, timestamp_ms)
        return self._session.send(self._encode(topic, value, key, headers, partition, timestamp_ms, start))
