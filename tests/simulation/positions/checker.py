"""Compares a history with the model. It knows nothing of how the SDK or the reports decide.

| anomaly | what it is |
|---|---|
| lost | a record is still open after the last fix, or its result is missing |
| repeated | a record has ended twice, and neither a seek nor a crash explains it. With `exactly_once`, no crash does |
| not-skipped | a record was handled that a seek has passed, or that is older than a group with `latest` |
| out-of-order | a record has passed an earlier one of its key |
| held-up | the service has settled, and a good record is open that waits for no other one |
| wrong-dead-letter | a record is one that has never failed by itself |
| too-many-calls | the search for the rows that are refused has cost too much |
| wrong-due | a view counts other records as due than those that are open |
| wrong-age | the wait that a view shows is not that of the oldest open record |
| wrong-lag | a lag is not the number of records from the commits on |
| wrong-loss | the list of problems counts other records as deleted unread than those that are lost |
| unlisted, false-warning | the list of problems breaks a rule of `tests/system/faults/list_checker.py` |
| error | a process has ended with an exception, or its event loop has reported one |

While records end, a view may be a commit behind. So the model gives a range, which is one number in a calm moment.
"""

import itertools
import math
from collections import Counter, defaultdict
from collections.abc import Iterator

from tests.simulation.positions.history import ItemEvent, Look, PositionHistory
from tests.simulation.positions.model import COMMIT_S, Model, Span
from tests.simulation.positions.program import Program
from tests.simulation.positions.service import BATCH, GROUP
from tests.system.faults.list_checker import Work, check_listings
from tests.system.faults.verdict import Verdict

ATTEMPTS = 5
READ_S = 0.5
"""A reader gets a result within this time."""
AGE_ERROR_S = 1.0
DELETION_S = 25.0
"""The operator sees a deletion within this time."""


