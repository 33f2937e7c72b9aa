"""What a worker keeps for a connection between its requests."""

from __future__ import annotations

from collections.abc import Callable

from redbroker.broker.state.append_order import AppendOrder

KNOWN_TRANSACTIONS_MAX = 1_000


class ConnectionState:
    """What the handlers keep for one connection between its requests."""

    __slots__ = ("append_order", "job_readers", "known_transactions", "on_end")

    def __init__(self) -> None:
        self.append_order = AppendOrder()
        self.known_transactions: dict[str, int] = {}
        """By transactional id, the number of the last transaction that a response was about (`api/end_txn.py`)."""
        self.job_readers: dict[tuple[str, ...], object] = {}
        """The readers with which `api/lock_jobs.py` locks jobs for this client."""
        self.on_end: Callable[[], None] | None = None
        """Ends the share sessions of the connection, if it has begun any."""

    def remember_transaction(self, transactional_id: str, transaction_number: int) -> None:
        """Remember that the client knows this transaction of a transactional id.

        If `known_transactions` is full, all others are forgotten: their clients repeat EndTxn once.
        """
        if len(self.known_transactions) >= KNOWN_TRANSACTIONS_MAX:
            self.known_transactions.clear()
        self.known_transactions[transactional_id] = transaction_number

    def end(self) -> None:
        """End the share sessions of the client, because it has disconnected or may not read its group any more."""
        if self.on_end is not None:
            self.on_end()
