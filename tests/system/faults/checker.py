"""The checker finds anomalies in a history. It reads the operations once and the logs once.

Names are those of Jepsen's kafka workload, if it has one. The final log is what the last reads found in each partition
from log start to log end; everything else is compared with it.

| anomaly | what it is | tolerated |
|---|---|---|
| lost-write | acknowledged, but not in the final log, and not a finished job | from writers with acks 0 or 1 |
| unseen | acknowledged, but after the end of the final reads | never |
| duplicate | one value at two offsets of the final log | from writers that are not idempotent |
| inconsistent-offsets | one offset with two values, read or acknowledged | without a high watermark; acks 0, 1 |
| vanished-read | a record that was read and is not in the final log | without a high watermark |
| nonmonotonic-send | a later record of one writer has a lower offset (int-: in one batch) | acks 0, 1; not idempotent |
| nonmonotonic-poll | a reader goes back without a seek or reset (int-: within one poll) | group members |
| poll-skip | a reader skips records (int-: in one poll) | group members, in their first poll after a rebalance |
| committed-unread | a group has committed beyond records that none of its members got | never |
| silent-truncation | a reader continues after a loss without reading the records that replaced the lost ones | never |
| epoch-decreasing | leader epochs decrease along a log, or for one reader | never |
| two-contents | one (leader epoch, offset) with two values | never |
| committed-beyond-end | a committed offset after the log end, and its epoch does not show the loss | never |
| aborted-read | a record that was rejected, or whose transaction was aborted | never |
| phantom-read | a record that was never sent, or was changed | never |
| stream-lost, stream-duplicate, stream-reordered | streams did not put out each record once and in order | never |
| stream-miscount | a count of streams does not have each record once | never |
| stream-wrong | joins or timers of streams have other results than all records in the order of time | never |
| producer-ended | an idempotent producer stopped with a sequence error | never |
| committed-back | a committed offset went back | never |

Logs that are written in transactions are read with read_committed. `transaction_checker.py` has the anomalies that only
they can have, `queue_checker.py` those of share groups, `handler_checker.py` those of handlers, `reminder_checker.py`
those of delayed events, and `promise_checker.py` those of whole services. In runs without faults, `group_checker.py`
finds groups that stand still.
"""

from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

from tests.system.faults.group_checker import GroupChecker
from tests.system.faults.handler_checker import HandlerChecker
from tests.system.faults.place import BURIED, TRANSACTION_TIMEOUT_S
from tests.system.faults.promise_checker import PromiseChecker
from tests.system.faults.queue_checker import QueueChecker
from tests.system.faults.reminder_checker import ReminderChecker
from tests.system.faults.transaction_checker import TransactionChecker
from tests.system.faults.verdict import Verdict

__all__ = ["Checker", "Policy", "Verdict", "check"]


@dataclass(frozen=True, slots=True)
class Policy:
    """The guarantees of a run. Without a high watermark, readers may see records that a failover loses.

    `open_s`: how long a transaction may be open. It is the time-out of the run's producers and 15 s.
    `faultless`: nothing is broken on purpose, so no process may log an error, and no group may stand still.
    """

    high_watermark: bool = True
    faultless: bool = False
    open_s: float = TRANSACTION_TIMEOUT_S + 15


@dataclass(slots=True)
class Writer:
    """How one process writes."""

    acks: int = -1
    idempotent: bool = True


class FinalLog:
    """The final log of one partition."""

    __slots__ = ("complete", "end", "offsets", "records", "start", "where")

    def __init__(self) -> None:
        self.records: dict[int, tuple[int, str]] = {}
        self.where: dict[str, int] = {}
        self.offsets: list[int] = []
        self.start = 0
        self.end = 0
        self.complete = False

    def holds(self, offset: int, value: str) -> bool:
        """Whether this record is in the log, or before its start, where it cannot be checked."""
        found = self.records.get(offset)
        return found[1] == value if found else offset < self.start

    def between(self, low: int, high: int) -> int:
        """The number of records strictly between two offsets."""
        return max(0, bisect_left(self.offsets, high) - bisect_right(self.offsets, low))


