"""The limits for the arguments of `Calls` that their annotations cannot state."""

from collections.abc import Mapping, Sequence
from time import time
from typing import TYPE_CHECKING, Annotated, Any

import orjson
from pydantic import Field, TypeAdapter

from redbroker.base.durations import JOB_WAIT_MS_MAX
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.metadata.topic import Topic
from redbroker.features.jobs.rules.tickets import ADDRESS, DEADLINE_MS
from redbroker.features.jobs.storage.option_rules import SCHEDULES_MAX, find_worker_error
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.store import (
    SPAN_MS_MAX,
    BoundedString,
    LimitNumber,
    Ms,
    WaitingJob,
    Word,
    split_waiting_jobs,
)
from redbroker.wire.record_set import count_headers
from redbroker.wire.records import HEADER_BYTES, build_batch, iter_records
from redbroker.wire.validation import check_produced

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext

VALUES_MAX = 50
VALUES_MAX_BY_CALL = {
    "acknowledge": 2_600,
    "add_many": 750,
    "register_many": 1_050,
    "report": 2_100,
    "send_due": 600,
    "take_permits": 2_300,
    "take_key_permits": 17_400,
    "line_up": 4_050,
    "advance_lines": 11_050,
    "park": 550,
    "wake": 250,
    "add_members": 750,
    "mark_sent": 150,
    "send_requests": 450,
    "take_requests": 1_350,
    "send_replies": 250,
    "read_replies": 150,
}
"""The calls whose JSON arguments may contain more than `VALUES_MAX` values."""
REPORT_BYTES_MAX = {"errors": 1_200, "running": 32_768, "functions": 524_288, "limits": 65_536, "expired": 524_288}
Attempts = Annotated[int, Field(ge=0, le=10**9)]
SpanMs = Annotated[int, Field(ge=0, le=SPAN_MS_MAX)]
Seconds = Annotated[float, Field(ge=-1e12, le=1e12)]
PERIODS = TypeAdapter[Any](
    Annotated[list[tuple[BoundedString, Ms, Ms, Attempts, Attempts, Seconds, Seconds]], Field(fail_fast=True)]
)
"""Validates a report on functions. Each row has the fields of `Period` in `features/jobs/storage/activity.py`."""
EXPIRED_COUNTS = TypeAdapter[Any](Annotated[list[tuple[BoundedString, Ms, Attempts]], Field(fail_fast=True)])
"""Validates a report on expired jobs. Each row has a function, the start of a period, and a count."""
RUNNING = TypeAdapter(tuple[BoundedString, dict[BoundedString, Ms]])
"""Validates a report on running jobs: the process, and for how long each job has run."""
ReportedLimit = tuple[Word, LimitNumber, SpanMs, LimitNumber]
ReportedKeyLimit = tuple[Word, LimitNumber, SpanMs, LimitNumber, LimitNumber]
REPORTED_LIMITS = TypeAdapter[Any](Annotated[list[ReportedLimit | ReportedKeyLimit], Field(fail_fast=True)])
"""Validates a report on limits. Each row has a function, and the fields of `Limit`."""


def check_value_count(call_name: str, json: bytes) -> None:
    """Raise ValueError if the JSON arguments of a call contain too many values.

    The values are counted without parsing the JSON, before pydantic validates it. Pydantic could report one error per
    value, each with a copy of all arguments, which would take too much memory.
    """
    values_max = VALUES_MAX_BY_CALL.get(call_name, VALUES_MAX)
    without_escapes = json.replace(b"\\\\", b"").replace(b'\\"', b"")
    # Each string has two quotes, so the parts are alternately outside and inside of strings.
    parts = without_escapes.split(b'"', 2 * values_max)
    has_too_many_strings = len(parts) > 2 * values_max
    outside_strings = b"".join(parts[::2])
    # Each value follows an opening bracket or a comma.
    value_count = sum(outside_strings.count(separator) for separator in b"[{,")
    if has_too_many_strings or value_count > values_max:
        raise ValueError(f"The arguments of {call_name} can have at most {values_max:,} values.")


async def check_schedule(topic: Topic, name: str, times: str, ctx: RequestContext) -> None:
    """Raise an error unless the topic can store a schedule with this name and these times.

    `times` is the string that says when the schedule is due. Raise ValueError if it is not one printable line. Raise
    POLICY_VIOLATION if the schedule is new and the topic already has `SCHEDULES_MAX` schedules.
    """
    if not times.expandtabs().isprintable():
        raise ValueError("The times of a schedule are one line.")
    schedules = ctx.engine.part(JobParts).schedules
    if await schedules.count(topic) >= SCHEDULES_MAX and not await schedules.find(topic, name):
        raise KafkaError(
            ErrorCode.POLICY_VIOLATION,
            f"The topic has {SCHEDULES_MAX:,} schedules. fix: cancel some, or let one job send the others",
        )


