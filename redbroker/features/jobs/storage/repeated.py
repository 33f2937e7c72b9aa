"""Repeats calls to Redis that fail for a reason that can pass."""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable

from redbroker.base.backoff import Backoff
from redbroker.base.errors import REFUSALS, ErrorCode, KafkaError, NotStoredError

BACKOFF_S = 0.05
BACKOFF_S_MAX = 1.0


async def call_with_retries[T](
    call: Callable[[], Awaitable[T]],
    timeout_s: float = math.inf,
    setting: str = "delivery_timeout_ms",
    refusal_limit_s: float = math.inf,
) -> T:
    """Await an idempotent call, repeat it after each retriable KafkaError, and return its result.

    Raises its error if that is not retriable, and a KafkaError after `timeout_s`. The message of the timeout names
    `setting` as the source of that limit. Pass an empty string if users cannot change it.

    Raises `NotStoredError` if Redis has refused each attempt for `refusal_limit_s`.
    """
    if refusal_limit_s < timeout_s:
        with contextlib.suppress(_InDoubt):
            return await _call_unless_refused(call, refusal_limit_s)
    try:
        if timeout_s == math.inf:  # this runs several times for each job, so the first try prepares no retries
            try:
                return await call()
            except KafkaError as error:
                if not error.retriable:
                    raise
            backoff = Backoff(BACKOFF_S, BACKOFF_S_MAX)
            await backoff.sleep()
            return await backoff.retry(call)
        async with asyncio.timeout(timeout_s):
            return await Backoff(BACKOFF_S, BACKOFF_S_MAX).retry(call, within_s=timeout_s)
    except TimeoutError:
        source = f" ({setting})" if setting else ""
        message = f"Redis did not reply within {timeout_s:g} s{source}."
        # A write may wait for a missing replica for longer than `timeout_s`. The error that names the replica then
        # never arrives, so this message mentions that cause.
        message += " A change may be stored. It also waits for a replica that is missing: see redbroker doctor"
        raise KafkaError(ErrorCode.REQUEST_TIMED_OUT, message) from None


class _InDoubt(Exception):
    """An attempt has failed, and may have stored its change."""


async def _call_unless_refused[T](call: Callable[[], Awaitable[T]], limit_s: float) -> T:
    """Repeat a call while Redis refuses it. Raises `NotStoredError` after `limit_s`, and `_InDoubt`."""
    backoff = Backoff(BACKOFF_S, BACKOFF_S_MAX)
    try:
        return await backoff.retry(call, lambda error: error.code in REFUSALS, within_s=limit_s)
    except KafkaError as error:
        if error.code in REFUSALS:
            raise NotStoredError(error.code, error.message) from None
        if error.retriable:
            raise _InDoubt from None
        raise
