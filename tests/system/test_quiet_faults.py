"""A failed operation raises its error to its caller only: asyncio reports no exception that was never retrieved."""

import asyncio
import contextlib
import gc
import time
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import KafkaError
from redbroker.engine.log.log import Append, Appended, Read
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.clusters import Cluster
from tests.support.engines import engine_on
from tests.support.storages import on_masters
from tests.support.waiting import until

pytestmark = pytest.mark.slow


PARTITIONS = 12
FAULT_S = 2.5


async def test_no_unretrieved_exception_when_two_masters_die_under_load(cluster: Cluster) -> None:
    complaints: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: complaints.append(context))
    async with engine_on(cluster) as patient:
        topic = await patient.topics.create("t", PARTITIONS)
    settings = Settings(storage_url=cluster.url, storage_retry_ms=100, storage_timeout_ms=1_000, memory_check_ms=100)
    async with open_engine(settings) as engine:
        batch = build_batch([Record(0, 1000, b"k", bytes(100), [])])
        entries = [Append.of(topic, number, batch) for number in range(PARTITIONS)]
        stored = 0
        rejected = 0
        ends = time.monotonic() + 1_000

        async def append(acks: int) -> None:
            nonlocal stored, rejected
            while time.monotonic() < ends:
                for answer in await engine.log.append(entries, acks=acks, timeout_ms=500):
                    stored += isinstance(answer, Appended)
                    rejected += isinstance(answer, KafkaError)

        async def read() -> None:
            offset = 0
            while time.monotonic() < ends:
                reads = [Read(topic, number, offset, 10_000) for number in range(PARTITIONS)]
                await engine.log.read(reads, max_bytes=100_000)
                await engine.log.bounds([(topic, number) for number in range(PARTITIONS)])
                with contextlib.suppress(KafkaError):
                    await on_masters(engine.storage, "INFO", "memory")

        async def hurried() -> None:
            """Callers that are cancelled before they get a result."""
            while time.monotonic() < ends:
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(0.01):
                        await engine.log.bounds([(topic, number) for number in range(PARTITIONS)])

        work = [asyncio.create_task(each) for each in (append(-1), append(1), read(), read(), hurried())]
        await until(lambda: stored > 100 * PARTITIONS)
        for slot in (0, 16_383):
            cluster.master_of(slot).kill()
        await until(lambda: rejected)
        await asyncio.sleep(FAULT_S)
        ends = time.monotonic()
        await asyncio.gather(*work)
    gc.collect()
    await asyncio.sleep(0)
    assert [context["message"] for context in complaints] == []
