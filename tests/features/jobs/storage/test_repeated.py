"""Calls to Redis are repeated for a limited time."""

import asyncio

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.features.jobs.storage.repeated import call_with_retries


async def test_a_call_without_a_reply_ends_at_the_timeout() -> None:
    calls = list[int]()

    async def call() -> None:
        calls.append(1)
        if len(calls) == 1:
            raise KafkaError(ErrorCode.REQUEST_TIMED_OUT)
        await asyncio.Event().wait()

    async with asyncio.timeout(10):
        with pytest.raises(KafkaError, match=r"Redis did not reply within 0.2 s \(delivery_timeout_ms\)"):
            await call_with_retries(call, 0.2)
    assert len(calls) == 2
