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

from collections.abc import Mapping
from dataclasses import dataclass
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from redbroker.base.errors import ErrorCode, KafkaError, make_later_version_error
from redbroker.base.later_fields import extract_unknown_fields
from redbroker.engine.rules.producer_epoch import ProducerEpoch

EMPTY = "Empty"
ONGOING = "Ongoing"
PREPARE_COMMIT = "PrepareCommit"
PREPARE_ABORT = "PrepareAbort"
COMPLETE_COMMIT = "CompleteCommit"
COMPLETE_ABORT = "CompleteAbort"
ENDING = frozenset({PREPARE_COMMIT, PREPARE_ABORT})
CLOSED = frozenset({EMPTY, COMPLETE_COMMIT, COMPLETE_ABORT})

NOT_STARTED = -1
"""Kafka's start time if no transaction has begun."""
EPOCH_MAX = 32_766
"""The last epoch that a client receives. After it, the producer gets a new id (KIP-360)."""
GROUPS_MAX = 1_000
"""Most groups in one transaction."""
COMMITTED_MAX = 16
"""How many committed transactions are remembered, in case Redis loses a marker."""


class Transaction(NamedTuple):
    """The last transaction of a transactional id, and the producer that may begin the next one.

    `before` is the value that `producer` had before its last change. A client that did not receive the response to this
    change still sends that value. After InitProducerId of another client, `before` is None, which fences the old one.

    `number` identifies the transaction among those of its transactional id, and grows with each one.
    `marker` is the producer id and epoch for the commit or abort markers, once the outcome is decided.
    `partitions` are pairs of topic id (32 hex digits) and partition. `groups` have offsets in the transaction.
    `committed` are the numbers of the last committed transactions, newest first.
    `is_forgotten`: its client will not use the id again, which is kept for a while only because of `committed`.
    `extra`: see later_fields.py.
    """

    producer: ProducerEpoch
    timeout_ms: int
    state: str = EMPTY
    before: ProducerEpoch | None = None
    marker: ProducerEpoch | None = None
    number: int = 0
    started_ms: int = NOT_STARTED
    partitions: frozenset[tuple[str, int]] = frozenset()
    groups: frozenset[str] = frozenset()
    committed: tuple[int, ...] = ()
    is_forgotten: bool = False
    extra: Mapping[str, Any] = MappingProxyType({})

    @property
    def is_open(self) -> bool:
        """Whether the transaction is ongoing or being ended, so that consumers may still wait for its markers.

        A state that only a later version of RedBroker knows also counts as open.
        """
        return self.state not in CLOSED

    def open_ms(self, now_ms: int) -> int:
        """Return how long the transaction has been open, or 0 if it has no start time that this version can read."""
        return max(0, now_ms - self.started_ms) if self.started_ms >= 0 else 0

    @property
    def is_known(self) -> bool:
        """Whether this version of RedBroker knows the state. If not, only a later one may change the transaction."""
        return self.state == ONGOING or self.is_ending or self.state in CLOSED

    @property
    def is_ending(self) -> bool:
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
        """Return the value to store."""
        topics: dict[str, list[int]] = {}
        for topic, partition in sorted(self.partitions):
            topics.setdefault(topic, []).append(partition)
        value = {
            "producer": list(self.producer),
            "timeout_ms": self.timeout_ms,
            "state": self.state,
            "before": None if self.before is None else list(self.before),
            "marker": None if self.marker is None else list(self.marker),
            "number": self.number,
            "started_ms": self.started_ms,
            "partitions": topics,
            "groups": sorted(self.groups),
            "committed": self.committed,
            **self.extra,
        }
        if self.is_forgotten:
            value["forgotten"] = True
        return value

    @classmethod
    def from_json(cls, value: Mapping[str, Any]) -> Transaction:
        """Build a transaction from its stored value.

        A producer is stored as `[id, epoch]`. Further items, which a later version may append, are ignored.
        """
        before = value["before"]
        marker = value["marker"]
        partitions: list[tuple[str, int]] = []
        for topic_id, indexes in value["partitions"].items():
            partitions.extend((topic_id, index) for index in indexes)
        return cls(
            producer=ProducerEpoch(*value["producer"][:2]),
            timeout_ms=int(value["timeout_ms"]),
            state=str(value["state"]),
            before=None if before is None else ProducerEpoch(*before[:2]),
            marker=None if marker is None else ProducerEpoch(*marker[:2]),
            number=int(value["number"]),
            started_ms=int(value["started_ms"]),
            partitions=frozenset(partitions),
            groups=frozenset(value["groups"]),
            committed=tuple(value["committed"]),
            is_forgotten=bool(value.get("forgotten")),
            extra=extract_unknown_fields(value, FIELDS),
        )


