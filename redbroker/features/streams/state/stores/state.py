"""What a task changes while it processes a batch, and stores with its next commit."""

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from redbroker.features.streams.storage.stored_task import Changes


class State(Protocol):
    """Something that a task changes in memory and stores with its commits: stores, timers and outputs.

    change ──► accept: the batch has succeeded ──► save: a commit is sent ──► saved: Redis has it
       └─────► roll_back: it has failed
    """

    def accept(self) -> None:
        """Keep the changes of a batch that has succeeded, so that the next commit stores them."""

    def roll_back(self) -> None:
        """Undo the changes of a batch that has failed."""

    def save(self, changes: Changes) -> None:
        """Add all accepted changes to a commit. It is called only after Redis has stored the previous commit."""

    def saved(self) -> None:
        """Note that Redis has stored the last commit."""
