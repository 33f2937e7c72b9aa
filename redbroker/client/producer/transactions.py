"""Transactions of a producer: all records are stored and visible, or none (KIP-98).

    async with producer.transaction() as t:
        t.send("orders", b"1 x tea")
        t.send("invoices", b"3.50")

begin ─► send ─► commit: store all batches ─► end the transaction ─► its outcome is certain
                   └── an error, or an exception in the block: abort ─► `Aborted`, or `Fenced`
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from types import TracebackType
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar
from weakref import WeakValueDictionary

from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.timeouts import timeout
from redbroker.client.errors import Aborted, Fenced, ProducerRecord
from redbroker.client.producer.topic_queues import KnownTopics
from redbroker.client.producer.transactional_queue import TransactionState
from redbroker.client.producer.validation import check_record
from redbroker.client.types import EncodedHeaders, Headers
from redbroker.machines.transaction import ENDED

if TYPE_CHECKING:
    from redbroker.client.producer.delivery import Delivery
    from redbroker.client.producer.partition_queue import ProducerState
    from redbroker.engine.groups.offsets import Commit


log = logging.getLogger(__name__)

T = TypeVar("T")

RETRY_S = 0.05
RETRY_MAX_S = 1.0


class EncodedRecord(NamedTuple):
    """A record to send. `nbytes` is the most that it can take in a batch."""

    topic: str
    value: bytes | None
    key: bytes | None
    headers: EncodedHeaders
    partition: int | None
    timestamp_ms: int | None
    nbytes: int


Send = Callable[[KnownTopics, EncodedRecord], "Delivery"]
"""Accepts a record for these topics: `Producer` does."""
Encode = Callable[..., EncodedRecord]
"""Encodes a record, with the arguments of `Producer.send`. Raises SerializationError."""


class GroupOffsets(NamedTuple):
    """Offsets that a consumer commits in a transaction, with its membership."""

    group: str
    commits: Sequence[Commit]
    member_id: str = ""
    epoch: int = -1
    instance_id: str | None = None


class TransactionalSession:
    """One transactional id of a producer. It has at most one open transaction.

    The first `begin` fences earlier producers with this id, and aborts their open transaction. `undecided`: the last
    commit may have succeeded or not, because Redis did not respond. `lasting`: a restarted process uses the same id.
    """

    def __init__(self, name: str, of_producer: ProducerState, send: Send, *, lasting: bool) -> None:
        self._lasting = lasting
        self.name = name
        self._config = of_producer.config
        self._send = send
        self._transactions = of_producer.engine.transactions
        self._writes = of_producer.engine.transactional_writes
        self.state = TransactionState(of_producer, name)
        self.topics = KnownTopics(self.state)
        self.undecided = False
        self._open = asyncio.Lock()  # held from `begin` to the end of the transaction
        self._owner: asyncio.Task[Any] | None = None  # the task that has called `begin`
        self._ready = False  # `state.producer` may begin a transaction
        self._committing = False
        self._closed = False
        self._fenced: Fenced | None = None

    async def begin(self, group: str | None = None) -> None:
        """Begin a transaction, after the one of another task. `group`: offsets of this group will follow.

        Raises `Fenced`, or REQUEST_TIMED_OUT after `max_block_ms`.
        """
        if self._owner is asyncio.current_task() is not None:
            raise RuntimeError("A transaction is open in this task already. Fix: end it first; they cannot be nested.")
        limit_ms = self._config.max_block_ms
        try:
            async with timeout(limit_ms / 1000):
                await self._open.acquire()
        except TimeoutError:
            raise KafkaError(
                ErrorCode.REQUEST_TIMED_OUT,
                f"Another task has had a transaction of {self.name!r} open for max_block_ms ({limit_ms}). Fix: end it"
                " earlier, or use another transactional_id",
            ) from None
        try:
            if self._closed:
                raise RuntimeError("The producer was closed before the transaction began.")
            await self.state.no_joins()
            if not self._ready:
                await self._until_timeout(self._initialize)
            self.state.begin(self.state.producer, group)
            self.undecided = False
        except BaseException:
            self._open.release()
            raise
        self._owner = asyncio.current_task()

    def send(self, record: EncodedRecord) -> Delivery:
        """Add a record to the open transaction. Errors as `Producer.send_nowait`."""
        return self._send(self.topics, record)

    async def commit(self, offsets: GroupOffsets | None = None) -> None:
        """Store all records and the offsets, and commit. Returns when that is certain.

        Raises `Aborted`, `Fenced`, the error of a record that can never be stored, or REQUEST_TIMED_OUT if the outcome
        is `undecided` after `delivery_timeout_ms`.
        """
        if self._owner is None:
            raise aborted("The producer was closed.")
        state = self.state
        self._committing = True
        try:
            await self._store(offsets)
            if state.number is not None:
                self.undecided = True
                await self._until_timeout(self._commit)
                self.undecided = False
        except KafkaError as error:
            if self.undecided and error.code not in ENDED:
                self._ready = False
                raise
            self.undecided = False
            await self._abort(fenced=error.code in ENDED)
            if self._fenced is not None:
                raise self._fenced from error
            if error.retriable or error.code in ENDED:
                raise aborted(str(error)) from error
            raise
        except BaseException:
            self._ready = False
            self.topics.discard(aborted("The commit was cancelled."))
            raise
        finally:
            self._committing = False
            self._release()

    async def abort(self) -> None:
        """Discard all records. If Redis does not respond, the next `begin` or the transaction's time-out does that."""
        if self._owner is None:
            return
        try:
            await self._abort()
        finally:
            self._release()

    async def was_committed(self) -> bool:
        """The outcome of the last transaction, if it is `undecided`. If it is still open, it is aborted."""
        with contextlib.suppress(Fenced):
            await self._until_timeout(self._initialize)
        committed = await self._until_timeout(self._is_committed)
        self.undecided = False
        return committed

    async def close(self) -> None:
        """Abort the open transaction, unless it is being committed: then wait for its end."""
        self._closed = True
        if not self._committing:
            await self.abort()
        async with self._open:
            if self._ready and not self._lasting:
                with contextlib.suppress(KafkaError):  # then it expires later
                    await self._transactions.forget(self.name)

    # --- inside --------------------------------------------------------------------------------------------------

    def _release(self) -> None:
        self._owner = None
        self._open.release()

    async def _until_timeout(self, request: Callable[[], Awaitable[T]]) -> T:
        """Repeat a request while it fails with a retriable error, for `delivery_timeout_ms`."""
        limit_ms = self._config.delivery_timeout_ms
        try:
            return await Backoff(RETRY_S, RETRY_MAX_S).retry(request, within_s=limit_ms / 1000)
        except KafkaError as error:
            if not error.retriable:
                raise
            unknown = " The last transaction may be committed or not." if self.undecided else ""
            raise KafkaError(
                ErrorCode.REQUEST_TIMED_OUT,
                f"Transactional id {self.name!r}: {self.state.engine.server} did not respond within delivery_timeout_ms"
                f" ({limit_ms}).{unknown} Last error: {error}",
            ) from error

    async def _initialize(self) -> None:
        """Get a producer id and epoch. That aborts the last transaction if it is open."""
        if self._fenced is not None:
            raise self._fenced
        state = self.state
        timeout_ms = self._config.transaction_timeout_ms
        if timeout_ms == type(self._config).model_fields["transaction_timeout_ms"].default:
            timeout_ms = min(timeout_ms, state.engine.settings.transaction_timeout_ms_max)
        known = None if state.producer.id < 0 else state.producer
        try:
            state.producer = await self._transactions.init_producer(self.name, timeout_ms, known, outlives_restore=True)
        except KafkaError as error:
            if error.code is ErrorCode.PRODUCER_FENCED:
                self._fenced = Fenced(self.name)
                raise self._fenced from error
            raise
        self._ready = True

    async def _store(self, offsets: GroupOffsets | None) -> None:
        """Store all records and the offsets. Raises the first error."""
        with self.state.flushing():
            if offsets is None:
                await self.topics.flush()
            else:
                await asyncio.gather(self.topics.flush(), self._store_offsets(offsets))
        if self.state.failure is not None:
            raise self.state.failure

    async def _store_offsets(self, offsets: GroupOffsets) -> None:
        state = self.state
        number = await state.join()
        errors = await self._writes.commit_offsets(
            self.name,
            state.producer,
            offsets.group,
            offsets.commits,
            number=number,
            member_id=offsets.member_id,
            epoch=offsets.epoch,
            instance_id=offsets.instance_id,
        )
        for error in errors:
            if error is not None:
                raise error

    async def _commit(self) -> None:
        """Commit. A repeated request has the same result (KIP-890), unless the epoch has changed since."""
        state = self.state
        try:
            state.producer = await self._transactions.end(self.name, state.producer, commit=True)
        except KafkaError as error:
            if error.code not in ENDED or not await self._is_committed():
                raise
            self._ready = False

    async def _is_committed(self) -> bool:
        return self.state.number is not None and await self._transactions.is_committed(self.name, self.state.number)

    async def _abort(self, *, fenced: bool = False) -> None:
        """Discard all records, and abort the transaction. `fenced`: another process has ended it."""
        state = self.state
        self.topics.discard(aborted("The transaction was aborted."))
        await state.no_joins()
        if state.number is None and self._ready and not fenced:
            # It may have timed out before the reply to its first request. Then the next one needs a new epoch.
            self._ready = state.failure is None or state.failure.code not in ENDED
            return
        self._ready = False
        try:
            if fenced:
                await self._initialize()
            else:
                state.producer = await self._transactions.end(self.name, state.producer, commit=False)
                self._ready = True
        except KafkaError as error:
            if error.code in ENDED:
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
        self._own: TransactionalSession | None = None

    def get(self, name: str = "", *, lasting: bool = True) -> TransactionalSession:
        """The session of a transactional id, by default the producer's own. The caller must keep others."""
        session = self._by_name.get(name or self._default_name)
        if session is None:
            session = TransactionalSession(
                name or self._default_name,
                self._state,
                self._send,
                lasting=lasting if name else self._lasting,
            )
            self._by_name[session.name] = session
            self._own = self._own if name else session
        return session

    async def check(self, topic: str, *fields: Any) -> EncodedRecord:
        """Encode a record, with the fields of `EncodedRecord`. Raises DeliveryError if its topic does not accept it."""
        record = self.encode(topic, *fields)
        found = self._state.engine.topics.get(topic) or await self.get().topics.find(topic)
        of_user = ProducerRecord(topic, record.value, record.key, record.headers, record.partition, record.timestamp_ms)
        check_record(found, of_user, record.nbytes, self._state.clock.now_ms())
        return record

    @property
    def topics(self) -> list[KnownTopics]:
        """The topics of each session."""
        return [each.topics for each in self._by_name.values()]

    async def close(self) -> None:
        """End all transactions."""
        for session in list(self._by_name.values()):
            await session.close()


def aborted(why: str) -> Aborted:
    """The error of a transaction that was aborted."""
    return Aborted(f"The transaction was aborted, so nothing of it is stored. It can be repeated. Reason: {why}")


class Transaction:
    """A transaction of `Producer.transaction`. Everything it can do:

    async with producer.transaction() as t:
        t.send("orders", b"1 x tea", key=b"table-4")
        sent = await t.send("invoices", b"3.50")  # the offset is known before the commit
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
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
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
    ) -> Delivery:
        """Add one record, with the arguments and errors of `Producer.send_nowait`. You need not await the result."""
        if self._state != "open":
            raise RuntimeError("This transaction is not open. Fix: send inside `async with producer.transaction()`.")
        return self._session.send(self._encode(topic, value, key, headers, partition, timestamp_ms))
