"""Sends Django's tasks as jobs, and runs them.

Each task is a function of all queues of the backend. A job only chooses among the tasks that the process has declared:
no name in it is imported.
"""

import json
import os
import socket
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from functools import cached_property, partial
from importlib import import_module
from typing import Any
from weakref import WeakKeyDictionary

from django import db
from django.apps import apps
from django.conf import settings
from django.core import checks
from django.db import transaction
from django.tasks import base, exceptions, signals
from django.tasks.backends.base import BaseTaskBackend
from django.utils.json import normalize_json
from django.utils.module_loading import module_has_submodule
from django.utils.timezone import now

from redbroker import MODULE_BY_NAME
from redbroker.app.app import RedBroker
from redbroker.app.retries import Retry
from redbroker.app.sending.handler_call import CURRENT_CALL
from redbroker.base.error_text import format_traceback
from redbroker.base.errors import KafkaError
from redbroker.base.own_code import mark_as_own
from redbroker.django_tasks.results import build_task_result
from redbroker.django_tasks.task import Task, parse_options
from redbroker.engine.storage_url import is_kafka
from redbroker.features.jobs.app.job import PROGRESS_BYTES_MAX, Job, TryAgain
from redbroker.features.jobs.app.job_results import encode_result
from redbroker.features.jobs.app.sent_job import JobStatus
from redbroker.features.jobs.app.signature import Signature
from redbroker.features.jobs.app.worker import Target, declare_target
from redbroker.features.jobs.rules.option_levels import ResolvedOptions, parse_result_keep_ms, resolve_declaration
from redbroker.features.jobs.rules.records import Priority
from redbroker.features.outbox.outbox import Outbox
from redbroker.settings.config import SettingsError

QUEUE_OPTION_NAMES = (
    "concurrency",
    "drain_s",
    "lock",
    "retry",
    "keep",
    "partitions",
    "result",
    "timeout_s",
    "soft_timeout_s",
    "own_process",
)
DEFAULTS = {"result": "1d", "retry": Retry(on=()), "delivery_timeout_ms": 5_000, "max_block_ms": 2_000}
"""As in Django, an exception is final. A web request waits for each send."""
TRACEBACK_BYTES_MAX = 10_000
TASKS: dict[str, Any] = {}
"""All tasks that this process has declared, by their paths."""
APPS: dict[str, RedBroker] = {}
"""The apps by their settings. Django creates a backend for each thread, and these share one app."""
OUTBOXES = WeakKeyDictionary[RedBroker, Outbox]()
"""The outboxes of the apps whose backends have the option `outbox`."""


