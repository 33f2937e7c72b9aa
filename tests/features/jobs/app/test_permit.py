"""Jobs keep to their rate and their order, whatever delays them between the permit and the function."""

import asyncio
import os
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.features.jobs.storage.redis_store import RedisStore
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.virtual_time
@pytest.mark.parametrize("scope", ["queue", "function"])
@pytest.mark.parametrize("delay", ["outage", "each begin", "each permit"])
async def test_late_jobs_do_not_start_together(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, scope: str, delay: str
) -> None:
    loop = asyncio.get_running_loop()
    outage_end_s = loop.time() + 8
    call_name = "take_permits" if delay == "each permit" else "begin"
    call = getattr(RedisStore, call_name)

    async def call_slowly(*args: Any, **kwargs: Any) -> Any:
        reply = await call(*args, **kwargs)
        delays_s = {"outage": max(0, outage_end_s - loop.time()), "each begin": 3, "each permit": 0.3}
        await asyncio.sleep(delays_s[delay])
        return reply

    monkeypatch.setattr(RedisStore, call_name, call_slowly)
    limits: dict[str, Any] = {"rate": "1/s", "max_running": 6}
    app = RedBroker(valkey.url)
    queue = app.queue("work", **(limits if scope == "queue" else {}))
    starts_s = list[float]()

    @queue.function(result=True, timeout_s=0.5, **(limits if scope == "function" else {}))
    async def note_start() -> None:
        starts_s.append(loop.time())

    async with app:
        jobs = [await note_start.send() for _ in range(8)]
        for job in jobs:
            await job.result(timeout_s=120)
            assert (await job.status()).attempt == 1
        await until(lambda: len(starts_s) == 8)
    assert min(later_s - earlier_s for earlier_s, later_s in pairwise(starts_s)) >= 0.9


@pytest.mark.long
@pytest.mark.flaky(reruns=1, reason="child processes have the real clock")
async def test_children_that_start_slowly_do_not_begin_their_jobs_together(valkey: Server, tmp_path: Path) -> None:
    app = RedBroker(valkey.url)
    queue = app.queue("work", concurrency=3)
    parent_id = os.getpid()
    database = tmp_path / "database"

    @app.around_process
    def wait_for_database() -> Iterator[None]:
        if os.getpid() != parent_id:
            (tmp_path / f"child-{os.getpid()}").touch()
            while not database.exists():
                time.sleep(0.02)
        yield

    @queue.function(rate="1/s", own_process=True, result=True)
    def read_clock() -> float:
        return time.time()

    async with app:
        jobs = [await read_clock.send() for _ in range(3)]
        try:
            await until(lambda: len(list(tmp_path.glob("child-*"))) == 3)
        finally:
            database.touch()
        starts_s = sorted([await job.result(timeout_s=60) for job in jobs])
    assert min(later_s - earlier_s for earlier_s, later_s in pairwise(starts_s)) >= 0.8


@pytest.mark.parametrize("option", ["unique", "delay"])
async def test_jobs_that_are_due_together_keep_the_order_of_sending(option: str) -> None:
    app = RedBroker("redis://127.0.0.1:1")
    numbers = list[int]()

    @app.queue("work", concurrency=1).function
    async def note(number: int) -> None:
        numbers.append(number)

    async with app.test() as t:
        for number in range(30):
            options: dict[str, Any] = {"unique": f"job-{number}"} if option == "unique" else {"delay": "1s"}
            await note.options(**options).send(number)
        await t.advance(2)
    assert numbers == list(range(30))
