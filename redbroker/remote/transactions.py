"""Transactions, with the second protocol (KIP-890): a write adds its partition, and each end returns a new epoch.

No API returns the outcome of a transaction. But EndTxn can be repeated: until the producer's epoch changes again, it
returns the same. So an EndTxn without a result is always repeated before the producer asks for a new epoch.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.machines.transaction import ENDED, ProducerEpoch
from redbroker.remote.appends import as_of_engine
from redbroker.remote.brokers import TRANSACTION
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.engine.groups.offsets import Commit
    from redbroker.engine.log.log import Append, Appended
    from redbroker.engine.metadata.topic import Topic
    from redbroker.remote.appends import Appends
    from redbroker.remote.brokers import Brokers
    from redbroker.remote.offsets import RemoteOffsets

EPOCHS = 1 << 16
LANES = 3
MARKERS_S = 2.0
"""For so long, a request waits for the markers of the transaction before."""
REMEMBERED_MAX = 10_000


class RemoteTransactions:
    """See `ClientTransactions` and `ClientWrites`. The number of a transaction is made from its producer and epoch."""

    def __init__(self, brokers: Brokers, appends: Appends, offsets: RemoteOffsets) -> None:
        self._brokers = brokers
        self._appends = appends
        self._offsets = offsets
        self._unanswered: dict[ProducerEpoch, bool] = {}  # EndTxn without a result, and whether it commits
        self._ended: dict[ProducerEpoch, tuple[bool, ProducerEpoch]] = {}  # of those: committed, and the next epoch
        self._timeouts_ms: dict[str, int] = {}

    async def init_producer(
        self, name: str, timeout_ms: int, known: ProducerEpoch | None = None, *, outlives_restore: bool = False
    ) -> ProducerEpoch:
        if self._brokers.features.get("transaction.version", 0) < 2:
            raise KafkaError(
                ErrorCode.UNSUPPORTED_VERSION,
                "Transactions need the feature transaction.version=2 of Apache Kafka 4. Fix: kafka-features.sh upgrade"
                " --feature transaction.version=2",
            )
        _remember(self._timeouts_ms, name, timeout_ms)
        if known is not None and known in self._unanswered:
            await self._settle(name, known)
        return await self._init(name, self._ended[known][1] if known in self._ended else known)

    async def add(
        self, name: str, producer: ProducerEpoch, partitions: Iterable[tuple[Topic, int]], groups: Iterable[str]
    ) -> int:
        return producer.id * EPOCHS + producer.epoch

    async def append(self, name: str, number: int, entry: Append, timeout_ms: int) -> Appended | KafkaError:
        return await self._appends.submit(entry, -1, timeout_ms, name)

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
        commit = partial(
            self._offsets.commit,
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
        is_first = producer not in self._unanswered
        _remember(self._unanswered, producer, commit)
        try:
            following = await self._ask("end_txn", name, producer, committed=commit)
        except KafkaError as error:
            if is_first and not error.retriable and error.code is not ErrorCode.UNKNOWN_SERVER_ERROR:
                self._unanswered.pop(producer, None)
            raise
        self._unanswered.pop(producer, None)
        return following

    async def is_committed(self, name: str, number: int) -> bool:
        producer = ProducerEpoch(*divmod(number, EPOCHS))
        try:
            if producer in self._unanswered:
                await self._settle(name, producer)
        except KafkaError as error:
            if error.code is not ErrorCode.PRODUCER_FENCED:
                raise
            raise KafkaError(
                ErrorCode.UNKNOWN_SERVER_ERROR,
                f"The last transaction may be committed or not: its response was lost, and another producer has the"
                f" transactional id {name!r} now. Fix: give each process its own.",
            ) from None
        return producer in self._ended and self._ended[producer][0]

    async def forget(self, name: str) -> None:
        """The brokers delete the id after transactional.id.expiration.ms."""
        self._timeouts_ms.pop(name, None)

    async def _settle(self, name: str, producer: ProducerEpoch) -> None:
        """Repeat an EndTxn. If it is rejected although no other producer has the id, the transaction has timed out."""
        commit = self._unanswered[producer]
        try:
            outcome = commit, await self.end(name, producer, commit=commit)
        except KafkaError as error:
            if error.code not in ENDED:
                raise
            outcome = False, await self._init(name, producer)
        self._unanswered.pop(producer, None)
        _remember(self._ended, producer, outcome)

    async def _init(self, name: str, known: ProducerEpoch | None) -> ProducerEpoch:
        timeout_ms = min(self._timeouts_ms.get(name, 60_000), 2**31 - 1)
        return await self._ask(
            "init_producer_id", name, known or ProducerEpoch(-1, -1), transaction_timeout_ms=timeout_ms
        )

    async def _ask(self, api: str, name: str, producer: ProducerEpoch, **fields: Any) -> ProducerEpoch:
        """The requests of an id stay in order: a cancelled InitProducerId that came late would fence its producer."""
        fields |= {"lane": f"transactions {hash(name) % LANES}"}

        async def ask() -> ProducerEpoch:
            async with self._brokers.coordinator(TRANSACTION, name) as to:
                response = await self._brokers.ask(
                    api, to=to, transactional_id=name, producer_id=producer.id, producer_epoch=producer.epoch, **fields
                )
                if error := self._brokers.error(response, (Permission.WRITE_TRANSACTIONAL_ID, name)):
                    raise as_of_engine(error)
            return ProducerEpoch(response.producer_id, response.producer_epoch)

        return await Backoff(0.005, 0.1).retry(
            ask, lambda error: error.code is ErrorCode.CONCURRENT_TRANSACTIONS, within_s=MARKERS_S
        )


def _remember(entries: dict[Any, Any], key: object, value: object) -> None:
    entries[key] = value
    if len(entries) > REMEMBERED_MAX:
        del entries[next(iter(entries))]
