"""Finds the anomalies of an app's handlers.

| anomaly | what it is |
|---|---|
| unhandled | a record was neither handled nor copied to the dead-letter topic |
| doubled-letter | a record has more dead letters than last attempts that have failed |
| key-reordered | a record was handled for the first time before the one with its key that is before it in the log |

A record may be handled twice. A retry follows later, so only first attempts have an order.
"""

from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from tests.system.faults.place import BURIED, HANDLER_ATTEMPTS, KEYS, TASKS
from tests.system.faults.verdict import Verdict

if TYPE_CHECKING:
    from tests.system.faults.checker import FinalLog


class HandlerChecker:
    """`add` each operation in order, then `check` once."""

    def __init__(self, verdict: Verdict) -> None:
        self._verdict = verdict
        self._began: dict[str, int] = {}
        """When each value was first handled, as the number of the operation."""
        self._ended: dict[str, int] = {}
        self._done: set[str] = set()
        self._exhausted = Counter[str]()
        self._number = 0

    def add(self, op: dict[str, Any]) -> None:
        """Remember an operation."""
        if op["f"] != "handle":
            return
        self._number += 1
        if op["type"] == "invoke":
            self._began.setdefault(op["value"], self._number)
            return
        self._ended.setdefault(op["value"], self._number)
        if op["type"] == "ok":
            self._done.add(op["value"])
        elif op.get("attempt") == HANDLER_ATTEMPTS:
            self._exhausted[op["value"]] += 1

    def check(self, final: Mapping[str, FinalLog]) -> None:
        """Compare what was handled with the final logs."""
        letters = [log for name, log in final.items() if name.startswith(f"{BURIED}:")]
        buried = Counter(value for log in letters for _, value in log.records.values())
        for value, count in buried.items():
            if count > max(1, self._exhausted[value]):
                self._verdict.add("doubled-letter", True, f"{value}: {count} dead letters")
        for name, log in final.items():
            if not name.startswith(f"{TASKS}:"):
                continue
            before: dict[tuple[str, int], str] = {}
            for offset in log.offsets:
                value = log.records[offset][1]
                if value not in self._done and value not in buried:
                    self._verdict.add("unhandled", True, f"{name}: {value} at {offset}")
                key = int(value.rpartition(":")[2]) % KEYS
                earlier = before.get((name, key))
                before[name, key] = value
                if earlier and self._began.get(value, self._number) < self._ended.get(earlier, 0):
                    self._verdict.add("key-reordered", True, f"{name}: {value} at {offset} before {earlier}")
                self._verdict.counts["handled"] += value in self._done
