"""Django's `TaskResult` of a job.

the call       the task, its arguments and its options. The sender also stores it with the state of the job
the progress   the times, the process and the exception of the last attempt
the result     the return value, as the string that `json.dumps` makes of it
"""

import json
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any

from django.tasks import base

from redbroker import MODULE_BY_NAME
from redbroker.features.jobs.app.sent_job import JobStatus

STATES = {
    "running": "RUNNING",
    "succeeded": "SUCCESSFUL",
    "failed": "FAILED",
    "cancelled": "FAILED",
    "expired": "FAILED",
}
"""Django's status for each state of a job. All others are READY."""


def build_task_result(task: Any, alias: str, call: Mapping[str, Any], job: JobStatus) -> Any:
    """Return Django's `TaskResult` for a job of a task. `call` has its arguments, and `alias` names the backend."""
    attempt = job.progress or {}
    state = STATES.get(job.state, "READY")
    if state == "RUNNING" and not attempt:  # the worker has the job, but has not reported its start time yet
        state = "READY"
    errors = [_build_error(**attempt["error"])] if "error" in attempt else []
    if state == "FAILED" and not errors:
        reason = job.error or ("It has expired." if job.state == "expired" else "It was cancelled.")
        # A time limit ends a task from outside, so only the job's text names that exception.
        class_path = "builtins.TimeoutError" if reason.startswith("TimeoutError:") else "redbroker.JobError"
        errors = [base.TaskError(exception_class_path=class_path, traceback=reason)]
    options = {"priority": call["priority"], "run_after": _parse_time(call["run_after"]), "queue_name": job.queue}
    started_at = _parse_time(attempt.get("started_at"))
    worker_ids = []  # one for each attempt; only that of the last one is stored
    if job.attempt:
        worker_ids = ["unknown"] * (job.attempt - 1)
        worker_ids.append(attempt.get("worker", "unknown"))
    result: base.TaskResult[..., Any] = base.TaskResult(
        task=replace(task, backend=alias, **options),
        id=job.id,
        status=base.TaskResultStatus(state),
        backend=alias,
        args=call["args"],
        kwargs=call["kwargs"],
        errors=errors,
        enqueued_at=_parse_time(call["enqueued_at"]),
        started_at=started_at,
        last_attempted_at=started_at,
        finished_at=_parse_time(attempt.get("finished_at")) if job.has_ended else None,
        worker_ids=worker_ids,
    )
    object.__setattr__(result, "_return_value", json.loads(job.result or "null"))  # as Django's own backends do
    return result


def _parse_time(iso_time: str | None) -> datetime | None:
    return None if iso_time is None else datetime.fromisoformat(iso_time)


def _build_error(exception_class_path: str, traceback: str) -> Any:
    """Return Django's `TaskError`. One of RedBroker's errors can be stored with a module that does not exist."""
    module, _, name = exception_class_path.rpartition(".")
    if module.startswith("redbroker.") and name in MODULE_BY_NAME:
        exception_class_path = f"redbroker.{name}"
    return base.TaskError(exception_class_path=exception_class_path, traceback=traceback)
