"""Runs the jobs of functions with `own_process=True` in child processes.

    app     locks the job ─► async hooks, time limit ─────────────────────────────────► stores the result
    child                      └─► decodes the record ─► sync. hooks, function ─► encodes the result ─┘

Only bytes pass between them. So values and results need not be picklable, and large results cost the app nothing.
"""

import asyncio
import contextlib
import contextvars
import functools
from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.error_context import build_context, note_failure_context
from redbroker.app.calls.handler import Handler, wait_for_fresh_permit
from redbroker.app.calls.hooks import Hook, Hooks, enter_sync_hooks
from redbroker.app.calls.sentry_scopes import open_attempt_scope
from redbroker.app.handlers.handler_inbox import SKIPPED
from redbroker.app.sending.handler_call import CURRENT_CALL, can_give_up_send, pause_time_limit
from redbroker.features.jobs.app.job import Job
from redbroker.features.jobs.app.job_results import encode_result, find_result_type
from redbroker.features.jobs.app.processes.child import Child, ProcessDiedError
from redbroker.features.jobs.app.processes.pool import Processes
from redbroker.features.jobs.app.processes.sends import REPORT_RECORD_COUNTS, track_child_sends
from redbroker.features.jobs.app.processes.soft_limit import limit_child_call
from redbroker.features.jobs.app.processes.template import Template, TemplateError
from redbroker.features.jobs.app.processes.variables import (
    REPORT_FAILURE_CHANGES,
    Changes,
    Variables,
    collect_failure_changes,
)
from redbroker.features.jobs.app.sets.job_set import find_set_of_job
from redbroker.features.jobs.rules.option_levels import read_time_limits
from redbroker.features.jobs.rules.records import wants_result

if TYPE_CHECKING:
    from redbroker.app.sending.sender import Sender
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.app.worker import Target, Worker


class ChildAttempt:
    """Replaces the `Attempt` of a `Job` in a child process: it passes progress on to the app.

    `is_cancelled` is always false, because cancelling a job kills its child process.
    """

    is_cancelled = False

    def __init__(self, send_progress: Callable[[bytes], None]) -> None:
        self._send_progress = send_progress

    def report(self, progress: bytes) -> None:
        """Send progress to the app, which stores it."""
        self._send_progress(progress)


class ChildFunction:
    """A function with `own_process=True`. The app calls `run`, which makes a child call this object."""

    processes: Processes
    variables: Variables
    has_async_hooks = False
    """Such hooks run in the app, so the context variables that they set must be copied to the child."""

    def __init__(self, queue: QueueOptions, name: str, target: Target, hooks: Sequence[Hook], sender: Sender) -> None:
        self._sender = sender
        self._queue = queue
        self._name = name
        self._attempts_max = target.retry.attempts
        self._signature = target.signature
        function, signature = target.build_call()
        self._handler = Handler(function, kind=Job, signature=signature, hooks=hooks)
        self._inbox = target.inbox
        self._has_run = False  # in this child
        self._options = target.options
        self._result_type = find_result_type(target.function)

    def __call__(
        self,
        report_progress: Callable[[bytes], None],
        record: ConsumerRecord,
        attempt: int,
        changes: Changes | None,
        may_run_again: bool,
    ) -> bytes | None:
        """Run one job in the child. Return its encoded result, or no bytes if it was sent without `result=`.

        Return None if its inbox has skipped it.
        """
        if self._inbox is not None and not self._has_run:
            self._inbox._forget_inherited_connections()
        self._has_run = True
        with open_attempt_scope():
            if changes is not None:
                self.variables.apply_changes(changes)
            try:
                return self._run_here(report_progress, record, attempt, may_run_again=may_run_again)
            finally:
                if self._sender.instance is not None:  # the first send of a child has started it
                    REPORT_RECORD_COUNTS.get()(*self._sender.instance.counts())

    def _run_here(
        self, report_progress: Callable[[bytes], None], record: ConsumerRecord, attempt: int, *, may_run_again: bool
    ) -> bytes | None:
        """Decode a job, call the function, and return the encoded result, or None if the job was skipped."""
        job = Job(record, attempt, self._name, is_last_attempt=attempt >= self._attempts_max)
        job.set = find_set_of_job(self._sender, record)
        signature = self._signature
        value = self._queue.topic.decode(record).value if signature is None else signature.decode(record.value)
        job.followed = ChildAttempt(report_progress) if wants_result(record) else None
        options = self._options.override(read_time_limits(record.headers))
        soft_timeout_s = options.usable_soft_timeout_s
        self._handler.soft_limit = functools.partial(limit_child_call, soft_timeout_s) if soft_timeout_s else None
        storage_url = self._sender.app.connection.settings.storage_url
        has_time_limit = bool(options.timeout_s or soft_timeout_s)
        before_call = contextvars.copy_context()
        with track_child_sends(job, storage_url, has_time_limit=has_time_limit, may_run_again=may_run_again) as call:
            try:
                result = self._handler.call_in_this_thread(value, job)
            except BaseException:
                failure_context = build_context(call.failure_variables or {})
                with contextlib.suppress(Exception):  # nothing may replace the function's error
                    REPORT_FAILURE_CHANGES.get()(failure_context.run(collect_failure_changes, before_call))
                raise
        if self._inbox is not None:  # its transaction has encoded the result
            return None if result is SKIPPED else bytes(result)
        return encode_result(result, self._result_type) if wants_result(record) else b""

    async def run(self, job: Job) -> Any:
        """Get a child process, let it run a job, and return the encoded result or `SKIPPED`.

        The time limit is suspended while the child starts: its hooks may take longer than a call.
        """
        async with contextlib.AsyncExitStack() as stack:
            with pause_time_limit():
                child = await stack.enter_async_context(self.processes.child())
            await wait_for_fresh_permit()
            result = await self._run_in(child, job)
        if result is not None:
            return result
        call = CURRENT_CALL.get()
        assert call is not None and call.counts is not None
        call.counts.inbox_skipped += 1  # the child has no counts
        return SKIPPED

    async def _run_in(self, child: Child, job: Job) -> Any:
        """Let a child run a job, and return the encoded result. Call this in the app.

        Raises the function's exception, or ProcessDiedError if the child dies. If the template process, which forks
        the children, dies during the job, this also raises ProcessDiedError: callers take a TemplateError to mean that
        the job has not begun, and would not count the attempt.
        """
        on_progress = None if job.followed is None else job.followed.report
        changes = self.variables.collect_changes() if self.has_async_hooks else None
        arguments = job.record, job.attempt, changes, can_give_up_send()
        try:
            return await child.run(self, *arguments, on_progress=on_progress)
        except TemplateError as error:
            raise ProcessDiedError(str(error)) from None
        except Exception:
            if child.failure_changes is not None:
                note_failure_context(self.variables.build_failure_context(child.failure_changes))
            raise
        finally:
            if self._sender.instance is not None:
                self._sender.instance.add_counts(*child.take_record_counts())


