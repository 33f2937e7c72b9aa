"""Derives from a history when each record was open: stored, wanted by the group, and not done.

It follows the manual, and knows nothing of commits or notes:

- A record is done when its call has returned, or when it is a dead letter. With `exactly_once`, its result decides.
- With `latest`, a new group does not want what was stored before its first start. It wants all later records.
- A seek forward skips the records that it passes. Any other seek opens all stored records from its target on.
- A record that retention deletes while it is open is lost.
"""

import math
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from tests.simulation.positions.history import Deletion, ItemEvent, PositionHistory, Seek
from tests.simulation.positions.program import Program

COMMIT_S = 6.0
"""What is done is stored within this time."""
REBALANCE_S = 5.0
"""For so long after a cut, a process may not yet have connected again."""


@dataclass
class Span:
    """A time in which a record is open.

    outcome   what has ended it: `done`, `skipped` or `deleted`
    left_s    from then on it may be closed, or wait in a retry topic
    closed_s  from then on it is closed
    known_s   from then on each view and each process must know that
    """

    number: int
    opened_s: float
    outcome: str = ""
    left_s: float = math.inf
    closed_s: float = math.inf
    known_s: float = math.inf

    def close(self, outcome: str, closed_s: float, known_s: float) -> None:
        self.outcome = outcome
        self.left_s = min(self.left_s, closed_s)
        self.closed_s = closed_s
        self.known_s = known_s


@dataclass(frozen=True)
class Loss:
    """How many open records a deletion has removed, at least and at most."""

    at_s: float
    least: int
    most: int


class Model:
    """`spans` has those of each item, the latest last. `breaches` are events that it forbids: anomaly, item, text."""

    def __init__(self, program: Program, history: PositionHistory) -> None:
        self.spans: dict[int, list[Span]] = {}
        self.losses: list[Loss] = []
        self.breaches: list[tuple[str, int, str]] = []
        self.deleted_s: dict[int, float] = {}
        self.earlier_of_key: dict[int, list[int]] = {}
        """For each item, those before it that have its key and its partition."""
        self._program = program
        self._history = history
        self._crashes = [fault for fault in history.faults if fault.kind in ("kill", "cut", "redis")]
        self._add_items()
        for event in history.events:
            match event:
                case Seek():
                    self._apply_seek(event)
                case Deletion():
                    self._apply_deletion(event)
                case ItemEvent():
                    self._apply_item_event(event)

    def _add_items(self) -> None:
        history = self._history
        lines = defaultdict(list)
        for number, sent in sorted(history.sent.items(), key=lambda entry: entry[1].offset):
            span = Span(number, sent.began_s)
            if self._program.is_latest and sent.began_s < history.first_start_s:
                span.close("skipped", sent.began_s, sent.began_s)
            self.spans[number] = [span]
            line = lines[sent.partition, self._program.jobs[number].key]
            self.earlier_of_key[number] = list(line)
            line.append(number)

    def _list_stored(self, partition: int, at_s: float) -> Iterator[tuple[int, Span]]:
        """Yield the offset and the latest span of each record that a partition has at this point of the history."""
        for number, sent in self._history.sent.items():
            if sent.partition == partition and sent.began_s < at_s and number not in self.deleted_s:
                yield sent.offset, self.spans[number][-1]

    def _apply_seek(self, seek: Seek) -> None:
        is_forward = seek.target > seek.committed
        for offset, span in self._list_stored(seek.partition, seek.at_s):
            if is_forward and offset < seek.target and not span.outcome:
                span.close("skipped", seek.at_s, seek.at_s)
            elif not is_forward and offset >= seek.target and span.outcome:
                span.known_s = min(span.known_s, seek.at_s)
                self.spans[span.number].append(Span(span.number, seek.at_s))

    def _apply_deletion(self, deletion: Deletion) -> None:
        least = 0
        most = 0
        for partition, start in deletion.starts.items():
            for offset, span in self._list_stored(partition, deletion.at_s):
                if offset >= start:
                    continue
                self.deleted_s[span.number] = deletion.at_s
                least += span.left_s > deletion.at_s
                most += span.known_s > deletion.began_s
                if not span.outcome:
                    span.close("deleted", deletion.at_s, deletion.at_s)
        self.losses.append(Loss(deletion.at_s, least, most))

    def _apply_item_event(self, event: ItemEvent) -> None:
        span = self.spans[event.number][-1]
        success = "result" if self._program.has("exactly_once") else "returned"
        if span.outcome == "skipped":
            self.breaches.append(("not-skipped", event.number, f"is {event.kind} at {event.at_s:.2f}"))
        elif event.kind == "raised" and self._program.has_retry_topics:
            span.left_s = min(span.left_s, event.at_s)
        elif event.kind in (success, "dead letter"):
            self._finish(span, event)

    def _finish(self, span: Span, event: ItemEvent) -> None:
        if span.outcome == "done":
            may_repeat = self._is_near_crash(span.closed_s) and not self._program.has("exactly_once")
            if not may_repeat or event.at_s > span.known_s:
                self.breaches.append(("repeated", event.number, f"ends again at {event.at_s:.2f}"))
            return
        if span.outcome == "deleted":  # a process still had it in its memory
            span.outcome = "done"
            return
        for earlier in self.earlier_of_key[event.number]:
            if event.kind != "dead letter" and self.spans[earlier][-1].left_s > event.at_s:
                self.breaches.append(("out-of-order", event.number, f"has passed item {earlier}"))
        span.close("done", event.at_s, self._find_known_s(event.at_s))

    def _is_near_crash(self, at_s: float) -> bool:
        return any(crash.began_s - COMMIT_S < at_s < crash.ended_s + REBALANCE_S for crash in self._crashes)

    def _find_known_s(self, done_s: float) -> float:
        """Return when the end of a record is certainly stored. Near a crash, it may have to run again first."""
        if not self._is_near_crash(done_s):
            return done_s + COMMIT_S
        settled_looks = [look for look in self._history.looks if look.is_settled and look.began_s > done_s]
        return settled_looks[0].began_s
