"""What the storage has lost, and which reports cover it. `promise_checker.py` decides with it what is tolerated.

It reads these lines of the history:

    {"f": "went-back", "since": 81.2, "down": 85.0, "topics": ["t", …] | null, "groups": ["g", …] | null}
    {"f": "lost-records", "logs": {"t:0": {"offset": 7, "records": [[offset, v], …]}}}
    {"f": "log", "text": "…"}
    {"f": "stored-report", "log": "t:0", "offset": 7, "count": 12}
    {"f": "killed", "process": "runs-0"}
    {"f": "close", "by": "runs-0"}

The nemesis writes `went-back` when the storage is back: these topics and the state of these groups lack what was
written between `since` and `down`. null stands for all. With Redis, `lost-records` follows.

**A report** covers only what it names, and only for the loss that it is about. New records get the offsets of lost
ones, so a report of records must begin where this loss has cut the log.

| report | covers |
|---|---|
| a line in the log that a partition has lost offsets | the records at these offsets |
| a loss that `redbroker doctor` shows | the same |
| a line that a commit is lost, and its records may be handled again | the records of that partition before its offset |
| a line that delayed jobs may be lost | those that this process has sent to that queue |
"""

import math
import re
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Any, NamedTuple

LOST_WRITES = re.compile(r"(\S+:\d+) has lost records that this process has sent.* the offsets (\d+) to (\d+)")
LOST_READS = re.compile(r"(\S+:\d+): a restart or failover truncated the log to offset (\d+), but .* offset (\d+) were")
LOST_RECORDS = re.compile(r"(\S+:\d+): Redis has lost at least ([\d,]+) (?:record|offset)s?, from offset (\d+) on")
LOST_COMMIT = re.compile(r"(\S+:\d+): .+ has lost the commit of offset (\d+) in group .+\. Its records may be handled")
LOST_DELAYED_JOBS = re.compile(r"(\S+):\d+: Redis has restarted or failed over\. .* delayed jobs that this process")
REMOVED = re.compile(r"Group '(\S+)': member \S+ was removed and lost its partitions")
NOTICED_WITHIN_S = 12.0
"""A process looks for losses every 10 s, and its requests take some time."""
REPORTED_WITHIN_S = 80.0
"""Before it looks, a process can be paused for a minute."""


class LostRecord(NamedTuple):
    """A record that was in the partition `log` before a loss, and not after it."""

    log: str
    offset: int
    value: str

    @property
    def topic(self) -> str:
        return self.log.rpartition(":")[0]


@dataclass
class Loss:
    """A line `went-back`.

    cuts     the first lost offset of each truncated partition; None if the nemesis cannot read the logs
    records  by the value that a writer has sent: the lost records with this value, and the lost outputs of its calls
    """

    since_s: float
    down_s: float
    until_s: float
    topics: list[str] | None
    groups: list[str] | None
    cuts: dict[str, int] | None = None
    records: dict[str, list[LostRecord]] = field(default_factory=lambda: defaultdict(list))

    def takes_topic(self, topic: str) -> bool:
        return self.topics is None or topic in self.topics

    def takes_group(self, group: str) -> bool:
        return self.groups is None or group in self.groups

    def explains(self, report_s: float) -> bool:
        return self.down_s <= report_s <= self.until_s + REPORTED_WITHIN_S


class Report(NamedTuple):
    """A partition has lost these offsets, or their commit. A stored report has no time."""

    offsets: range
    at_s: float | None