class OwnProcesses:
    """The template process of an app, which forks children, and a pool of such children for each queue."""

    def __init__(self, hooks: Hooks, sender: Sender) -> None:
        self._sender = sender
        self._hooks = hooks
        self.template: Template | None = None
        self.functions: Mapping[tuple[str, str], ChildFunction] = {}
        """The functions that run in children, by queue and name. In `app.test()`, there are none."""
        self._pools: Mapping[str, Processes] = {}

    @contextlib.asynccontextmanager
    async def fork_template(self, workers: Iterable[tuple[QueueOptions, Worker]]) -> AsyncIterator[None]:
        """Fork the template process if a function has `own_process=True`, and end it after the block.

        The template is a copy of the app from before its start, from which the child processes are forked. Blocks can
        be nested: an inner one does nothing.
        """
        forking_workers = []
        for queue, worker in workers:
            if any(target.own_process for target in worker.targets.values()):
                forking_workers.append((queue, worker))
        if self.template is not None or not forking_workers:
            yield
            return
        self.functions = self._create_functions(forking_workers)
        process_hooks = [hook for hook in self._hooks.process if not hook.is_async]
        template = Template(self.functions.values(), functools.partial(enter_sync_hooks, process_hooks))
        self.template = template
        self._pools = {queue.name: Processes(template, worker.concurrency) for queue, worker in forking_workers}
        for (queue_name, _), function in self.functions.items():
            function.processes = self._pools[queue_name]
        try:
            yield
        finally:
            self.template = None
            await template.close()

    def _create_functions(self, workers: Iterable[tuple[QueueOptions, Worker]]) -> dict[tuple[str, str], ChildFunction]:
        """Return the functions with `own_process=True` by queue and name. They must exist before the fork."""
        functions = {}
        for queue, worker in workers:
            for name, target in worker.targets.items():
                if target.own_process:
                    functions[queue.name, name] = ChildFunction(queue, name, target, self._hooks.job, self._sender)
        has_async_hooks = any(hook.is_async for hook in (*self._hooks.job, *self._hooks.process))
        variables = Variables()
        for function in functions.values():
            function.variables = variables
            function.has_async_hooks = has_async_hooks
        return functions

    async def end_children(self) -> None:
        """End the idle children of all queues, and wait for them. Call it after the last job."""
        if self.template is not None:
            await asyncio.gather(*(pool.close() for pool in self._pools.values()))
