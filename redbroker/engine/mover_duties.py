"""What the consumers of a process read, so that it appends the delayed events there (roles/moving.py)."""

import asyncio
import contextlib
from collections.abc import Iterable, Iterator

from redbroker.base.types import TopicPartition


class MoverDuties:
    """The partitions that are read: `engine.mover_duties`. Set `changed` so that new ones get their movers at once."""

    def __init__(self) -> None:
        self.changed = asyncio.Event()
        self._assignments: dict[object, Iterable[TopicPartition]] = {}

    @contextlib.contextmanager
    def reading(self, assignment: Iterable[TopicPartition]) -> Iterator[None]:
        """Move the events of a consumer's partitions during the block. The collection may change meanwhile."""
        token = object()
        self._assignments[token] = assignment
        self.changed.set()
        try:
            yield
        finally:
            del self._assignments[token]

    def list_read(self) -> list[TopicPartition]:
        """Return the partitions of all consumers."""
        return [partition for assignment in self._assignments.values() for partition in assignment]
