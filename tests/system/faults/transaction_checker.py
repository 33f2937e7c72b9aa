"""Finds the anomalies that only transactions can have.

| anomaly | what it is |
|---|---|
| aborted-read | a reader got a record whose transaction was being aborted |
| precommitted-read | a reader got a record before its producer asked to commit |
| torn-transaction | of one transaction, some records are in the final logs and others are not; or only its offsets |
| lost-committed | a chain committed the offset of a record, but not its output |
| doubled-committed | a chain committed the output of a record twice |
| stable-offset-back | within a leader epoch, one worker returned a smaller last stable offset than before |
| open-too-long | a transaction stayed open for longer than its time-out and 15 s |

None is ever tolerated. The first two need no clock: a history has its lines in the order of time, and a producer writes
its line before it sends the request to commit.

A chain reads records, and writes one output for each in the transaction that also has the offsets.
"""

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from tests.system.faults.verdict import Verdict

if TYPE_CHECKING:
    from tests.system.faults.checker import FinalLog

GAP_S = 2.0
"""Without an answer for this long, Redis or the worker was down. Such times do not count as open."""


@dataclass(slots=True)
class Stable:
    """The last stable offset of a partition, as one connection to a worker last saw it."""

    epoch: int
    offset: int
    at: float
    open_s: float = 0.0
    """For how long an open transaction has held it there."""


class TransactionChecker:
    """`add` each operation in order, then `check` once."""

    def __init__(self, verdict: Verdict, open_s: float) -> None:
        self._verdict = verdict
        self._open_s = open_s
        self._writers: set[str] = set()
        self._plain_writers: set[str] = set()
        """They use no transactions, but may write to the same logs."""
        self._logs: set[str] = set()
        self._asked: dict[str, bool] = {}
        """Whether the producer asked to commit or to abort, by value."""
        self._transactions: list[dict[str, Any]] = []
        self._stable: dict[tuple[str, str], Stable] = {}

    def add(self, op: dict[str, Any]) -> None:
        """Check an operation against the earlier ones."""
        match op["f"]:
            case "open" if op.get("transactional"):
                self._writers.add(op["by"])
            case "open" if op["role"] == "writer":
                self._plain_writers.add(op["by"])
            case "transaction":
                self._transactions.append(op)
                self._verdict.counts["transactions"] += 1
                for values in op["values"].values():
                    self._asked.update(dict.fromkeys(values, op["commit"]))
            case "send" if op["by"] in self._writers:
                self._logs.add(op["log"])
            case "poll" if op["log"] in self._logs:
                self._read(op)
            case "stable":
                self._moved(op)

    def _read(self, op: dict[str, Any]) -> None:
        for offset, _, value in op["records"]:
            if not self._asked.get(value) and value.partition(":")[0] not in self._plain_writers:
                name = "aborted-read" if value in self._asked else "precommitted-read"
                self._verdict.add(name, True, f"{op['by']} in {op['log']}: {value} at {offset}")

    def _moved(self, op: dict[str, Any]) -> None:
        key = (op["worker"], op["log"])
        now = Stable(op["epoch"], op["stable"], op["at"])
        before = self._stable.get(key)
        self._stable[key] = now
        if before is None:
            return
        if before.epoch == now.epoch and now.offset < before.offset:
            example = f"{op['worker']} in {op['log']}: {now.offset} after {before.offset} in epoch {now.epoch}"
            self._verdict.add("stable-offset-back", True, example)
        if now.offset == before.offset < op["high_watermark"]:
            now.open_s = before.open_s + (now.at - before.at if now.at - before.at < GAP_S else 0)
            if before.open_s <= self._open_s < now.open_s:
                self._verdict.add("open-too-long", True, f"{op['log']}: a transaction from offset {now.offset} on")

    def check(self, final: Mapping[str, FinalLog], committed: list[dict[str, Any]]) -> None:
        """Compare the transactions with the final logs and the committed offsets of groups."""
        outputs: dict[tuple[str, str], Counter[int]] = defaultdict(Counter)
        for op in self._transactions:
            logs = {name: final[name] for name in op["values"] if name in final and final[name].complete}
            stored = [value in log.where for name, log in logs.items() for value in op["values"][name]]
            if any(stored) and not all(stored):
                found = f"{sum(stored)} of {len(stored)} records"
                self._verdict.add("torn-transaction", True, f"{op['by']}: {found}: {op['values']}"[:300])
            for name, (source, offsets) in op.get("inputs", {}).items():
                for value, offset in zip(op["values"][name], offsets, strict=True):
                    outputs[op["group"], source][offset] += name in logs and value in logs[name].where
        groups = {group for group, _ in outputs}
        for op in committed:
            if op["group"] in groups and final[op["log"]].complete:
                self._chain(op, final[op["log"]], outputs[op["group"], op["log"]])

    def _chain(self, op: dict[str, Any], log: FinalLog, outputs: Counter[int]) -> None:
        """Check that each record before the committed offset has one output, and each later one has none."""
        for offset in log.offsets:
            count = outputs[offset]
            place = f"{op['group']} in {op['log']}: {offset}, committed {op['offset']}"
            if count > 1:
                self._verdict.add("doubled-committed", True, place)
            elif offset < op["offset"] and not count:
                self._verdict.add("lost-committed", True, place)
            elif offset >= op["offset"] and count:
                self._verdict.add("torn-transaction", True, f"{place}: records without their offsets")
