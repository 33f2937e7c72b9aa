"""Counts what operators do with records, per task. Metrics read the counts, and commits store the dropped records."""

import time
from collections import Counter
from collections.abc import Hashable
from typing import TYPE_CHECKING

import orjson

from redbroker.base.folded_log import RateLimitedLog
from redbroker.engine.rules.skipped_events import DropReason, Ledger, parse_ledger

if TYPE_CHECKING:
    from redbroker.base.advice import Finding
    from redbroker.features.streams.state.records import Records
    from redbroker.features.streams.storage.stored_task import Changes


COMMITS = "", "commits"
"""The key under which commits are counted. They belong to no operation, so that name is empty."""
DROPPED = "late", "skipped", "dead"
"""The events that mean that a record was dropped."""


def read_dropped(stored: bytes | None) -> Counter[tuple[str, str]]:
    """Decode the field `dropped` of a stored task: how many records were dropped, by (operation, event)."""
    rows = orjson.loads(stored or b"[]")
    return Counter({(operation, event): count for operation, event, count, *_ in rows})


def read_unmatched(stored: bytes | None) -> Counter[str]:
    """Decode the field `unmatched` of a stored task: how many records have found no row, by join."""
    return Counter(orjson.loads(stored or b"{}"))


class Counts:
    """Counts the records of one task by (name of the operation, event). The tasks of a process share `total`.

    It follows the protocol `State`: counts are accepted or rolled back with their batch. So a batch that fails and is
    processed again counts only once. The events are:

    records        the operation has processed a record
    late           a record was too late for one of its windows
    unmatched      a record has found no row in a join. `matched` is the opposite, for joins of a stream
    explained      a warning has said why nearly no record of a join finds a row
    out_of_order   a record was processed after later ones, and that can have changed a result
    skipped        a record has no key, or no value, or it cannot be processed
    dead           a record cannot be processed, and is a dead letter now
    """

    def __init__(self, total: Counter[tuple[str, str]] | None = None) -> None:
        self.total: Counter[tuple[str, str]] = Counter() if total is None else total
        self._batch_counts: Counter[tuple[str, str]] = Counter()
        self._dropped: Counter[tuple[str, str]] = Counter()  # includes what earlier owners of the task have dropped
        self._task_key = b""
        self._unmatched: Counter[str] = Counter()  # by join, also with those of earlier owners
        self._has_unsaved_unmatched = False
        self._has_unsaved_dropped = False
        self._batch_losses: Counter[DropReason] = Counter()
        self._ledger = Ledger()
        self._saving_ledger = ""
        self.stored_ledger = ""
        """The losses up to the last commit. The group's offsets get a copy, where the list of problems finds it."""
        self._warnings: dict[Hashable, Finding] = {}  # of the batch
        self._logs: dict[str, RateLimitedLog] = {}

    def begin(
        self, task_key: bytes, dropped: bytes | None, unmatched: bytes | None = None, ledger: bytes = b""
    ) -> None:
        """Continue with the counts of dropped records that the task's last commit has stored.

        `task_key` is the key of the task's hash in Redis, and the other arguments are the values of its fields.
        """
        self._task_key = task_key
        self._dropped = read_dropped(dropped)
        self._unmatched = read_unmatched(unmatched)
        self._ledger = parse_ledger(ledger.decode())
        self._ledger.forget_old_drops(int(time.time() * 1000))
        self.stored_ledger = self._ledger.encode()
        self._saving_ledger = self.stored_ledger

    def add(self, operation: str, event: str, count: int = 1) -> None:
        """Count records of the current batch. They are added to `total` only if the batch succeeds."""
        self._batch_counts[operation, event] += count

    def note_loss(self, reason: DropReason, count: int = 1) -> None:
        """Note that records which `add` counts as dropped are missing in the results, and go to no other topic."""
        self._batch_losses[reason] += count

    def get_total(self, operation: str, event: str) -> int:
        """Return a count of the whole process, with the current batch of this task."""
        return self.total[operation, event] + self._batch_counts[operation, event]

    def warn(self, category: Hashable, finding: Finding) -> None:
        """Keep a warning until the current batch has succeeded, and log it then.

        Only the first warning of each `category` in a batch is kept.
        """
        self._warnings.setdefault(category, finding)

    def skip_incomplete(
        self, operation: str, records: Records, *, needs_key: bool = True, needs_value: bool = False
    ) -> Records:
        """Return the records that have the key or value that an operation needs, and count the others as skipped."""
        lacks_keys = needs_key and None in records.keys
        lacks_values = needs_value and None in records.values
        if not lacks_keys and not lacks_values:
            return records
        is_complete = [
            (key is not None or not needs_key) and (value is not None or not needs_value)
            for key, value in zip(records.keys, records.values, strict=True)
        ]
        self.add(operation, "skipped", is_complete.count(False))
        return records.select_where(is_complete)

    def accept(self) -> None:
        """Add the counts of a successful batch to the totals, and log its warnings."""
        if not self._batch_counts:
            return
        self.total.update(self._batch_counts)
        for (operation, event), count in self._batch_counts.items():
            if count and event in DROPPED:
                self._dropped[operation, event] += count
                self._has_unsaved_dropped = True
            elif count and event == "unmatched":
                self._unmatched[operation] += count
                self._has_unsaved_unmatched = True
        for reason, count in self._batch_losses.items():
            self._ledger.count_drops(reason, count, int(time.time() * 1000))
        self._batch_losses.clear()
        for category, finding in self._warnings.items():
            finding.log_limited(self._logs, category)
        self._batch_counts.clear()
        self._warnings.clear()

    def roll_back(self) -> None:
        """Forget the counts and warnings of a batch that has failed."""
        self._batch_losses.clear()
        self._batch_counts.clear()
        self._warnings.clear()

    def save(self, changes: Changes) -> None:
        """Add the counts of dropped and unmatched records to a commit, if they have changed since the last one."""
        if self._has_unsaved_dropped:
            rows = [(operation, event, count) for (operation, event), count in self._dropped.items()]
            changes.add("HSET", self._task_key, ["dropped", orjson.dumps(rows)], step=2)
            if self._ledger.drops:
                self._saving_ledger = self._ledger.encode()
                changes.add("HSET", self._task_key, ["ledger", self._saving_ledger], step=2)
            self._has_unsaved_dropped = False
        if self._has_unsaved_unmatched:
            changes.add("HSET", self._task_key, ["unmatched", orjson.dumps(self._unmatched)], step=2)
            self._has_unsaved_unmatched = False

    def saved(self) -> None:
        """Count a commit that Redis has stored."""
        self.total[COMMITS] += 1
        self.stored_ledger = self._saving_ledger
