"""Skips records that streams cannot process, makes dead letters of them, or holds their task: as each source says.

Dead letters look like those of subscriptions, with the application id as their group. So `redbroker dlq` shows them and
sends them again.
"""

import logging
from bisect import bisect_left
from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.app.calls.outage_watch import format_reason
from redbroker.base.error_text import LoggedTracebacks, format_error, format_error_location
from redbroker.base.tracebacks import release_frames
from redbroker.base.troubles import HELD_TASK, SKIPPED_S, Line, Owner, TroubleKey, Troubles
from redbroker.base.types import ConsumerRecord, format_record_position
from redbroker.client.errors import DeserializationError
from redbroker.client.failure_headers import build_failure_headers, parse_history
from redbroker.client.serializers import decode_record
from redbroker.client.values.any_value import ANY, decode_value
from redbroker.engine.metadata.topic import check_topic_argument
from redbroker.features.streams.app.repetition import find_repetition
from redbroker.features.streams.plan.nodes import Node
from redbroker.features.streams.run.failures import DeadLetter, Failures, Hold, Repetition, TaskFailure

if TYPE_CHECKING:
    from redbroker.app.noted_failures import NotedFailures
    from redbroker.client.clock import Clock
    from redbroker.features.streams.plan.nodes import OnFailure, Source
    from redbroker.features.streams.plan.plan import Plan


log = logging.getLogger(__name__)

RETRIED = "Its task waits, and tries again."


def check_failures(topic: str, on_failure: OnFailure | None, dlq: str | None) -> OnFailure:
    """Return what happens to failed records of a topic: by default "raise", or "dead-letter" if there is a `dlq`.

    Raises ValueError if `on_failure` is unknown, if it is "dead-letter" without a `dlq`, or if `dlq` is the topic
    itself. Raises TypeError if `dlq` is not a string, and `KafkaError` (INVALID_TOPIC_EXCEPTION) if it is not a valid
    topic name.
    """
    if on_failure not in (None, "raise", "skip", "dead-letter"):
        raise ValueError(f"on_failure = {on_failure!r} is wrong: raise, skip or dead-letter.")
    if on_failure == "dead-letter" and dlq is None:
        raise ValueError("on_failure = 'dead-letter' needs dlq: the name of the dead-letter topic.")
    if dlq is not None:
        check_topic_argument("dlq", dlq)
    if dlq == topic:
        raise ValueError(f"dlq = {dlq!r} is wrong: it is the topic itself, so dead letters would fail again.")
    return on_failure or ("raise" if dlq is None else "dead-letter")


def suggest_string_values(source: Source, record: ConsumerRecord, error: Exception) -> str:
    """Return a sentence with a hint if a function expected a string but got JSON. Otherwise return "".

    In a topic without a declared type, a line of text such as `42` is decoded as JSON. The function then fails with an
    AttributeError when it calls a method of `str` on that value.
    """
    if source.value is not ANY or not isinstance(error, AttributeError):
        return ""
    is_string_method = hasattr(str, error.name or "")
    if not is_string_method:
        return ""
    value = decode_value(ANY, record.value, record.headers)
    if isinstance(value, str) or value != error.obj:
        return ""
    return f"The value is read as JSON. If all values are text: value=str for the stream of {source.topic}"


def _advise_correction(own_sources: Sequence[Source], record: ConsumerRecord, error: Exception) -> str:
    """Return what to correct in the program. Blame a function only if the error has passed through one."""
    try:
        for source in own_sources:
            decode_record(record, source.key, source.value)
    except DeserializationError:
        return "The record cannot be decoded. If its declared type is wrong, correct that."
    return "Correct the function." if format_error_location(error) else "If your code is at fault, correct it."


def _format_sources(sources: Sequence[Source]) -> str:
    """Name sources for a message, sorted by topic: "the table of customers and the stream of orders"."""
    names = []
    for source in sorted(sources, key=lambda source: source.topic):
        kind = "table" if source.is_table else "stream"
        names.append(f"the {kind} of {source.topic}")
    return " and ".join(names)


