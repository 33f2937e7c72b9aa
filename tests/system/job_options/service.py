"""One process of a drawn program. Its function `work` has the drawn options, and `assist` only those of the queue."""

import asyncio
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Any

from redbroker import Job, RedBroker, Retry
from tests.system.job_options.choices import LIMITS, collect_arguments
from tests.system.job_options.history import History, Run, Send

QUEUE = "tasks"
CONCURRENCY = 2
POLL_COUNT = 3
"""After so many reads of its sub-job's status, a job waits with `result()`, which makes room for the sub-job."""


@dataclass
class Task:
    """The argument of a job, which says what the job does."""

    run_s: float = 0.1
    trouble: str = "none"
    fixed_at_s: float = 0
    sub_job: str = "none"

    def get_duration_s(self, job: Job) -> float:
        return 30 if self.trouble == "hangs" and job.attempt == 1 else self.run_s

    def raise_trouble(self, job: Job) -> None:
        if self.trouble == "fails once" and job.attempt == 1:
            raise ValueError("planned")
        if self.trouble == "bug" and time.time() < self.fixed_at_s:
            raise ValueError("planned")
        if self.trouble == "outage" and time.time() < self.fixed_at_s:
            raise ConnectionError("planned")


class Service:
    """An app that notes its runs in the history."""

    def __init__(self, url: str, history: History, number: int, *, has_limits: bool = True) -> None:
        self.number = number
        self._history = history
        self._has_limits = has_limits
        self.app = RedBroker(url)
        self.app.around_job(self._note_run)
        queue_options = {"retry": Retry(attempts=2, backoff_s=0.5)} | self._collect("queue")
        function_options = self._collect("function")
        self.defaults = {"assist": queue_options, "work": queue_options | function_options}
        on_failure = self._note_failure if "on_failure" in history.names else None
        queue = self.app.queue(QUEUE, concurrency=CONCURRENCY, drain_s=0.5, on_failure=on_failure, **queue_options)
        work = self._work_in_child if "own_process" in function_options else self._work
        self.functions = {
            "work": queue.function(name="work", **function_options)(work),
            "assist": queue.function(name="assist")(self._work),
        }
        if "queue_max_running" in history.names:  # waiting jobs count for it, so the manual advises another queue
            queue = self.app.queue("sub-jobs")
        self._sub_job = queue.function(name="sub_job", result=True, expires=None)(self._work)

    def _collect(self, level: str) -> dict[str, Any]:
        arguments = collect_arguments(self._history.names, level)
        return {name: value for name, value in arguments.items() if self._has_limits or name not in LIMITS}

    async def _work(self, job: Job, task: Task) -> None:
        if task.sub_job != "none":
            began_s = self._history.now_s()
            sent = await self._sub_job.options(key=job.id).send(Task())
            options = self.defaults["assist"] | {"key": job.id, "result": True}
            options.pop("expires", None)
            self._history.sends.append(Send(sent.id, "sub-job", "sub_job", options, began_s, self._history.now_s()))
            for _ in range(POLL_COUNT if task.sub_job == "polls_status" else 0):
                if (await sent.status()).has_ended:
                    break
                await asyncio.sleep(0.5)
            await sent.result(timeout_s=600)
        await asyncio.sleep(task.get_duration_s(job))
        task.raise_trouble(job)

    def _work_in_child(self, job: Job, task: Task) -> None:
        if task.sub_job != "none":
            sent = self._sub_job.options(key=job.id).blocking.send(Task())
            if task.sub_job == "polls_status":
                sent.status()
            sent.result(timeout_s=600)
        time.sleep(task.get_duration_s(job))
        task.raise_trouble(job)

    async def _note_run(self, job: Job) -> AsyncIterator[None]:
        history = self._history
        run = Run(
            id=history.note_id(job),
            function=job.function,
            key=job.key,
            attempt=job.attempt,
            service=self.number,
            has_limits=self._has_limits and job.record.topic.startswith(QUEUE),
            due_s=job.due_at.timestamp() - history.zero_s,
            start_s=history.now_s(),
        )
        history.runs.append(run)
        try:
            yield
            run.outcome = "succeeded"
        except BaseException as error:
            run.outcome = type(error).__name__
            raise
        finally:
            run.end_s = history.now_s()

    async def _note_failure(self, job: Job, arguments: Any, error: Exception) -> None:
        self._history.on_failure_ids.append(self._history.note_id(job))
