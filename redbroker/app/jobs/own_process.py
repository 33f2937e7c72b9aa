"""Runs the jobs of functions with `own_process=True` in child processes.

    app     locks the job ─► async hooks, time limit ─────────────────────────────────► stores the result
    child                      └─► decodes the record ─► plain hooks, function ─► encodes the result ─┘

Only bytes pass between them. So values and results need not be picklable, and large results cost the app nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import inspect
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.handler import Handler
from redbroker.app.calls.hooks import Hook, Hooks, around_plain
from redbroker.app.calls.processes.child import ProcessDiedError
from redbroker.app.calls.processes.pool import Processes
from redbroker.app.calls.processes.sends import child_sends
from redbroker.app.calls.processes.template import Template, TemplateError
from redbroker.app.jobs.job import Job, wants_result
from redbroker.app.jobs.job_results import encode_result, result_type
from redbroker.app.sending.handler_call import CURRENT

if TYPE_CHECKING:
    from redbroker.app.jobs.options import QueueOptions
    from redbroker.app.jobs.worker import Target, Worker
    from redbroker.client.clock import Clock
    from redbroker.client.types import ConsumerRecord

__all__ = ["ChildHandler", "OwnProcesses"]


class Reporter:
    """What a `Job` has in a child instead of its `Attempt`. A cancellation kills the child, so it never sees one."""

    is_cancelled = False

    def __init__(self, send: Callable[[bytes], None]) -> None:
        self._send = send

    def report(self, progress: bytes) -> None:
        self._send(progress)


class ChildFunction:
    """Runs one job in a child. Returns its encoded result, or nothing if no sender wants that."""

    def __init__(self, queue: QueueOptions, name: str, target: Target, hooks: Sequence[Hook]) -> None:
        self._queue, self._name, self._signature = queue, name, target.signature
        self._handler = Handler(target.function, kind=Job, signature=target.signature, hooks=hooks)
        self._result_type = result_type(target.function)

    def __call__(self, report: Callable[[bytes], None], record: ConsumerRecord, attempt: int) -> bytes:
        signature, job = self._signature, Job(record, attempt, self._name)
        value = self._queue.topic.decode(record).value if signature is None else signature.decode(record.value)
        job.followed = Reporter(report) if wants_result(record) else None
        with child_sends():
            result = self._handler.call_here(value, job)
        if inspect.isawaitable(result):
            getattr(result, "close", lambda: None)()
            raise TypeError(f"{self._handler.name} returned a coroutine. Fix: remove own_process=True.")
        return encode_result(result, self._result_type) if wants_result(record) else b""


class ChildHandler(Handler):
    """A handler whose calls run in `processes`. `run` returns the encoded result."""

    def __init__(
        self, function: ChildFunction, processes: Processes, target: Target, clock: Clock,
        is_cancelled: Callable[[], bool], hooks: Sequence[Hook],
    ) -> None:  # fmt: skip
        super().__init__(
            target.function, target.timeout_s, clock, is_cancelled, Job, signature=target.signature, hooks=hooks
        )
        self._in_child, self._processes, self.needs_context = function, processes, True

    async def _call(self, value: Any, context: Job) -> Any:
        """Raises TemplateError only if the job has not begun."""
        call, loop = CURRENT.get(), asyncio.get_running_loop()
        limit = None if call is None else call.limit
        left_s = 0.0
        if limit is not None:  # the hooks at the start of a child may take longer than a job
            left_s = (limit.when() or 0) - loop.time()
            limit.reschedule(None)
        async with self._processes.child() as child:
            if limit is not None:
                limit.reschedule(loop.time() + left_s)
            reported = None if context.followed is None else context.followed.report
            try:
                return await child.run(self._in_child, context.record, context.attempt, reported=reported)
            except TemplateError as error:
                raise ProcessDiedError(str(error)) from None


class OwnProcesses:
    """The template of an app, and the children of its queues."""

    def __init__(self, hooks: Hooks) -> None:
        self._hooks = hooks
        self.template: Template | None = None
        self._functions: Mapping[tuple[str, str], ChildFunction] = {}  # by queue and name
        self._pools: Mapping[str, Processes] = {}

    @contextlib.asynccontextmanager
    async def forked(self, workers: Iterable[tuple[QueueOptions, Worker]]) -> AsyncIterator[None]:
        """The template exists within this block, if a function needs it. Blocks can be nested."""
        own = [(queue, each) for queue, each in workers if any(target.own_process for target in each.targets.values())]
        if self.template is not None or not own:
            yield
            return
        self._functions = {
            (queue.name, name): ChildFunction(queue, name, target, self._hooks.job)
            for queue, worker in own
            for name, target in worker.targets.items()
            if target.own_process
        }
        around = functools.partial(around_plain, [each for each in self._hooks.process if not each.is_async])
        template = self.template = Template(self._functions.values(), around)
        self._pools = {queue.name: Processes(template, worker.concurrency) for queue, worker in own}
        try:
            yield
        finally:
            self.template = None
            await template.close()

    def handler(
        self, queue: str, name: str, target: Target, clock: Clock, is_cancelled: Callable[[], bool]
    ) -> ChildHandler | None:
        """The handler of a function. None if it runs in this process, as all do in `app.test()`."""
        if self.template is None or not target.own_process:
            return None
        function, processes = self._functions[queue, name], self._pools[queue]
        return ChildHandler(function, processes, target, clock, is_cancelled, self._hooks.job)

    async def end_children(self) -> None:
        """Call it after the last job."""
        if self.template is not None:
            await asyncio.gather(*(each.close() for each in self._pools.values()))
