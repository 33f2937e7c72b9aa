"""Finds out whether the savepoint in which a handler has sent something was rolled back."""

from __future__ import annotations

from collections.abc import Callable
from importlib import import_module
from typing import Any

IsKept = Callable[[], bool]


class Savepoints:
    """Watches the savepoints of a session of SQLAlchemy, or of Django's connection. It runs no statement."""

    def __init__(self, db: Any) -> None:
        self._db = getattr(db, "sync_session", db)
        self._rolled_back: set[Any] | None = None  # None until a savepoint is watched

    def mark(self) -> IsKept:
        """Return a function that says later whether no savepoint that is open now has been rolled back."""
        return self._mark_in_django() if hasattr(self._db, "on_commit") else self._mark_in_sqlalchemy()

    def _mark_in_django(self) -> IsKept:
        connection = self._db
        if not connection.savepoint_ids:
            return lambda: True

        def marker() -> None:
            """Do nothing. With a savepoint, Django discards the callbacks that were registered in it."""

        connection.on_commit(marker)
        return lambda: any(callback is marker for _, callback, *_ in connection.run_on_commit)

    def _mark_in_sqlalchemy(self) -> IsKept:
        transactions = []
        transaction = self._db.get_nested_transaction()
        while transaction is not None:
            transactions.append(transaction)
            transaction = transaction.parent
        if not transactions:
            return lambda: True
        if self._rolled_back is None:
            self._rolled_back = set()
            import_module("sqlalchemy.event").listen(self._db, "after_soft_rollback", self._note_rollback)
        rolled_back = self._rolled_back
        return lambda: rolled_back.isdisjoint(transactions)

    def _note_rollback(self, session: Any, transaction: Any) -> None:
        assert self._rolled_back is not None
        self._rolled_back.add(transaction)