class PositionChecker:
    """Checks one history."""

    def __init__(self, program: Program, history: PositionHistory) -> None:
        self._program = program
        self._history = history
        self._verdict = Verdict()
        self._model = Model(program, history)
        self._spans = list(itertools.chain.from_iterable(self._model.spans.values()))

    def check(self) -> Verdict:
        for error in self._history.errors:
            self._verdict.add("error", fatal=True, example=error)
        for anomaly, number, detail in self._model.breaches:
            self._report(anomaly, number, detail)
        self._check_outcomes()
        self._check_calls()
        for look in self._history.looks:
            self._check_due(look)
            self._check_loss(look)
            if look.is_settled:
                self._check_lag(look)
                self._check_progress(look)
        all_work = list(self._describe_work())
        for anomaly, example in check_listings(all_work, self._history.listings, {GROUP: self._history.starts_s}):
            self._verdict.add(anomaly, fatal=True, example=example)
        return self._verdict

    def _describe_work(self) -> Iterator[Work]:
        """Yield each span as work. A record that retention has deleted while a process had it may count as lost."""
        history = self._history
        item_events = [event for event in history.events if isinstance(event, ItemEvent)]
        dead_letters = {(event.number, event.at_s) for event in item_events if event.kind == "dead letter"}
        calls_s = defaultdict(list)
        for call in history.calls:
            for number in call.numbers:
                calls_s[number].append(call.began_s)
        for span in self._spans:
            deleted_s = self._model.deleted_s.get(span.number, math.inf)
            may_be_lost = span.known_s > deleted_s - DELETION_S
            is_lost = span.outcome == "deleted" and span.left_s >= deleted_s
            is_dead_letter = (span.number, span.closed_s) in dead_letters
            yield Work(
                f"item {span.number}",
                owners=(GROUP,),
                due_s=span.opened_s,
                begun_s=min((at_s for at_s in calls_s[span.number] if at_s >= span.opened_s), default=math.inf),
                ended_s=span.closed_s,
                is_dropped=is_dead_letter or may_be_lost,
                is_optional=may_be_lost and not (is_lost or is_dead_letter),
            )

    # --- records -------------------------------------------------------------------------------------------------

    def _check_outcomes(self) -> None:
        program = self._program
        counts = Counter((event.kind, event.number) for event in self._history.events if isinstance(event, ItemEvent))
        for number, spans in self._model.spans.items():
            done_count = sum(span.outcome == "done" for span in spans)
            if not spans[-1].outcome:
                self._report("lost", number, "has no outcome")
            elif program.has_results and counts["result", number] + counts["dead letter", number] < done_count:
                self._report("lost", number, "lacks a result")
            may_be_buried = program.has_retry_topics and program.jobs[number].flaw == "fails"
            if counts["dead letter", number] and not may_be_buried:
                self._report("wrong-dead-letter", number, "is not to blame")

    def _check_calls(self) -> None:
        """Allow a binary search for each refused row and attempt. If all are refused, the search must give up."""
        program = self._program
        failing_count = sum(program.jobs[span.number].flaw == "fails" for span in self._spans)
        if program.size == "refused":
            limit = 2 * failing_count  # so many calls let each row fail alone once
        elif program.has_retry_topics:
            limit = failing_count * (ATTEMPTS + len(self._history.faults)) * math.ceil(math.log2(BATCH) + 1)
        else:
            return
        failed_count = sum(call.outcome == "raised" for call in self._history.calls)
        if failed_count > limit:
            self._verdict.add("too-many-calls", fatal=True, example=f"{failed_count} have failed, not at most {limit}")

    def _check_progress(self, look: Look) -> None:
        program = self._program
        sent = self._history.sent
        open_spans = self._list_certainly_open(look)
        flawed = {span.number for span in self._spans if self._may_hold_up(span, look)}
        blocked_partitions = set()
        if not program.has("parallel_by_key"):
            blocked_partitions = {sent[number].partition for number in flawed if program.jobs[number].flaw == "hangs"}
        for span in open_spans:
            line = [*self._model.earlier_of_key[span.number], span.number]
            if flawed.isdisjoint(line) and sent[span.number].partition not in blocked_partitions:
                self._report("held-up", span.number, f"is open at {look.began_s:.1f}")

    def _may_hold_up(self, span: Span, look: Look) -> bool:
        """Return whether a record fails or hangs. A process may keep one that is deleted."""
        if not self._program.jobs[span.number].fix or span.opened_s > look.began_s:
            return False
        return span.known_s > look.began_s or span.number in self._model.deleted_s

    # --- views ---------------------------------------------------------------------------------------------------

    def _list_certainly_open(self, look: Look) -> list[Span]:
        sent = self._history.sent
        stored = [span for span in self._spans if max(span.opened_s, sent[span.number].ended_s) < look.began_s]
        return [span for span in stored if span.left_s > look.ended_s + self._get_delay_s(span)]

    def _get_delay_s(self, span: Span) -> float:
        """Return how much later than the views the model can learn that a span has ended."""
        return READ_S if span.outcome == "done" and self._program.has("exactly_once") else 0

    def _check_due(self, look: Look) -> None:
        sent = self._history.sent
        certain = self._list_certainly_open(look)
        possible = [span for span in self._spans if span.opened_s < look.ended_s and span.known_s > look.began_s]
        # Some views add the retry topics, and a record is stored there before it is committed here.
        retried_count = sum(span.left_s < min(span.closed_s, look.ended_s) for span in possible)
        self._verdict.counts["exact looks"] += len(certain) == len(possible)
        for view, due in look.due.items():
            # The value of a problem's metric is at least 1.
            most = max(len(possible) + retried_count, view.startswith("alerts"))
            self._compare("wrong-due", view, look, due, len(certain), most)

        certain_counts = Counter(sent[span.number].partition for span in certain)
        possible_counts = Counter(sent[span.number].partition for span in possible)
        for partition, due in look.due_by_partition.items():
            view = f"snapshot of partition {partition}"
            self._compare("wrong-due", view, look, due, certain_counts[partition], possible_counts[partition])

        least_s = max((look.began_s - sent[span.number].ended_s for span in certain), default=0)
        most_s = max((look.ended_s - sent[span.number].began_s for span in possible), default=0)
        for view, due_s in look.due_s.items():
            self._compare("wrong-age", view, look, due_s, least_s - AGE_ERROR_S, most_s + AGE_ERROR_S)

    def _check_lag(self, look: Look) -> None:
        if any(abs(span.closed_s - look.began_s) < COMMIT_S for span in self._spans):
            return  # a commit can come between two views
        lag = 0
        for number, sent in self._history.sent.items():
            is_stored = sent.ended_s < look.began_s < self._model.deleted_s.get(number, math.inf)
            lag += is_stored and sent.offset >= look.committed.get(sent.partition, 0)
        for view, shown in look.lag.items():
            self._compare("wrong-lag", view, look, shown, lag, lag)

    def _check_loss(self, look: Look) -> None:
        losses = [loss for loss in self._model.losses if loss.at_s <= look.began_s]
        least = sum(loss.least for loss in losses)
        most = sum(loss.most for loss in losses)
        for view, lost in look.lost.items():
            self._compare("wrong-loss", view, look, lost, least, most)

    def _compare(self, anomaly: str, view: str, look: Look, shown: float | None, least: float, most: float) -> None:
        if shown is None or not least <= shown <= most:
            example = f"at {look.began_s:.1f}, {view}: {shown}, the model: {least:.0f} to {most:.0f}"
            self._verdict.add(anomaly, fatal=True, example=example)

    def _report(self, anomaly: str, number: int, detail: str) -> None:
        sent = self._history.sent[number]
        calls = [call for call in self._history.calls if number in call.numbers] if self._is_new(anomaly) else []
        last_calls = [f"{call.began_s:.2f} {call.process} {call.outcome or 'open'}" for call in calls[-4:]]
        example = (
            f"item {number} at {sent.partition}:{sent.offset}, {self._program.jobs[number]}, {detail};"
            f" {self._model.spans[number][-1]}; last of {len(calls)} calls: {', '.join(last_calls)}"
        )
        self._verdict.add(anomaly, fatal=True, example=example)

    def _is_new(self, anomaly: str) -> bool:
        return anomaly not in self._verdict.fatal()
