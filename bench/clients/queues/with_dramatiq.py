"""The jobs with Dramatiq. Its worker has threads. Its `send` blocks, so it always sends one job after another."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from bench.clients import run
from bench.clients.queues import CONCURRENCY, SECONDS_MAX, Calls, measure


async def main(storage: str, count: int, results: bool) -> dict[str, Any]:
    """Measure, with or without results."""
    calls = Calls()
    broker = RedisBroker(url=storage)
    dramatiq.set_broker(broker)
    options = {}
    if results:
        broker.add_middleware(Results(backend=RedisBackend(url=storage)))
        options["store_results"] = True

    def handle(number: int) -> int | None:
        result = calls.note(number)
        return result if results else None  # it would log each result that it does not store

    actor = dramatiq.actor(handle, **options)

    async def send(number: int) -> Any:
        return actor.send(number)

    @contextlib.asynccontextmanager
    async def work() -> AsyncIterator[None]:
        broker.emit_after("process_boot")  # as its command does
        worker = dramatiq.Worker(broker, worker_threads=CONCURRENCY)
        worker.start()
        try:
            yield
        finally:
            worker.stop()

    async def wait_for_result(message: Any) -> Any:
        return await asyncio.to_thread(message.get_result, block=True, timeout=SECONDS_MAX * 1000)

    return await measure(calls, count, send=send, work=work, wait_for_result=wait_for_result if results else None)


if __name__ == "__main__":
    run(main)
