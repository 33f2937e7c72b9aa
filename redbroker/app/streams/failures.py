"""Skips records that streams cannot process, makes dead letters of them, or stops the app: as each source says.

Dead letters look like those of subscriptions, with the application id as their group. So `redbroker dlq` shows them and
sends them again.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from redbroker.app.retries import headers_after, history_of
from redbroker.base.earlier_names import logger_name
from redbroker.base.error_text import LoggedTracebacks, cause_of, line_of
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import record_name
from redbroker.client.errors import BrokenBatchError
from redbroker.engine.metadata.topic import check_topic_argument
from redbroker.streams.failures import DeadLetter, Failures
from redbroker.streams.values.any_value import ANY, decode_value

if TYPE_CHECKING:
    from redbroker.base.types import ConsumerRecord
    from redbroker.client.clock import Clock
    from redbroker.streams.topology import OnFailure, Source, Topology


log = logging.getLogger(logger_name(__name__))


def check_failures(topic: str, on_failure: OnFailure | None, dlq: str | None) -> OnFailure:
    """What happens to failed records of a topic, as its stream declares it. Raises ValueError if that is wrong."""
    if on_failure not in (None, "raise", "skip", "dead-letter"):
        raise ValueError(f"on_failure = {on_failure!r} is wrong: raise, skip or dead-letter.")
    if on_failure == "dead-letter" and dlq is None:
        raise ValueError("on_failure = 'dead-letter' needs dlq: the name of the dead-letter topic.")
    if dlq is not None:
        check_topic_argument("dlq", dlq)
    if dlq == topic:
        raise ValueError(f"dlq = {dlq!r} is wrong: it is the topic itself, so dead letters would fail again.")
    return on_failure or ("raise" if dlq is None else "dead-letter")


def advice(source: Source, record: ConsumerRecord, error: Exception) -> str:
    """How to read lines such as `42` as text, if a function failed because it expects text."""
    if source.value is not ANY or not isinstance(error, AttributeError) or not hasattr(str, error.name or ""):
        return ""
    value = decode_value(ANY, record.value, record.headers)
    if isinstance(value, str) or value != error.obj:
        return ""
    return f". The value is read as JSON. If all values are text: value=str for the stream of {source.topic}"


class StreamFailures(Failures):
    """Decides as the app has declared."""

    def __init__(self, topology: Topology, application_id: str, clock: Clock, after_max_ms: int) -> None:
        self._topology, self._application_id = topology, application_id
        self._clock, self.after_max_ms = clock, after_max_ms
        self._tracebacks = LoggedTracebacks()

    def handle(self, source: Source, record: ConsumerRecord, error: Exception) -> DeadLetter | None:
        """Decide about a failed record. If it came from several sources, the strictest one decides."""
        origins = list(self._topology.origins(source))
        name = record_name(record.topic, record.partition, record.offset)
        why = f"{cause_of(error)}{line_of(error)}{advice(source, record, error)}"
        if any(each.on_failure == "raise" for each in origins):
            raise KafkaError(
                ErrorCode.INVALID_RECORD,
                f"{name} cannot be processed: {why}. The streams stop before it. Fix: correct the function or the"
                f" record, or set dlq=… or on_failure='skip' for the stream of {origins[0].topic}.",
            ) from error
        dlq = next((each.dlq for each in origins if each.on_failure == "dead-letter"), None)
        shown = None if isinstance(error, BrokenBatchError) else self._tracebacks.new(error)
        if dlq is None:
            log.warning("%s cannot be processed and is skipped: %s", name, why, exc_info=shown)
            return None
        log.warning("%s is now a dead letter (redbroker dlq list %s): %s", name, dlq, why, exc_info=shown)
        before = history_of(record._replace(headers=()) if source.internal else record)
        headers = headers_after(record, error, self._application_id, before=before._replace(attempts=0))
        return DeadLetter(dlq, headers, self._clock.now_ms())

    def handle_result(self, sources: Sequence[Source], key: Any, error: Exception) -> None:
        """Skip a result that was due by time, unless a source of its task stops the app. It has no record to store."""
        origins = [origin for each in sources for origin in self._topology.origins(each)]
        why = f"{cause_of(error)}{line_of(error)}"
        if any(each.on_failure == "raise" for each in origins):
            raise KafkaError(
                ErrorCode.INVALID_RECORD,
                f"The result of {key} cannot be processed: {why}. The streams stop before it. Fix: correct the"
                f" function, or set dlq=… or on_failure='skip' for the stream of {origins[0].topic}.",
            ) from error
        log.warning("The result of %s cannot be processed and is skipped: %s", key, why)
