"""The jobs with a job function of RedBroker."""

from typing import Any

from bench.clients import run
from bench.clients.queues import CONCURRENCY, SECONDS_MAX, Calls, measure
from redbroker import RedBroker


async def main(storage: str, count: int, results: bool) -> dict[str, Any]:
    """Measure, with or without results."""
    calls = Calls()

    async def handle(number: int) -> int:
        return calls.note(number)

    async def wait_for_result(sent: Any) -> Any:
        return await sent.result(timeout_s=SECONDS_MAX)

    sender = RedBroker(storage)
    worker = RedBroker(storage)
    function = sender.queue("jobs", concurrency=CONCURRENCY).function(result=results)(handle)
    worker.queue("jobs", concurrency=CONCURRENCY).function(result=results)(handle)
    async with sender.sending():
        return await measure(
            calls, count, send=function.send, work=lambda: worker, wait_for_result=wait_for_result if results else None
        )


if __name__ == "__main__":
    run(main)
