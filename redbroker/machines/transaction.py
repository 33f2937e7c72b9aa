"""The state machine of one transactional id (KIP-98, KIP-360, KIP-890).

    step(transaction, event, now_ms) -> Step(transaction, response)

    Empty ──Add──► Ongoing ──End────► PrepareCommit ──Complete──► CompleteCommit
                    ▲    │     └────► PrepareAbort ───Complete──► CompleteAbort
                    │    └──Abort────►     ▲                             │
                    └──────────────────────┼───────Add───────────────────┘

In a Prepare state, the outcome is decided, and the markers are being written. No other event applies until they are all
stored: the response is `UNFINISHED`. The engine then writes the markers, applies `Complete`, and applies the event
again.

Each transaction has a number. Partitions know it, so a request or marker that arrives late never touches a later
transaction. Epochs cannot ensure this, because old clients use one epoch for many transactions.

Clients have two protocols. With the first, an epoch changes only in InitProducerId. With the second (EndTxn v5), each
end of a transaction returns a new epoch: `End.bumps`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError, known_later
from redbroker.base.later_fields import later_fields

EMPTY = "Empty"
ONGOING = "Ongoing"
PREPARE_COMMIT = "PrepareCommit"
PREPARE_ABORT = "PrepareAbort"
COMPLETE_COMMIT = "CompleteCommit"
COMPLETE_ABORT = "CompleteAbort"
ENDING = frozenset({PREPARE_COMMIT, PREPARE_ABORT})
CLOSED = frozenset({EMPTY, COMPLETE_COMMIT, COMPLETE_ABORT})

EPOCH_MAX = 32_766
"""The last epoch that a client receives. After it, the producer gets a new id (KIP-360)."""
GROUPS_MAX = 1_000
"""Most groups in one transaction."""
COMMITTED_MAX = 16
"""How many committed transactions are remembered, in case Redis loses a marker."""
ENDED = frozenset(
    {
        ErrorCode.INVALID_PRODUCER_EPOCH,
        ErrorCode.INVALID_PRODUCER_ID_MAPPING,
        ErrorCode.INVALID_TXN_STATE,
        ErrorCode.PRODUCER_FENCED,
    }
)
"""The transaction is over: it was open for too long, or another producer has its transactional id."""


class ProducerEpoch(NamedTuple):
    """A producer id and its epoch."""

    id: int
    epoch: int


class Transaction(NamedTuple):
    """The last transaction of a transactional id, and the producer that may begin the next one.

    `before` is the producer before its last change. A client that did not receive the response to this change still
    sends the old one. After InitProducerId of another client it is None, which fences the old client.

    `marker` is the producer in the markers of a transaction that is being ended or has ended.
    `partitions` are pairs of topic id (32 hex digits) and partition. `groups` have offsets in the transaction.
    `committed` are the numbers of the last committed transactions, newest first.
    `extra`: see later_fields.py.
    """

    producer: ProducerEpoch
    timeout_ms: int
    state: str = EMPTY
    before: ProducerEpoch | None = None
    marker: ProducerEpoch | None = None
    number: int = 0
    started_ms: int = -1
    partitions: frozenset[tuple[str, int]] = frozenset()
    groups: frozenset[str] = frozenset()
    committed: tuple[int, ...] = ()
    extra: Mapping[str, Any] = MappingProxyType({})

    @property
    def is_open(self) -> bool:
        """Whether consumers may still wait for it. They may if only a later version knows the state."""
        return self.state not in CLOSED

    def open_ms(self, now_ms: int) -> int:
        """How long it is open, or 0 if only a later version knows when it began."""
        return max(0, now_ms - self.started_ms) if self.started_ms >= 0 else 0

    @property
    def is_known(self) -> bool:
        """Whether this version knows the state. If not, only a later one may change the transaction."""
        return self.state == ONGOING or self.ending or self.state in CLOSED

    @property
    def ending(self) -> bool:
        """Whether the outcome is decided, but markers may be missing."""
        return self.state in ENDING

    @property
    def commits(self) -> bool:
        """Whether the outcome is, or was, to commit."""
        return self.state in (PREPARE_COMMIT, COMPLETE_COMMIT)

    @property
    def deadline_ms(self) -> int | None:
        """When an open transaction must be aborted, by the server's clock."""
        return self.started_ms + self.timeout_ms if self.state == ONGOING else None

    def to_json(self) -> dict[str, Any]:
        """The stored value."""
        topics: dict[str, list[int]] = {}
        for topic, partition in sorted(self.partitions):
            topics.setdefault(topic, []).append(partition)
        return {
            "producer": list(self.producer),
            "timeout_ms": self.timeout_ms,
            "state": self.state,
            "before": self.before and list(self.before),
            "marker": self.marker and list(self.marker),
            "number": self.number,
            "started_ms": self.started_ms,
            "partitions": topics,
            "groups": sorted(self.groups),
            "committed": self.committed,
            **self.extra,
        }

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> Transaction:
        """Read a stored value."""
        before = value["before"]
        marker = value["marker"]
        return cls(
            ProducerEpoch(*value["producer"][:2]),
            int(value["timeout_ms"]),
            str(value["state"]),
            None if before is None else ProducerEpoch(*before[:2]),
            None if marker is None else ProducerEpoch(*marker[:2]),
            int(value["number"]),
            int(value["started_ms"]),
            frozenset((topic, each) for topic, numbers in value["partitions"].items() for each in numbers),
            frozenset(value["groups"]),
            tuple(value["committed"]),
            later_fields(value, FIELDS),
        )