class Backend(BaseTaskBackend):
    """Runs Django's tasks as jobs of RedBroker. Name it as `BACKEND` in the setting TASKS."""

    task_class = Task
    supports_defer = True
    supports_async_task = True
    supports_get_result = True
    supports_priority = True

    @property
    def app(self) -> RedBroker:
        """The app that runs the tasks of the project: for `redbroker run`, hooks and `app.test()`.

        Reading it imports the project's tasks, and adds each new one to all queues as a function.
        """
        _discover_tasks()
        for name in self.queues:
            queue = self._app.queues[name]
            # Register the tasks directly with the worker. The public `queue.function` fails after the first send,
            # and a project may have enqueued one already, for example in `AppConfig.ready`.
            worker = queue._functions_worker
            for path in TASKS.keys() - worker.targets.keys():
                worker.targets[path] = self._declare_task(TASKS[path], name)
            queue.workers[:] = [worker]
        return self._app

    def check(self, **_: Any) -> list[checks.Error]:
        """Return an error for `manage.py check` if the options of this backend are wrong. It does not connect."""
        try:
            self._create_app()
        except SettingsError as error:
            return [checks.Error(str(error), id="redbroker.E001")]
        return []

    def validate_task(self, task: Any) -> None:
        """Check a task and its options, and remember it. Django calls this when a task is declared or changed."""
        # Django documents that `run_after` may be a timedelta, but its own check fails on one. So hide it from that.
        is_delay = isinstance(task.run_after, timedelta)
        super().validate_task(replace(task, run_after=None) if is_delay else task)
        # This runs while the project is imported, so it creates no app: `check` reports errors in the settings.
        defaults = ResolvedOptions(own_process=self.options.get("own_process", False))
        try:
            resolve_declaration(task.name, parse_options(task).level, defaults)
        except (TypeError, ValueError) as error:
            raise exceptions.InvalidTask(f"{task.module_path}: {error}") from None
        TASKS.setdefault(task.module_path, task)

    def enqueue(self, task: Any, args: Any, kwargs: Any) -> Any:
        """Store a job for a task, send the signal `task_enqueued`, and return the `TaskResult`.

        With the option `outbox`, the job is stored in the current transaction of that database, or in a new one.

        Raises KafkaError if the job cannot be stored, and ValueError if it is too large for a `kafka://` URL.
        """
        outbox = OUTBOXES.get(self._app)
        if outbox is None:
            return self._enqueue_with(_send_job, task, args, kwargs)
        alias = self.options["outbox"]

        def add_job(queue: Any, value: bytes, **options: Any) -> str:
            with transaction.atomic(using=alias, savepoint=False):
                return str(outbox.add(db.connections[alias], queue, value, **options))

        return self._enqueue_with(add_job, task, args, kwargs)

    def _enqueue_with(self, store_job: Callable[..., str], task: Any, args: Any, kwargs: Any) -> Any:
        """Do what `enqueue` does, but store the job with `store_job(queue, value, **options)`, which returns its id.

        `Outbox.add` calls this, too.
        """
        self.validate_task(task)
        sent_at = now()
        due_at = sent_at + task.run_after if isinstance(task.run_after, timedelta) else task.run_after
        call = {
            "args": normalize_json(args),
            "kwargs": normalize_json(kwargs),
            "priority": int(task.priority),
            "run_after": None if due_at is None else due_at.isoformat(),
            "enqueued_at": sent_at.isoformat(),
        }
        job = {"function": task.module_path, "arguments": call}
        value = json.dumps(job, ensure_ascii=False, separators=(",", ":")).encode()
        if len(value) > PROGRESS_BYTES_MAX and is_kafka(self._app.connection.settings.storage_url):
            raise ValueError(f"With kafka://, a task has at most {PROGRESS_BYTES_MAX:,} bytes. Fix: pass an id.")
        level = parse_options(task).level
        send_options = {name: level[name] for name in ("result", "expires") if name in level}
        job_id = store_job(
            self._app.queues[task.queue_name],
            value,
            at=None if due_at is None else due_at.astimezone(),
            priority=_to_queue_priority(task.priority),
            **send_options,
        )
        status = JobStatus(job_id, task.queue_name, task.module_path, "waiting")
        result = build_task_result(task, self.alias, call, status)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> Any:
        """Return the `TaskResult` of a task that any process has enqueued.

        Raises TaskResultDoesNotExist if it is unknown or has expired, or if this process does not have the task.
        """
        job = self._app.job(result_id)
        status = job.blocking.status()  # this also loads `_call`, the value of the job
        if status is None or not job._call or status.queue not in self.queues:
            raise exceptions.TaskResultDoesNotExist(result_id)
        call = json.loads(job._call)
        path = call["function"]
        if path not in TASKS:
            _discover_tasks()
        if path not in TASKS:
            raise exceptions.TaskResultDoesNotExist(f"{result_id}: this process has no task {path}. Fix: import it.")
        return build_task_result(TASKS[path], self.alias, call["arguments"], status)

    @cached_property
    def _app(self) -> RedBroker:
        """The app that all backends with these settings share. It can send tasks; `app` also lets it run them."""
        key = repr((self.alias, sorted(self.queues), self.options))
        # If two threads create an app at the same time, `setdefault` gives both the same one.
        return APPS.get(key) or APPS.setdefault(key, self._create_app())

    def _create_app(self) -> RedBroker:
        """Create an app with the queues of this backend, without connecting. Raises SettingsError."""
        options: dict[str, Any] = DEFAULTS | self.options
        queue_options = {name: options.pop(name) for name in QUEUE_OPTION_NAMES if name in options}
        outbox_alias = options.pop("outbox", None)
        try:
            if not self.queues:
                raise ValueError("QUEUES is empty, so no process would know what to run. Fix: list all queues.")
            parse_result_keep_ms(queue_options["result"])  # unlike a queue, the backend rejects False
            options.setdefault("service_name", "django-tasks")  # this module would be the default
            app = RedBroker(**options)
            for name in sorted(self.queues):
                queue = app.queue(name, priorities=True, **queue_options)
                queue._stores_calls = True  # keep each job's function and arguments with its state, for `get_result`
            if outbox_alias is not None:
                if outbox_alias not in settings.DATABASES:
                    raise ValueError(f'DATABASES has no {outbox_alias!r}. Fix: name one, as in "outbox": "default".')
                OUTBOXES[app] = app.outbox(outbox_alias)
        except (TypeError, ValueError, KafkaError) as error:
            raise SettingsError(f"TASKS[{self.alias!r}]: {error}") from None
        return app

    def _declare_task(self, task: Any, queue: str) -> Target:
        """Return a task as a function of the queue with this name."""
        options = parse_options(task)
        run = partial(self._run_task, task, queue)
        vars(run)["__qualname__"] = task.name  # for errors and the log
        return declare_target(
            run,
            self._app.queues[queue].options,
            options.level,
            retry=options.retry,
            signature=Signature(run, task.module_path),
            limit=options.limit,
        )

    def _run_task(self, task: Any, queue: str, job: Job, **call: Any) -> str:
        """Run one attempt at a task, send Django's signals for its start and end, and return its value as JSON.

        It runs in a thread or a child. The times, the process and the exception are stored as the job's progress.
        """
        attempt: dict[str, Any] = {"started_at": now().isoformat(), "worker": f"{socket.gethostname()}:{os.getpid()}"}

        def publish_state(signal: Any, state: Any, value: str | None = None) -> Any:
            """Report the attempt as progress, send a signal with the task's current result, and return that."""
            job.report_progress(attempt)
            status = JobStatus(
                job.id, queue, function="", state=state, attempt=job.attempt, progress=attempt, result=value
            )
            result = build_task_result(task, self.alias, call, status)
            handler_call = CURRENT_CALL.get()
            if handler_call is None or not handler_call.has_failed:  # a thread continues after its time limit
                signal.send_robust(type(self), task_result=result)  # an error of a receiver is logged
            return result

        result = publish_state(signals.task_started, "running")
        context: list[base.TaskContext[..., Any]] = [base.TaskContext(task_result=result)] if task.takes_context else []
        try:
            return_value = task.call(*context, *result.args, **result.kwargs)
            value = json.dumps(normalize_json(return_value))
            if encode_result(value, str).startswith(b"!"):  # "!" marks a stored error: the value is too large
                raise ValueError("The return value has more than 1 MiB. Fix: store it, and return its id.")
        except BaseException as error:
            mark_as_own(task.func)
            path = _format_class_path(type(error))
            retry = parse_options(task).retry or self._app.queues[queue].options.retry
            if isinstance(error, TryAgain) and job.is_last_attempt:
                error._note_last_attempt()
            attempt["error"] = {"exception_class_path": path, "traceback": format_traceback(error, TRACEBACK_BYTES_MAX)}
            attempt["finished_at"] = now().isoformat()
            failure = error if isinstance(error, Exception) else RuntimeError(f"The task has raised {error!r}.")
            if isinstance(error, TryAgain):
                will_retry = job.attempt < retry.attempts
            else:
                will_retry = retry.again(job.attempt, failure) or job._expects_outage(failure)
            publish_state(signals.task_finished, "retrying" if will_retry else "failed")
            raise failure  # noqa: B904
        attempt["finished_at"] = now().isoformat()
        publish_state(signals.task_finished, "succeeded", value)
        return value


