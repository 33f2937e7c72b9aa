"""When a job expires: the option `expires=`, the header that stores it, and the result of a job that has expired.

The header has a time in ms since 1970. All jobs of a schedule have the same headers, so there it is `+` and a duration
in ms. That counts from the timestamp of the record, which is the scheduled time.

For a job with `unique_until="start"`, leading zeros say what the time means. They do not change its value.

    one    movable: it comes from a duration, and `lua/lib/delayed.lua` adds for how long the job has waited for the
           earlier one with its unique key
    two    fixed: it comes from a datetime
    none   unknown: a stored job can lack them. It does not wait for the earlier one, or it might expire
"""

import math
import re
from datetime import datetime
from typing import NamedTuple

from redbroker.base.durations import Duration, to_ms
from redbroker.base.resent_header import Headers, is_resent
from redbroker.features.jobs.rules.records import EXPIRES_HEADER, find_header
from redbroker.wire.records import iter_records

HEADER_VALUE = re.compile(rb"\+?\d{1,18}")
EXPIRED_ERROR = "The job has expired: it did not start within its expires=."
"""Stored as the error of an expired job. It is a code: never change it, because each release knows expiry by it."""
EXPIRED_RESULT = b"!" + EXPIRED_ERROR.encode()
"""The stored result of a job that has expired. Like any error, it begins with `!`."""


class Expiry(NamedTuple):
    """The option `expires=`: a job must start by the time `at_ms`, or `after_ms` after it is due. The other is 0."""

    at_ms: int = 0
    after_ms: int = 0

    def build_job_header(self, due_ms: int, *, may_follow: bool) -> tuple[str, str]:
        """Return the header for a job that can start at `due_ms`, or that `may_follow` another one later."""
        zeros = ""
        if may_follow:
            zeros = "00" if self.at_ms else "0"
        return EXPIRES_HEADER, f"{zeros}{self.at_ms or due_ms + self.after_ms}"

    def build_undated_header(self) -> tuple[str, str]:
        """Return the header for a job that gets its time later, in a schedule or a set."""
        return EXPIRES_HEADER, str(self.at_ms) if self.at_ms else f"+{self.after_ms}"


def parse_expiry(expires: Duration | datetime) -> Expiry:
    """Convert the option `expires=` of one job. Raises ValueError if it is wrong."""
    if not isinstance(expires, datetime):
        return Expiry(after_ms=to_ms("expires", expires, min_ms=1))
    if expires.utcoffset() is None:
        raise ValueError(
            f"expires = {expires!r} has no time zone. Fix: expires=datetime(…, tzinfo=ZoneInfo('Europe/Berlin'))."
        )
    return Expiry(at_ms=max(1, round(expires.timestamp() * 1000)))


def check_expiry_duration(expires: Duration | datetime | None) -> None:
    """Raise ValueError unless `expires=` of a queue, a function or a schedule is a duration or None."""
    if expires is not None and parse_expiry(expires).at_ms:
        raise ValueError(
            "expires= of a queue, a function or a schedule cannot be a datetime, because all later jobs would be"
            ' dropped. Fix: pass a duration, such as expires="10m".'
        )


def may_wait_for_predecessor(batch: bytes) -> bool:
    """Return whether the job in a batch of its own can be held behind the earlier one with its unique key."""
    value = _read_header(batch)
    return not value or value.startswith(b"0")


def _read_header(batch: bytes) -> bytes | None:
    """Return the value of `EXPIRES_HEADER` of the job in a batch of its own."""
    if EXPIRES_HEADER.encode() not in batch:  # much faster than decoding
        return None
    return find_header(next(iter_records(batch)), EXPIRES_HEADER)


def has_movable_expiry(headers: Headers) -> bool:
    """Return whether a job expires later if it is held behind the earlier one with its unique key."""
    value = dict(headers).get(EXPIRES_HEADER) or b""
    return value.startswith(b"0") and not value.startswith(b"00")


def read_expiry_ms(headers: Headers, timestamp_ms: int) -> float:
    """Return the last time at which the job in a record may start, or infinity if it does not expire.

    A dead letter that was sent again does not expire: it has started in time once, and a person wants it to run.
    """
    for name, value in headers:
        if name != EXPIRES_HEADER:
            continue
        if is_resent(headers) or value is None or not HEADER_VALUE.fullmatch(value):
            break
        return timestamp_ms + int(value) if value[:1] == b"+" else int(value)
    return math.inf
