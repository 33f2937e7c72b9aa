"""Calls the function of a request once, and turns what it returns or raises into the reply."""

import logging
from typing import TYPE_CHECKING, Any

from redbroker.app.calls.error_context import ErrorLog
from redbroker.app.calls.outage_watch import format_reason
from redbroker.app.handlers.handler_inbox import SKIPPED
from redbroker.base.error_text import format_error, format_error_location
from redbroker.base.folded_log import RateLimitedLog
from redbroker.base.troubles import FAILED_REQUESTS, SKIPPED_S, TroubleKey
from redbroker.client.tracing import record_error
from redbroker.features.jobs.app.answers import encode_answer
from redbroker.features.jobs.app.job import Job
from redbroker.features.jobs.app.job_processor import UNKNOWN_FUNCTION
from redbroker.features.jobs.app.job_results import encode_error, find_unstored_reason
from redbroker.features.jobs.app.processes.template import TemplateError
from redbroker.features.jobs.app.worker import ONLY

if TYPE_CHECKING:
    from collections.abc import Mapping

    from redbroker.app.calls.chain import Chain
    from redbroker.app.calls.failures import Failures
    from redbroker.client.types import ConsumerRecord
    from redbroker.features.jobs.app.asking.redis_clock import RedisClock
    from redbroker.features.jobs.app.job_processor import JobProcessor
    from redbroker.features.jobs.app.reporter import Reporter

log = logging.getLogger(__name__)

RAN_BEFORE = encode_error("It has committed its transaction before, and that reply is lost.")


class RequestCalls:
    """Calls the functions of one queue for requests. `shown_names` are their names for operators."""

    def __init__(
        self,
        queue: str,
        processor: JobProcessor,
        clock: RedisClock,
        *,
        chain: Chain,
        reporter: Reporter,
        failures: Failures,
        shown_names: Mapping[str, str],
    ) -> None:
        self.clock = clock
        self._queue = queue
        self._processor = processor
        self._chain = chain
        self._counts = chain.counts
        self._reporter = reporter
        self._failures = failures
        self._shown_names = shown_names
        self._late_log = RateLimitedLog(log)

    async def call(self, record: ConsumerRecord, deadline_ms: int, span: Any) -> tuple[bytes, Exception | None]:
        """Return the encoded reply to a request, and its error if it has failed. Pass that to `call_on_failure`.

        Raises TemplateError if no child process can be started, and RuntimeError if too many threads hang.
        """
        try:
            callee, value = self._processor.decode(record)
        except Exception as error:
            error.__traceback__ = None  # it contains none of the user's code
            return self.fail(record, error), error
        handler = callee.handler
        handler.check_threads()
        job = Job(record, 1, callee.name, is_last_attempt=True) if handler.needs_context else None
        began_s = self.clock.now_s()
        try:
            result = await handler.run(value, job)
        except TemplateError:
            raise
        except Exception as error:
            reply = encode_answer(error, callee.answers)
            if reply is None:
                if callee.signature is not None:
                    callee.signature.add_advice(error)
                record_error(span, error)
                callee.stats.add(self.clock.now_s() - began_s, failed=True)
                return self.fail(record, error), error
        else:
            reply = RAN_BEFORE if result is SKIPPED else callee.encode_result(result)
            if unsent_reason := find_unstored_reason(reply):
                self.fail(record, ValueError(unsent_reason))
                return reply, None
        if self.clock.now_ms() >= deadline_ms:
            self.note_late(callee.name)
        else:
            callee.stats.add(self.clock.now_s() - began_s)
            self._failures.success_counts[self._shown_names[callee.name]] += 1
            self._counts.handled += 1
        return reply, None

    async def call_on_failure(self, record: ConsumerRecord, error: Exception) -> None:
        """Call the `on_failure` of a request that has failed, if it has one."""
        callbacks = self._processor.failure_callbacks
        if callbacks.has_callback(record):
            await callbacks.call(record, 1, error)

    def fail(self, record: ConsumerRecord, error: Exception) -> bytes:
        """Log and list the error of a request, which has no dead letter to show it. Return the reply."""
        function = self._shown_names.get(self._processor.find_function(record) or ONLY, UNKNOWN_FUNCTION)
        self._counts.dead += 1
        self._chain.note_failure(record, error)
        ErrorLog(log, error).error(
            "A request to queue %s has failed: %s%s",
            self._queue,
            format_error(error),
            format_error_location(error),
            exc_info=self._chain.tracebacks.share(error, f"a request to queue {self._queue}"),
        )
        self._failures.troubles.note(
            TroubleKey(self._failures.owner, FAILED_REQUESTS, function),
            "skipped",
            line=None,  # each request has its own
            reason=f"a request has failed with {format_reason(error)}",
            remedy="Fix its error. If it is a valid reply, add its class to `answers=`.",
            function=function,
            ends_in_s=SKIPPED_S,
        )
        return encode_error(error)

    def note_late(self, function: str | None = None, count: int = 1) -> None:
        """Count requests whose time was over before their reply. Their callers list that, if it is often."""
        if function is None:  # Redis has dropped them unread
            function = ONLY if ONLY in self._shown_names else UNKNOWN_FUNCTION
        self._counts.expired += count
        self._reporter.note_expired(function, count)
        message = "Queue %s: the time of a request was over before its reply."
        self._late_log.add("late", logging.INFO, message, self._queue)
