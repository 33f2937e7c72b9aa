"""What the tests of replicas share."""

import asyncio
import contextlib
from collections.abc import Iterator

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.engine import Engine
from redbroker.engine.log.log import Append, Appended
from redbroker.wire.records import Record, build_batch
from tests.support.servers import Server, redis_binary, valkey_binary

NEEDS_REDIS = pytest.mark.needs("redis-server")
BINARIES = [valkey_binary(), pytest.param(redis_binary(), marks=NEEDS_REDIS)]
SLOW_BINARIES = [valkey_binary(), pytest.param(redis_binary(), marks=[NEEDS_REDIS, pytest.mark.long])]
"""For slow scenarios: only `pytest -m long` runs them on both."""
TOO_FEW = {ErrorCode.NOT_ENOUGH_REPLICAS, ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND}


@contextlib.contextmanager
def stopped(server: Server) -> Iterator[None]:
    """Stop a server during the block."""
    server.stop()
    try:
        yield
    finally:
        server.cont()


async def put(engine: Engine, partition: int = 0, timeout_ms: int = 5_000) -> ErrorCode:
    """Append with acks=all, and return the error; NONE if it is acknowledged."""
    append = Append.of(await engine.topics.ensure("orders"), partition, build_batch([Record(0, 1000, b"k", b"v", [])]))
    [answer] = await engine.log.append([append], acks=-1, timeout_ms=timeout_ms)
    return ErrorCode.NONE if isinstance(answer, Appended) else answer.code


async def rejected(engine: Engine, partition: int = 0) -> bool:
    """Append a batch, and return whether too few copies confirmed it."""
    async with asyncio.timeout(20):
        while (code := await put(engine, partition, timeout_ms=300)) is ErrorCode.NOT_LEADER_OR_FOLLOWER:
            pass  # a failover is not over yet
    assert code in {ErrorCode.NONE, *TOO_FEW}
    return code in TOO_FEW


async def accepted(engine: Engine, partition: int = 0) -> None:
    """Append batches until one is acknowledged."""
    async with asyncio.timeout(20):
        while await rejected(engine, partition):
            pass
