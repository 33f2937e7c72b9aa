"""The jobs with Taskiq, on a stream: its other brokers for Redis lose the jobs of a worker that is killed."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Any

from taskiq.receiver import Receiver
from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

from bench.clients import run
from bench.clients.queues import CONCURRENCY, Calls, measure

RESULT_KEPT_S = 3600


async def main(storage: str, count: int, results: bool) -> dict[str, Any]:
    """Measure, with or without results."""
    calls = Calls()
    broker = RedisStreamBroker(url=storage)
    if results:
        broker = broker.with_result_backend(RedisAsyncResultBackend(redis_url=storage, result_ex_time=RESULT_KEPT_S))

    async def handle(number: int) -> int:
        return calls.note(number)

    task = broker.register_task(handle, task_name="handle")

    @contextlib.asynccontextmanager
    async def work() -> AsyncIterator[None]:
        receiver = Receiver(broker, max_async_tasks=CONCURRENCY, run_startup=False)
        finish = asyncio.Event()
        listening = asyncio.create_task(receiver.listen(finish))
        try:
            yield
        finally:
            finish.set()
            await task.kiq(0)  # its read can miss the cancellation, and then waits for another job
            await listening

    async def wait_for_result(sent: Any) -> Any:
        result = await sent.wait_result(check_interval=0.005)
        return result.return_value

    await broker.startup()
    try:
        return await measure(
            calls, count, send=task.kiq, work=work, wait_for_result=wait_for_result if results else None
        )
    finally:
        await broker.shutdown()


if __name__ == "__main__":
    run(main)
