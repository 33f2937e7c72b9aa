"""The limits for the arguments of `Calls` that their annotations cannot state."""

from __future__ import annotations

from typing import TYPE_CHECKING, Annotated, Any

import orjson
from pydantic import Field, TypeAdapter

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.metadata.topic import Topic
from redbroker.jobs.batches import HEADERS_MAX
from redbroker.jobs.store import Ms, Text
from redbroker.wire.record_set import count_headers
from redbroker.wire.records import HEADER_BYTES, build_batch, iter_records
from redbroker.wire.validation import check_produced

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext

ITEMS_MAX = 50
MORE_ITEMS = {"acknowledge": 2_600, "report": 2_100, "send_due": 600}
SCHEDULES_MAX = 10_000
REPORT_BYTES_MAX = {"errors": 1_200, "running": 32_768, "functions": 524_288}
Attempts = Annotated[int, Field(ge=0, le=10**9)]
Seconds = Annotated[float, Field(ge=-1e12, le=1e12)]
PERIODS = TypeAdapter[Any](
    Annotated[list[tuple[Text, Ms, Ms, Attempts, Attempts, Seconds, Seconds]], Field(fail_fast=True)]
)
RUNNING = TypeAdapter(tuple[Text, dict[Text, Ms]])


def check_items(call: str, json: bytes) -> None:
    """Raise ValueError for too many values. Each error of pydantic would have a copy of them all."""
    most = MORE_ITEMS.get(call, ITEMS_MAX)
    parts = json.replace(b"\\\\", b"").replace(b'\\"', b"").split(b'"', 2 * most)
    outside = b"".join(parts[::2])
    if len(parts) > 2 * most or sum(map(outside.count, b"[{,")) > most:
        raise ValueError(f"The arguments of {call} can have at most {most:,} values.")


async def check_schedule(topic: Topic, name: str, text: str, ctx: RequestContext) -> None:
    """Raise unless the topic can store it."""
    if not text.expandtabs().isprintable():
        raise ValueError("The times of a schedule are one line.")
    delayed = ctx.engine.delayed
    if await delayed.count_schedules(topic) >= SCHEDULES_MAX and not await delayed.find_schedule(topic, name):
        raise KafkaError(
            ErrorCode.POLICY_VIOLATION,
            f"The topic has {SCHEDULES_MAX:,} schedules. fix: cancel some, or let one job send the others",
        )


def checked_batch(topic: Topic, batch: bytes, time_ms: int) -> bytes:
    """The batch of a job, built again with the time at which it is due."""
    header = check_produced(batch, topic.max_message_bytes, topic.name)
    if header.count != 1 or header.attributes or header.producer_id >= 0:
        raise KafkaError(ErrorCode.INVALID_RECORD, "A job is one record, without compression and producer id.")
    if count_headers(batch[HEADER_BYTES:]) > HEADERS_MAX:  # before they are decoded, which takes long
        raise KafkaError(ErrorCode.INVALID_RECORD, f"A job has at most {HEADERS_MAX:,} headers.")
    [record] = iter_records(batch)
    if topic.compacted and record.key is None:
        raise KafkaError(ErrorCode.INVALID_RECORD, "In a compacted topic, a job must have a key.")
    return build_batch([record._replace(offset=0, timestamp=time_ms)])


def check_report(part: str, text: bytes) -> None:
    """Raise ValueError unless the commands of operators can read it: see `jobs/activity.py`."""
    if len(text) > REPORT_BYTES_MAX[part]:
        raise ValueError(f"A report on {part} can have at most {REPORT_BYTES_MAX[part]:,} bytes.")
    if part == "functions":
        found = orjson.loads(text)
        rows = isinstance(found, list) and [isinstance(each, list) and tuple(each) for each in found]
        if not all(each[3] + each[4] for each in PERIODS.validate_python(rows, strict=True)):
            raise ValueError("A period has no attempts.")
    if part == "running":
        found = orjson.loads(text)
        RUNNING.validate_python(isinstance(found, dict) and (found.get("process"), found.get("jobs")), strict=True)
