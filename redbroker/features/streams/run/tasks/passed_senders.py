"""How far all partitions are whose events reach a task through internal topics. No I/O: see upstream.py.

Each sender holds the task at the time up to which it has sent everything, also if it is at the end of its topics. Only
one whose partitions are all silent lets the task go on to the overdue time (`state/silence.py`).
"""

import math
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.features.streams.run.tasks.senders import get_allowed_delay_ms
from redbroker.features.streams.state.stream_time import Passed

if TYPE_CHECKING:
    from redbroker.features.streams.plan.nodes import Subtopology
    from redbroker.features.streams.plan.timing import Timing
    from redbroker.features.streams.plan.waits import Waits
    from redbroker.features.streams.run.tasks.senders import Survey
    from redbroker.features.streams.run.tasks.task import Task


class PassedSenders:
    """Computes that for one task from one survey. Create it before the survey, because it notes what is overdue."""

    def __init__(self, task: Task, timing: Timing, waits: Mapping[Subtopology, Waits]) -> None:
        self._task = task
        self._timing = timing
        self._waits = waits
        self._overdue_ms = task.time.overdue_ms
        self._active = task.wait.overdue.active

    def observe(self, survey: Survey) -> Passed:
        """Move the task's checkpoints, and return how far the senders of all topics with events are."""
        time_ms = math.inf
        records_ms = math.inf
        for source in self._task.subtopology.sources:
            if source.internal and source.topic in self._task.waits.inputs:
                passed_ms = self._compute_passed_ms(source.topic, survey)
                time_ms = min(time_ms, passed_ms + get_allowed_delay_ms(source))
                records_ms = min(records_ms, passed_ms + survey.compute_progress(source.topic).delay_ms)
        return Passed(time_ms, max(time_ms, records_ms))

    def _compute_passed_ms(self, topic: str, survey: Survey) -> float:
        """Return the time that all senders of one internal topic have passed, and move the topic's checkpoint."""
        progress = survey.compute_progress(topic)
        silent_senders = self._find_silent_senders(topic, len(progress.sent_ms)) - progress.waiting
        expected_ms = math.inf  # once the senders have processed what they have
        for partition, sent_ms in enumerate(progress.sent_ms):
            expected_ms = min(expected_ms, max(sent_ms, self._overdue_ms) if partition in silent_senders else sent_ms)
        passed_ms = min([expected_ms, *(progress.sent_ms[partition] for partition in progress.behind)])
        # Changes of a table can keep a sender busy for ever. It is enough that it has done what it had a while ago.
        checkpoints = self._task.wait.checkpoints
        checkpoint_s, checkpoint_ms = checkpoints.get(topic, (-math.inf, passed_ms))
        if progress.caught_up_s >= checkpoint_s:
            passed_ms = max(passed_ms, checkpoint_ms)
            checkpoints[topic] = (survey.began_s, expected_ms)
        return passed_ms

    def _find_silent_senders(self, topic: str, sender_count: int) -> set[int]:
        """Return the partitions of the senders that no event has reached within the wait."""
        silent_senders = set(range(sender_count))
        for input_topic, origins in self._waits[self._timing.sender_by_topic[topic]].inputs.items():
            active_numbers = {number for origin, number in self._active if origin in origins}
            if active_numbers and input_topic not in origins:  # through an internal topic, they can reach each sender
                return set()
            silent_senders -= active_numbers
        return silent_senders
