"""What the queues do in one run of their app: they create their groups, store their schedules, and run their workers.

A process that only sends loads this module, too. So the runner is imported only for a worker, by `import_runners`.
"""

import contextlib
from collections import defaultdict
from collections.abc import Callable, Coroutine, Mapping
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

from redbroker.app.declarations.features import Part, WaitForStorage
from redbroker.app.hosting.waiting_health import describe_joining_calls
from redbroker.engine.reports.service_reports import Flow

if TYPE_CHECKING:
    from redbroker.app.calls.runner import Runner
    from redbroker.app.declarations.declarations import Declarations
    from redbroker.app.hosting.instance import Instance
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.app.own_process import OwnProcesses
    from redbroker.features.jobs.app.queue import Queue
    from redbroker.features.jobs.app.worker import Worker


class QueuesPart(Part):
    """The queues of one `Instance`. `Part` says when each method is called."""

    def __init__(self, instance: Instance, declared: Declarations, queues: Mapping[str, Queue[Any]]) -> None:
        self._instance = instance
        self._declared = declared
        self._queues = queues

    def import_runners(self) -> None:
        """Import what lists the types of jobs, what handlers need to send them, and what the engine needs to clean up.

        With a worker, also import the runner, and what a job may need.
        """
        if self._declared.has_work:
            from redbroker.features.jobs.app import listing, repeated_jobs, seen_errors  # noqa: F401
            from redbroker.features.jobs.storage import cancelled_jobs, finished  # noqa: F401
        if self._workers:
            from redbroker.features.jobs.app import own_process, runner  # noqa: F401
            from redbroker.features.jobs.app.sets import opening  # noqa: F401

    def list_reads(self) -> list[Flow]:
        """Return the queue of each worker."""
        return [Flow(queue.name, group=queue.name) for queue, _ in self._workers]

    def forked(self) -> contextlib.AbstractAsyncContextManager[None]:
        """Return a context manager within which the template process exists, if a job function has `own_process=True`.

        The template is a copy of this process, from which the child processes for jobs are forked later.
        """
        if not self._workers:
            return contextlib.nullcontext()
        return self._processes.fork_template(self._workers)

    async def after_topics(self, *, only_sends: bool) -> None:
        """Create the share groups of the queues.

        They are created this early for two reasons. Commands and metrics then show a queue whose workers have never
        run. And a worker that uses a Kafka client begins with the queue's first job, not at its end.
        """
        for queue in self._queues.values():
            await queue.create()

    async def begin(self, wait_for: WaitForStorage) -> None:
        """Store the schedules and configs of the queues."""
        for queue in self._queues.values():
            await wait_for(queue.begin)

    def check_types(self) -> None:
        """Check the type of each queue that has a worker."""
        for options, _ in self._workers:
            self._declared.topics[options.topic.name].check_types(drops_undecodable=options.dlq is None)

    def list_runner_factories(self) -> list[Callable[[], Runner]]:
        """Return a function for each worker of a queue, which creates its runner."""
        if not self._workers:
            return []
        from redbroker.features.jobs.app.lending.lent_slots import Demand
        from redbroker.features.jobs.app.runner import QueueRunner

        factories: list[Callable[[], Runner]] = []
        demands = defaultdict[str, Demand](Demand)
        for queue, worker in self._workers:
            make_runner = partial(
                QueueRunner,
                queue,
                worker,
                instance=self._instance,
                sender=self._declared.sender,
                hooks=self._declared.hooks.job,
                processes=self._processes,
                demands=demands,
                create_probes=self._instance.create_probes,
            )
            factories.append(make_runner)
        return factories

    def list_background_work(self) -> list[tuple[Coroutine[Any, Any, None], str]]:
        """Return the work that keeps the schedules stored, and that watches the template process."""
        work: list[tuple[Coroutine[Any, Any, None], str]] = [
            (queue.keep_schedules(), f"{queue.options.failure_message} until the app restarts")
            for queue in self._queues.values()
            if queue.schedules
        ]
        if self._workers and self._processes.template is not None:
            work.append((self._processes.template.watch(), "The app stops"))
        return work

    def describe_waiting(self, waited_s: float) -> dict[str, Any]:
        """Return the entry `queues` of `app.health()`."""
        return {"queues": [_describe_queue(options.name, waited_s) for options, _ in self._workers]}

    async def after_runners(self) -> None:
        """End the child processes."""
        if self._workers:
            await self._processes.end_children()

    @property
    def _workers(self) -> list[tuple[QueueOptions, Worker]]:
        """The workers that the instance runs, each with the options of its queue."""
        only_queues = self._instance.only_queues
        workers = []
        for queue in self._queues.values():
            if only_queues is None or queue.name in only_queues:
                workers += [(queue.options, worker) for worker in queue.workers]
        return workers

    @cached_property
    def _processes(self) -> OwnProcesses:
        """The child processes of jobs. Only an instance with `_workers` uses them."""
        from redbroker.features.jobs.app.own_process import OwnProcesses

        return OwnProcesses(self._declared.hooks, self._declared.sender)


def _describe_queue(queue: str, waited_s: float) -> dict[str, Any]:
    return {
        "queue": queue,
        **describe_joining_calls(),
        "waiting": 1,
        "oldest_waiting_s": waited_s,
        "running": 0,
        "awaiting_results": 0,
        "oldest_running_s": 0.0,
        "at_limit": False,
        "expired": 0,
        "results_dropped": 0,
        "functions": [],
    }