FIELDS = Transaction(ProducerEpoch(id=0, epoch=0), timeout_ms=0, is_forgotten=True).to_json().keys()


# --- events ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class InitProducer:
    """InitProducerId: returns the `ProducerEpoch` that the client must use.

    `claimed` is the producer id and epoch that the client had before an error (KIP-360), or None. `new_id` is used if a
    new producer id is needed.

    Ids and epochs only grow, and no client receives one before it is stored. So if `claimed` is newer than the stored
    producer, Redis has gone back to older data, for example from a backup. Kafka fences such a client. With
    `outlives_restore`, the client gets a new producer id instead.
    """

    timeout_ms: int
    new_id: int
    claimed: ProducerEpoch | None = None
    outlives_restore: bool = False


@dataclass(frozen=True, slots=True)
class Add:
    """Adds partitions and groups to the open transaction, or begins one. The response is the transaction's number.

    If `new` is False, nothing is added: the event only checks that the open transaction has them all.
    """

    producer: ProducerEpoch
    partitions: frozenset[tuple[str, int]] = frozenset()
    groups: frozenset[str] = frozenset()
    new: bool = True


@dataclass(frozen=True, slots=True)
class End:
    """EndTxn: commits or aborts, and returns the `ProducerEpoch` for the next transaction.

    `bumps` is True from EndTxn v5 on, where the producer gets a new epoch after each transaction. `new_id` is used if
    its epochs are used up.

    `number` is the number of the transaction that the client wants to end, or None if no check is needed. Clients
    before v5 use one epoch for many transactions, so a late request could otherwise end a later one (KAFKA-17754).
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
    """Makes the engine write the missing markers of a transaction whose outcome is decided.

    The response is `UNFINISHED` while markers may be missing, and otherwise None.
    """


Event = InitProducer | Add | End | Abort | Complete | Finish


class Unfinished:
    """The type of `UNFINISHED`."""


UNFINISHED: Final = Unfinished()
"""The response while a transaction is being ended: write its markers, then apply the event again."""


class Step(NamedTuple):
    """The result of an event. `transaction` is the same object if nothing changed. An error is a `KafkaError`."""

    transaction: Transaction | None
    response: Any


def step(transaction: Transaction | None, event: Event, now_ms: int) -> Step:
    """Apply an event to the last transaction of a transactional id, or to None if the id is unknown.

    `now_ms` is the server's time. The class of each event documents its response. Errors are returned, not raised.
    """
    if transaction is not None and not transaction.is_known:
        return Step(transaction, LATER_STATE)
    if isinstance(event, InitProducer):
        return _init_producer(transaction, event)
    if isinstance(event, Complete):
        return _complete(transaction, event)
    if isinstance(event, Abort):
        return _abort(transaction, event)
    if isinstance(event, Finish):
        is_ending = transaction is not None and transaction.is_ending
        return Step(transaction, UNFINISHED if is_ending else None)
    if transaction is None:
        return Step(transaction, UNKNOWN_ID)
    if isinstance(event, Add):
        return _add(transaction, event, now_ms)
    if event.bumps:
        return _end_bumping_epoch(transaction, event)
    return _end_keeping_epoch(transaction, event)


def is_lost(known: Transaction, stored: Transaction | None) -> bool:
    """Return whether `known` was ongoing, and Redis has gone back to the state `stored` from before its beginning."""
    if known.state != ONGOING:
        return False
    return stored is None or (stored.is_known and stored.number < known.number)


def abort_lost(lost: Transaction, stored: Transaction | None, new_id: int) -> Transaction | None:
    """Return an abort of a lost transaction that replaces `stored`, or None if `stored` must stay.

    This is needed if `stored` accepts the epoch of the producer. Its next write would then begin another transaction,
    and its commit would succeed without the earlier writes.
    """
    if stored is None or stored.is_open or stored.producer != lost.producer:
        return None
    return _decide_outcome(lost._replace(committed=stored.committed), commit=False, bumps=True, new_id=new_id)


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
LATER_STATE = make_later_version_error("The transaction has an unknown state", ErrorCode.COORDINATOR_NOT_AVAILABLE)
OTHER_NUMBER = KafkaError(ErrorCode.CONCURRENT_TRANSACTIONS, "Another transaction is open. Send the request again.")


def _bump_epoch(producer: ProducerEpoch, new_id: int) -> ProducerEpoch:
    """Return the producer with the next epoch, or with a new id if its epochs are used up."""
    if producer.epoch >= EPOCH_MAX:
        return _replace_producer_id(producer, new_id)
    return producer._replace(epoch=producer.epoch + 1)


def _replace_producer_id(producer: ProducerEpoch, new_id: int) -> ProducerEpoch:
    """Return a producer with epoch 0, and with an id that is higher than the present one.

    That is normally `new_id`. But `new_id` comes from the clock of a worker, which can be behind that of another
    worker. If it is not higher, the present id plus 1 is used.
    """
    return ProducerEpoch(max(new_id, producer.id + 1), epoch=0)


def _init_producer(transaction: Transaction | None, event: InitProducer) -> Step:
    """Handle InitProducerId: respond with a new producer id or epoch, which fences earlier producers.

    An open transaction is aborted first. The response is then `UNFINISHED`: the engine must write the abort markers,
    and apply the event again.
    """
    if transaction is None:
        created = Transaction(ProducerEpoch(event.new_id, epoch=0), event.timeout_ms)
        return Step(created, created.producer)
    if transaction.is_ending:
        return Step(transaction, UNFINISHED)
    claimed = event.claimed
    is_current = claimed is None or claimed == transaction.producer
    # A client that missed the last response still sends its previous id and epoch. Without the new ones, it cannot have
    # begun a transaction.
    is_retry = claimed == transaction.before and transaction.state != ONGOING
    # A client can only have a newer id or epoch than the stored one if Redis was restored, for example from a backup.
    is_newer_than_stored = event.outlives_restore and claimed is not None and claimed > transaction.producer
    is_accepted = is_current or is_retry or is_newer_than_stored
    if not is_accepted:
        return Step(transaction, FENCED)
    if transaction.state == ONGOING:
        return Step(_decide_outcome(transaction, commit=False, bumps=True, new_id=event.new_id), UNFINISHED)
    changed = transaction._replace(state=EMPTY, started_ms=NOT_STARTED, timeout_ms=event.timeout_ms, is_forgotten=False)
    if is_newer_than_stored:
        assert claimed is not None
        changed = changed._replace(producer=_replace_producer_id(claimed, event.new_id), before=claimed)
    elif is_current:
        changed = changed._replace(producer=_bump_epoch(transaction.producer, event.new_id), before=claimed)
    return Step(changed, changed.producer)  # a retry gets the same response again


def _abort(transaction: Transaction | None, event: Abort) -> Step:
    """Abort the transaction and fence its producer, if it is ongoing and has the event's number.

    The response is True if this has aborted the transaction, and otherwise False.
    """
    if transaction is None or transaction.state != ONGOING or transaction.number != event.number:
        return Step(transaction, response=False)
    aborted = _decide_outcome(transaction, commit=False, bumps=True, new_id=event.new_id)
    return Step(aborted, response=True)


def _add(transaction: Transaction, event: Add, now_ms: int) -> Step:
    """Add partitions and groups, and begin a transaction if none is open. Respond with its number.

    Without `event.new`, only check that the open transaction has them all.
    """
    if event.producer.id != transaction.producer.id:
        return Step(transaction, UNKNOWN_ID)
    if event.producer != transaction.producer:
        return Step(transaction, FENCED)
    has_all = event.partitions <= transaction.partitions and event.groups <= transaction.groups
    if transaction.state == ONGOING and has_all:
        return Step(transaction, transaction.number)
    if not event.new:
        return Step(transaction, NOT_ADDED)
    if transaction.is_ending:
        return Step(transaction, UNFINISHED)
    ongoing = transaction
    if transaction.state != ONGOING:
        ongoing = transaction._replace(
            state=ONGOING,
            number=max(transaction.number + 1, now_ms),  # with the clock, numbers also grow if Redis loses data
            started_ms=now_ms,
            partitions=frozenset(),
            groups=frozenset(),
        )
    changed = ongoing._replace(partitions=ongoing.partitions | event.partitions, groups=ongoing.groups | event.groups)
    if len(changed.groups) > GROUPS_MAX:
        return Step(transaction, TOO_MANY_GROUPS)
    return Step(changed, changed.number)


def _end_keeping_epoch(transaction: Transaction, event: End) -> Step:
    """Handle EndTxn before v5: decide to commit or abort, and respond with the unchanged producer.

    The epoch stays the same, so a retry cannot be recognized by it. If no transaction is ongoing, the request therefore
    succeeds if the last transaction had the requested outcome. While markers are missing, the response is `UNFINISHED`.
    """
    if event.producer.id != transaction.producer.id:
        return Step(transaction, UNKNOWN_ID)
    if event.producer != transaction.producer:
        return Step(transaction, FENCED)
    if transaction.is_ending:
        return Step(transaction, UNFINISHED)
    if transaction.state == ONGOING:
        if event.number not in (None, transaction.number):
            return Step(transaction, OTHER_NUMBER)
        decided = _decide_outcome(transaction, commit=event.commit, bumps=False, new_id=event.new_id)
        return Step(decided, transaction.producer)
    completed_state = COMPLETE_COMMIT if event.commit else COMPLETE_ABORT
    return Step(transaction, transaction.producer if transaction.state == completed_state else WRONG_STATE)


def _end_bumping_epoch(transaction: Transaction, event: End) -> Step:
    """Handle EndTxn from v5 on (KIP-890): decide to commit or abort, and respond with the producer's next epoch.

    A request with the producer's previous id and epoch (`transaction.before`) is a retry. It succeeds if the last
    transaction had the requested outcome. While markers are missing, the response is `UNFINISHED`.
    """
    is_retry = event.producer == transaction.before
    if event.producer.id != transaction.producer.id and not is_retry:
        return Step(transaction, UNKNOWN_ID)
    if transaction.is_ending:
        return Step(transaction, UNFINISHED)
    if event.producer == transaction.producer:
        if transaction.state == ONGOING:
            changed = _decide_outcome(transaction, commit=event.commit, bumps=True, new_id=event.new_id)
            return Step(changed, changed.producer)
        if event.commit:
            return Step(transaction, WRONG_STATE)
        # The client aborts a transaction to which it has added nothing. It expects a new epoch.
        producer = _bump_epoch(transaction.producer, event.new_id)
        aborted = transaction._replace(state=COMPLETE_ABORT, producer=producer, before=transaction.producer)
        return Step(aborted, producer)
    if not is_retry or transaction.state not in (COMPLETE_COMMIT, COMPLETE_ABORT):
        return Step(transaction, FENCED)
    if event.commit == transaction.commits:
        return Step(transaction, transaction.producer)
    # The outcome is not the requested one. If the client wants to commit, the transaction was aborted because it was
    # open for too long. If it wants to abort, it contradicts its own earlier commit.
    return Step(transaction, FENCED if event.commit else WRONG_STATE)


def _decide_outcome(transaction: Transaction, *, commit: bool, bumps: bool, new_id: int) -> Transaction:
    """Return the transaction in PrepareCommit or PrepareAbort, with the producer for its markers.

    With `bumps`, the markers and the producer get the next epoch. If the epochs are used up, the producer gets a new id
    from `new_id`, but the markers keep the old id, which the transaction's records have.
    """
    if commit:
        committed = (transaction.number, *transaction.committed)[:COMMITTED_MAX]
        changed = transaction._replace(state=PREPARE_COMMIT, committed=committed)
    else:
        changed = transaction._replace(state=PREPARE_ABORT)
    producer = transaction.producer
    if not bumps:
        return changed._replace(marker=producer)
    marker = producer._replace(epoch=producer.epoch + 1)
    return changed._replace(producer=_bump_epoch(producer, new_id), before=producer, marker=marker)


def _complete(transaction: Transaction | None, event: Complete) -> Step:
    """Enter CompleteCommit or CompleteAbort, because all markers are stored.

    Ignore the event if it has the number of another transaction, or if the transaction is not being ended.
    """
    if transaction is None or not transaction.is_ending or transaction.number != event.number:
        return Step(transaction, response=None)
    state = COMPLETE_COMMIT if transaction.commits else COMPLETE_ABORT
    return Step(transaction._replace(state=state, partitions=frozenset(), groups=frozenset()), response=None)
