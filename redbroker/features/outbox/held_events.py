"""Holds back the events that a batch sends, so that one statement inserts them all.

That makes no difference until a statement begins a savepoint, or uses the outbox itself. So the events are inserted
before the first such statement, and no later ones are held.
"""

from collections.abc import Callable, Sequence

from redbroker.features.outbox.events import Event


class HeldEvents:
    """The events of one transaction that are not inserted yet. `insert` inserts some, in their order."""

    def __init__(self, insert: Callable[[Sequence[Event]], None]) -> None:
        self._insert = insert
        self._events: list[Event] = []
        self.is_holding = True
        self._error: Exception | None = None

    def add(self, event: Event) -> None:
        """Keep an event for later. Call this only while `is_holding`."""
        self._events.append(event)

    def release_before(self, sql: str) -> None:
        """Insert the events if this statement, which is about to run, depends on them."""
        if self.is_holding:
            sql = sql.lower()
            if "savepoint" in sql or "redbroker_outbox" in sql:
                self.release()

    def release(self) -> None:
        """Insert the events, and hold no more. An error is raised again by each call: the handler may catch it."""
        if self._error is not None:
            raise self._error
        was_holding = self.is_holding
        self.is_holding = False
        try:
            if was_holding and self._events:
                self._insert(self._events)
        except Exception as error:
            self._error = error
            raise
