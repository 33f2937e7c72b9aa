"""What a task changes while it processes a batch, and stores with its next commit."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from redbroker.engine.streams.stored_task import Changes


class State(Protocol):
    """Stores, timers and outputs.

    change ──► accept: the batch has succeeded ──► save: a commit is sent ──► saved: Redis has it
       └─────► roll_back: it has failed
    """

    def accept(self) -> None:
        """The batch has succeeded: the next commit stores its changes."""

    def roll_back(self) -> None:
        """The batch has failed: undo its changes."""

    def save(self, changes: Changes) -> None:
        """Add all accepted changes to a commit. The one before is stored."""

    def saved(self) -> None:
        """Redis has stored the last commit."""