class LossReports:
    """`add` each operation in order. Then the other methods answer for the whole history."""

    def __init__(self) -> None:
        self.losses: list[Loss] = []
        self._lost_records: dict[str, list[Report]] = defaultdict(list)
        self._lost_commits: dict[str, list[Report]] = defaultdict(list)
        self._lost_delayed_jobs: dict[tuple[str, str], list[float]] = defaultdict(list)
        """The times of the reports, by process and topic."""
        self._removals: dict[tuple[str, str], list[float]] = defaultdict(list)
        """When a process has learnt that it is no longer a member, by process and group."""
        self._stopped_s: dict[str, float] = {}
        self._killed_s: dict[str, float] = {}

    def add(self, op: dict[str, Any]) -> None:
        """Remember an operation."""
        match op["f"]:
            case "went-back":
                self.losses.append(Loss(op["since"], op["down"], op["at"], op["topics"], op["groups"]))
            case "lost-records":
                self._note_lost_records(self.losses[-1], op["logs"])
            case "log":
                self._note_line(op["text"], op["by"], op["at"])
            case "stored-report":
                offsets = range(op["offset"], op["offset"] + op["count"])
                self._lost_records[op["log"]].append(Report(offsets, at_s=None))
            case "close":
                self._stopped_s[op["by"]] = op["at"]
            case "killed":
                self._killed_s[op["process"]] = op["at"]

    def covers_record(self, loss: Loss, log: str, offset: int) -> bool:
        """Return whether a report says that this loss has taken the record at an offset."""
        for report in self._lost_records[log]:
            is_at_cut = loss.cuts is None or loss.cuts.get(log) == report.offsets.start
            is_in_time = report.at_s is None or loss.explains(report.at_s)
            if offset in report.offsets and is_at_cut and is_in_time:
                return True
        return False

    def covers_commit(self, loss: Loss, log: str, offset: int) -> bool:
        """Return whether a report says that this loss has taken the commit of the record at an offset."""
        for report in self._lost_commits[log]:
            assert report.at_s is not None
            if offset in report.offsets and loss.explains(report.at_s):
                return True
        return False

    def covers_delayed_jobs(self, loss: Loss, process: str, topic: str) -> bool:
        """Return whether a process has said that this loss may have taken its delayed jobs of a topic."""
        return any(map(loss.explains, self._lost_delayed_jobs[process, topic]))

    def has_ended_unaware(self, process: str, loss: Loss) -> bool:
        """Return whether a process has ended before the storage was back, or was killed before its next check."""
        if self._stopped_s.get(process, math.inf) <= loss.until_s:
            return True
        return self._killed_s.get(process, math.inf) <= loss.until_s + NOTICED_WITHIN_S

    def find_next_check_s(self, process: str, group: str, loss: Loss) -> float:
        """Return by when a process has checked its commits after a loss. A removed member does so at once."""
        removals_s = [at_s for at_s in self._removals[process, group] if at_s >= loss.down_s]
        return min([loss.until_s + NOTICED_WITHIN_S, *removals_s])

    def _note_lost_records(self, loss: Loss, truncations: dict[str, dict[str, Any]]) -> None:
        loss.cuts = {}
        for log, truncation in truncations.items():
            loss.cuts[log] = truncation["offset"]
            for offset, value in truncation["records"]:
                origin = value.partition(" ")[0]
                loss.records[origin].append(LostRecord(log, offset, value))

    def _note_line(self, text: str, process: str, at_s: float) -> None:
        if line := LOST_WRITES.search(text):
            self._lost_records[line[1]].append(Report(range(int(line[2]), int(line[3]) + 1), at_s))
        elif line := LOST_READS.search(text):
            self._lost_records[line[1]].append(Report(range(int(line[2]), int(line[3])), at_s))
        elif line := LOST_RECORDS.search(text):
            count = int(line[2].replace(",", ""))
            offset = int(line[3])
            self._lost_records[line[1]].append(Report(range(offset, offset + count), at_s))
        elif line := LOST_COMMIT.search(text):
            self._lost_commits[line[1]].append(Report(range(int(line[2])), at_s))
        elif line := LOST_DELAYED_JOBS.search(text):
            self._lost_delayed_jobs[process, line[1]].append(at_s)
        elif line := REMOVED.search(text):
            self._removals[process, line[1]].append(at_s)
