"""Checks the history of a run with faults of the elected process.

    stalled-retention     during a fault, no record that was sent after its start has expired
    stalled-compaction    the same for a record whose key has a newer one
    stalled-jobs          no delayed job that was sent after its start has run, although a service runs
    stalled-schedule      the schedule has sent no job, although a service runs
    deleted-early         a record is gone before its retention has passed
    lost-key              the compacted topic lacks the newest acknowledged record of a key
    lost-job              an acknowledged job has never run
    early-job             a job has run before its delay has passed
    doubled-job           a delayed job was appended twice; after a fault, the same one may run twice

The lines of the history are:

    {"f": "sent",   "topic": …, "value": "WRITER:NUMBER", "began": 81.2}    acknowledged
    {"f": "job",    "value": …, "offset": 7, "began": 81.2}                 `began` is that of its send
    {"f": "tick",   "began": 81.2}                                          `began` is when the schedule sent it
    {"f": "look",   "type": "invoke" | "ok", "stored": {topic: [value, …]}}
    {"f": "fault",  "type": "invoke" | "ok", "name": …, "duties": ["retention", …]}
"""

from collections import defaultdict
from typing import Any

from tests.system.faults.verdict import Verdict

EXPIRING = "expiring"
COMPACTED = "compacted"
DELAYED = "delayed"
RETENTION_S = 2.0
DELAY_S = 1.0
CLOCK_ERROR_S = 0.05
KEYS = 5
"""Of each writer."""
MAINTENANCE = ("retention", "compaction")
DUTIES = (*MAINTENANCE, "jobs", "schedule")

Op = dict[str, Any]


def split_value(value: str) -> tuple[str, int]:
    """Return the key of a value, and its number."""
    writer, _, number = value.partition(":")
    return f"{writer}:{int(number) % KEYS}", int(number)


class Checker:
    """Reads the history while it is written, so that a fault can last until all duties were done without its victim."""

    def __init__(self) -> None:
        self.verdict = Verdict()
        self.awaited_duties: set[str] = set()
        self.longest_waits_s: dict[str, dict[str, float]] = defaultdict(dict)
        """By fault and duty."""
        self._fault: Op = {}
        # By topic and value: when its send began. A record is forgotten when it is gone.
        self._sent: dict[str, dict[str, float]] = {EXPIRING: {}, COMPACTED: {}, DELAYED: {}}
        self._sent_before_look: dict[str, set[str]] = {}
        self._job_offsets: dict[str, int] = {}

    def add(self, op: Op) -> None:
        """Check the next line of the history."""
        match op["f"], op["type"]:
            case "sent", "ok":
                self.verdict.counts["acknowledged"] += 1
                self._sent[op["topic"]][op["value"]] = op["began"]
            case "job", "ok":
                self._check_job(op)
            case "tick", "ok":
                self._note_done("schedule", op["began"], op["at"])
            case "look", "invoke":
                self._sent_before_look = {topic: set(self._sent[topic]) for topic in (EXPIRING, COMPACTED)}
            case "look", "ok":
                self._check_retention(op["stored"][EXPIRING], op["at"])
                self._check_compaction(op["stored"][COMPACTED], op["at"])
            case "fault", "invoke":
                self.verdict.counts["faults"] += 1
                self._fault = op
                self.awaited_duties = set(op["duties"])
            case "fault", "ok":
                for duty in sorted(self.awaited_duties):
                    self.verdict.add(f"stalled-{duty}", fatal=True, example=f"{op['name']} at {self._fault['at']}")
                self.awaited_duties.clear()
            case "ended", "ok":
                for value in self.list_waiting_jobs():
                    self.verdict.add("lost-job", fatal=True, example=value)

    def list_waiting_jobs(self) -> list[str]:
        """Return the acknowledged jobs that have not run."""
        return [value for value in self._sent[DELAYED] if value not in self._job_offsets]

    def _check_job(self, op: Op) -> None:
        if op["at"] < op["began"] + DELAY_S - CLOCK_ERROR_S:
            self.verdict.add("early-job", fatal=True, example=op["value"])
        first_offset = self._job_offsets.setdefault(op["value"], op["offset"])
        if op["offset"] != first_offset:
            self.verdict.add("doubled-job", fatal=True, example=op["value"])
        self._note_done("jobs", op["began"], op["at"])

    def _check_retention(self, stored_values: list[str], now_s: float) -> None:
        for value in self._sent_before_look[EXPIRING].difference(stored_values):
            sent_s = self._sent[EXPIRING].pop(value)
            if now_s < sent_s + RETENTION_S - CLOCK_ERROR_S:
                self.verdict.add("deleted-early", fatal=True, example=value)
            self._note_done("retention", sent_s, now_s)

    def _check_compaction(self, stored_values: list[str], now_s: float) -> None:
        newest_numbers = dict(map(split_value, stored_values))
        for value in self._sent_before_look[COMPACTED].difference(stored_values):
            sent_s = self._sent[COMPACTED].pop(value)
            key, number = split_value(value)
            if newest_numbers.get(key, -1) < number:
                self.verdict.add("lost-key", fatal=True, example=value)
            self._note_done("compaction", sent_s, now_s)

    def _note_done(self, duty: str, sent_s: float, now_s: float) -> None:
        """Note work on a record. Only one that is newer than the fault proves that another process has done it."""
        if duty in self.awaited_duties and sent_s > self._fault["at"]:
            self.awaited_duties.remove(duty)
            waits_s = self.longest_waits_s[self._fault["name"]]
            waits_s[duty] = max(waits_s.get(duty, 0.0), now_s - self._fault["at"])
