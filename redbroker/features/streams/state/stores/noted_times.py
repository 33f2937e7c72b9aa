"""Times that a task notes for its next owners, in its hash in Redis."""

from collections.abc import Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from redbroker.features.streams.storage.stored_task import Changes

PREFIX = "noted "


class NotedTimes:
    """The latest time at which each of a few named things has happened. It follows the protocol `State`.

    `fields` are those of the stored task. No result may depend on these times: a stored task can lack them.
    """

    def __init__(self, task_key: bytes, fields: Mapping[str, bytes]) -> None:
        self._task_key = task_key
        self._times_ms = {
            field.removeprefix(PREFIX): int(value) for field, value in fields.items() if field.startswith(PREFIX)
        }
        self._of_batch: dict[str, int] = {}
        self._unsaved: set[str] = set()

    def get_ms(self, name: str) -> int:
        """Return the latest time that was noted under a name; -1 if none was."""
        return self._of_batch.get(name, self._times_ms.get(name, -1))

    def note(self, name: str, time_ms: int) -> None:
        """Note a time, unless a later one is noted."""
        if time_ms > self.get_ms(name):
            self._of_batch[name] = time_ms

    def accept(self) -> None:
        """Keep the times of a batch that has succeeded."""
        if self._of_batch:
            self._times_ms.update(self._of_batch)
            self._unsaved.update(self._of_batch)
            self._of_batch.clear()

    def roll_back(self) -> None:
        """Forget the times of a batch that has failed."""
        self._of_batch.clear()

    def save(self, changes: Changes) -> None:
        """Add the times that have changed to a commit."""
        for name in sorted(self._unsaved):
            changes.add("HSET", self._task_key, [PREFIX + name, self._times_ms[name]], step=2)
        self._unsaved.clear()

    def saved(self) -> None:
        """Do nothing."""
