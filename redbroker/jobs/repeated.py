"""Repeats calls to Redis that fail for a reason that can pass."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from typing import TypeVar

from redbroker.base.backoff import Backoff
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.timeouts import timeout

T = TypeVar("T")
PAUSE_S = 0.05
PAUSE_S_MAX = 1.0


async def repeated(
    call: Callable[[], Awaitable[T]], timeout_s: float = math.inf, setting: str = "delivery_timeout_ms"
) -> T:
    """Return the result of an idempotent call. Raises its error if that is not retriable, or after `timeout_s`.

    `setting`: where that time comes from, if users can change it.
    """
    try:
        async with timeout(None if timeout_s == math.inf else timeout_s):
            return await Backoff(PAUSE_S, PAUSE_S_MAX).retry(call, within_s=timeout_s)
    except TimeoutError:
        late = f"Redis did not reply within {timeout_s:g} s{setting and f' ({setting})'}."
        # The wait for a replica can be longer than this limit, so its own error does not arrive.
        late += " A change may be stored. It also waits for a replica that is missing: see redbroker doctor."
        raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, late) from None