FIELDS = Transaction(ProducerEpoch(0, 0), 0).to_json().keys()


# --- events ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class InitProducer:
    """InitProducerId: returns the `ProducerEpoch` that the client must use.

    `known` is the producer that a client had before an error (KIP-360). `new_id` is used if a new producer id is
    needed.

    No client receives an id or epoch before it is stored, and both grow. So if it has a later one, Redis has older
    data, for example from a backup. Kafka fences it then. With `outlives_restore`, it gets a new id instead.
    """

    timeout_ms: int
    new_id: int
    known: ProducerEpoch | None = None
    outlives_restore: bool = False


@dataclass(frozen=True, slots=True)
class Add:
    """Adds partitions and groups, and begins a transaction if none is open. Returns its number.

    Without `new`, it only checks that all were added before.
    """

    producer: ProducerEpoch
    partitions: frozenset[tuple[str, int]] = frozenset()
    groups: frozenset[str] = frozenset()
    new: bool = True


@dataclass(frozen=True, slots=True)
class End:
    """EndTxn: commits or aborts, and returns the `ProducerEpoch` for the next transaction.

    `number` is the transaction that the client means, or None if that is certain. Clients of the first protocol use
    one epoch for many transactions, so a late request could otherwise end a later one (KAFKA-17754).
    """

    producer: ProducerEpoch
    commit: bool
    bumps: bool
    new_id: int
    number: int | None = None


@dataclass(frozen=True, slots=True)
class Abort:
    """Aborts the transaction with this number, if it is still open, and fences its producer. Returns whether it did.

    This ends transactions that are open too long, or whose client is gone.
    """

    number: int
    new_id: int


@dataclass(frozen=True, slots=True)
class Complete:
    """All markers of the transaction with this number are stored."""

    number: int


@dataclass(frozen=True, slots=True)
class Finish:
    """Returns None after a transaction that is being ended has all its markers."""


Event = InitProducer | Add | End | Abort | Complete | Finish


class Unfinished:
    """The type of `UNFINISHED`."""


UNFINISHED: Final = Unfinished()
"""The response while a transaction is being ended: write its markers, then apply the event again."""


class Step(NamedTuple):
    """The result of an event. `transaction` is the same object if nothing changed. An error is a `KafkaError`."""

    transaction: Transaction | None
    response: Any


def step(now: Transaction | None, event: Event, now_ms: int) -> Step:
    """Apply an event to a transactional id, which is None if it is unknown. `now_ms` is the server's time."""
    if now is not None and not now.is_known:
        return Step(now, LATER_STATE)
    if isinstance(event, InitProducer):
        return _init_producer(now, event)
    if isinstance(event, Complete):
        return _complete(now, event)
    if isinstance(event, Abort):
        if now is None or now.state != ONGOING or now.number != event.number:
            return Step(now, False)
        return Step(_decided(now, commit=False, bumps=True, new_id=event.new_id), True)
    if isinstance(event, Finish):
        return Step(now, UNFINISHED if now is not None and now.ending else None)
    if now is None:
        return Step(now, UNKNOWN_ID)
    if isinstance(event, Add):
        return _add(now, event, now_ms)
    return _end_bumping(now, event) if event.bumps else _end(now, event)


UNKNOWN_ID = KafkaError(
    ErrorCode.INVALID_PRODUCER_ID_MAPPING, "The transactional id does not have this producer id. Initialize it again."
)
FENCED = KafkaError(
    ErrorCode.PRODUCER_FENCED,
    "The epoch of the producer is too old: another producer has the same transactional id, or its transaction was open"
    " for longer than transaction.timeout.ms.",
)
WRONG_STATE = KafkaError(ErrorCode.INVALID_TXN_STATE, "The transaction cannot end like this: it is not open.")
NOT_ADDED = KafkaError(
    ErrorCode.INVALID_TXN_STATE,
    "The partition or group was not added to the transaction, or the transaction has ended.",
)
TOO_MANY_GROUPS = KafkaError(
    ErrorCode.POLICY_VIOLATION, f"One transaction can contain the offsets of {GROUPS_MAX} groups at most."
)
LATER_STATE = known_later("The transaction has an unknown state", ErrorCode.COORDINATOR_NOT_AVAILABLE)
OTHER_NUMBER = KafkaError(ErrorCode.CONCURRENT_TRANSACTIONS, "Another transaction is open. Send the request again.")


def _next(producer: ProducerEpoch, new_id: int) -> ProducerEpoch:
    """The producer with the next epoch. `new_id` is from the clock of a worker, which can be behind that of another."""
    if producer.epoch >= EPOCH_MAX:
        return ProducerEpoch(max(new_id, producer.id + 1), 0)
    return producer._replace(epoch=producer.epoch + 1)


