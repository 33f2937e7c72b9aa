"""A service that replies with the price of a product, with RedBroker and with FastStream on NATS.

`python -m bench.clients.asking.with_redbroker service URL` runs the service. With `client`, it takes a turn for each
line of its input, such as `request 32 640` (a way to ask, callers, requests), and replies with the median in ms.
"""

import asyncio
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping

from pydantic import BaseModel

TIMEOUT_S = 30


class Price(BaseModel):
    """A reply."""

    product: str
    cents: int


Ask = Callable[[str], Awaitable[Price]]


async def find_price(product: str) -> Price:
    """Reply to a request."""
    return Price(product=product, cents=50)


async def take_turns(ways: Mapping[str, Ask]) -> None:
    """Take the turns that the input asks for."""
    while line := await asyncio.to_thread(sys.stdin.readline):
        way, callers, count = line.split()
        numbers = iter(range(int(count)))
        times_s = await asyncio.gather(*(time_requests(ways[way], numbers) for _ in range(int(callers))))
        print(statistics.median(time_s for of_caller in times_s for time_s in of_caller) * 1e3, flush=True)


async def time_requests(ask: Ask, numbers: Iterator[int]) -> list[float]:
    """Make one request after another, and return their seconds. Raises RuntimeError for the reply to another one."""
    times_s = []
    for number in numbers:
        product = f"product-{number}"
        began_s = time.perf_counter()
        price = await ask(product)
        times_s.append(time.perf_counter() - began_s)
        if price.product != product:
            raise RuntimeError(f"the reply for {product} is that for {price.product}")
    return times_s
