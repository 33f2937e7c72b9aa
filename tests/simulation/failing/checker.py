"""Compares a history with what the manual promises for work that fails. It knows nothing of how the SDK decides.

| anomaly | what it is |
|---|---|
| lost | an item has neither succeeded nor become a dead letter, or its result is missing |
| wrong-dead-letter | it is one after a whole outage, with `attempts=None`, or with attempts left |
| missing-dead-letter | it is none, although it has failed for long while much other work succeeded |
| attempt-used | an item that never failed, or only in a whole outage, is beyond its first attempt |
| out-of-order | a record has passed an earlier one of its key, or of another function in a topic's only partition |
| repeated | an item has ended twice, and no cut explains it; or `exactly_once` has stored something twice |
| held-up | good work has not run within 5 s, or its result has not come |
| slow-recovery | work still waits long after the failure has ended |
| too-many-calls | in a whole outage, the dead server has got more than a bounded rate |
| unlisted, false-warning | the list of problems breaks a rule of `tests/system/faults/list_checker.py` |
| error | a process has ended with an exception, or its event loop has reported one |
"""

import itertools
import math
from collections import defaultdict

from tests.simulation.failing.history import FailingHistory, ItemCall
from tests.simulation.failing.program import Program
from tests.system.faults.list_checker import Work, check_listings
from tests.system.faults.verdict import Verdict

ATTEMPTS = 5
BACKOFF_MAX_S = 300
START_S = 5.0
REBALANCE_S = 5.0
"""For so long after a restart or a cut, the processes may still connect and share the partitions."""
COMMIT_S = 6.0
"""What was done so shortly before a cut may not be stored."""
RECOVERY_S = 20.0
EVIDENCE = 150
"""So many successes of a function in a process show that its server is not down."""
ALL_ATTEMPTS_S = 60.0
FIRST_CALLS = 200
CALLS_PER_S = 1.5


