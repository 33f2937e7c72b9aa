"""Requests that wait in a queue, and whose caller has died."""

import asyncio
import os
import signal
import sys
from typing import Any

from redbroker import RedBroker, Retry
from redbroker.engine import Engine
from redbroker.settings.config import Settings
from tests.support.any_release import open_engine
from tests.system.stored.apps import KEPT, run, settled, until
from tests.system.stored.repairs import create_topics, has_topic

QUEUE = "questions"
DEAD_LETTERS = "questions.dlq"
TIMEOUTS = {"answered": KEPT, "fails as a request": KEPT, "expired": "10s"}
STORED_NAMES = (b"redbroker-request",)
"""The header that `begin` must leave in Redis."""
RESULTS: dict[str, Any] = {
    "ran": ["answered", "fails as a job", "fails as a job", "fails as a request"],
    "dead letters": 1,
}
"""What `finish` must return. Unlike a job, a request gets one attempt and no dead letter."""


def build_queue(storage: str) -> tuple[RedBroker, Any]:
    app = RedBroker(storage)
    retry = Retry(attempts=2, backoff_s=0.1, on=(LookupError,))
    return app, app.queue(QUEUE, value=str, retry=retry, keep=KEPT, dlq=DEAD_LETTERS)


async def count_records(engine: Engine, name: str) -> int:
    await engine.topics.reload()
    topic = engine.topics.all()[name]
    partitions = [(topic, number) for number in range(topic.partitions)]
    all_bounds: Any = await engine.log.bounds(partitions)
    return sum(bounds.log_end_offset for bounds in all_bounds)


async def ask_and_die(storage: str) -> None:
    """Send a job and the requests. A caller that stops in order would withdraw them."""
    app, queue = build_queue(storage)

    async def is_stored() -> bool:
        return await count_records(engine, QUEUE) == 1 + len(TIMEOUTS)

    async with app, open_engine(Settings(storage_url=storage)) as engine, asyncio.TaskGroup() as tasks:
        await queue.send("fails as a job")
        for value, timeout in TIMEOUTS.items():
            tasks.create_task(queue.request(value, timeout=timeout))
        await until(is_stored)
        os.kill(os.getpid(), signal.SIGKILL)


async def begin(storage: str) -> None:
    """Leave requests that no worker gets."""
    await create_topics(storage, DEAD_LETTERS)
    await run("tests.system.stored.questions", storage)
    async with open_engine(Settings(storage_url=storage)) as engine:
        assert await count_records(engine, QUEUE) == 1 + len(TIMEOUTS)


async def finish(storage: str) -> dict[str, Any]:
    """Start a worker, and return what it has done. That is nothing if the release had no requests."""
    if not await has_topic(storage, QUEUE):
        return {}
    app, queue = build_queue(storage)
    ran = []

    @queue.worker
    async def answer(question: str) -> str:
        ran.append(question)
        if question.startswith("fails"):
            raise LookupError(question)
        return question.upper()

    async def is_done() -> bool:
        return len(ran) >= len(RESULTS["ran"])

    async with app:
        await until(is_done)
        await asyncio.sleep(0.3)  # what it runs too often is wrong
        await settled(app)
    async with open_engine(Settings(storage_url=storage)) as engine:
        return {"ran": sorted(ran), "dead letters": await count_records(engine, DEAD_LETTERS)}


if __name__ == "__main__":
    asyncio.run(ask_and_die(sys.argv[1]))
