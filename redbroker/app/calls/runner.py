"""What the runners of subscriptions, queues and streams share: start, first failure, and drain."""

import asyncio
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Mapping
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any, ClassVar, Literal

from redbroker.app.calls.failures import Failures
from redbroker.app.calls.supervisor import Supervisor
from redbroker.app.calls.threads import Threads
from redbroker.base.background import await_shielded, start_own_task
from redbroker.base.progress import DueStep, RerunCause
from redbroker.base.troubles import Owner
from redbroker.client.consumer.consumer import Consumer
from redbroker.engine.reports.service_reports import Flow

ENDED_UNASKED = "An internal task has ended or was cancelled, although the app does not stop."


class Runner(ABC):
    """Runs a subscription, the worker of a queue, or all streams of an app. It runs once.

    `member` is the runner's consumer, if it has one. The runner enters it as a context manager for as long as it runs.
    """

    kind: ClassVar[Literal["subscription", "broadcast", "queue", "outbox", "streams"]]
    """What the runner runs. `isinstance` would need their classes, and an app imports only those that it runs."""
    name = "The app"
    """Begins its log lines, as in "Queue mails"."""
    queue_name = ""
    """The queue whose jobs it runs, if it has one."""
    lag_keys = ("lag_records", "lag_s")
    """The keys of `health` that have the number and the age of what waits."""
    failed_work: Failures | None = None

    def __init__(self, member: AbstractAsyncContextManager[Any] | None = None) -> None:
        self._member = nullcontext() if member is None else member
        self._supervisor = Supervisor()
        self.is_stopping = False
        self.threads: Threads | None = None

    def take_over(self, failed: Runner) -> None:
        """Prepare to run in place of a failed runner: if its member could not leave the group, this one removes it."""
        if isinstance(self._member, Consumer) and isinstance(failed._member, Consumer):
            self._member._member_ids_to_remove = failed._member._member_ids_to_remove

    @property
    def needs_positions(self) -> bool:
        """Whether a stop now could skip records, because the runner does not know yet where it begins."""
        consumer = self._member
        if self.is_stopping or not isinstance(consumer, Consumer):
            return False
        return consumer.config._reset_skips_records and not consumer._has_found_positions()

    async def run(self) -> None:
        """Work until cancelled or until a task fails. Then finish the work that has begun, and leave the group.

        Raises the failure or the cancellation that has stopped the runner. It never ends in another way: if one of its
        tasks returns or is cancelled, it raises RuntimeError.

        If the runner is already stopping after a failure, a cancellation waits for that instead of interrupting it.
        Otherwise finished work would be repeated, and the group would keep the member until its session expires.
        """
        run_task = start_own_task(self._run())
        try:
            await await_shielded(run_task)
        except asyncio.CancelledError as cancelled:
            task = asyncio.current_task()
            if task is not None and not task.cancelling():  # it comes from inside, such as from the drain
                self._supervisor.raise_if_failed()
                raise RuntimeError(ENDED_UNASKED) from cancelled
            if not self.is_stopping:
                run_task.cancel()
            await asyncio.wait({run_task})
            if not run_task.cancelled():
                run_task.result()  # if the runner has failed, this raises the failure instead of the cancellation
            raise

    async def _run(self) -> None:
        """Start the tasks, wait until the first one ends, and then drain. Raises the first failure."""
        async with self._member:
            for task in self._start_tasks():
                task.add_done_callback(lambda _: self._supervisor.ended.set())
            try:
                await self._supervisor.ended.wait()
                self._supervisor.raise_if_failed()
                raise RuntimeError(ENDED_UNASKED)
            finally:
                self.is_stopping = True
                await self._drain()

    @abstractmethod
    def _start_tasks(self) -> list[asyncio.Task[None]]:
        """Start the tasks that read, commit and so on, with the supervisor. If one ends, so does the runner."""

    @abstractmethod
    async def _drain(self) -> None:
        """Stop the tasks that `_start_tasks` has started, finish the work that has begun, and store what is done."""

    @property
    @abstractmethod
    def failure_message(self) -> str:
        """The start of the line that is logged if `run` raises. The caller appends until when, and the error."""

    @abstractmethod
    def health(self) -> dict[str, Any]:
        """Return the state for `RedBroker.health`, without a request to Redis."""

    def describe(self) -> str:
        """Return what it works on, for the log line of the start."""
        return self.name

    def count_records(self) -> list[tuple[Flow, int]]:
        """Return what it has read, and what it is declared to write, for the map of services. Counts can be 0."""
        return []

    def find_owner(self) -> Owner:
        """Return whose work it does, for the list of problems."""
        if self.failed_work is not None:
            return self.failed_work.owner
        groups = (flow.group for flow, _ in self.count_records() if flow.group)
        return Owner(group=next(groups, ""), is_outbox=self.kind == "outbox")

    def list_due_steps(self) -> list[DueStep]:
        """Return the steps that should advance now, without a request to Redis."""
        return []

    def count_reruns(self) -> Counter[RerunCause]:
        """Return how often work of this runner may have to run again, by cause."""
        return Counter()

    # --- for tests without a server ------------------------------------------------------------------------------

    @abstractmethod
    async def is_settled(self) -> bool:
        """Return whether all records or jobs that are due have been handled."""

    def defer_start(self, first_records: Mapping[str, asyncio.Event]) -> None:  # noqa: B027
        """Begin only when the event of its topic is set, if it can wait so long. Call it before `run`."""

    @property
    def commit_count(self) -> int:
        """How many commits it has stored, if they show that a long piece of work makes progress. Otherwise 0."""
        return 0

    async def has_started_all(self) -> bool:
        """Return whether every call of a handler or job that can begin now has begun.

        A test moves its clock only after that, because the time limit of a call is measured from its beginning.
        """
        return True

    def get_activity_marker(self) -> object:
        """Return a value that changes whenever a record begins or ends. Raises the error that has stopped the runner.

        A test compares it before and after it has checked the other runners.
        """
        return None

    async def find_next_due_ms(self) -> int | None:
        """Return when work is due next that the test's clock does not know of, or None. It may be in the past."""
        return None

    async def pause(self, is_paused: bool) -> None:  # noqa: B027
        """Stop starting jobs if `is_paused` is true, and otherwise resume. Only the runners of queues override this."""
