"""Loads what a queue or another share group has done with some records, for `admin/reports/progress.py`."""

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.admin.reports.progress import AT_ONCE
from redbroker.admin.reports.share_records import NamedRecord, ShareRecordRow
from redbroker.base.types import split_into_chunks
from redbroker.engine.shares.delayed import RecordLocation
from redbroker.features.jobs.rules.records import GENERATED_ID
from redbroker.features.jobs.storage.activity import build_record_key
from redbroker.features.jobs.storage.emptying import load_emptied_spans
from redbroker.features.jobs.storage.listing import classify_in_flight
from redbroker.features.jobs.storage.parts import JobParts

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.features.jobs.storage.results import StoredJob

ERROR_CHARACTERS_MAX = 1_000


async def load_records(
    engine: Engine, name: str, topic: Topic, records: Sequence[NamedRecord], now_ms: int
) -> list[ShareRecordRow]:
    """Return the state of each of these records in the share group `name`."""
    record_rows: list[ShareRecordRow] = []
    for chunk in split_into_chunks(records, AT_ONCE):
        record_rows += await asyncio.gather(*(_load_record(engine, name, topic, record, now_ms) for record in chunk))
    await _mark_emptied(engine, name, topic, record_rows)
    return record_rows


async def _mark_emptied(engine: Engine, queue: str, topic: Topic, rows: Sequence[ShareRecordRow]) -> None:
    """Change the state of the jobs that `queue empty` has removed to "cancelled"."""
    finished_rows = [row for row in rows if row["state"] == "finished"]
    if not finished_rows:
        return
    spans = await load_emptied_spans(engine, topic, queue)
    for row in finished_rows:
        if any(first <= row["offset"] <= last for first, last in spans.get(row["partition"], ())):
            row["state"] = "cancelled"


async def _load_record(engine: Engine, group: str, topic: Topic, record: NamedRecord, now_ms: int) -> ShareRecordRow:
    """Load what a share group has done with one record."""
    _, partition, offset, job_id = record
    row = ShareRecordRow(partition=partition, offset=offset, state="waiting", attempts=0, due_ms=None, error="")
    # The ranges in flight come first. In the other order, a job that ends between the two reads would seem to wait.
    held_ranges = await engine.shares.of(topic, partition, group).load_held_ranges(offset, count=0)
    status, _ = await engine.delayed.find(RecordLocation(topic, partition, id="", offset=offset), group)
    if status == "cancelled":
        row["state"] = "cancelled"
    elif status != "unfinished":
        row["state"] = "finished"
    elif held_ranges:
        [held] = held_ranges
        in_flight_state = classify_in_flight(held, now_ms)
        row["attempts"] = held.attempts
        if in_flight_state == "running":
            row["state"] = "running"
        elif in_flight_state == "retrying":
            row["state"] = "retrying"
            row["due_ms"] = held.due_ms
        key = build_record_key(topic, partition, offset)
        errors = await engine.activity.read(group, "errors", [key])
        if key in errors:
            row["error"] = errors[key].text.decode(errors="replace")
    if row["state"] != "running" and GENERATED_ID.fullmatch(job_id):
        # A job that was cancelled by its unique key stays in the log, and only its id is marked.
        status_by_id, _ = await engine.delayed.find(RecordLocation(topic, partition, job_id), group)
        if status_by_id == "cancelled":
            row["state"] = "cancelled"
        job = await engine.part(JobParts).results.read(job_id, queue=group)
        if job is not None and job.queue == group:
            _add_result(row, job)
    return row


def _add_result(row: ShareRecordRow, job: StoredJob) -> None:
    """Change the row of a job with `result=` to say how it has ended, if its stored state shows that."""
    is_finished = row["state"] == "finished"
    if is_finished and job.value is not None and not job.value.startswith(b"!"):
        row["state"] = "succeeded"
    elif job.cancel and job.has_ended:
        row["state"] = "cancelled"
    elif is_finished and job.value is not None:
        row["state"] = "failed"
        row["attempts"] = job.attempt
        row["error"] = job.value[1 : 1 + ERROR_CHARACTERS_MAX].decode(errors="replace")  # after the `!`