def describe_hold(hold: Hold) -> str:
    """Return what holds a task, and the way out."""
    failure = hold.failure
    reason = f"{format_error(failure.error)}{format_error_location(failure.error)}".rstrip(".")
    return f"{failure.message}: {reason}. {RETRIED} {failure.remedy}"


class StreamFailures(Failures):
    """Decides about failed records as the app has declared for each source, with `on_failure` and `dlq`.

    test_failures   within `app.test()`: gets the record and the error of each failure
    """

    def __init__(
        self,
        plan: Plan,
        application_id: str,
        clock: Clock,
        after_max_ms: int,
        troubles: Troubles,
        test_failures: NotedFailures | None = None,
    ) -> None:
        self._test_failures = test_failures
        self._troubles = troubles
        self._plan = plan
        self.stored = plan.stored
        self._application_id = application_id
        self._clock = clock
        self._repetitions: dict[tuple[Source, Node], Repetition] = {}
        self._tracebacks = LoggedTracebacks()
        self.after_max_ms = after_max_ms
        self.continues = any(source.on_failure != "raise" for source in plan.sources.values())

    def remove_duplicates(self, records: Sequence[ConsumerRecord]) -> Sequence[ConsumerRecord]:
        """Return the records of one partition without those that a reset skips, because they were resent."""
        skipped = self.stored.skipped.get(records[0].topic)
        if not skipped:
            return records
        partition = records[0].partition
        start = bisect_left(skipped, (partition, records[0].offset))
        end = bisect_left(skipped, (partition, records[-1].offset + 1))
        if start == end:
            return records
        record_ids = set(skipped[start:end])
        return [record for record in records if (partition, record.offset, record.timestamp_ms) not in record_ids]

    def report_deleted_originals(self, records: Sequence[ConsumerRecord], expected_offset: int) -> None:
        """Report the records whose resent copies a reset skips, and that are missing from `expected_offset` on."""
        topic = records[0].topic
        originals = self.stored.originals.get(topic)
        if not originals:
            return
        partition = records[0].partition
        start = bisect_left(originals, (partition, expected_offset))
        end = bisect_left(originals, (partition, records[-1].offset + 1))
        deleted_offsets = {offset for _, offset, _ in originals[start:end]}
        deleted_offsets.difference_update(record.offset for record in records)
        if deleted_offsets:
            position = format_record_position(topic, partition, min(deleted_offsets))
            reason = f"{position} was deleted after the reset, and its resent copy is skipped, so neither is processed"
            message = "%s (such records here: %d). Fix: reset the app again. It then reads the copy, which can be late."
            self._troubles.note(
                TroubleKey(Owner(self._application_id, topic), "deleted after a reset", partition),
                "skipped",
                Line(log, logging.ERROR, message, reason, len(deleted_offsets)),
                reason=reason,
                remedy="Reset the app again. It then reads the copy, which can be late.",
                count=len(deleted_offsets),
                remind_s=0,
                ends_in_s=SKIPPED_S,
            )

    def find_upstream(self, node: Node, *, only_causes: bool = False) -> dict[Node, Source | None]:
        """Return a node and all nodes that lead to it, also through internal topics.

        The dict maps a node that reads one of the app's own, not internal, topics to its `Source`, and others to None.
        `only_causes` leaves out what leads to the node only through a table that a stream looks up.
        """
        upstream: dict[Node, Source | None] = {}
        queue = [node]
        for current in queue:  # the loop appends the nodes that it has yet to visit
            if current in upstream:
                continue
            upstream[current] = None
            if current.parents:
                queue += current.causing_parents if only_causes else current.parents
                continue
            source = self._plan.sources[str(current.topic)]
            if source.internal:
                sink, _ = self._plan.internal[source.topic]
                queue.append(sink)
            else:
                upstream[current] = source
        return upstream

    def find_repetition(self, origin: Source, failed: Node) -> Repetition:
        """Return what is repeated if a record of `origin` is sent again, after `failed` has dropped its result."""
        if (origin, failed) not in self._repetitions:
            self._repetitions[origin, failed] = find_repetition(self._plan, origin, failed)
        return self._repetitions[origin, failed]

    def handle(
        self, origins: Sequence[Source], record: ConsumerRecord, error: Exception, name: str = ""
    ) -> DeadLetter | None:
        """Log a failed record, and return its dead letter, or None to skip it. Or raise TaskFailure, to hold its task.

        `origins` are the sources from which the record can have come. The strictest `on_failure` among them decides:
        "raise" before "dead-letter" before "skip". `name` is what messages call the record; by default its position.
        """
        if isinstance(error, TaskFailure):  # of a timer that was due before the record
            raise error
        name = name or format_record_position(record.topic, record.partition, record.offset)
        # This is empty if the record is from an internal topic.
        own_sources = [source for source in origins if source.topic == record.topic]
        hint = suggest_string_values(own_sources[0], record, error) if own_sources else ""
        holding_sources = [source for source in origins if source.on_failure == "raise"]
        if holding_sources:
            remedy = (
                f"{_advise_correction(own_sources, record, error)} If the record can never succeed, deploy with dlq=…"
                f" or on_failure='skip' for {_format_sources(holding_sources)}."
            )
            if hint:
                remedy = f"{hint}. {remedy}"
            raise TaskFailure(f"{name} cannot be processed", error, remedy=remedy, record=record)
        history = parse_history(record if own_sources else record._replace(headers=()))
        if self._test_failures is not None:
            self._test_failures.add(self._application_id, history, record, error)
        sentences = [f"{format_error(error)}{format_error_location(error)}", hint, *getattr(error, "__notes__", ())]
        reason = ". ".join(filter(None, sentences))
        dlq = next((source.dlq for source in own_sources or origins if source.on_failure == "dead-letter"), None)
        exc_info = self._tracebacks.share(error, name)
        if dlq is None:
            log.error("%s cannot be processed and is skipped: %s", name, reason, exc_info=exc_info)
            self._release_frames(error)
            return None
        log.error(
            "%s is now a dead letter of the group %r (`redbroker dlq list %s`): %s",
            name,
            self._application_id,
            dlq,
            reason,
            exc_info=exc_info,
        )
        headers = build_failure_headers(record, error, self._application_id, before=history._replace(attempts=0))
        self._release_frames(error)
        return DeadLetter(dlq, headers, self._clock.now_ms())

    def report_hold(self, hold: Hold) -> None:
        """Put a held task on the list of problems. Log its first attempt with the traceback, and then reminders."""
        failure = hold.failure
        description = describe_hold(hold)
        exc_info = self._tracebacks.share(failure.error, self._name_task(hold)) if hold.attempts == 1 else None
        self._troubles.note(
            self._build_key(hold),
            "stopped",
            Line(log, logging.ERROR, "%s", description, exc_info=exc_info),
            reason=f"{failure.message}: {format_reason(failure.error)}",
            remedy=f"{RETRIED} {failure.remedy}",
            count=1,
            reminder=Line(log, logging.ERROR, "After %d attempts: %s", hold.attempts, description),
            is_replay=True,
        )
        if self._test_failures is not None:
            record = failure.record or self._build_placeholder(hold)
            origin = parse_history(record._replace(headers=()))
            self._test_failures.add(self._application_id, origin, record, failure.error)
        self._release_frames(failure.error)

    def end_hold(self, hold: Hold) -> None:
        """Take a held task off the list of problems."""
        line = Line(log, logging.INFO, "The failure has ended, so %s goes on.", self._name_task(hold))
        self._troubles.end(self._build_key(hold), line if hold.has_succeeded else None)

    def _build_key(self, hold: Hold) -> TroubleKey:
        return TroubleKey(Owner(self._application_id), HELD_TASK, hold)

    def _name_task(self, hold: Hold) -> str:
        subtopology_name, partition = hold.task_name
        return f"task {subtopology_name}:{partition} of {self._application_id}"

    def _build_placeholder(self, hold: Hold) -> ConsumerRecord:
        """Return an empty record for a failure that has none. Its "topic" is `<application>:<subtopology>`."""
        subtopology_name, partition = hold.task_name
        topic = f"{self._application_id}:{subtopology_name}"
        return ConsumerRecord(topic, partition, offset=0, timestamp_ms=hold.since_ms, key=None, value=None)

    def _release_frames(self, error: Exception) -> None:
        if self._test_failures is None:  # a test keeps them whole
            release_frames(error)
