"""The service with FastStream on core NATS, which stores nothing. Its log lines are turned off."""

import asyncio
import contextlib
import sys

import uvloop
from faststream import FastStream
from faststream.nats import NatsBroker
from nats.errors import NoRespondersError

from bench.clients.asking import TIMEOUT_S, Price, find_price, take_turns

POLL_S = 0.05


async def serve(url: str) -> None:
    """Reply until SIGTERM."""
    broker = NatsBroker(url, logger=None)
    broker.subscriber("prices", queue="prices")(find_price)
    await FastStream(broker).run()


async def run_client(url: str) -> None:
    """Wait for the service, and take turns until the input ends."""
    async with NatsBroker(url, logger=None) as broker:

        async def request(product: str) -> Price:
            reply = await broker.request(product, "prices", timeout=TIMEOUT_S)
            return Price.model_validate_json(reply.body)

        price = None
        async with asyncio.timeout(TIMEOUT_S):
            while price is None:
                await asyncio.sleep(POLL_S)
                with contextlib.suppress(NoRespondersError):
                    price = await request("first")
        await take_turns({"request": request})


if __name__ == "__main__":
    uvloop.run(serve(sys.argv[2]) if sys.argv[1] == "service" else run_client(sys.argv[2]))
