"""Results of jobs, in Redis and in memory."""

from __future__ import annotations

import asyncio

from redbroker.config import Settings
from redbroker.engine import Engine
from redbroker.engine.shares.results import TTL_MS
from tests.support.servers import Server


async def test_a_result_ends_the_wait(engine: Engine) -> None:
    waiting = [asyncio.create_task(engine.results.wait("j1", 5)) for _ in range(3)]
    assert await engine.results.wait("j1", 0.1) is None
    await engine.results.store("j1", b"42")
    assert await asyncio.gather(*waiting) == [b"42"] * 3
    assert await engine.results.wait("j1", 0) == b"42"
    assert await engine.results.wait("j2", 0) is None


async def test_a_result_expires(valkey: Server) -> None:
    async with Engine.open(Settings(storage_url=valkey.url)) as engine:
        await engine.results.store("j1", b"42")
    assert 0 < valkey.command("PTTL", "rb:{r:j1}:result") <= TTL_MS
