"""A caller that stores its requests as jobs still gets one attempt, its answers, and no dead letter."""

import asyncio
import time
from typing import Any

import pytest

from redbroker import Producer, RedBroker
from redbroker.engine.shares.delayed import new_id
from redbroker.features.jobs.storage.keys import ResultKeys
from tests.support.servers import Server

pytestmark = pytest.mark.virtual_time


async def test_requests_in_the_log_run_at_most_once(valkey: Server) -> None:
    started = []

    def build_service() -> RedBroker:
        app = RedBroker(valkey.url)

        @app.queue("prices", value=str, answers=(KeyError,)).worker(drain_s=0.1)
        async def find_price(product: str) -> Any:
            started.append(product)
            if product == "slow":
                await asyncio.sleep(60)
            return 1 / {"apple": 2, "bug": 0}[product]

        return app

    ids = {product: new_id() for product in ("apple", "plum", "bug", "slow", "late")}
    async with build_service(), Producer(valkey.url) as producer:
        for product, job_id in ids.items():
            deadline_ms = time.time_ns() // 10**6 + (-1_000 if product == "late" else 600_000)
            headers = {"job-id": job_id, "job-result": "600000", "rb-expires": str(deadline_ms)}
            await producer.send("prices", product, headers=headers | {"redbroker-request": ""})
        await asyncio.sleep(1)
    async with build_service():
        await asyncio.sleep(60)
    results = {name: valkey.command("HGET", ResultKeys("rb", id).result, "value") for name, id in ids.items()}
    assert started == ["apple", "plum", "bug", "slow"]
    assert results["apple"] == b"=0.5"
    assert results["plum"].startswith(b'!{"classes":["KeyError"]')
    assert results["bug"].startswith(b"!ZeroDivisionError")
    assert not valkey.command("KEYS", "*prices.dlq:*:log")
