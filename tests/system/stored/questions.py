"""Requests in the log of a queue, whose caller has died. Only a fixture has them: requests are not stored any more."""

import asyncio
from typing import Any

from redbroker import RedBroker, Retry
from redbroker.engine import Engine
from redbroker.settings.config import Settings
from tests.support.any_release import open_engine
from tests.system.stored.apps import KEPT, settled, until
from tests.system.stored.repairs import has_topic

QUEUE = "questions"
DEAD_LETTERS = "questions.dlq"
RUN_COUNT = 4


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
        return len(ran) >= RUN_COUNT

    async with app:
        await until(is_done)
        await asyncio.sleep(0.3)  # what it runs too often is wrong
        await settled(app)
    async with open_engine(Settings(storage_url=storage)) as engine:
        return {"ran": sorted(ran), "dead letters": await count_records(engine, DEAD_LETTERS)}
