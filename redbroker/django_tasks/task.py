"""A task of Django with the options of a job function, as in `@task(timeout_s=5)`."""

from dataclasses import dataclass, fields
from typing import Any, NamedTuple, Self

from django.tasks import base

from redbroker.app.retries import Retry, check_job_retry
from redbroker.base.durations import Duration
from redbroker.features.jobs.app.limits.parsing import parse_limit
from redbroker.features.jobs.rules.option_levels import INHERITED, Inherited, Level, check_level, parse_result_keep_ms
from redbroker.features.jobs.storage.limits import NO_LIMIT, Limit


@dataclass(frozen=True, slots=True, kw_only=True)
class Task(base.Task):  # type: ignore[type-arg]  # only its stub is generic
    """Django passes the arguments of `@task` to this class. Each option means what it does for `@queue.function`."""

    retry: Retry | None = None
    timeout_s: Duration | Inherited | None = INHERITED
    soft_timeout_s: Duration | Inherited | None = INHERITED
    own_process: bool | Inherited = INHERITED
    result: bool | Duration | Inherited = INHERITED
    expires: Duration | Inherited | None = INHERITED
    rate: str | None = None
    max_running: int | None = None

    def __new__(cls, **arguments: Any) -> Self:
        """Raise TypeError for an unknown option. Python's own error would not list the known ones."""
        names = {field.name for field in fields(cls)}
        if unknown_names := arguments.keys() - names:
            option_names = ", ".join(sorted(names - {"func", "run_after"}))
            raise TypeError(f"@task has no option {min(unknown_names)!r}. Fix: choose from {option_names}.")
        return object.__new__(cls)


class TaskOptions(NamedTuple):
    """The checked options of a task, as `declare_target` takes them."""

    level: Level
    retry: Retry | None
    limit: Limit


def parse_options(task: object) -> TaskOptions:
    """Return the options of a task. One that was declared for another backend has none.

    Raises TypeError or ValueError if an option is wrong.
    """
    if not isinstance(task, Task):
        return TaskOptions(level={}, retry=None, limit=NO_LIMIT)
    if task.retry is not None:
        check_job_retry(task.retry)
    if task.result is not INHERITED:
        parse_result_keep_ms(task.result)  # unlike a job function, a task rejects False
    level = check_level(
        timeout_s=task.timeout_s,
        soft_timeout_s=task.soft_timeout_s,
        own_process=task.own_process,
        result=task.result,
        expires=task.expires,
    )
    return TaskOptions(level, task.retry, parse_limit(task.rate, task.max_running))
