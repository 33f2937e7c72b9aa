"""What operators count: one place per task, which metrics read. Its commits store the dropped records."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Hashable
from typing import TYPE_CHECKING

import orjson

from redbroker.base.folded_log import FoldedLog

if TYPE_CHECKING:
    from redbroker.engine.streams.stored_task import Changes
    from redbroker.streams.records import Records


log = logging.getLogger(__name__)

COMMITS = "", "commits"
DROPPED = "late", "skipped", "dead"


def read_dropped(stored: bytes | None) -> Counter[tuple[str, str]]:
    """The counts in the field `dropped` of a task."""
    return Counter({(operation, event): count for operation, event, count, *_ in orjson.loads(stored or b"[]")})


class Counts:
    """Counts by (name of the operation, what happened): see `State`. The tasks of a process share `total`.

    A batch that fails and is processed again counts once. What can happen:

    records   it has processed a record
    late      a record was too late for one of its windows
    skipped   a record has no key, or no value, or it cannot be processed
    dead      a record cannot be processed, and is a dead letter now
    """

    def __init__(self, total: Counter[tuple[str, str]] | None = None) -> None:
        self.total: Counter[tuple[str, str]] = Counter() if total is None else total
        self._batch: Counter[tuple[str, str]] = Counter()
        self._dropped: Counter[tuple[str, str]] = Counter()  # by all owners of the task
        self._key = b""
        self._has_changed = False
        self._warnings: dict[Hashable, tuple[str, tuple[object, ...]]] = {}  # of the batch
        self._log = FoldedLog(log)

    def begin(self, key: bytes, dropped: bytes | None) -> None:
        """Continue after the last commit. `key` is that of the task."""
        self._key, self._dropped = key, read_dropped(dropped)

    def add(self, operation: str, event: str, number: int = 1) -> None:
        """Count records."""
        self._batch[operation, event] += number

    def warn(self, kind: Hashable, message: str, *arguments: object) -> None:
        """Log a warning when the batch has succeeded. Those of one kind are folded."""
        self._warnings.setdefault(kind, (message, arguments))

    def usable(self, operation: str, records: Records, *, keys: bool = True, values: bool = False) -> Records:
        """The records that have a key and a value, as far as the operation needs them. The others are skipped."""
        if not (keys and None in records.keys) and not (values and None in records.values):
            return records
        kept = [
            not (keys and key is None) and not (values and value is None)
            for key, value in zip(records.keys, records.values, strict=True)
        ]
        self.add(operation, "skipped", kept.count(False))
        return records.where(kept)

    def accept(self) -> None:
        if self._batch:
            self.total.update(self._batch)
            for name, count in self._batch.items():
                if count and name[1] in DROPPED:
                    self._dropped[name] += count
                    self._has_changed = True
            for kind, (message, arguments) in self._warnings.items():
                self._log.add(kind, logging.WARNING, message, *arguments)
            self.roll_back()

    def roll_back(self) -> None:
        self._batch.clear()
        self._warnings.clear()

    def save(self, changes: Changes) -> None:
        if self._has_changed:
            rows = [(*name, count) for name, count in self._dropped.items()]
            changes.add("HSET", self._key, ["dropped", orjson.dumps(rows)], step=2)
            self._has_changed = False

    def saved(self) -> None:
        self.total[COMMITS] += 1
