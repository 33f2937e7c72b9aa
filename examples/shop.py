"""A small web shop, to see the console at work: orders come in, some cannot be billed, and shipping has breaks.

redbroker dev --data-dir ./data                                            # shows the address of the console
REDBROKER_STORAGE_URL=embedded:./data python -m examples.shop              # in a second terminal; Ctrl-C stops it
"""

import asyncio
import random
import time
from contextlib import suppress
from dataclasses import dataclass
from itertools import count

from redbroker import Context, RedBroker, Retry

CUSTOMERS = ("Ada", "Ben", "Chiara", "Dmitri", "Emeka", "Fatima", "Grace", "Hiro", "Ines", "Jonas")
ARTICLES = {"coffee": 899, "tea": 549, "cup": 1_250, "kettle": 4_900, "filter": 299}
BREAK_S = 20


@dataclass
class Order:
    """The value of a record in `orders`."""

    number: int
    customer: str
    articles: dict[str, int]
    country: str


app = RedBroker()
orders = app.topic("orders", key=str, value=Order, partitions=6)
invoices = app.topic("invoices", key=str, value=dict, partitions=3)


@orders.subscribe(group="billing", parallel_by_key=8, retry=Retry(attempts=2, backoff_s=5), dlq="orders.dlq")
async def bill(order: Order, ctx: Context) -> None:
    """Send an invoice, unless the country or an article is unknown."""
    if order.country not in ("DE", "IT", "NG", "JP"):
        raise ValueError(f"There is no tax rate for {order.country}.")
    cents = sum(ARTICLES[name] * pieces for name, pieces in order.articles.items())
    await ctx.send("invoices", {"order": order.number, "cents": cents}, key=order.customer)


@orders.subscribe(group="shipping")
async def ship(order: Order) -> None:
    """Pack the articles. Each minute begins with a break of BREAK_S, so the lag of this group goes up and down."""
    await asyncio.sleep(max(0, BREAK_S - time.time() % 60))


def order(number: int) -> Order:
    """Return a random order."""
    articles = {name: random.randint(1, 4) for name in random.sample(sorted(ARTICLES), random.randint(1, 3))}
    if random.random() < 0.005:
        articles["mug"] = 1  # it was removed from the shop
    country = random.choices(("DE", "IT", "NG", "JP", "XX"), (50, 25, 15, 9, 1))[0]
    return Order(number, random.choice(CUSTOMERS), articles, country)


async def sell(per_s: int) -> None:
    """Send orders until the task is cancelled. Their rate goes up and down."""
    for number in count(1):
        new = order(number)
        await app.send("orders", new, key=new.customer)
        await asyncio.sleep(random.random() * 2 / per_s)


async def main(per_s: int = 100) -> None:
    """Run the shop."""
    async with app:
        await sell(per_s)


if __name__ == "__main__":
    with suppress(KeyboardInterrupt):
        asyncio.run(main())
