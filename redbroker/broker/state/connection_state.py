"""What a worker keeps for a connection between its requests."""

from collections.abc import Callable
from typing import TYPE_CHECKING

from redbroker.broker.state.append_order import AppendOrder
from redbroker.broker.state.present_members import PresentMembers

if TYPE_CHECKING:
    from redbroker.base.types import TopicPartition
    from redbroker.engine.groups.first_positions import AskedEnd

KNOWN_TRANSACTIONS_MAX = 1_000


class ConnectionState:
    """What the handlers keep for one connection between its requests."""

    __slots__ = (
        "append_order",
        "asked_ends",
        "is_lost",
        "is_sdk",
        "job_readers",
        "known_transactions",
        "on_end",
        "present_members",
        "watched_ends",
        "written",
    )

    def __init__(self) -> None:
        self.append_order = AppendOrder()
        self.asked_ends: dict[TopicPartition, AskedEnd] = {}
        """Where a consumer may begin, as far as the notes of its requests are stored."""
        self.watched_ends: dict[TopicPartition, float] = {}
        """When the client has asked for each end. Until it has read there, its Fetch requests take no fast path."""
        self.known_transactions: dict[str, int] = {}
        """By transactional id, the number of the last transaction that a response was about (`api/end_txn.py`)."""
        self.job_readers: dict[tuple[str, ...], object] = {}
        """The readers with which the API LockJobs locks jobs for this client."""
        self.on_end: Callable[[], None] | None = None
        """Ends the share sessions of the connection, if it has begun any."""
        self.present_members: PresentMembers | None = None
        """The members that are absent as soon as the client closes this connection."""
        self.is_lost = False
        self.is_sdk = False
        self.written: dict[str, int] | None = None
        """The records of its client by topic, for `ClientTraffic`. It is set by the first Produce request."""

    def remember_transaction(self, transactional_id: str, transaction_number: int) -> None:
        """Remember that the client knows this transaction of a transactional id.

        If `known_transactions` is full, all others are forgotten: their clients repeat EndTxn once.
        """
        if len(self.known_transactions) >= KNOWN_TRANSACTIONS_MAX:
            self.known_transactions.clear()
        self.known_transactions[transactional_id] = transaction_number

    def note_lost(self, *, by_client: bool) -> None:
        """End what depends on the connection. Only a client that has closed it itself may be dead."""
        self.is_lost = True
        self.end()
        if by_client and self.present_members is not None:
            self.present_members.note_closed()

    def end(self) -> None:
        """End the share sessions of the client, because it has disconnected or may not read its group any more."""
        if self.on_end is not None:
            self.on_end()