def _init_producer(now: Transaction | None, event: InitProducer) -> Step:
    if now is None:
        created = Transaction(ProducerEpoch(event.new_id, 0), event.timeout_ms)
        return Step(created, created.producer)
    if now.ending:
        return Step(now, UNFINISHED)
    # A client that missed the last response sends the producer before. It cannot have begun a transaction since.
    valid = (None, now.producer) if now.state == ONGOING else (None, now.producer, now.before)
    lost = event.known if event.outlives_restore and event.known and event.known > now.producer else None
    if event.known not in valid and lost is None:
        return Step(now, FENCED)
    if now.state == ONGOING:
        return Step(_decided(now, commit=False, bumps=True, new_id=event.new_id), UNFINISHED)
    changed = now._replace(state=EMPTY, started_ms=-1, timeout_ms=event.timeout_ms)
    if lost:
        changed = changed._replace(producer=_next(lost._replace(epoch=EPOCH_MAX), event.new_id), before=lost)
    elif event.known is None or event.known == now.producer:
        before = None if event.known is None else now.producer
        changed = changed._replace(producer=_next(now.producer, event.new_id), before=before)
    return Step(changed, changed.producer)  # if `known` is the one before, this is a retry: the same response again


def _add(now: Transaction, event: Add, now_ms: int) -> Step:
    if event.producer.id != now.producer.id:
        return Step(now, UNKNOWN_ID)
    if event.producer != now.producer:
        return Step(now, FENCED)
    added = now.state == ONGOING and event.partitions <= now.partitions and event.groups <= now.groups
    if added or not event.new:
        return Step(now, now.number if added else NOT_ADDED)
    if now.ending:
        return Step(now, UNFINISHED)
    before = now
    if now.state != ONGOING:
        number = max(now.number + 1, now_ms)
        now = now._replace(state=ONGOING, number=number, started_ms=now_ms, partitions=frozenset(), groups=frozenset())
    changed = now._replace(partitions=now.partitions | event.partitions, groups=now.groups | event.groups)
    if len(changed.groups) > GROUPS_MAX:
        return Step(before, TOO_MANY_GROUPS)
    return Step(changed, changed.number)


def _end(now: Transaction, event: End) -> Step:
    """The first protocol: the epoch stays, so a repeated request looks like a new one."""
    if event.producer.id != now.producer.id:
        return Step(now, UNKNOWN_ID)
    if event.producer != now.producer:
        return Step(now, FENCED)
    if now.ending:
        return Step(now, UNFINISHED)
    if now.state == ONGOING:
        if event.number not in (None, now.number):
            return Step(now, OTHER_NUMBER)
        return Step(_decided(now, commit=event.commit, bumps=False, new_id=event.new_id), now.producer)
    done = COMPLETE_COMMIT if event.commit else COMPLETE_ABORT
    return Step(now, now.producer if now.state == done else WRONG_STATE)


def _end_bumping(now: Transaction, event: End) -> Step:
    """The second protocol (KIP-890): a request with the producer before the current one is a repeated one."""
    repeated = event.producer == now.before
    if event.producer.id != now.producer.id and not repeated:
        return Step(now, UNKNOWN_ID)
    if now.ending:
        return Step(now, UNFINISHED)
    if event.producer == now.producer:
        if now.state == ONGOING:
            changed = _decided(now, commit=event.commit, bumps=True, new_id=event.new_id)
            return Step(changed, changed.producer)
        if event.commit:
            return Step(now, WRONG_STATE)
        # The client aborts a transaction to which it has added nothing. It expects a new epoch.
        producer = _next(now.producer, event.new_id)
        return Step(now._replace(state=COMPLETE_ABORT, producer=producer, before=now.producer), producer)
    if not repeated or now.state not in (COMPLETE_COMMIT, COMPLETE_ABORT):
        return Step(now, FENCED)
    if event.commit == now.commits:
        return Step(now, now.producer)
    # It wanted to commit, but the transaction was open too long and is aborted. Or it repeats the request wrongly.
    return Step(now, FENCED if event.commit else WRONG_STATE)


def _decided(now: Transaction, *, commit: bool, bumps: bool, new_id: int) -> Transaction:
    """The transaction with its outcome, and with a new epoch if `bumps`."""
    committed = (now.number, *now.committed)[:COMMITTED_MAX] if commit else now.committed
    changed = now._replace(state=PREPARE_COMMIT if commit else PREPARE_ABORT, marker=now.producer, committed=committed)
    if not bumps:
        return changed
    marker = now.producer._replace(epoch=now.producer.epoch + 1)
    return changed._replace(producer=_next(now.producer, new_id), before=now.producer, marker=marker)


def _complete(now: Transaction | None, event: Complete) -> Step:
    if now is None or not now.ending or now.number != event.number:
        return Step(now, None)
    state = COMPLETE_COMMIT if now.commits else COMPLETE_ABORT
    return Step(now._replace(state=state, partitions=frozenset(), groups=frozenset()), None)
