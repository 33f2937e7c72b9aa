"""The service with RedBroker. A caller uses `request`, or sends a job and waits for its result."""

import asyncio
import sys

import uvloop

from bench.clients.asking import TIMEOUT_S, Price, find_price, take_turns
from redbroker import RedBroker

CONCURRENCY = 32


def serve(url: str) -> None:
    """Reply until SIGTERM."""
    app = RedBroker(url)
    app.queue("prices", value=str, dlq=None).worker(concurrency=CONCURRENCY)(find_price)
    app.run()


async def run_client(url: str) -> None:
    """Take turns until the input ends."""
    app = RedBroker(url)
    prices = app.queue("prices", value=str, dlq=None)

    async def request(product: str) -> Price:
        return await prices.request(product, reply=Price, timeout=f"{TIMEOUT_S}s")

    async def wait_for_job(product: str) -> Price:
        async with asyncio.timeout(TIMEOUT_S):
            sent = await prices.send(product, result=True, expires=f"{TIMEOUT_S}s")
            return Price.model_validate(await sent.result(timeout_s=TIMEOUT_S))

    async with app.sending():
        await take_turns({"request": request, "job": wait_for_job})


if __name__ == "__main__":
    if sys.argv[1] == "service":
        serve(sys.argv[2])
    else:
        uvloop.run(run_client(sys.argv[2]))
