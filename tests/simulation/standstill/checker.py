"""Derives from a history when each item was due, and applies the rules of `tests/system/faults/list_checker.py`."""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import replace

from tests.simulation.limits.history import Call
from tests.simulation.standstill.history import StandstillHistory
from tests.simulation.standstill.program import PAUSE_S, Program
from tests.simulation.standstill.service import OWNER
from tests.system.faults.list_checker import Work, check_listings
from tests.system.faults.verdict import Verdict

AFTER_START = "unlisted-after-start"
"""Work is unlisted within 90 s after a process of its owner has started."""


class StandstillChecker:
    """Checks one history."""

    def __init__(self, program: Program, history: StandstillHistory) -> None:
        self._program = program
        self._history = history
        self._calls: defaultdict[int, list[Call]] = defaultdict(list)
        for call in history.calls:
            self._calls[call.job].append(call)

    def check(self) -> Verdict:
        verdict = Verdict()
        for error in self._history.errors:
            verdict.add("error", fatal=True, example=error)
        all_work = [work for number in self._history.sent_s for work in self._describe(number)]
        listings = self._history.listings
        mishap = f"the mishap lasts from {self._history.mishap_began_s:.0f} to {self._history.mishap_ended_s:.0f}"
        not_after_start = set(check_listings(all_work, listings, {OWNER: self._history.starts_s}))
        for anomaly, example in check_listings(all_work, listings, starts_s={}):
            name = anomaly if (anomaly, example) in not_after_start else AFTER_START
            verdict.add(name, fatal=True, example=f"{example}; {mishap}")
        return verdict

    def _describe(self, number: int) -> Iterator[Work]:
        """Yield the work of an item: two pieces if it has a planned pause."""
        history = self._history
        calls = self._calls[number]
        work = Work(
            f"item {number}",
            (OWNER,),
            due_s=history.sent_s[number],
            begun_s=min((call.began_s for call in calls), default=math.inf),
            ended_s=min((call.ended_s for call in calls if call.outcome == "returned"), default=math.inf),
        )
        if number in history.dropped_s:
            yield replace(work, ended_s=history.dropped_s[number], is_dropped=True)
        elif not calls or calls[0].outcome != "raised":
            yield work
        elif self._program.mishap == "skipped":
            yield replace(work, ended_s=calls[0].ended_s, is_dropped=True)
        elif self._program.mishap == "requests fail":
            # Its caller has the error, so nothing is lost. But the caller is not served while the failures last.
            yield replace(work, ended_s=history.mishap_ended_s)
        elif self._program.mishap == "planned pause":
            yield replace(work, ended_s=calls[0].ended_s)
            yield replace(work, due_s=min(calls[0].ended_s + PAUSE_S, work.ended_s), begun_s=math.inf)
        else:
            yield work
