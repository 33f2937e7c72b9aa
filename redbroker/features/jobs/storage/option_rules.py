"""The limits of a job that waits outside of its topic, and of a schedule: for the SDK, the outbox and workers.

Two kinds of limits exist. Those of Redis apply on every path. Those of workers keep one client from slowing down the
others. An app that uses Redis directly can exceed them, and gets a warning.
"""

import re

from pydantic_core import from_json

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.shares.delayed import UNIQUE_KEY_BYTES_MAX
from redbroker.features.jobs.storage.batches import HEADERS_MAX

SCHEDULES_MAX = 10_000
"""A worker stores no further schedule in a topic that has so many."""
SCHEDULE_CHARACTERS_MAX = UNIQUE_KEY_BYTES_MAX
"""The longest name, and the longest timetable, of a schedule that a worker stores. `Calls.schedule` declares it."""
TEMPLATE_FIELD = re.compile(r"\{(\w+)[}.\[:!]")


def check_unique(unique: object) -> None:
    """Raise ValueError unless `unique` is a string that is not empty."""
    if not (isinstance(unique, str) and unique):
        raise ValueError(f"unique = {unique!r} is wrong: it is a string, as in unique='invoice-42'.")


def check_not_template(unique: str | None, value: object) -> None:
    """Raise ValueError if the unique key of a job names an argument in braces, as if an f-string had lost its f.

    All jobs would have the same key, and all but one be dropped. Braces that come from an argument are no such slip.
    """
    if not (unique and TEMPLATE_FIELD.search(unique) and isinstance(value, bytes)):
        return
    try:
        arguments = from_json(value)["arguments"].keys()
    except ValueError, TypeError, KeyError, AttributeError:  # it calls no function
        return
    for field in TEMPLATE_FIELD.finditer(unique):
        if field[1] in arguments and field[0].encode() not in value:
            raise ValueError(
                f"Unlike key=, unique= is no template, so all jobs would have the same key. Fix: fill in {field[1]}"
                f" when you send, as in options(unique=f{unique!r})."
            )


def check_unique_until(unique_until: object, unique: str | None) -> None:
    """Raise ValueError unless a job with this key can have this `unique_until`."""
    if unique_until not in ("start", "end"):
        raise ValueError(f'unique_until = {unique_until!r} is wrong. Fix: write "start" or "end".')
    if unique_until == "start" and unique is None:
        raise ValueError("unique_until needs a key. Fix: add one, as in unique='index:42'.")


def check_unscheduled(tz: str, skip_if_busy: bool | None) -> None:
    """Raise ValueError if a job without `every` has an option that only a schedule would obey."""
    if skip_if_busy:
        raise ValueError("skip_if_busy needs every=. Fix: remove it. To skip a job that you send, use unique=.")
    if tz != "UTC":
        raise ValueError("tz needs every=. Fix: remove it.")


def check_skipping_name(schedule_name: str) -> None:
    """Raise ValueError unless the name of a schedule that skips while it is busy can be the unique key of its jobs."""
    if len(schedule_name.encode(errors="replace")) > UNIQUE_KEY_BYTES_MAX:
        raise ValueError(
            f"The name of a schedule has at most {UNIQUE_KEY_BYTES_MAX:,} bytes. Fix: pass a shorter one as unique=."
        )


def check_schedule_name(name: str) -> None:
    """Raise KafkaError if Redis cannot store the name of a schedule, because UTF-8 cannot encode it."""
    try:
        name.encode()
    except UnicodeError as error:
        raise KafkaError(ErrorCode.INVALID_REQUEST, f"unique = {name!r:.100} is wrong: {error}.") from None


def find_unique_key_error(unique: str) -> KafkaError | None:
    """Return the error for the unique key of a job if Redis cannot store it, and otherwise None."""
    if len(unique.encode()) <= UNIQUE_KEY_BYTES_MAX:
        return None
    message = f"A unique key has more than {UNIQUE_KEY_BYTES_MAX} bytes. Fix: pass a hash of it as unique=."
    return KafkaError(ErrorCode.INVALID_REQUEST, message)


def find_worker_error(header_count: int, schedule_name: str = "", timetable: str = "") -> KafkaError | None:
    """Return the error with which a worker rejects a waiting job or a schedule for its size, or None."""
    if header_count > HEADERS_MAX:
        return KafkaError(ErrorCode.INVALID_RECORD, f"A job has at most {HEADERS_MAX:,} headers.")
    if max(len(schedule_name), len(timetable)) > SCHEDULE_CHARACTERS_MAX:
        message = f"The name and the times of a schedule have at most {SCHEDULE_CHARACTERS_MAX:,} characters each."
        return KafkaError(ErrorCode.INVALID_REQUEST, message)
    return None
