"""Transactions, with the second protocol (KIP-890): a write adds its partition, and each end returns a new epoch.

No API returns the outcome of a transaction. But EndTxn can be repeated: until the producer's epoch changes again, it
returns the same. So an EndTxn without a result is always repeated before the producer asks for a new epoch.
"""

import logging
from collections.abc import Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.client.remote.appends import with_engine_code
from redbroker.client.remote.brokers import INT32_MAX, TRANSACTION_KEY_TYPE
from redbroker.client.remote.remedies import BRIEF_WAIT_S, repeat
from redbroker.engine.rules.producer_epoch import TRANSACTION_OVER_ERRORS, ProducerEpoch
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.client.remote.appends import Appends
    from redbroker.client.remote.brokers import Brokers
    from redbroker.client.remote.offsets import RemoteOffsets
    from redbroker.engine.groups.offsets import Commit
    from redbroker.engine.log.log import Append, Appended
    from redbroker.engine.metadata.topic import Topic

log = logging.getLogger(__name__)

EPOCHS_PER_PRODUCER_ID = 1 << 16
"""The number of a transaction is its producer id times this, plus its epoch."""
CONNECTIONS_PER_COORDINATOR = 3
"""The connections to each coordinator. A transactional id always uses the same one."""
MARKERS_S = 2.0
"""For so long, a request waits for the markers of the transaction before."""
REMEMBERED_MAX = 10_000
ACKS_ALL = -1
NO_PRODUCER = ProducerEpoch(-1, -1)


class Outcome(NamedTuple):
    """How a transaction has ended, and the producer id and epoch for the next one."""

    committed: bool
    next_producer: ProducerEpoch


