"""Holds a task at work that fails, and repeats that work until it succeeds.

    work fails ──► commit what came before ──► mark the task as held ──► report ──► wait ──► the same work again

The task stays open, and its time stands still. So to the other tasks it is one whose function is slow, and their
results are those of a run without the failure.
"""

import contextlib
from collections.abc import Awaitable, Callable, Iterator
from typing import TYPE_CHECKING

from redbroker.base.backoff import Backoff
from redbroker.base.errors import KafkaError
from redbroker.features.streams.run.failures import Failures, Hold, TaskFailure
from redbroker.features.streams.storage.stored_task import StateError, needs_new_start

if TYPE_CHECKING:
    from redbroker.features.streams.run.clock import Clock

FIRST_DELAY_S = 1.0
DELAY_S_MAX = 300.0
"""The delays are those of a handler without options."""


class Holds:
    """Why one task stands still.

    current        its own work that fails: a record, or what is due
    awaits_table   one of its joins waits for a global table whose task is held
    announce       lets the tasks of all processes know that it is held, until its next commit
    on_end         is called when it may go on
    """

    def __init__(
        self,
        task_name: tuple[str, int],
        failures: Failures,
        clock: Clock,
        *,
        announce: Callable[[], Awaitable[None]],
        on_end: Callable[[], None],
    ) -> None:
        self.current: list[Hold] = []
        self.awaits_table = False
        self.announce = announce
        self._task_name = task_name
        self._failures = failures
        self._clock = clock
        self._on_end = on_end

    @property
    def is_held(self) -> bool:
        """Whether the task cannot go on until a failure has ended."""
        return bool(self.current) or self.awaits_table

    @property
    def is_waiting(self) -> bool:
        """Whether the task waits for its next attempt. It does not while an attempt is due, or runs."""
        return any(self._clock.now_ms() < hold.next_attempt_ms for hold in self.current)

    async def repeat[T](
        self, work: Callable[[], Awaitable[T]], error: KafkaError, *, undo: Callable[[], Awaitable[None]]
    ) -> T:
        """Hold the task, because `work` has failed with `error`. Repeat it until it succeeds, and return its result.

        `undo` is called after each TaskFailure or StateError. Raises the errors after which the task must begin again.
        """
        hold = Hold(self._task_name, _describe_failure(error), since_ms=self._clock.now_ms())
        backoff = Backoff(FIRST_DELAY_S, DELAY_S_MAX)
        self.current.append(hold)
        try:
            while not needs_new_start(error):
                await undo()
                await self.announce()
                await self._wait(hold, error, backoff.next_delay_s())
                try:
                    result = await work()
                except (TaskFailure, StateError) as next_error:
                    error = next_error
                    continue
                hold.has_succeeded = True
                self._on_end()
                return result
            raise error
        finally:
            self.current.remove(hold)
            self._failures.end_hold(hold)

    async def _wait(self, hold: Hold, error: KafkaError, delay_s: float) -> None:
        """Report an attempt that has failed, and sleep until the next one."""
        hold.failure = _describe_failure(error)
        hold.attempts += 1
        hold.next_attempt_ms = self._clock.now_ms() + round(delay_s * 1000)
        self._failures.report_hold(hold)
        await self._clock.sleep_until(hold.next_attempt_ms)

    @contextlib.contextmanager
    def awaiting_table(self) -> Iterator[None]:
        """Count the task as held during the block, in which it waits for a global table whose task is held."""
        self.awaits_table = True
        try:
            yield
        finally:
            self.awaits_table = False
        self._on_end()


def _describe_failure(error: KafkaError) -> TaskFailure:
    """Return an error as a TaskFailure. No record is to blame for a StateError, so none can be skipped."""
    if isinstance(error, TaskFailure):
        return error
    return TaskFailure("The task cannot go on", error, remedy="Remove that cause.")
