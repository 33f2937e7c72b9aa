"""The typed handlers with RedBroker, with default options."""

import asyncio
import contextlib
import sys

import uvloop

from bench.clients.typed import HANDLERS, KINDS, Invoice, Order, bill, take_turns
from redbroker import Consumer, RedBroker, TopicPartition

PARTITIONS = 6


class Shop:
    """The two topics of one kind of handler."""

    def __init__(self, app: RedBroker, url: str, kind: str) -> None:
        self.orders = app.topic(f"orders-{kind}", key=str, value=Order, partitions=PARTITIONS)
        self.invoices = app.topic(f"invoices-{kind}", key=str, value=Invoice, partitions=PARTITIONS)
        self.partitions = [TopicPartition(self.invoices.name, index) for index in range(PARTITIONS)]
        self.consumer = Consumer(storage=url, auto_offset_reset="earliest")
        self.is_paused = False

    async def send(self, order: Order) -> None:
        await self.orders.send(order, key=order.customer)

    async def send_all(self, orders: list[Order]) -> None:
        self.consumer.pause()  # as with FastStream, the results of a backlog are read afterwards
        self.is_paused = True
        await asyncio.gather(*map(self.send, orders))

    async def receive(self) -> Invoice:
        if self.is_paused:
            self.is_paused = False
            self.consumer.resume()
        return self.invoices.decode(await anext(self.consumer)).value

    async def count_stored(self) -> int:
        end_offsets = await self.consumer.end_offsets(*self.partitions)
        return sum(end_offsets.values())


def serve(url: str) -> None:
    """Run the handlers until SIGTERM."""
    app = RedBroker(url)
    for kind, handler in HANDLERS.items():
        shop = Shop(app, url, kind)
        shop.orders.subscribe(group=kind, to=shop.invoices)(handler)
    sending_shop = Shop(app, url, "send")

    @sending_shop.orders.subscribe(group="send")
    async def send_invoice(order: Order) -> None:
        await sending_shop.invoices.send(bill(order), key=order.customer)

    app.run()


async def run_client(url: str, service_pid: int) -> None:
    """Take turns until the input ends."""
    app = RedBroker(url)
    shops = {kind: Shop(app, url, kind) for kind in KINDS}
    async with app.sending(), contextlib.AsyncExitStack() as stack:
        for shop in shops.values():
            await stack.enter_async_context(shop.consumer)
            shop.consumer.assign(shop.partitions)
        await take_turns(shops, service_pid)


if __name__ == "__main__":
    if sys.argv[1] == "service":
        serve(sys.argv[2])
    else:
        uvloop.run(run_client(sys.argv[2], int(sys.argv[3])))