class RemoteTransactions:
    """Runs transactions with Kafka's protocol. It implements `ClientTransactions` and `ClientWrites`.

    `name` is always the transactional id. The number of a transaction is made from its producer id and epoch.
    """

    def __init__(self, brokers: Brokers, appends: Appends, offsets: RemoteOffsets) -> None:
        self._brokers = brokers
        self._appends = appends
        self._offsets = offsets
        self._unanswered_ends: dict[ProducerEpoch, bool] = {}  # EndTxn without a result, and whether it commits
        self._outcomes: dict[ProducerEpoch, Outcome] = {}  # what `_find_out_outcome` has found out about those
        self._timeouts_ms: dict[str, int] = {}
        self._is_private: dict[str, bool] = {}

    async def init_producer(
        self,
        name: str,
        timeout_ms: int,
        previous: ProducerEpoch | None = None,
        *,
        outlives_restore: bool = False,
        is_private: bool = False,
    ) -> ProducerEpoch:
        """Return a new producer id and epoch for a transactional id. `previous` is the one that the caller had before.

        If the last EndTxn of `previous` got no result, it is repeated first. Raises UNSUPPORTED_VERSION if the brokers
        lack the second protocol of transactions.

        `is_private` says that no other producer can have this id. If the brokers fence it, they have lost its latest
        epochs, so it begins again instead of raising PRODUCER_FENCED.

        `outlives_restore` has no effect here, because Kafka's protocol has no field for it.
        """
        if self._brokers.features.get("transaction.version", 0) < 2:
            raise KafkaError(
                ErrorCode.UNSUPPORTED_VERSION,
                "Transactions need the feature transaction.version=2 of Apache Kafka 4. Fix: kafka-features.sh upgrade"
                " --feature transaction.version=2",
            )
        _remember(self._timeouts_ms, name, timeout_ms)
        _remember(self._is_private, name, is_private)
        if previous is not None and previous in self._unanswered_ends:
            await self._find_out_outcome(name, previous)
        latest_producer = self._outcomes[previous].next_producer if previous in self._outcomes else previous
        return await self._request_epoch(name, latest_producer)

    async def add(
        self, name: str, producer: ProducerEpoch, partitions: Iterable[tuple[Topic, int]], groups: Iterable[str]
    ) -> int:
        """Return a number that identifies the producer's current transaction, made from its producer id and epoch.

        This sends no request. With KIP-890, each write adds its partition or group to the transaction by itself.
        """
        return producer.id * EPOCHS_PER_PRODUCER_ID + producer.epoch

    async def append(self, name: str, number: int, entry: Append, timeout_ms: int) -> Appended | KafkaError:
        """Send a batch of a transaction with acks=all, and return its result."""
        return await self._appends.submit(entry, ACKS_ALL, timeout_ms, name)

    async def commit_offsets(
        self,
        name: str,
        producer: ProducerEpoch,
        group: str,
        commits: Sequence[Commit],
        *,
        number: int = -1,
        member_id: str = "",
        epoch: int = -1,
        instance_id: str | None = None,
    ) -> list[KafkaError | None]:
        """Add offsets of a group to the transaction of the transactional id `name`. Return None or an error for each.

        Retriable errors are retried for `MARKERS_S`, because the previous transaction may still be ending.
        """
        commit = partial(
            self._offsets.commit_once,
            group,
            commits,
            member_id=member_id,
            epoch=epoch,
            instance_id=instance_id,
            transactional_id=name,
            producer_id=producer.id,
            producer_epoch=producer.epoch,
        )
        return await Backoff(0.005, 0.1).retry(commit, within_s=MARKERS_S)

    async def end(self, name: str, producer: ProducerEpoch, *, commit: bool) -> ProducerEpoch:
        """Commit or abort the transaction with EndTxn, and return the producer id and epoch for the next one.

        An abort is repeated after temporary errors, for `BRIEF_WAIT_S`. The caller repeats a commit.
        """
        end_once = partial(self._end_once, name, producer, commit=commit)
        return await repeat(end_once, within_s=0 if commit else BRIEF_WAIT_S)

    async def _end_once(self, name: str, producer: ProducerEpoch, *, commit: bool) -> ProducerEpoch:
        """Send one EndTxn, and return the producer id and epoch for the next transaction.

        After an error, the outcome is usually unknown. The request then stays in `_unanswered_ends`, so that it can be
        repeated to find out. It is only removed if the very first attempt was clearly rejected, and so had no effect.
        """
        is_first_attempt = producer not in self._unanswered_ends
        _remember(self._unanswered_ends, producer, commit)
        try:
            next_producer = await self._ask_coordinator("end_txn", name, producer, committed=commit)
        except KafkaError as error:
            is_clear_rejection = not error.retriable and error.code is not ErrorCode.UNKNOWN_SERVER_ERROR
            if is_first_attempt and is_clear_rejection:
                self._unanswered_ends.pop(producer, None)
            raise
        self._unanswered_ends.pop(producer, None)
        return next_producer

    async def is_committed(self, name: str, number: int) -> bool:
        """Return whether a transaction whose EndTxn got no result was committed. That request is repeated to find out.

        Raises UNKNOWN_SERVER_ERROR if another producer has the transactional id now, because the outcome is then lost.
        """
        producer = ProducerEpoch(*divmod(number, EPOCHS_PER_PRODUCER_ID))
        try:
            if producer in self._unanswered_ends:
                await self._find_out_outcome(name, producer)
        except KafkaError as error:
            if error.code is not ErrorCode.PRODUCER_FENCED:
                raise
            raise KafkaError(
                ErrorCode.UNKNOWN_SERVER_ERROR,
                f"The last transaction may be committed or not: its response was lost, and another producer has the"
                f" transactional id {name!r} now. Fix: give each process its own.",
            ) from None
        return producer in self._outcomes and self._outcomes[producer].committed

    async def forget(self, name: str) -> None:
        """Forget a transactional id in this process. The brokers delete it after transactional.id.expiration.ms."""
        self._timeouts_ms.pop(name, None)
        self._is_private.pop(name, None)

    async def _find_out_outcome(self, name: str, producer: ProducerEpoch) -> None:
        """Repeat an EndTxn request that got no result, and remember the outcome of its transaction in `_outcomes`.

        If the broker responds that the transaction is over, this asks for a new epoch. That raises if another producer
        has taken the transactional id. If it succeeds, the transaction had timed out, and counts as aborted.
        """
        commit = self._unanswered_ends[producer]
        try:
            next_producer = await self._end_once(name, producer, commit=commit)
            outcome = Outcome(committed=commit, next_producer=next_producer)
        except KafkaError as error:
            if error.code not in TRANSACTION_OVER_ERRORS:
                raise
            next_producer = await self._request_epoch(name, producer)
            outcome = Outcome(committed=False, next_producer=next_producer)
        self._unanswered_ends.pop(producer, None)
        _remember(self._outcomes, producer, outcome)

    async def _request_epoch(self, name: str, previous: ProducerEpoch | None) -> ProducerEpoch:
        """Return a new producer id and epoch. Raises PRODUCER_FENCED if another producer has replaced `previous`.

        No other producer can have a private transactional id. There, that error means that the brokers have lost
        `previous`, so the id is initialized again.
        """
        try:
            return await self._send_init(name, previous)
        except KafkaError as error:
            if error.code is not ErrorCode.PRODUCER_FENCED or previous is None or not self._is_private.get(name):
                raise
        log.warning("The broker has lost the latest transactions of %r, so its producer begins again.", name)
        try:
            return await self._request_epoch_after(name, previous)
        except KafkaError as error:
            if error.code is not ErrorCode.PRODUCER_FENCED:
                raise
            message = f"The broker has lost transactions of {name!r} again, while its producer got a new epoch."
            raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, message) from error  # so the caller retries

    async def _request_epoch_after(self, name: str, previous: ProducerEpoch) -> ProducerEpoch:
        """Take over a transactional id, and return another producer id than `previous` has, or a higher epoch.

        Partitions may still know `previous`, and reject lower epochs. Each request raises the epoch by only one.
        """
        producer = await self._send_init(name, previous=None)
        for _ in range(previous.epoch + 1):
            if producer.id != previous.id or producer.epoch > previous.epoch:
                break
            producer = await self._send_init(name, producer)
        return producer

    async def _send_init(self, name: str, previous: ProducerEpoch | None) -> ProducerEpoch:
        """Send InitProducerId with the transaction timeout of this id, and return the new producer id and epoch."""
        timeout_ms = min(self._timeouts_ms.get(name, 60_000), INT32_MAX)
        return await self._ask_coordinator(
            "init_producer_id", name, previous or NO_PRODUCER, transaction_timeout_ms=timeout_ms
        )

    async def _ask_coordinator(self, api: str, name: str, producer: ProducerEpoch, **fields: Any) -> ProducerEpoch:
        """Send a request to the coordinator of the transactional id `name`, and return the new producer id and epoch.

        The request is retried while the previous transaction is still ending. All requests of one transactional id use
        the same connection, so they stay in order. Otherwise an InitProducerId whose caller was cancelled could arrive
        after a later one, and would fence the producer.
        """
        fields |= {"connection_name": f"transactions {hash(name) % CONNECTIONS_PER_COORDINATOR}"}

        async def ask() -> ProducerEpoch:
            async with self._brokers.use_coordinator(TRANSACTION_KEY_TYPE, name) as coordinator:
                response = await self._brokers.ask(
                    api,
                    to=coordinator,
                    transactional_id=name,
                    producer_id=producer.id,
                    producer_epoch=producer.epoch,
                    **fields,
                )
                if error := self._brokers.find_error(response, (Permission.WRITE_TRANSACTIONAL_ID, name)):
                    raise with_engine_code(error)
            return ProducerEpoch(response.producer_id, response.producer_epoch)

        return await Backoff(0.005, 0.1).retry(
            ask, lambda error: error.code is ErrorCode.CONCURRENT_TRANSACTIONS, within_s=MARKERS_S
        )


def _remember(entries: dict[Any, Any], key: object, value: object) -> None:
    """Store an entry, and drop the oldest one if there are more than `REMEMBERED_MAX`."""
    entries[key] = value
    if len(entries) > REMEMBERED_MAX:
        del entries[next(iter(entries))]
