"""How far rows of reference data and events can go in a task that waits for tasks upstream. No I/O: see upstream.py.

The stream time has one limit, which is on the clock of the events. Rows from today must not raise it while the events
are from yesterday. So each topic with such rows has a limit of its own, and only holds the events back.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.streams.state.reference_data import RowLimit

if TYPE_CHECKING:
    from redbroker.streams.run.tasks.senders import SenderProgress
    from redbroker.streams.run.tasks.task import Task


class RowLimits:
    """Computes the limits of one task from one survey. Create it before the survey, because it notes the rows.

    topics   those of the task whose rows do not move its stream time
    """

    def __init__(self, task: Task) -> None:
        self._task = task
        self._inputs = {topic: rows for topic, rows in task.inputs.by_topic.items() if not rows.moves_time}
        self.topics = self._inputs.keys()
        self._latest_ms = max((rows.get_latest_ms() for rows in self._inputs.values() if len(rows)), default=-1)

    def hold_events(self, senders: Mapping[str, SenderProgress], slowest_ms: float, known_ms: int) -> float:
        """Lower `slowest_ms`, the time of the slowest sender of events, if a sender of rows has more to process.

        `known_ms` is the latest time of an event that is known here or upstream.
        """
        for topic in self.topics & senders.keys():
            if not senders[topic].behind:
                continue
            table = self._task.context.references.by_topic[topic]
            may_come_first = table.verdict is None or table.comes_first(self._task.time.seen_ms)
            if may_come_first and self._sends_only_rows(topic):
                return -1
            sender_ms = senders[topic].get_slowest_ms()
            slowest_ms = min(known_ms + 1 if slowest_ms == math.inf else slowest_ms, sender_ms)
        return slowest_ms

    def compute(self, senders: Mapping[str, SenderProgress], began_s: float) -> dict[str, RowLimit]:
        """Return the limit of each topic."""
        if not self.topics:
            return {}
        inputs = self._task.inputs
        # Rows stop waiting for events when all senders have sent what they had at the arrival of these rows.
        released_ms = -1
        checkpoint_s, checkpoint_row_ms = inputs.row_checkpoint
        if not any(sender.behind for sender in senders.values()):
            released_ms = self._latest_ms
        if all(sender.caught_up_s >= checkpoint_s for sender in senders.values()):
            released_ms = max(released_ms, checkpoint_row_ms)
            inputs.row_checkpoint = (began_s, self._latest_ms)
        limits = {}
        for topic in self.topics:
            own_limit_ms = self._compute_own_limit_ms(topic, senders.get(topic))
            limits[topic] = RowLimit(in_turn_ms=released_ms + 1, first_ms=max(released_ms + 1, own_limit_ms))
        return limits

    def _compute_own_limit_ms(self, topic: str, sender: SenderProgress | None) -> float:
        """Return the limit of rows that wait for no events, but only for earlier rows of other partitions."""
        if sender is None or not self._sends_only_rows(topic):
            return math.inf
        return sender.get_slowest_ms() if sender.behind else max(self._latest_ms, sender.fastest_ms) + 1

    def _sends_only_rows(self, topic: str) -> bool:
        """Return whether the senders of a topic go by the timestamps of the rows, because they have no events."""
        plan = self._task.subtopology.plan
        sink = plan.internal[topic].sink
        return next(sender for sender in plan.subtopologies if sink in sender.nodes).has_only_rows
