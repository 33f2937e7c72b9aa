"""Finds delayed events that a reader got before their time: `early-event`, which is never tolerated.

Otherwise they are judged as all records are. An acknowledged one must be in the final log once (`lost-write`,
`duplicate`), an aborted one never (`aborted-read`), and those of a transaction all or none (`torn-transaction`).
"""

from typing import Any

from tests.system.faults.clocks import Jumps
from tests.system.faults.verdict import Verdict


class ReminderChecker:
    """`add` each operation in order."""

    def __init__(self, verdict: Verdict) -> None:
        self._verdict = verdict
        self._jumps = Jumps()
        self._sends: dict[str, dict[str, Any]] = {}

    def add(self, op: dict[str, Any]) -> None:
        """Check an operation against the earlier ones."""
        self._jumps.add(op)
        if op["f"] == "remind":
            self._sends[op["value"]] = op
        elif op["f"] == "poll":
            for _, _, value in op["records"]:
                if value in self._sends:
                    self._check_time(self._sends[value], op)

    def _check_time(self, send: dict[str, Any], poll: dict[str, Any]) -> None:
        if poll["by"] == "final":
            self._verdict.counts["delayed events"] += 1
        early_s = send["due"] - poll["at"]
        if early_s > self._jumps.between(send["at"], poll["at"]):
            self._verdict.add("early-event", True, f"{poll['by']} got {send['value']} {early_s:.3f} s before its time")
