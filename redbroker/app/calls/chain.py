"""The chain around the user's functions of one subscription or queue.

    Chain.run_attempt   log fields ─► span ─► the processor decodes the record ···► and stores what has become of it
    Handler.run                            └─► time limit ─► hooks ─► event loop, thread or child ─► the function

So the log lines of a failure, and its copy in a retry or dead-letter topic, have the fields and the span, too.
If the program uses Sentry, each attempt also has its own scope, trace and breadcrumbs.
Streams call their functions for columns of records, and have only a span around each batch: see their `spans.py`.
"""

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.after_set import read_after_set_ids
from redbroker.app.calls.attempt_errors import AttemptErrors, release_after_attempt
from redbroker.app.calls.batch_spans import open_batch_span
from redbroker.app.calls.failure_log import FailureLog
from redbroker.app.calls.handler import Arguments, Handler, InChild
from redbroker.app.calls.log_fields import LogFields, describe_record
from redbroker.app.calls.sentry_scopes import SENTRY_MODULE, open_attempt_scope
from redbroker.app.calls.threads import Threads
from redbroker.base.error_text import LoggedTracebacks
from redbroker.base.tracebacks import release_frames
from redbroker.base.types import AFTER_SET_HEADER
from redbroker.client.failure_headers import find_earlier_attempts
from redbroker.client.tracing import load_opentelemetry, processing

if TYPE_CHECKING:
    from redbroker.app.calls.hooks import Hook
    from redbroker.app.noted_failures import NotedFailures
    from redbroker.client.clock import Clock
    from redbroker.client.types import ConsumerRecord


DURATION_BOUNDS_S = (0.01, 0.05, 0.25, 1.0, 5.0, 30.0, 120.0, 600.0, 3600.0)
"""The upper bounds of the buckets in a histogram of the durations of attempts."""


@dataclass
class Counts:
    """Records of one subscription, or jobs of one queue, in this process, by result."""

    handled: int = 0
    retried: int = 0
    dead: int = 0
    skipped: int = 0
    unhandled: int = 0
    inbox_skipped: int = 0
    interrupted: int = 0
    results_dropped: int = 0
    expired: int = 0
    sends_running: int = 0
    sends_ended: int = 0

    @property
    def finished(self) -> int:
        """How many records are not read again."""
        return self.handled + self.dead + self.skipped + self.unhandled


class Chain:
    """Calls functions for the records that `group` reads from `topic`, and counts the results.

    is_cancelled   returns whether the app cancelled the current task, and not the function itself
    failures       collects the failed attempts, if a test runs
    hooks          run around each call, and get its context
    own_headers    the names of headers that the SDK adds to these records. They carry no trace
    """

    def __init__(
        self,
        topic: str,
        group: str,
        clock: Clock,
        is_cancelled: Callable[[], bool],
        failures: NotedFailures | None,
        hooks: Sequence[Hook],
        storage_url: str,
        own_headers: Iterable[str] = (AFTER_SET_HEADER,),
    ) -> None:
        self._topic = topic
        self._group = group
        self._clock = clock
        self._is_cancelled = is_cancelled
        self._failures = failures
        self._hooks = hooks
        self._own_headers = frozenset(own_headers)
        self.storage_url = storage_url
        self.threads = Threads()  # shared by all functions, because each thread may hold a database connection
        self._tracing = load_opentelemetry()
        self.counts = Counts()
        self.tracebacks = LoggedTracebacks()
        self.failure_log = FailureLog(self.tracebacks)

    async def run_attempt[T, R](
        self,
        work: Callable[[T, Any], Awaitable[R]],
        subject: T,
        record: ConsumerRecord,
        job_attempt: int | None = None,
        batch: Sequence[ConsumerRecord] = (),
    ) -> R:
        """Await `work(subject, span)` with the log fields of a record, in a tracing span for it or for its `batch`.

        `subject` is passed to `work` unchanged, and `span` is None if no span is needed. `job_attempt` is the attempt
        number if the record is a job. For other records it is None, and the number is read from their headers.
        """
        api = self._tracing
        # Without a tracer provider, nothing is recorded. A span is then only needed to pass on a trace from the
        # headers, or to keep the function out of a trace that is current in the calling task.
        needs_span = api is not None and (
            batch
            or (record.headers and has_other_headers(record, self._own_headers))
            or api.get_context()
            or api.has_provider()
        )
        # `release_after_attempt` adds the errors of the user's function, whose frames are freed at the end.
        errors: AttemptErrors = {}
        fields = LogFields(describe_record, record, self._topic, self._group, job_attempt)
        if batch:
            fields.after_set_ids = read_after_set_ids(batch)
        fields.begin(errors)
        is_garbage_collected = False
        sentry_scope = None  # entered without `with`, which would slow down programs without Sentry
        try:
            if SENTRY_MODULE in sys.modules:
                sentry_scope = open_attempt_scope()
                sentry_scope.__enter__()
            if not needs_span:
                return await work(subject, None)
            open_span = open_batch_span(batch, self._group) if batch else processing(record, self._group)
            with open_span as span:
                return await work(subject, span)
        except asyncio.CancelledError:
            self.counts.interrupted += 1
            raise
        except GeneratorExit:  # the event loop was closed, and Python discards this coroutine
            is_garbage_collected = True
            raise
        finally:
            while errors:
                _, (ended_error, _) = errors.popitem()
                if self._failures is None:  # a test keeps them whole
                    release_frames(ended_error)
            if sentry_scope is not None:
                sentry_scope.__exit__(None, None, None)
            fields.end(is_garbage_collected)

    def create_handler(
        self,
        function: Callable[..., Any],
        timeout_s: float | None,
        context_type: type,
        signature: Arguments | None = None,
        in_child: InChild | None = None,
    ) -> Handler:
        """Return a `Handler` that calls a function with the hooks, threads and clock of this chain.

        `context_type` is the class of the context that the function can ask for, such as `Context` or `Job`.
        """
        return Handler(
            function,
            timeout_s,
            clock=self._clock,
            is_cancelled=self._is_cancelled,
            kind=context_type,
            signature=signature,
            hooks=self._hooks,
            threads=None if in_child else self.threads,
            in_child=in_child,
            counts=self.counts,
            storage_url=self.storage_url,
        )

    def note_failure(self, record: ConsumerRecord, error: Exception, *, is_planned: bool = False) -> None:
        """Note the error of an attempt, also for the test, if one runs. A planned one does not fail that test."""
        release_after_attempt(error)
        if self._failures is not None:
            origin = find_earlier_attempts(record, self._topic)
            self._failures.add(self._group, origin, record, error, is_planned=is_planned)

    def close(self) -> None:
        """End the threads of functions that are not async, and log the failures that were only counted so far."""
        self.failure_log.flush()
        self.threads.close()


def has_other_headers(record: ConsumerRecord, names: frozenset[str]) -> bool:
    """Return whether a record has a header whose name is not in `names`."""
    # This runs for each record with headers, and a loop is twice as fast as `any`.
    for name, _ in record.headers:  # noqa: SIM110
        if name not in names:
            return True
    return False
