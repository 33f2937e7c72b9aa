"""Runs the jobs of functions with `own_process=True` in child processes.

    app     locks the job ─► async hooks, time limit ─────────────────────────────────► stores the result
    child                      └─► decodes the record ─► plain hooks, function ─► encodes the result ─┘

Only bytes pass between them. So values and results need not be picklable, and large results cost the app nothing.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.handler import Handler
from redbroker.app.calls.hooks import Hook, Hooks, around_plain
from redbroker.app.calls.processes.child import Child, ProcessDiedError
from redbroker.app.calls.processes.pool import Processes
from redbroker.app.calls.processes.sends import child_sends
from redbroker.app.calls.processes.template import Template, TemplateError
from redbroker.app.calls.processes.variables import Variables
from redbroker.app.jobs.job import Job
from redbroker.app.jobs.job_results import encode_result, result_type
from redbroker.jobs.records import wants_result

if TYPE_CHECKING:
    from redbroker.app.jobs.options import QueueOptions
    from redbroker.app.jobs.worker import Target, Worker
    from redbroker.client.types import ConsumerRecord


class Reporter:
    """What a `Job` has in a child instead of its `Attempt`. A cancellation kills the child, so it never sees one."""

    is_cancelled = False

    def __init__(self, send: Callable[[bytes], None]) -> None:
        self._send = send

    def report(self, progress: bytes) -> None:
        self._send(progress)


class ChildFunction:
    """Runs one job in a child. Returns its encoded result, or nothing if no sender wants that."""

    processes: Processes
    variables: Variables | None = None

    def __init__(self, queue: QueueOptions, name: str, target: Target, hooks: Sequence[Hook]) -> None:
        self._queue = queue
        self._name = name
        self._signature = target.signature
        self._handler = Handler(target.function, kind=Job, signature=target.signature, hooks=hooks)
        self._result_type = result_type(target.function)

    def __call__(self, report: Callable[[bytes], None], record: ConsumerRecord, attempt: int, changed: Any) -> bytes:
        if self.variables is not None:
            self.variables.set(changed)
        signature = self._signature
        job = Job(record, attempt, self._name)
        value = self._queue.topic.decode(record).value if signature is None else signature.decode(record.value)
        job.followed = Reporter(report) if wants_result(record) else None
        with child_sends():
            result = self._handler.call_here(value, job)
        return encode_result(result, self._result_type) if wants_result(record) else b""

    async def run(self, child: Child, job: Job) -> Any:
        """In the app: let a child make this call. A TemplateError would say that the job has not begun."""
        reported = None if job.followed is None else job.followed.report
        changed = self.variables and self.variables.changed()
        try:
            return await child.run(self, job.record, job.attempt, changed, reported=reported)
        except TemplateError as error:
            raise ProcessDiedError(str(error)) from None


class OwnProcesses:
    """The template of an app, and the children of its queues."""

    def __init__(self, hooks: Hooks) -> None:
        self._hooks = hooks
        self.template: Template | None = None
        self.functions: Mapping[tuple[str, str], ChildFunction] = {}
        """By queue and name. Other functions run in this process, as all do in `app.test()`."""
        self._pools: Mapping[str, Processes] = {}

    @contextlib.asynccontextmanager
    async def forked(self, workers: Iterable[tuple[QueueOptions, Worker]]) -> AsyncIterator[None]:
        """The template exists within this block, if a function needs it. Blocks can be nested."""
        own = [(queue, each) for queue, each in workers if any(target.own_process for target in each.targets.values())]
        if self.template is not None or not own:
            yield
            return
        self.functions = {
            (queue.name, name): ChildFunction(queue, name, target, self._hooks.job)
            for queue, worker in own
            for name, target in worker.targets.items()
            if target.own_process
        }
        variables = Variables() if any(each.is_async for each in (*self._hooks.job, *self._hooks.process)) else None
        for function in self.functions.values():
            function.variables = variables
        around = functools.partial(around_plain, [each for each in self._hooks.process if not each.is_async])
        template = self.template = Template(self.functions.values(), around)
        self._pools = {queue.name: Processes(template, worker.concurrency) for queue, worker in own}
        for (name, _), function in self.functions.items():
            function.processes = self._pools[name]
        try:
            yield
        finally:
            self.template = None
            await template.close()

    async def end_children(self) -> None:
        """Call it after the last job."""
        if self.template is not None:
            await asyncio.gather(*(each.close() for each in self._pools.values()))
