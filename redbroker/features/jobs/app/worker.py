"""What a process runs for a queue: the one function of `@queue.worker`, or all of `@queue.function`."""

import contextlib
import inspect
from annotationlib import Format
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

from redbroker.app.calls.handler import Handler
from redbroker.app.retries import USUAL_ATTEMPTS_MAX, Retry, check_job_retry
from redbroker.app.values.value_types import check_value_type
from redbroker.base.arguments import check_numbers
from redbroker.base.callables import unwrap_layers
from redbroker.features.jobs.app.job import Job, OnFailure
from redbroker.features.jobs.app.options import Answers, check_answers
from redbroker.features.jobs.rules.option_levels import Level, ResolvedOptions, resolve_declaration
from redbroker.features.jobs.storage.limits import NO_LIMIT, WHOLE_QUEUE, Limit
from redbroker.features.jobs.storage.store import LIMITED_FUNCTIONS_MAX

if TYPE_CHECKING:
    from redbroker.features.jobs.app.limits.job_keys import KeyTemplate
    from redbroker.features.jobs.app.options import QueueOptions
    from redbroker.features.jobs.app.signature import Signature


CONCURRENCY = 16
CONCURRENCY_MAX = 10_000
DRAIN_S = 10.0
ONLY = ""
"""The name under which `Worker.targets` has the one function of `@queue.worker`."""

EXTRA_DELIVERIES = 3
"""After its last attempt, a job is delivered at most so many times more, only for its `on_failure`."""


class InboxWatch(Protocol):
    """Notices that the database of an inbox lacks the finished jobs of a queue: see `outbox/queue_watch.py`."""

    def note_commit(self, record: Any) -> None: ...
    async def run(self) -> None: ...
    async def finish(self) -> None: ...


@runtime_checkable
class JobInbox(Protocol):
    """An `Inbox`, as `app.inbox(…)` returns it. `outbox/job_transaction.py` does the work."""

    def _check_subscription(self, app: Any, to: str | None) -> None: ...
    def _wrap_job(self, target: Target) -> Callable[..., Any]: ...
    def _watch_queue(self, queue: str, connection: Any, store: Any) -> InboxWatch: ...
    def _forget_inherited_connections(self) -> None: ...
    def _doubts_database(self) -> bool: ...
    async def _knows(self, job: Job) -> bool: ...


@dataclass(frozen=True)
class Target:
    """A function for jobs, and how it is called. `declare_target` creates it.

    options       its own, and those that it inherits from its queue
    signature     None for the function of `@queue.worker`, which is called with the value of the job
    limit         its own `rate`, `max_running` and `max_running_per_key`
    key           builds the key of a job that is sent without one
    answers       its own, and those of its queue
    inbox         makes each run one transaction of its database
    """

    function: Callable[..., Any]
    retry: Retry
    options: ResolvedOptions
    signature: Signature | None
    limit: Limit
    on_failure: OnFailure | None
    key: KeyTemplate | None
    answers: Answers
    inbox: JobInbox | None

    def build_call(self) -> tuple[Callable[..., Any], Signature | None]:
        """Return the function and the signature for a `Handler`. Raises TypeError if the inbox does not fit.

        With an inbox, that function runs the user's in a transaction, and returns its encoded result or `SKIPPED`.
        """
        if self.inbox is None:
            return self.function, self.signature
        return self.inbox._wrap_job(self), None

    @property
    def own_process(self) -> bool:
        """Whether it runs in child processes."""
        return self.options.own_process

    @property
    def deliveries_max(self) -> int:
        """How often a process may need to lock one of its jobs."""
        return self.retry.attempts if self.on_failure is None else self.retry.attempts + EXTRA_DELIVERIES


def declare_target(
    function: Callable[..., Any],
    queue: QueueOptions,
    level: Level,
    *,
    retry: Retry | None = None,
    on_failure: OnFailure | None = None,
    signature: Signature | None = None,
    limit: Limit = NO_LIMIT,
    key: KeyTemplate | None = None,
    answers: Answers = (),
    inbox: JobInbox | None = None,
) -> Target:
    """Return a function with its options, and the defaults of its queue for those that it does not give.

    Raises TypeError or ValueError if it cannot be called in this way.
    """
    if retry is not None:
        check_job_retry(retry)
    check_on_failure(on_failure)
    handler = Handler(function, kind=Job, signature=signature)  # raises if the function cannot be called
    defaults = queue.defaults
    if any(map(inspect.iscoroutinefunction, unwrap_layers(function))):
        # Also behind a synchronous decorator, it may use connections of the app's event loop.
        defaults = defaults._replace(own_process=False)
    target = Target(
        function,
        retry=queue.retry if retry is None else retry,
        options=resolve_declaration(handler.name, level, defaults, is_async=handler.is_async),
        signature=signature,
        limit=limit,
        on_failure=queue.on_failure if on_failure is None else on_failure,
        key=key,
        answers=check_answers(answers, inherited=queue.answers),
        inbox=inbox,
    )
    target.build_call()  # only for its error
    return target


