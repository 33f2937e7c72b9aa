"""Django's `TaskResult` of a job.

the call       the task, its arguments and its options. The sender also stores it with the state of the job
the progress   the times, the process and the exception of the last attempt
the result     the return value, as the text that `json.dumps` makes of it
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import replace
from datetime import datetime
from typing import Any

from redbroker.app.jobs.sent_job import JobStatus
from redbroker.django_tasks.framework import base

STATES = {"running": "RUNNING", "succeeded": "SUCCESSFUL", "failed": "FAILED", "cancelled": "FAILED"}
"""All others are READY."""


def result_of(task: Any, alias: str, call: Mapping[str, Any], job: JobStatus) -> Any:
    """The result of a job of this task. `call` has the arguments of the job."""
    attempt = job.progress or {}
    state = STATES.get(job.state, "READY")
    if state == "RUNNING" and not attempt:  # its first report follows at once
        state = "READY"
    errors = [base.TaskError(**attempt["error"])] if "error" in attempt else []
    if state == "FAILED" and not errors:
        errors = [base.TaskError(exception_class_path="redbroker.JobError", traceback=job.error or "It was cancelled.")]
    options = {"priority": call["priority"], "run_after": _time(call["run_after"]), "queue_name": job.queue}
    started = _time(attempt.get("started_at"))
    result = base.TaskResult(
        task=replace(task, backend=alias, **options),
        id=job.id,
        status=base.TaskResultStatus(state),
        backend=alias,
        args=call["args"],
        kwargs=call["kwargs"],
        errors=errors,
        enqueued_at=_time(call["enqueued_at"]),
        started_at=started,
        last_attempted_at=started,
        finished_at=_time(attempt.get("finished_at")) if job.has_ended else None,
        worker_ids=[*["unknown"] * (job.attempt - 1), attempt.get("worker", "unknown")] if job.attempt else [],
    )
    object.__setattr__(result, "_return_value", json.loads(job.result or "null"))  # as Django's own backends do
    return result


def _time(text: str | None) -> datetime | None:
    return None if text is None else datetime.fromisoformat(text)
