"""Sends Django's tasks as jobs, and runs them.

Each task is a function of all queues of the backend. A job only chooses among the tasks that the process has declared:
no name in it is imported.
"""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator
from dataclasses import replace
from datetime import timedelta
from functools import cached_property, partial
from typing import Any

from redbroker.app.app import RedBroker
from redbroker.app.jobs.job import PROGRESS_BYTES_MAX, Job, TryAgain, result_keep_ms
from redbroker.app.jobs.job_results import encode_result
from redbroker.app.jobs.sent_job import JobStatus
from redbroker.app.jobs.signature import Signature
from redbroker.app.jobs.worker import Target
from redbroker.app.retries import Retry
from redbroker.base.error_text import traceback_of
from redbroker.base.errors import KafkaError
from redbroker.django_tasks.framework import backends, base, checks, exceptions, import_tasks, now, signals
from redbroker.django_tasks.results import result_of
from redbroker.engine.storage_url import is_kafka
from redbroker.settings.config import SettingsError

OF_QUEUES = ("concurrency", "drain_s", "lock", "retry", "keep", "partitions")
DEFAULTS = {"result": "1d", "retry": Retry(on=()), "delivery_timeout_ms": 5_000, "max_block_ms": 2_000}
"""As in Django, an exception is final. A web request waits for each send."""
TRACEBACK_BYTES_MAX = 10_000
TASKS: dict[str, Any] = {}
"""All that this process has declared, by their paths."""
APPS: dict[str, RedBroker] = {}
"""By their settings. Django creates a backend for each thread, and these share one app."""


class Backend(backends.BaseTaskBackend):  # type: ignore[name-defined,misc]
    """For `BACKEND` in the setting TASKS."""

    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    @property
    def app(self) -> RedBroker:
        """The app that runs the tasks of the project: for `redbroker run`, hooks and `app.test()`."""
        _find_tasks()
        for queue in map(self._app.queues.__getitem__, self.queues):
            worker = queue._functions  # `queue.function` would fail after the first send, as in `AppConfig.ready`
            for path in TASKS.keys() - worker.targets.keys():
                run = partial(self._run, TASKS[path], queue.name)
                worker.targets[path] = Target(run, queue.options.retry, None, Signature(run, path), has_result=True)
            queue.workers[:] = [worker]
        return self._app

    def check(self, **_: Any) -> Iterator[Any]:
        """For `manage.py check`. It does not connect."""
        try:
            self._new_app()
        except SettingsError as error:
            yield checks.Error(str(error), id="redbroker.E001")

    def validate_task(self, task: Any) -> None:
        """Django calls this for each task that is declared or changed."""
        is_delay = isinstance(task.run_after, timedelta)  # Django documents it, but its own check fails on it
        super().validate_task(replace(task, run_after=None) if is_delay else task)
        TASKS.setdefault(task.module_path, task)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Store a job, and return its `TaskResult`. Raises KafkaError if that fails."""
        self.validate_task(task)
        sent_at = now()
        due = sent_at + task.run_after if isinstance(task.run_after, timedelta) else task.run_after
        call = {
            "args": base.normalize_json(args),
            "kwargs": base.normalize_json(kwargs),
            "priority": int(task.priority),
            "run_after": due and due.isoformat(),
            "enqueued_at": sent_at.isoformat(),
        }
        job = {"function": task.module_path, "arguments": call}
        value = json.dumps(job, ensure_ascii=False, separators=(",", ":")).encode()
        if len(value) > PROGRESS_BYTES_MAX and is_kafka(self._app.connection.settings.storage_url):
            raise ValueError(f"With kafka://, a task has at most {PROGRESS_BYTES_MAX:,} bytes. Fix: pass an id.")
        sent = self._app.queues[task.queue_name].blocking.send(
            value,
            at=due and due.astimezone(),
            result=(DEFAULTS | self.options)["result"],
            priority="high" if task.priority > 0 else "low" if task.priority < 0 else "normal",
        )
        result = result_of(task, self.alias, call, JobStatus(sent.id, task.queue_name, task.module_path, "waiting"))
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        """Return the `TaskResult` of a task that any process has enqueued."""
        job = self._app.job(result_id)
        if (status := job.blocking.status()) is None or not job._call or status.queue not in self.queues:
            raise exceptions.TaskResultDoesNotExist(result_id)
        call = json.loads(job._call)
        if (path := call["function"]) not in TASKS:
            _find_tasks()
        if path not in TASKS:
            raise exceptions.TaskResultDoesNotExist(f"{result_id}: this process has no task {path}. Fix: import it.")
        return result_of(TASKS[path], self.alias, call["arguments"], status)

    @cached_property
    def _app(self) -> RedBroker:
        key = repr((self.alias, sorted(self.queues), self.options))
        return APPS.get(key) or APPS.setdefault(key, self._new_app())

    def _new_app(self) -> RedBroker:
        options = DEFAULTS | self.options
        of_queues = {name: options.pop(name) for name in OF_QUEUES if name in options}
        try:
            if not self.queues:
                raise ValueError("QUEUES is empty, so no process would know what to run. Fix: list all queues.")
            result_keep_ms(options.pop("result"))
            app = RedBroker(**options)
            for name in sorted(self.queues):
                app.queue(name, priorities=True, **of_queues)._stores_calls = True
        except (TypeError, ValueError, KafkaError) as error:
            raise SettingsError(f"TASKS[{self.alias!r}]: {error}") from None
        return app

    def _run(self, task: Any, queue: str, job: Job, **call: Any) -> str:
        """One attempt, in a thread."""
        attempt: dict[str, Any] = {"started_at": now().isoformat(), "worker": f"{socket.gethostname()}:{os.getpid()}"}

        def announce(signal: Any, state: Any, value: str | None = None) -> Any:
            job.report_progress(attempt)
            result = result_of(task, self.alias, call, JobStatus(job.id, queue, "", state, job.attempt, attempt, value))
            signal.send_robust(type(self), task_result=result)  # an error of a receiver is logged
            return result

        result = announce(signals.task_started, "running")
        context = [base.TaskContext(task_result=result)] if task.takes_context else []
        try:
            value = json.dumps(base.normalize_json(task.call(*context, *result.args, **result.kwargs)))
            if encode_result(value, str).startswith(b"!"):
                raise ValueError("The return value has more than 1 MiB. Fix: store it, and return its id.")
        except BaseException as error:
            path = f"{type(error).__module__}.{type(error).__qualname__}"
            retry = self._app.queues[queue].options.retry
            attempt["error"] = {"exception_class_path": path, "traceback": traceback_of(error, TRACEBACK_BYTES_MAX)}
            attempt["finished_at"] = now().isoformat()
            failure = error if isinstance(error, Exception) else RuntimeError(f"The task has raised {error!r}.")
            again = job.attempt < retry.attempts if isinstance(error, TryAgain) else retry.again(job.attempt, failure)
            announce(signals.task_finished, "retrying" if again else "failed")
            raise failure  # noqa: B904
        attempt["finished_at"] = now().isoformat()
        announce(signals.task_finished, "succeeded", value)
        return value


def _find_tasks() -> None:
    """Also those of other backends, for `task.using(backend=…)`."""
    for each in import_tasks():
        if issubclass(type(each), base.Task):  # `isinstance` would load lazy objects
            TASKS.setdefault(each.module_path, each)
