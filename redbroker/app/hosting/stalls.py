"""Watches the progress of one runner, and logs and lists its stalled steps for as long as they last."""

import asyncio
import logging
from collections.abc import Callable, Iterable

from redbroker.app.hosting.storage_outage import CHECK_AHEAD_S, StorageOutage
from redbroker.base.errors import KafkaError
from redbroker.base.periodic import repeat
from redbroker.base.progress import STEPS, DueStep, Stall, StallDetector, Step
from redbroker.base.troubles import LONG_CALL, Line, Owner, TroubleKey, Troubles
from redbroker.engine.health.outage import WARN_AGAIN_S

log = logging.getLogger(__name__)

OBSERVE_S = 1.0
REMEDY = "It continues by itself when the cause is gone."
LONG_CALL_REMEDY = "If it hangs, give its requests a time limit. It counts as stuck after stuck_after_s."


class StallWatch:
    """Keeps `stalls` up to date. `name` begins its log lines, as in "Queue mails".

    It logs no stalls that an outage of the storage explains: `storage_outage` logs that for the whole app.
    """

    def __init__(
        self,
        name: str,
        list_due_steps: Callable[[], Iterable[DueStep]],
        storage_outage: StorageOutage,
        troubles: Troubles,
        find_owner: Callable[[], Owner] = Owner,
    ) -> None:
        self._troubles = troubles
        self._find_owner = find_owner
        self._storage_outage = storage_outage
        self._name = name
        self._list_due_steps = list_due_steps
        self._problem_keys: dict[Step, TroubleKey] = {}  # of the steps that are still stalled
        self._long_call_key: TroubleKey | None = None
        self.stalls: list[Stall] = []

    async def run(self) -> None:
        """Check every `OBSERVE_S` which steps, such as a fetch or a commit, should advance and do not, until cancelled.

        Report these stalls, unless an outage of the storage explains them. At the end, take them off the list of
        problems.
        """
        now_s = asyncio.get_running_loop().time
        detector = StallDetector()
        observed_s = now_s()

        def observe() -> None:
            nonlocal observed_s
            # While the event loop is blocked, responses wait unread. That time says nothing about a step.
            elapsed_s = min(now_s() - observed_s, 2 * OBSERVE_S)
            observed_s = now_s()
            due_steps = list(self._list_due_steps())
            self.stalls = detector.observe(due_steps, elapsed_s)
            if detector.margin_s <= CHECK_AHEAD_S:  # a step is stalled, or soon will be
                errors = (due.reason for due in due_steps if isinstance(due.reason, KafkaError))
                self._storage_outage.check_soon(next(errors, None))
            if (self.stalls or self._problem_keys) and not self._storage_outage.explains_stalls:
                self._report_stalls(due_steps)
            self._report_long_calls(detector.long_waits)

        try:
            await repeat(f"{self._name}: the check for stalls", observe, OBSERVE_S)
        finally:
            self._report_long_calls([])
            for key in self._problem_keys.values():
                self._troubles.end(key)

    def _report_long_calls(self, waits: list[Stall]) -> None:
        """Put the calls that may hang on the operators' list of problems, as one entry. Without any, remove it.

        They may only be slow, so this logs nothing: their warning waits for `stuck_after_s`.
        """
        if not waits:
            if self._long_call_key is not None:
                self._troubles.end(self._long_call_key)
                self._long_call_key = None
            return
        self._long_call_key = self._long_call_key or TroubleKey(self._find_owner(), LONG_CALL, self)
        oldest = max(waits, key=lambda wait: wait.seconds)
        self._troubles.note(
            self._long_call_key,
            "stopped",
            line=None,
            reason=f"a call has not returned in {oldest.partition}: {oldest.reason}",
            remedy=LONG_CALL_REMEDY,
            count=len(waits),
            waited_s=oldest.seconds,
        )

    def _report_stalls(self, due_steps: list[DueStep]) -> None:
        """Report the stalls by step, except those whose owner logs a long wait itself."""
        unlogged = {(due.step, due.partition) for due in due_steps if not due.is_logged}
        stalls = [stall for stall in self.stalls if (stall.step, stall.partition) not in unlogged]
        for step in STEPS:
            self._report_step(step, [stall for stall in stalls if stall.step == step])

    def _report_step(self, step: Step, stalls: list[Stall]) -> None:
        """Warn of a stalled step at once and then every `WARN_AGAIN_S`, in one line for all partitions. Log its end."""
        if not stalls:
            if step in self._problem_keys:
                line = Line(log, logging.INFO, "%s: the step %r is no longer stalled.", self._name, step)
                self._troubles.end(self._problem_keys.pop(step), line)
            return
        if step not in self._problem_keys:
            self._problem_keys[step] = TroubleKey(self._find_owner(), f"stalled {step}", self)
        oldest = stalls[0]
        location = "" if oldest.partition is None else f" in {oldest.partition}"
        if len(stalls) > 1:
            location += f" (and {len(stalls) - 1} more)"
        message = "%s: the step %r has made no progress for %.0f s%s. Reason: %s"
        self._troubles.note(
            self._problem_keys[step],
            "stopped",
            Line(log, logging.WARNING, message, self._name, step, oldest.seconds, location, oldest.reason),
            reason=f"the step {step!r} makes no progress{location}: {oldest.reason}",
            remedy=REMEDY,
            count=len(stalls),
            remind_s=WARN_AGAIN_S,
            waited_s=oldest.seconds,
        )
