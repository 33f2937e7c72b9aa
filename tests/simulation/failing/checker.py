"""Compares a history with what the manual promises for work that fails. It knows nothing of how the SDK decides.

| anomaly | what it is |
|---|---|
| lost | an item has neither succeeded nor become a dead letter, or its result or invoice is missing |
| wrong-dead-letter | it is one after a whole outage, with unlimited attempts, or with attempts left |
| missing-dead-letter | it is none, although it has failed for long while much other work succeeded |
| attempt-used | an item that never failed, or only in a whole outage, is beyond its first attempt |
| attempt-reset | with a limit, an item has an attempt again, and no crash explains it |
| too-many-attempts | an item is beyond its last attempt |
| early-retry | an attempt has come before its backoff was over, and no handover explains it |
| out-of-order | a call or an output has passed one of its key, or of another function in a topic's only partition |
| repeated | an item has ended twice, and no crash explains it; or `exactly_once` has stored something twice |
| sent-again | an invoice is stored more often than one call sends it, and once more for each handover |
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
from tests.simulation.failing.service import INVOICES, RESULTS
from tests.simulation.limits.history import Fault
from tests.system.faults.list_checker import Work, check_listings
from tests.system.faults.verdict import Verdict

BACKOFF_MAX_S = 300
START_S = 5.0
REBALANCE_S = 5.0
"""For so long after a restart or a crash, the processes may still connect and share the partitions."""
COMMIT_S = 6.0
"""What was done so shortly before a crash may not be stored."""
RECOVERY_S = 20.0
EVIDENCE = 150
"""So many successes of a function in a process show that its server is not down."""
ALL_ATTEMPTS_S = 60.0
FIRST_CALLS = 200
CALLS_PER_S = 1.5
CLOCK_S = 0.01
"""The time of a retry is rounded."""


class FailingChecker:
    """Checks one history."""

    def __init__(self, program: Program, history: FailingHistory) -> None:
        self._program = program
        self._history = history
        self._verdict = Verdict()
        self._crashes = [fault for fault in history.faults if fault.kind in ("kill", "cut", "redis")]
        self._handovers = [fault for fault in history.faults if fault.kind != "outage"]
        self._owner = "work" if program.has("jobs") else "webhooks"
        self._function_count = 2 if program.has("events") else 1
        self._process_count = program.processes + sum(fault.kind == "join" for fault in history.faults)
        self._calls: defaultdict[int, list[ItemCall]] = defaultdict(list)
        for call in history.calls:
            self._calls[call.number].append(call)

    def check(self) -> Verdict:
        for error in self._history.errors:
            self._verdict.add("error", fatal=True, example=error)
        for number in range(len(self._program.jobs)):
            self._check_outcome(number)
            self._check_repeats(number)
            self._check_invoices(number)
            self._check_attempts(number)
            self._check_wait(number)
            self._check_recovery(number)
        self._check_bad_items()
        self._check_order()
        self._check_order_of_outputs()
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
            if is_innocent or failure_count < program.attempts - len(self._crashes):
                self._report("wrong-dead-letter", number, f"has failed {failure_count} times")
        elif not self._list_successes(number):
            self._report("lost", number, "has no outcome")
        elif program.has_results and not self._history.results_s[number]:
            self._report("lost", number, "has no result")
        if is_innocent:
            # The attempt of a job counts if its process seems to have died.
            attempt_max = 1 + len(self._crashes) if program.has("jobs") else 1
            if any(call.attempt > attempt_max for call in calls):
                self._report("attempt-used", number, "is not to blame")

    def _check_repeats(self, number: int) -> None:
        dead_letters_s = self._history.dead_letters_s[number]
        outputs_s = self._history.results_s[number] + dead_letters_s
        if self._program.has("exactly_once") and len(outputs_s) > 1:
            self._report("repeated", number, f"has outputs at {outputs_s}")
        if any(self._is_near_crash(call.began_s) for call in self._calls[number]):
            return
        if len(self._list_successes(number)) + len(dead_letters_s) > 1 or len(outputs_s) > 1:
            self._report("repeated", number, f"has ended twice, with outputs at {outputs_s}")

    def _check_invoices(self, number: int) -> None:
        """An item has the invoices of one call. Without `exactly_once`, each handover may add those of another."""
        program = self._program
        count_of_call = program.count_invoices(number)
        count = len(self._history.invoices_s[number])
        is_dead = bool(self._history.dead_letters_s[number])
        least = count_of_call if self._calls[number] else 0
        if program.has("exactly_once"):
            least = 0 if is_dead else least
            most = least
        elif program.keeps_order:
            moves = min(self._process_count, 2)  # in a restart, a partition can go to another process, and come back
            most = count_of_call * (1 + moves * len(list_faults_during(self._calls[number], self._handovers)))
        else:  # any process can get its retry
            most = count_of_call * (len(self._calls[number]) + len(self._handovers))
        if count < least:
            self._report("lost", number, f"has {count} of {least} invoices")
        elif count > most:
            self._report("sent-again", number, f"has {count} invoices instead of at most {most}")

    def _check_attempts(self, number: int) -> None:
        program = self._program
        calls = self._calls[number]
        if program.has("jobs"):
            return
        if any(call.attempt > program.attempts for call in calls):
            self._report("too-many-attempts", number, "should be a dead letter")
        for call, next_call in itertools.pairwise(calls):
            # A failure in an outage uses no attempt, and neither does the search for the bad records of a batch.
            uses_attempt = call.has_failed and not (call.is_held_back or program.is_listed or program.raises_whole)
            is_reset = next_call.attempt < call.attempt + uses_attempt
            if is_reset and not program.is_unlimited and not list_faults_during([call, next_call], self._crashes):
                self._report("attempt-reset", number, f"has attempt {next_call.attempt} after {call.attempt}")
            backoff_s = min(2 ** (call.attempt - 1), BACKOFF_MAX_S)
            is_early = next_call.attempt > call.attempt and next_call.began_s - call.began_s < backoff_s - CLOCK_S
            if is_early and not list_faults_during([call, next_call], self._handovers):
                self._report("early-retry", number, f"has not waited for {backoff_s} s")

    def _check_wait(self, number: int) -> None:
        program = self._program
        calls = self._list_successes(number)
        waits_for_others = (program.has_one_key or program.orders_all_keys) and program.share != "none"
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
        if program.is_unlimited and not program.is_whole_outage:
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
        if program.is_unlimited or program.has_one_key:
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
        """Jobs have no order. With `keep_order=False`, a record that has used an attempt has left its key's order."""
        program = self._program
        if program.has("jobs"):
            return
        numbers_by_key = defaultdict(list)
        for number, item in enumerate(program.jobs):
            calls = self._calls[number]
            has_key = item.key is not None or (program.has_one_key and program.partitions == 1)
            if has_key and calls and (program.keeps_order or all(call.attempt == 1 for call in calls)):
                numbers_by_key[item.key].append(number)
        for numbers in numbers_by_key.values():
            for earlier, later in itertools.pairwise(numbers):
                calls = self._calls[earlier]
                ends = [call for call in calls if not call.has_failed or self._is_last_attempt(call)]
                later_calls = self._list_successes(later) if program.has("batch") else self._calls[later]
                if ends and later_calls and later_calls[0].request < ends[0].request:
                    self._report("out-of-order", later, f"has passed item {earlier}, {ends[0]}")

    def _check_order_of_outputs(self) -> None:
        """Without their repeats, the results and the invoices of a key are in the order of one sequential run."""
        program = self._program
        if not program.keeps_order or (
            program.keys == "none" and not (program.has_one_key and program.partitions == 1)
        ):
            return
        for topic in (RESULTS, INVOICES):
            latest_by_key: dict[str | None, int] = {}
            for number in dict.fromkeys(self._history.numbers_by_topic[topic]):
                key = program.jobs[number].key
                if number < latest_by_key.get(key, 0):
                    self._report("out-of-order", number, f"follows item {latest_by_key[key]} in {topic}")
                latest_by_key[key] = number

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
            is_repeated = any(self._is_near_crash(other.began_s) for other in self._calls[waiting])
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
        return call.attempt == self._program.attempts

    def _is_near_crash(self, at_s: float) -> bool:
        return any(crash.began_s - COMMIT_S < at_s < crash.ended_s + REBALANCE_S for crash in self._crashes)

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


def list_faults_during(calls: list[ItemCall], faults: list[Fault]) -> list[Fault]:
    """Return the faults that can have come between the first of these calls and the commit of the last."""
    if not calls:
        return []
    first_s = calls[0].began_s - REBALANCE_S
    last_s = calls[-1].began_s + COMMIT_S
    return [fault for fault in faults if fault.began_s < last_s and fault.ended_s > first_s]