def rebuild_job_batch(topic: Topic, batch: bytes, due_ms: int) -> bytes:
    """Return a new batch with the job's record, whose timestamp is `due_ms`.

    Raise KafkaError unless the client's batch is a single, simple record that the topic accepts.
    """
    header = check_produced(batch, topic.max_message_bytes, topic.name)
    if header.count != 1 or header.attributes or header.producer_id >= 0:
        raise KafkaError(ErrorCode.INVALID_RECORD, "A job is one record, without compression and producer id.")
    header_count = count_headers(batch[HEADER_BYTES:])  # counted first, because decoding many is slow
    if error := find_worker_error(header_count):
        raise error
    [record] = iter_records(batch)
    if topic.compacted and record.key is None:
        raise KafkaError(ErrorCode.INVALID_RECORD, "In a compacted topic, a job must have a key.")
    return build_batch([record._replace(offset=0, timestamp=due_ms)])


def rebuild_job_batches(
    topic: Topic, jobs: Sequence[WaitingJob], data: bytes, now_ms: int
) -> tuple[list[WaitingJob], bytes]:
    """Return the `jobs` and `data` of `Calls.add_many` with new batches. Raise as `rebuild_job_batch` does."""
    rebuilt_jobs = []
    batches = []
    for id, due_ms, delay_ms, unique, batch in split_waiting_jobs(jobs, data):
        rebuilt_batch = rebuild_job_batch(topic, batch, due_ms or now_ms + delay_ms)
        rebuilt_jobs.append((id, due_ms, delay_ms, unique, len(rebuilt_batch)))
        batches.append(rebuilt_batch)
    return rebuilt_jobs, b"".join(batches)


def check_requests(topics: Sequence[Topic], address: str, bodies: Mapping[str, bytes]) -> None:
    """Raise an error unless these are requests of the caller with this `address`, and the queue accepts them."""
    bytes_max = max(topic.max_message_bytes for topic in topics)
    for ticket, body in bodies.items():
        if ticket[ADDRESS] != address or not body:
            raise ValueError("A request has a body, and the address of its caller.")
        if int(ticket[DEADLINE_MS]) > time() * 1000 + 2 * JOB_WAIT_MS_MAX:
            raise ValueError("The time limit of a request is too long.")
        if len(body) > bytes_max:
            raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, f"A request can have at most {bytes_max:,} bytes.")
        if error := find_worker_error(count_headers(body)):
            raise error


def check_report(part: str, report_json: bytes) -> None:
    """Raise ValueError if a member's report is too large, or if the commands of operators could not read it.

    `features/jobs/storage/activity.py` describes the format of each `part`.
    """
    if len(report_json) > REPORT_BYTES_MAX[part]:
        raise ValueError(f"A report on {part} can have at most {REPORT_BYTES_MAX[part]:,} bytes.")
    # Strict validation needs tuples, so JSON arrays are converted. A value of the wrong type is replaced by the
    # placeholder False. Pydantic rejects that too, but does not copy a large value into its error.
    if part == "functions":
        rows = _parse_rows(report_json)
        for _function, _start_ms, _first_ms, succeeded, failed, *_ in PERIODS.validate_python(rows, strict=True):
            if succeeded + failed == 0:
                raise ValueError("A period has no attempts.")
    if part == "limits":
        rows = _parse_rows(report_json)
        for _function, starts_max, span_ms, *_ in REPORTED_LIMITS.validate_python(rows, strict=True):
            if starts_max and not span_ms:
                raise ValueError("A rate has no span.")
    if part == "expired":
        EXPIRED_COUNTS.validate_python(_parse_rows(report_json), strict=True)
    if part == "running":
        report = orjson.loads(report_json)
        fields = (report.get("process"), report.get("jobs")) if isinstance(report, dict) else False
        RUNNING.validate_python(fields, strict=True)


def _parse_rows(report_json: bytes) -> object:
    """Return a JSON array of arrays as a list of tuples, with False in place of what is no array."""
    report = orjson.loads(report_json)
    if not isinstance(report, list):
        return False
    return [tuple(row) if isinstance(row, list) else False for row in report]
