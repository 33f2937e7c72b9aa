"""The options that can be given on several levels: for a queue, for a function, and for one send.

For each option, the send overrides the function, and the function overrides the queue. None or False switches it off.

The sender decides `result` and `expires`. The process that runs a job decides the others, so only the time limits of
the send itself are stored with the job.
"""

import enum
import math
from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from redbroker.base.durations import Duration, to_ms, to_seconds
from redbroker.base.resent_header import Headers
from redbroker.features.jobs.rules.expiry import check_expiry_duration
from redbroker.features.jobs.rules.records import SENT_HEADER, TIME_LIMITS_HEADER, TTL_MS


class Inherited(enum.Enum):
    """The type of the default of an option, so that leaving it out differs from an explicit None or False."""

    INHERITED = enum.auto()

    def __repr__(self) -> str:
        return "INHERITED"


INHERITED: Final = Inherited.INHERITED
TIME_LIMITS = ("timeout_s", "soft_timeout_s")
Level = Mapping[str, Any]
"""The options that one level gives, checked, with time limits in seconds."""


class ResolvedOptions(NamedTuple):
    """The options that apply after some levels."""

    timeout_s: float | None = None
    soft_timeout_s: float | None = None
    own_process: bool = False
    result: bool | Duration = False
    expires: Duration | None = None

    def override(self, level: Level) -> ResolvedOptions:
        """Return the options after the next level."""
        return self._replace(**level)

    @property
    def usable_soft_timeout_s(self) -> float | None:
        """The soft limit, or None if it cannot work: without a child process, or if `timeout_s` is not later."""
        if self.soft_timeout_s is None or not self.own_process:
            return None
        return self.soft_timeout_s if self.soft_timeout_s < (self.timeout_s or math.inf) else None


def check_level(**options: Any) -> Level:
    """Check the options of one level, and return those that it gives. Raises ValueError or TypeError."""
    level = {name: value for name, value in options.items() if value is not INHERITED}
    for name in TIME_LIMITS:
        if level.get(name) is not None:
            level[name] = to_seconds(name, level[name], above_zero=True)
    timeout_s = level.get("timeout_s")
    soft_timeout_s = level.get("soft_timeout_s")
    if timeout_s and soft_timeout_s and timeout_s <= soft_timeout_s:
        raise ValueError(
            f"soft_timeout_s ({soft_timeout_s:g}) leaves no time to clean up before timeout_s ({timeout_s:g}). Fix:"
            " make timeout_s longer. It includes soft_timeout_s."
        )
    own_process = level.get("own_process", False)
    if not isinstance(own_process, bool):
        raise TypeError(f"own_process = {own_process!r} is wrong: True or False. `concurrency` is the number.")
    if level.get("result"):
        parse_result_keep_ms(level["result"])
    check_expiry_duration(level.get("expires"))
    return level


def resolve_declaration(
    name: str, level: Level, defaults: ResolvedOptions, *, is_async: bool = False
) -> ResolvedOptions:
    """Return the options of the queue or function with this name.

    Raises TypeError or ValueError if `level` itself asks for what cannot work. An unfit default has no effect instead.
    """
    options = defaults.override(level)
    if level.get("soft_timeout_s") and is_async:
        raise TypeError(
            f"{name} is async, but soft_timeout_s is for synchronous functions. Fix: use timeout_s, which cancels an"
            " async function, and clean up in `finally`."
        )
    if level.get("soft_timeout_s") and not options.own_process:
        raise ValueError(f"{name} runs in a thread, which soft_timeout_s cannot interrupt. Fix: add own_process=True.")
    if level.get("own_process") and is_async:
        raise TypeError(
            f"{name} is async, but own_process=True is for synchronous functions. Fix: remove own_process=True, or"
            " write `def` and call asyncio.run(…) in it."
        )
    return options


def parse_result_keep_ms(result: bool | Duration) -> int:
    """Convert the argument `result=` to the milliseconds for which the job's result is kept.

    `True` selects the default, `TTL_MS`. Raises ValueError for a wrong duration.
    """
    return TTL_MS if result is True else to_ms("result", result, min_ms=1_000)


def encode_time_limits(level: Level) -> str:
    """Return the value of the header for the limits of a send, such as `timeout_s=60.0,soft_timeout_s=inf`."""
    return ",".join(f"{name}={float(seconds or math.inf)}" for name, seconds in level.items())


def add_time_limits(job_headers: list[tuple[str, str]], time_limits: str) -> list[tuple[str, str]]:
    """Return the headers with the encoded limits of a send, after the `SENT_HEADER` that `read_time_limits` needs."""
    if SENT_HEADER not in dict(job_headers):
        job_headers = [*job_headers, (SENT_HEADER, "")]  # empty stands for the timestamp of the record
    return [*job_headers, (TIME_LIMITS_HEADER, time_limits)]


def read_time_limits(headers: Headers) -> Level:
    """Return the time limits with which a job was sent. Those that cannot be read are left out.

    Their header counts only after a `SENT_HEADER`. A stored job can also have it among the user's headers, which come
    first. That one was copied from another job.
    """
    follows_sent_header = False
    for name, value in headers:
        if name == SENT_HEADER:
            follows_sent_header = True
        elif name == TIME_LIMITS_HEADER and follows_sent_header:
            return _decode_time_limits(bytes(value or b"").decode(errors="replace"))
    return {}


def _decode_time_limits(encoded: str) -> Level:
    level = {}
    for pair in encoded.split(","):
        name, _, number = pair.partition("=")
        try:
            seconds = float(number)
        except ValueError:
            continue
        if name in TIME_LIMITS and seconds > 0:
            level[name] = None if seconds == math.inf else seconds
    return level
