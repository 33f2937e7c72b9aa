"""Measures how long groups stand still in a run without faults, and collects what processes log.

| anomaly | what it is |
|---|---|
| stalled-group | for long, no member of a group got a record of a partition, although it is written all the time |
| logged-error | a process logged an error |
"""

import re
from collections import Counter
from typing import Any

from tests.system.faults.place import ON_PURPOSE
from tests.system.faults.verdict import Verdict

STALLED_S = 45.0
"""The session of a dead member ends within this time."""


class GroupChecker:
    """`add` each operation in order, then `check` once."""

    def __init__(self, verdict: Verdict) -> None:
        self._verdict = verdict
        self._groups: dict[str, str] = {}
        self._last: dict[tuple[str, str], float] = {}
        self._longest: dict[str, tuple[float, str]] = {}
        self._logged: Counter[str] = Counter()
        self._change = "the start"
        self._quiet = False

    def add(self, op: dict[str, Any]) -> None:
        """Remember an operation."""
        match op["f"], op["type"]:
            case "open", _ if "group" in op:
                self._groups[op["by"]] = op["group"]
            case "fault", "invoke":
                self._change = f"{op['name']} {op['target']}"
            case "poll" | "handle" | "acquire", _ if op["by"] in self._groups and not self._quiet:
                self._got(self._groups[op["by"]], op["log"], op["at"])
            case "quiet", _:
                self._quiet = True
            case "log", _ if not ON_PURPOSE.search(op["text"]):
                kind = op["by"].rpartition("-")[0] or op["by"]
                self._logged[f"{op['level']} of {kind}: {re.sub(r'[0-9]+', 'N', op['text'])}"] += 1
                if op["level"] != "warning":
                    self._verdict.add("logged-error", True, f"{op['by']}: {op['text']}")

    def _got(self, group: str, log: str, at: float) -> None:
        pause_s = at - self._last.get((group, log), at)
        self._last[group, log] = at
        if pause_s >= self._longest.get(group, (0.0, ""))[0]:
            self._longest[group] = pause_s, f"{log}, during or after {self._change}"

    def check(self) -> None:
        """Compare the pauses with the limit, and add all of them and the log lines to the notes."""
        for group, (pause_s, place) in sorted(self._longest.items()):
            words = f"group {group}: at most {pause_s:.1f} s without a record ({place})"
            self._verdict.notes.append(words)
            if pause_s > STALLED_S:
                self._verdict.add("stalled-group", True, words)
        self._verdict.notes += [f"{count} x {text}" for text, count in self._logged.most_common()]
