"""What the record of a job says, and in which topics and partitions it can be."""

from __future__ import annotations

import re
from typing import Literal

from pydantic_core import from_json

from redbroker.base.durations import MAX_MS
from redbroker.base.types import ConsumerRecord, record_name
from redbroker.engine.shares.delayed import ID_CHARACTERS
from redbroker.engine.shares.results import TTL_MS, digest
from redbroker.wire.records import Record

HEADERS = ID, RESULT, UNIQUE = "job-id", "job-result", "job-unique"
"""The id of a job that got one before it was in the log, whether and for how many ms its result is stored, and
`unique`."""
OWN_ID = re.compile(f"[0-9a-f]{{{ID_CHARACTERS}}}")
UNIQUE_PARTITION = 0
"""The partition of the jobs with a unique text, however many the topic has."""

Priority = Literal["high", "normal", "low"]
PRIORITIES: tuple[Priority, ...] = ("high", "normal", "low")


def level_names(queue: str) -> list[str]:
    """The names of the topics for the priorities of a queue."""
    return [queue if each == "normal" else f"{queue}.{each}" for each in PRIORITIES]


def id_of(record: ConsumerRecord) -> str:
    """The id of a job."""
    for name, value in record.headers:
        if name == ID and value is not None:
            return value.decode(errors="replace")
    return record_name(record.topic, record.partition, record.offset)


def state_id(id: str) -> str:
    """The id for the state of a job. If another producer has chosen `id`, no app can ask for this state."""
    return id if OWN_ID.fullmatch(id) else digest("header " + id)


def wants_result(record: ConsumerRecord | Record) -> bool:
    """Whether the sender can ask for the result."""
    return any(name == RESULT for name, _ in record.headers)


def result_ms(record: ConsumerRecord | Record) -> int:
    """How long the result of a job is stored."""
    text = next((value for name, value in record.headers if name == RESULT), None) or b""
    return min(MAX_MS, int(text) or TTL_MS) if text.isdigit() and len(text) < 20 else TTL_MS


def is_unique(record: ConsumerRecord) -> bool:
    """Whether a job has a `unique` text."""
    return any(name == UNIQUE for name, _ in record.headers)


def unique_of(record: ConsumerRecord | Record) -> str:
    """This text; empty without one."""
    return next((bytes(value or b"") for name, value in record.headers if name == UNIQUE), b"").decode(errors="replace")


def function_of(value: bytes | None) -> str:
    """The name of the function that a job calls. Raises ValueError if it is no such job."""
    try:
        found = from_json(value or b"")["function"]
    except (ValueError, TypeError, KeyError):
        found = None
    if not isinstance(found, str):
        raise ValueError('The queue has functions, so a job is JSON such as {"function": "name", "arguments": {}}.')
    return found
