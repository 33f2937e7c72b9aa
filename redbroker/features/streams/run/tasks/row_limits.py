"""How far rows of reference data and events can go in a task that waits for tasks upstream. No I/O: see upstream.py.

The stream time has one limit, which is on the clock of the events. Rows from today must not raise it while the events
are from yesterday. So each topic with such rows has a limit of its own, and only holds the events back.
"""

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.features.streams.state.reference_data import RowLimit

if TYPE_CHECKING:
    from redbroker.features.streams.run.tasks.senders import SenderProgress
    from redbroker.features.streams.run.tasks.task import Task


class RowLimits:
    """Computes the limits of one task from one survey. Create it before the survey, because it notes the rows.

    topics   those of the task whose rows do not move its stream time
    """

    def __init__(self, task: Task) -> None:
        self._task = task
        self._inputs = {topic: rows for topic, rows in task.inputs.by_topic.items() if not rows.moves_time}
        self.topics = self._inputs.keys()
        self._latest_ms = max((rows.get_latest_ms() for rows in self._inputs.values() if len(rows)), default=-1)
        self._read_ends = task.inputs.get_read_ends()

    def hold_events(self, senders: Mapping[str, SenderProgress], slowest_ms: float, known_ms: int) -> float:
        """Lower `slowest_ms`, the time of the slowest sender of events, if a sender of rows has more to process.

        `known_ms` is the latest time of an event that is known here or upstream.
        """
        for topic in self.topics & senders.keys():
            if not senders[topic].behind:
                continue
            if self._must_arrive_first(topic):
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
        checkpoint_s, checkpoint_row_ms, checkpoint_ends = inputs.row_checkpoint
        if not any(sender.behind for sender in senders.values()):
            released_ms = self._latest_ms
        if all(sender.caught_up_s >= checkpoint_s for sender in senders.values()):
            released_ms = max(released_ms, checkpoint_row_ms)
            inputs.row_checkpoint = (began_s, self._latest_ms, self._read_ends)
        limits = {}
        for topic in self.topics:
            sender = senders.get(topic)
            if sender is None or not self._must_arrive_first(topic):
                limits[topic] = RowLimit(in_turn_ms=released_ms + 1, first_ms=math.inf, event_ends=None)
                continue
            # Rows that wait for no events still wait for earlier rows of other partitions.
            first_ms: float = max(self._latest_ms, sender.fastest_ms) + 1
            event_ends = self._read_ends
            if sender.behind:
                first_ms = sender.get_slowest_ms()
                event_ends = checkpoint_ends if sender.caught_up_s >= checkpoint_s else {}
            limits[topic] = RowLimit(released_ms + 1, max(released_ms + 1, first_ms), event_ends)
        return limits

    def _must_arrive_first(self, topic: str) -> bool:
        """Return whether events wait for all rows of a topic: these may come first, and their senders lack events."""
        table = self._task.context.references.by_topic[topic]
        if table.role is not None and not table.goes_by_sending(self._task.time.seen_ms):
            return False
        plan = self._task.subtopology.plan
        sink = plan.internal[topic].sink
        return next(sender for sender in plan.subtopologies if sink in sender.nodes).has_only_rows