class Reader:
    """The progress of one reader in one partition: its last record, and the last one that is in the final log."""

    __slots__ = ("cut", "epoch", "good", "last", "polls")

    def __init__(self) -> None:
        self.last = -1
        self.good = -1
        self.epoch = -1
        self.polls = 0  # since its start or its last jump
        self.cut = False  # the last record it got is not in the final log


class Checker:
    """The state of one check."""

    def __init__(self, operations: Iterable[dict[str, Any]], policy: Policy) -> None:
        self.policy = policy
        self.verdict = Verdict()
        self.writers: dict[str, Writer] = defaultdict(Writer)
        self.modes: dict[str, str] = {}
        self.groups: dict[str, str] = {}
        self.attempted: set[str] = set()
        self.failed: set[str] = set()
        self.acknowledged: list[tuple[str, str, list[str], list[int | None], list[int]]] = []
        self.reads: list[tuple[str, str, list[Any] | None]] = []
        self.final: dict[str, FinalLog] = defaultdict(FinalLog)
        self.committed: list[dict[str, Any]] = []
        self.transactions = TransactionChecker(self.verdict, policy.open_s)
        self.queue = QueueChecker(self.verdict)
        self.handlers = HandlerChecker(self.verdict)
        self.reminders = ReminderChecker(self.verdict)
        self.promise = PromiseChecker(self.verdict)
        self.standing = GroupChecker(self.verdict) if policy.faultless else None
        for operation in operations:
            self.add(operation)

    def add(self, op: dict[str, Any]) -> None:
        """Add the next operation. Some anomalies are found at once."""
        self.verdict.counts["operations"] += 1
        self.transactions.add(op)
        self.queue.add(op)
        self.handlers.add(op)
        self.reminders.add(op)
        self.promise.add(op)
        if self.standing:
            self.standing.add(op)
        match op["f"], op["type"]:
            case "send", "invoke":
                self.attempted.update(op["values"])
            case "send", "ok":
                values = op["values"]
                self.acknowledged.append((op["by"], op["log"], values, op["offsets"], op.get("epochs") or []))
                self.verdict.counts["acknowledged"] += len(values)
            case "send", "fail":
                self.failed.update(op["values"])
            case "send", _:
                self.verdict.counts["indefinite"] += len(op["values"])
            case "poll", _:
                self.verdict.counts["read"] += len(op["records"])
                if op["by"] == "final":
                    self._take(self.final[op["log"]], op["records"], op["log"])
                else:
                    self.reads.append((op["by"], op["log"], op["records"]))
            case "jump", _:
                self.reads.append((op["by"], op["log"], None))
            case "open", _ if op["role"] == "writer":
                self.writers[op["by"]] = Writer(op["acks"], op["idempotent"])
            case "open", _ if op["role"] == "reader":
                self.modes[op["by"]] = op["mode"]
                if "group" in op:
                    self.groups[op["by"]] = op["group"]
            case "end", _:
                log = self.final[op["log"]]
                log.start = op["start"]
                log.end = op["end"]
                log.complete = op["complete"]
            case "error", _ if op.get("fatal"):
                self.verdict.add("producer-ended", True, f"{op['by']}: {op['error']}")
            case "committed", _:
                self.committed.append(op)
            case "anomaly", _:
                self.verdict.add(op["name"], True, op["example"])
            case "fault", "invoke":
                self.verdict.counts["faults"] += 1
            case "move", "ok":
                self.verdict.moves[op["ending"]] += 1

    def _take(self, log: FinalLog, records: list[list[Any]], name: str) -> None:
        for offset, epoch, value in records:
            log.records[offset] = (epoch, value)
            first = log.where.setdefault(value, offset)
            if first != offset and (self.policy.faultless or not name.startswith(f"{BURIED}:")):  # see HandlerChecker
                writer = self.writers[value.partition(":")[0]]
                self.verdict.add("duplicate", writer.idempotent, f"{name}: {value} at {first} and {offset}")

    # --- the passes ------------------------------------------------------------------------------------------

    def check(self) -> Verdict:
        """Every anomaly of the history."""
        for name, log in self.final.items():
            log.offsets = sorted(log.records)
            epoch = -1
            for offset in log.offsets:
                found, value = log.records[offset]
                if found < epoch:
                    self.verdict.add("epoch-decreasing", True, f"{name}: epoch {found} at {offset}, before it {epoch}")
                epoch = max(epoch, found)
                self._known(name, offset, value)
        self._sends()
        self._polls()
        self._contents()
        self._commits()
        self.transactions.check(self.final, self.committed)
        self.queue.check(self.final)
        self.handlers.check(self.final)
        self.promise.check()
        if self.standing:
            self.standing.check()
        self.verdict.counts["stored"] = sum(len(log.records) for log in self.final.values())
        self.verdict.counts["logs"] = len(self.final)
        return self.verdict

    def _known(self, name: str, offset: int, value: str) -> None:
        if value in self.failed:
            self.verdict.add("aborted-read", True, f"{name}: {value} at {offset} was rejected")
        elif value not in self.attempted:
            self.verdict.add("phantom-read", True, f"{name}: {value} at {offset} was never sent")

    def _sends(self) -> None:
        newest: dict[tuple[str, str], tuple[int, int, str]] = {}
        for by, name, values, offsets, _ in self.acknowledged:
            writer = self.writers[by]
            log = self.final[name]
            strict = writer.acks == -1
            highest = log.offsets[-1] if log.offsets else -1
            before = -1
            for value, given in zip(values, offsets, strict=True):
                # For a duplicate batch, clients may report no offset.
                unknown = given is None or given < 0
                offset = log.where.get(value, self.queue.offset_of(value, log.start)) if unknown else given
                compacted = offset < log.end and offset not in log.records and self.queue.is_over(name, offset, value)
                if value not in log.where and offset >= log.start and not compacted:
                    lost = log.complete or offset <= highest
                    self.verdict.add(
                        "lost-write" if lost else "unseen",
                        strict or not lost,
                        f"{name}: {value} acknowledged at {offset}",
                    )
                if unknown:
                    continue
                if before >= offset:
                    self.verdict.add(
                        "int-nonmonotonic-send",
                        strict and writer.idempotent,
                        f"{name}: {value} at {offset} after {before}",
                    )
                before = offset
                number = int(value.rpartition(":")[2])
                last = newest.get((by, name))
                # Acknowledgements may arrive out of order: compare the order of sending.
                if last and ((number > last[0] and offset <= last[1]) or (number < last[0] and offset >= last[1])):
                    self.verdict.add(
                        "nonmonotonic-send",
                        strict and writer.idempotent,
                        f"{name}: {value} at {offset}, {last[2]} at {last[1]}",
                    )
                if not last or number > last[0]:
                    newest[by, name] = (number, offset, value)

    def _polls(self) -> None:
        places: dict[tuple[str, str], Reader] = {}
        for by, name, records in self.reads:
            if records is None:
                places.pop((by, name), None)
                continue
            log = self.final[name]
            reader = places.setdefault((by, name), Reader())
            strict = self.modes.get(by, "assign") == "assign"
            reader.polls += 1
            inside = False
            for offset, epoch, value in records:
                here = log.holds(offset, value)
                if not (here and offset == reader.last + 1 and not reader.cut and epoch >= reader.epoch):
                    prefix = "int-" if inside else ""
                    self._step(by, name, log, reader, (offset, epoch, value, here), strict, prefix)
                reader.last = offset
                reader.cut = not here
                reader.epoch = epoch
                inside = True
                if here:
                    reader.good = offset

    def _step(
        self,
        by: str,
        name: str,
        log: FinalLog,
        reader: Reader,
        record: tuple[int, int, str, bool],
        strict: bool,
        prefix: str,
    ) -> None:
        """Classify a read that is not simply the next record of the final log."""
        offset, epoch, value, here = record
        if not here and (log.complete or offset <= (log.offsets[-1] if log.offsets else -1)):
            self.verdict.add("vanished-read", self.policy.high_watermark, f"{by} read {name}: {value} at {offset}")
            self._known(name, offset, value)
        if reader.last < 0:
            return
        if -1 < epoch < reader.epoch:
            self.verdict.add("epoch-decreasing", True, f"{by} in {name}: {epoch} at {offset} after {reader.epoch}")
        if offset <= reader.last and not reader.cut:
            self.verdict.add(f"{prefix}nonmonotonic-poll", strict, f"{by} in {name}: {offset} after {reader.last}")
        elif here and reader.cut and (missed := log.between(reader.good, offset)):
            self.verdict.add(
                "silent-truncation",
                True,
                f"{by} in {name}: {reader.last} was cut off, then {offset}: {missed} not read",
            )
        elif here and not reader.cut and (missed := log.between(reader.last, offset)):
            self.verdict.add(
                f"{prefix}poll-skip",
                strict or reader.polls > 1,
                f"{by} in {name}: {offset} after {reader.last}: {missed} passed over",
                missed,
            )

    def _contents(self) -> None:
        """Check that an offset has one value, and an (epoch, offset) pair too, even if the record was lost."""
        final = self.final
        by_epoch: dict[tuple[str, int, int], str] = {}
        seen: dict[tuple[str, int], str] = {}

        def note(name: str, offset: int, epoch: int, value: str, fatal: bool, checked: bool) -> None:
            found = final[name].records.get(offset)
            if checked:
                known = found[1] if found else seen.setdefault((name, offset), value)
                if known != value:
                    self.verdict.add("inconsistent-offsets", fatal, f"{name}: {value} and {known} at {offset}")
            if epoch < 0:
                return
            known = found[1] if found and found[0] == epoch else by_epoch.setdefault((name, epoch, offset), value)
            if known != value:
                self.verdict.add("two-contents", True, f"{name}: {value} and {known} at {offset} of epoch {epoch}")

        for _, name, records in self.reads:
            for offset, epoch, value in records or ():
                found = final[name].records.get(offset)
                if not (found and found[1] == value):
                    note(name, offset, epoch, value, self.policy.high_watermark, True)
        for by, name, values, offsets, epochs in self.acknowledged:
            strict = self.writers[by].acks == -1
            for index, (value, offset) in enumerate(zip(values, offsets, strict=True)):
                found = final[name].records.get(offset)
                if offset is not None and offset >= 0 and not (found and found[1] == value):
                    note(name, offset, epochs[index] if epochs else -1, value, strict, offset >= final[name].start)

    def _commits(self) -> None:
        got: dict[tuple[str, str], set[int]] = defaultdict(set)
        for by, name, records in self.reads:
            if by in self.groups:
                got[self.groups[by], name].update(offset for offset, _, _ in records or ())
        for op in self.committed:
            log = self.final[op["log"]]
            below = log.offsets[: bisect_left(log.offsets, op["offset"])]
            if op["group"] in self.groups.values() and (unread := set(below) - got[op["group"], op["log"]]):
                self.verdict.add(
                    "committed-unread",
                    True,
                    f"{op['group']} in {op['log']}: {op['offset']}, but no member got {min(unread)} to {max(unread)}",
                    len(unread),
                )
            detectable = op["epoch"] >= 0 and -1 < op["epoch_end"] < op["offset"]
            if log.complete and op["offset"] > log.end and not detectable:
                self.verdict.add(
                    "committed-beyond-end", True, f"{op['group']} in {op['log']}: {op['offset']}, log end {log.end}"
                )


def check(operations: Iterable[dict[str, Any]], policy: Policy | None = None) -> Verdict:
    """Check a history."""
    return Checker(operations, policy or Policy()).check()
