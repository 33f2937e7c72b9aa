"""The chain around the user's functions of one subscription or queue.

    Chain.attempt   log fields ─► span ─► the processor decodes the record ···► and stores what has become of it
    Handler.run                            └─► time limit ─► hooks ─► event loop, thread or child ─► the function

So the log lines of a failure, and its copy in a retry or dead-letter topic, have the fields and the span, too.
Streams call their functions for columns of records, and have only a span around each batch: see `streams/spans.py`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeVar

from redbroker.app.calls.batch_spans import processing_batch
from redbroker.app.calls.handler import Arguments, Handler, InChild
from redbroker.app.calls.log_fields import LogFields, of_record
from redbroker.app.calls.threads import Threads
from redbroker.base.error_text import LoggedTracebacks
from redbroker.client.tracing import has_provider, opentelemetry, processing

if TYPE_CHECKING:
    from redbroker.app.calls.hooks import Hook
    from redbroker.client.clock import Clock
    from redbroker.client.types import ConsumerRecord


T = TypeVar("T")


@dataclass
class Counts:
    """Records of one subscription, or jobs of one queue, in this process, by result."""

    handled: int = 0
    retried: int = 0
    dead: int = 0
    skipped: int = 0
    unhandled: int = 0


class Chain:
    """Calls functions for the records that `group` reads from `topic`, and counts the results.

    is_cancelled   returns whether the app cancelled the current task, and not the function itself
    failures       a test's list for the failed records and their exceptions
    hooks          run around each call, and get its context
    """

    def __init__(
        self,
        topic: str,
        group: str,
        clock: Clock,
        is_cancelled: Callable[[], bool],
        failures: list[tuple[ConsumerRecord, Exception]] | None,
        hooks: Sequence[Hook] = (),
    ) -> None:
        self._topic = topic
        self._group = group
        self._clock = clock
        self._is_cancelled = is_cancelled
        self._failures = failures
        self._hooks = hooks
        self.threads = Threads()  # of all functions: each thread may have a connection to a database
        self._tracing = opentelemetry()
        self.counts = Counts()
        self.tracebacks = LoggedTracebacks()

    async def attempt(
        self,
        work: Callable[[T, Any], Awaitable[None]],
        subject: T,
        record: ConsumerRecord,
        number: int | None = None,
        batch: Sequence[ConsumerRecord] = (),
    ) -> None:
        """Run `work(subject, span)` with the log fields of a record, and in its span, or in that of its `batch`.

        `number` is that of a job's attempt. Other records have it in their headers.
        """
        with LogFields(of_record, record, self._topic, self._group, number):
            api = self._tracing  # without a provider, a span only passes on a trace, or hides that of the caller
            if api is None or not (batch or record.headers or api.context.get_current() or has_provider(api)):
                return await work(subject, None)
            with processing_batch(batch, self._group) if batch else processing(record, self._group) as span:
                return await work(subject, span)

    def handler(
        self,
        function: Callable[..., Any],
        timeout_s: float | None,
        kind: type,
        signature: Arguments | None = None,
        in_child: InChild | None = None,
    ) -> Handler:
        """The rest of the chain for one function, whose context is a `kind`."""
        return Handler(
            function,
            timeout_s,
            self._clock,
            self._is_cancelled,
            kind,
            signature=signature,
            hooks=self._hooks,
            threads=None if in_child else self.threads,
            in_child=in_child,
        )

    def failed(self, record: ConsumerRecord, error: Exception) -> None:
        """Show a failed attempt to the test, if one runs."""
        if self._failures is not None:
            self._failures.append((record, error))

    def close(self) -> None:
        """End the threads of functions that are not async."""
        self.threads.close()