def _send_job(queue: Any, value: bytes, **options: Any) -> str:
    """Send a job, wait until it is stored, and return its id."""
    return str(queue.blocking.send(value, **options).id)


def _to_queue_priority(task_priority: int) -> Priority:
    """Convert the priority of a Django task, a number around 0, to that of a job."""
    if task_priority > 0:
        return "high"
    if task_priority < 0:
        return "low"
    return "normal"


def _discover_tasks() -> None:
    """Import the project's tasks into `TASKS`: also those of other backends, for `task.using(backend=…)`."""
    for candidate in _import_task_modules():
        if issubclass(type(candidate), base.Task):  # `isinstance` would load lazy objects
            TASKS.setdefault(candidate.module_path, candidate)


def _import_task_modules() -> list[Any]:
    """Import the URLs with their views, and the module `tasks` of each app. Return what these modules contain."""
    if urls := getattr(settings, "ROOT_URLCONF", None):
        import_module(urls)
    members: list[Any] = []
    for app in apps.get_app_configs():
        if module_has_submodule(app.module, "tasks"):
            module = import_module(f"{app.name}.tasks")
            members += vars(module).values()
    return members


def _format_class_path(error_class: type) -> str:
    """Return the import path of an exception. One of RedBroker's own gets its public path, which each version has."""
    is_public = MODULE_BY_NAME.get(error_class.__qualname__) == error_class.__module__
    module = "redbroker" if is_public else error_class.__module__
    return f"{module}.{error_class.__qualname__}"