class FailingChecker:
    """Checks one history."""

    def __init__(self, program: Program, history: FailingHistory) -> None:
        self._program = program
        self._history = history
        self._verdict = Verdict()
        self._cuts = [fault for fault in history.faults if fault.kind in ("cut", "redis")]
        self._owner = "work" if program.has("jobs") else "webhooks"
        self._function_count = 2 if program.has("events") else 1
        self._process_count = program.processes + sum(fault.kind == "join" for fault in history.faults)
        self._calls: defaultdict[int, list[ItemCall]] = defaultdict(list)
        for call in history.calls:
            self._calls[call.number].append(call)
        self._has_one_key = program.keys == "none" and program.keeps_order and not program.has("parallel_by_key")

    def check(self) -> Verdict:
        for error in self._history.errors:
            self._verdict.add("error", fatal=True, example=error)
        for number in range(len(self._program.jobs)):
            self._check_outcome(number)
            self._check_repeats(number)
            self._check_wait(number)
            self._check_recovery(number)
        self._check_bad_items()
        self._check_order()
        if self._program.orders_all_keys:
            self._check_order_of_partition()
        self._check_rate()
        all_work = [self._describe_work(number) for number in self._history.sent_s]
        for anomaly, example in check_listings(all_work, self._history.listings, {self._owner: self._history.starts_s}):
            self._verdict.add(anomaly, fatal=True, example=example)
        return self._verdict

    def _describe_work(self, number: int) -> Work:
        dead_letters_s = self._history.dead_letters_s[number]
        successes_s = [call.began_s for call in self._list_successes(number)]
        return Work(
            f"item {number}",
            owners=(self._owner,),
            due_s=self._history.sent_s[number],
            begun_s=min((call.began_s for call in self._calls[number]), default=math.inf),
            ended_s=min(successes_s + dead_letters_s, default=math.inf),
            is_dropped=bool(dead_letters_s),
        )

    def _check_outcome(self, number: int) -> None:
        program = self._program
        calls = self._calls[number]
        failure_count = sum(call.has_failed for call in calls)
        is_innocent = program.is_whole_outage or not program.jobs[number].is_affected or not failure_count
        if self._history.dead_letters_s[number]:
            if is_innocent or program.has("attempts=None") or failure_count < ATTEMPTS - len(self._cuts):
                self._report("wrong-dead-letter", number, f"has failed {failure_count} times")
        elif not self._list_successes(number):
            self._report("lost", number, "has no outcome")
        elif program.has_results and not self._history.results_s[number]:
            self._report("lost", number, "has no result")
        if is_innocent:
            # The attempt of a job counts if its process seems to have died.
            attempt_max = 1 + len(self._cuts) if program.has("jobs") else 1
            if any(call.attempt > attempt_max for call in calls):
                self._report("attempt-used", number, "is not to blame")

    def _check_repeats(self, number: int) -> None:
        dead_letters_s = self._history.dead_letters_s[number]
        outputs_s = self._history.results_s[number] + dead_letters_s
        if self._program.has("exactly_once") and len(outputs_s) > 1:
            self._report("repeated", number, f"has outputs at {outputs_s}")
        if any(self._is_near_cut(call.began_s) for call in self._calls[number]):
            return
        if len(self._list_successes(number)) + len(dead_letters_s) > 1 or len(outputs_s) > 1:
            self._report("repeated", number, f"has ended twice, with outputs at {outputs_s}")

    def _check_wait(self, number: int) -> None:
        program = self._program
        calls = self._list_successes(number)
        waits_for_others = (self._has_one_key or program.orders_all_keys) and program.share != "none"
        if program.jobs[number].is_affected or not calls or waits_for_others:
            return
        wait_s = self._measure_calm(self._history.sent_s[number], calls[0].began_s)
        if wait_s > START_S:
            self._report("held-up", number, f"has waited for {wait_s:.1f} s")
        results_s = self._history.results_s[number]
        if results_s and self._measure_calm(calls[0].began_s, results_s[0]) > START_S:
            self._report("held-up", number, f"has its result at {results_s[0]:.1f}")

    def _check_recovery(self, number: int) -> None:
        program = self._program
        waiting_count = sum(item.is_affected or program.orders_all_keys for item in program.jobs)
        limit_s = RECOVERY_S + program.call_s * waiting_count
        if program.has("attempts=None") and not program.is_whole_outage:
            limit_s += min(program.failure_s, BACKOFF_MAX_S)
        since_s = max(self._history.failure_ended_s, self._history.sent_s[number])
        for success in self._list_successes(number)[:1]:
            wait_s = self._measure_calm(since_s, success.began_s)
            if wait_s > limit_s:
                self._report("slow-recovery", number, f"has waited for another {wait_s:.1f} s")

    def _check_bad_items(self) -> None:
        """Demand a dead letter for each item that has had the evidence, and then the time for its attempts."""
        program = self._program
        history = self._history
        if program.has("attempts=None") or self._has_one_key:
            return
        latest_s = self._find_last_evidence()
        seen_keys = set()
        for number, item in enumerate(program.jobs):
            if not item.is_affected or not history.failure_began_s < history.sent_s[number] < latest_s:
                continue
            takes_turns = program.keeps_order and item.key is not None and item.key in seen_keys
            seen_keys.add(item.key)
            has_failed = all(call.has_failed for call in self._calls[number][:1])
            is_late = all(call.began_s >= history.failure_ended_s for call in self._calls[number])
            if (has_failed or is_late) and not takes_turns and not history.dead_letters_s[number]:
                self._report("missing-dead-letter", number, "fails while others succeed")

    def _find_last_evidence(self) -> float:
        """Return the last time after which enough work has succeeded, and time has passed, without a disturbance."""
        history = self._history
        needed = EVIDENCE * self._function_count * self._process_count
        begins_s = [history.failure_began_s, *(fault.ended_s + REBALANCE_S for fault in history.faults)]
        ends_s = [*(fault.began_s for fault in history.faults), math.inf]
        latest_s = -math.inf
        for begin_s, end_s in zip(begins_s, ends_s, strict=True):
            until_s = min(end_s, history.failure_ended_s) - ALL_ATTEMPTS_S
            successes = [call for call in history.calls if not call.has_failed and begin_s < call.began_s < until_s]
            if len(successes) >= needed:
                latest_s = successes[-needed].began_s
        return latest_s

    def _check_order(self) -> None:
        """Jobs have no order. Without `keep_order`, a record that has used an attempt has left the order of its key."""
        program = self._program
        if program.has("jobs"):
            return
        numbers_by_key = defaultdict(list)
        for number, item in enumerate(program.jobs):
            calls = self._calls[number]
            has_key = item.key is not None or (self._has_one_key and program.partitions == 1)
            if has_key and calls and (program.keeps_order or all(call.attempt == 1 for call in calls)):
                numbers_by_key[item.key].append(number)
        for numbers in numbers_by_key.values():
            for earlier, later in itertools.pairwise(numbers):
                calls = self._calls[earlier]
                ends = [call for call in calls if not call.has_failed or self._is_last_attempt(call)]
                later_calls = self._list_successes(later) if program.has("batch") else self._calls[later]
                if ends and later_calls and later_calls[0].request < ends[0].request:
                    self._report("out-of-order", later, f"has passed item {earlier}, {ends[0]}")

    def _check_order_of_partition(self) -> None:
        """A record that waits in its first attempt is passed only by records of its function."""
        calls = [call for call in self._history.calls if call.attempt == 1]
        last_calls = {call.number: call for call in calls}
        by_offset = sorted(last_calls)
        front = 0
        for call in calls:
            while last_calls[by_offset[front]].request < call.request:
                front += 1
            waiting = by_offset[front]
            is_repeated = any(self._is_near_cut(other.began_s) for other in self._calls[waiting])
            if waiting % 2 != call.number % 2 and not is_repeated:
                self._report("out-of-order", call.number, f"has passed item {waiting} of the other function")

    def _check_rate(self) -> None:
        program = self._program
        if not program.is_whole_outage:
            return
        request_count = len({call.request for call in self._history.calls if call.has_failed})
        beginnings = self._process_count * (1 + len(self._history.faults))
        probers = self._process_count if program.has("jobs") else program.partitions
        limit = self._function_count * (FIRST_CALLS * beginnings + CALLS_PER_S * probers * program.failure_s)
        if request_count > limit:
            self._verdict.add("too-many-calls", fatal=True, example=f"{request_count} instead of at most {limit:.0f}")

    def _list_successes(self, number: int) -> list[ItemCall]:
        return [call for call in self._calls[number] if not call.has_failed]

    def _is_last_attempt(self, call: ItemCall) -> bool:
        return call.attempt == ATTEMPTS and not self._program.has("attempts=None")

    def _is_near_cut(self, at_s: float) -> bool:
        return any(cut.began_s - COMMIT_S < at_s < cut.ended_s + REBALANCE_S for cut in self._cuts)

    def _measure_calm(self, begin_s: float, end_s: float) -> float:
        """Return the longest part of a time span that has no disturbance."""
        longest_s = 0.0
        for fault in self._history.faults:
            longest_s = max(longest_s, min(fault.began_s, end_s) - begin_s)
            begin_s = max(begin_s, fault.ended_s + REBALANCE_S)
        return max(longest_s, end_s - begin_s)

    def _report(self, anomaly: str, number: int, detail: str) -> None:
        history = self._history
        calls = [
            f"{call.began_s:.2f} {call.process} attempt {call.attempt} {'fails' if call.has_failed else 'ok'}"
            for call in self._calls[number]
        ]
        example = (
            f"item {number} of {self._program.jobs[number].key}, sent at {history.sent_s[number]:.2f}, {detail};"
            f" the failure began at {history.failure_began_s:.1f}; last of {len(calls)} calls: {', '.join(calls[-4:])}"
        )
        self._verdict.add(anomaly, fatal=True, example=example)
