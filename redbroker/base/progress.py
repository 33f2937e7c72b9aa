"""One rule for progress: a step is stalled if it is due all the time, and does not advance within its time limit.

The rule knows no causes. So it also finds a request that hangs, and a task that has died without an error.
"""

import math
from collections.abc import Iterable
from typing import Literal, NamedTuple, get_args

Step = Literal["run", "join", "read", "handle", "send", "commit"]
STEPS: tuple[Step, ...] = get_args(Step)

RerunCause = Literal[
    "aborted_transaction",
    "expired_lock",
    "failed_commit",
    "interrupted",
    "lost_commit",
    "lost_lock",
    "lost_partition",
    "restart",
    "truncation",
]
"""The events after which work may run again, although the user's function has not asked for a retry."""
RERUN_CAUSES: tuple[RerunCause, ...] = get_args(RerunCause)

STALLED_S = 10.0
"""Longer than most failovers, and than the time between two reads of an idle partition."""
NO_RESPONSE = "no response has arrived"


class DueStep(NamedTuple):
    """A step that should advance now.

    partition  its partition, such as `orders:0`; None if it is for all partitions
    marker     a value that changes whenever the step advances
    reason     why it may not advance, such as its last error; None if nothing is known
    is_logged  False if the owner of the step logs a long wait itself, because a short stall is normal
    listed_s   after this time it is on the list of problems, although it is not yet stalled and logs nothing
    """

    step: Step
    partition: str | None
    marker: object = None
    reason: object = None
    limit_s: float = STALLED_S
    is_logged: bool = True
    listed_s: float = math.inf


class Stall(NamedTuple):
    """A step that has not advanced for `seconds`."""

    step: Step
    partition: str | None
    seconds: float
    reason: str


class StallDetector:
    """Compares the due steps from one observation to the next."""

    def __init__(self) -> None:
        self._waits: dict[tuple[Step, str | None], tuple[object, float]] = {}  # the marker, and how long it has stayed
        self.margin_s = math.inf
        """The least time that a step had left until its limit, at the last observation. Not above 0 in a stall."""
        self.long_waits: list[Stall] = []
        """The steps that were beyond their `listed_s` at the last observation, and not yet stalled."""

    def observe(self, due_steps: Iterable[DueStep], elapsed_s: float) -> list[Stall]:
        """Return the stalled steps, the oldest first. `elapsed_s` is the time since the last call."""
        earlier_waits = self._waits
        self._waits = {}
        self.margin_s = math.inf
        self.long_waits = []
        stalls = []
        for due in due_steps:
            key = (due.step, due.partition)
            waited_s = 0.0
            if key in earlier_waits:
                earlier_marker, earlier_waited_s = earlier_waits[key]
                if earlier_marker == due.marker:
                    waited_s = earlier_waited_s + elapsed_s
            self._waits[key] = (due.marker, waited_s)
            self.margin_s = min(self.margin_s, due.limit_s - waited_s)
            if waited_s >= due.limit_s:
                stalls.append(Stall(due.step, due.partition, round(waited_s, 1), str(due.reason or NO_RESPONSE)))
            elif waited_s >= due.listed_s:
                self.long_waits.append(Stall(due.step, due.partition, round(waited_s, 1), str(due.reason)))
        return sorted(stalls, key=lambda stall: stall.seconds, reverse=True)