def check_inbox(inbox: JobInbox | None, app: Any) -> None:
    """Raise TypeError or ValueError unless the option `inbox` is None, or an inbox of this app."""
    if inbox is None:
        return
    if not isinstance(inbox, JobInbox):
        raise TypeError(f"inbox = {inbox!r} is wrong: it is what app.inbox(…) returns.")
    inbox._check_subscription(app, to=None)


@dataclass(frozen=True)
class Worker:
    """The functions of a queue by name, how many jobs run at once, and for how long they may finish at a stop."""

    concurrency: int
    drain_s: float
    targets: dict[str, Target] = field(default_factory=dict)

    def __post_init__(self) -> None:
        check_numbers(concurrency=self.concurrency)
        if not 1 <= self.concurrency <= CONCURRENCY_MAX:
            raise ValueError(f"concurrency = {self.concurrency} is wrong: 1 to {CONCURRENCY_MAX}.")

    @property
    def attempt_limits(self) -> tuple[int, int]:
        """Two limits for Redis: the most attempts of any job, and the lowest attempt number that can be a job's last.

        With the one function of `@queue.worker`, Redis allows the attempts of its `Retry`. With `@queue.function`, it
        allows at least `USUAL_ATTEMPTS_MAX`, and each process enforces the attempts of each function itself, because
        another version of the app may allow more.

        Redis uses the second limit to hand out a job alone in its last attempt. It does that only for a limit above 2
        (see acquire.lua), so lower ones are left out.
        """
        attempt_counts = [min(target.retry.attempts, USUAL_ATTEMPTS_MAX) for target in self.targets.values()]
        delivery_counts = [target.deliveries_max for target in self.targets.values()]
        if ONLY in self.targets:
            return delivery_counts[0], attempt_counts[0]
        earliest_last_attempt = min((count for count in attempt_counts if count > 2), default=USUAL_ATTEMPTS_MAX)
        return max([USUAL_ATTEMPTS_MAX, *delivery_counts]), earliest_last_attempt

    def collect_firm_attempts(self, queue_limit: Limit, has_explicit_lock: bool) -> dict[str, int]:
        """Return each function's first attempt with a firm lock: 1 with a limit or an explicit lock, else the last."""
        first_attempts = {}
        for name, target in self.targets.items():
            is_always_firm = has_explicit_lock or queue_limit != NO_LIMIT or target.limit != NO_LIMIT
            first_attempts[name] = 1 if is_always_firm else target.retry.attempts
        return first_attempts

    def collect_limits(self, queue_limit: Limit) -> dict[str, Limit]:
        """Return the limit of `WHOLE_QUEUE`, and then those of the functions; nothing if there is no limit at all.

        Raises ValueError if too many functions have one.
        """
        function_limits = {name: target.limit for name, target in self.targets.items() if target.limit != NO_LIMIT}
        if len(function_limits) > LIMITED_FUNCTIONS_MAX:
            raise ValueError(
                f"At most {LIMITED_FUNCTIONS_MAX} functions of a queue can have a limit. Fix: use another queue."
            )
        if not function_limits and queue_limit == NO_LIMIT:
            return {}
        return {WHOLE_QUEUE: queue_limit, **function_limits}

    def check_annotation(self, value_type: Any) -> str | None:
        """Compare the annotation of the `@queue.worker` function with the type of the queue's values.

        Return a line for the log if the annotation is wrong, or else None. Raises TypeError if the function cannot take
        such values at all.
        """
        target = self.targets.get(ONLY)
        if target is None:
            return None
        handler = Handler(target.function, kind=Job)
        return check_value_type(target.function, handler.name, handler.value_type, value_type, "queue")


class ByPosition:
    """The `Arguments` with which a `Handler` calls `on_failure(job, arguments, error)`."""

    needs_job = True

    def bind(self, arguments: Any, job: Any) -> tuple[list[Any], dict[str, Any]]:
        return [job, *arguments], {}


def check_on_failure(on_failure: OnFailure | None) -> None:
    """Raise TypeError unless `on_failure` is None, or can be called with a job, its arguments and an error."""
    if on_failure is None:
        return
    try:
        with contextlib.suppress(ValueError):  # some built-in functions have no signature
            signature = inspect.signature(on_failure, follow_wrapped=False, annotation_format=Format.FORWARDREF)
            signature.bind("job", "arguments", "error")
    except TypeError:
        raise TypeError(
            f"on_failure = {on_failure!r:.100} is wrong. Fix: pass a function with three parameters, such as"
            " `def mark_failed(job, arguments, error)`."
        ) from None
    Handler(on_failure, kind=Job, signature=ByPosition())  # raises for a generator
