"""The typed handlers with FastStream, on Redis Streams.

In a consumer group, it handles one message after another, publishes the result, and then acknowledges the message.
Its two log lines for each message are turned off.
"""

import sys
import zlib

import uvloop
from faststream import AckPolicy, FastStream
from faststream.redis import RedisBroker, StreamSub
from redis.asyncio import Redis

from bench.clients.typed import HANDLERS, KINDS, Invoice, Order, bill, take_turns

STREAMS = 6
"""The orders are spread over as many streams as RedBroker has partitions."""


class Shop:
    """The streams of one kind of handler."""

    def __init__(self, broker: RedisBroker, redis: Redis, kind: str) -> None:
        self.broker = broker
        self.redis = redis
        self.orders = f"orders-{kind}"
        self.invoices = f"invoices-{kind}"
        self.messages = aiter(broker.subscriber(stream=StreamSub(self.invoices, last_id="0")))

    def choose_stream(self, order: Order) -> str:
        return f"{self.orders}-{zlib.crc32(order.customer.encode()) % STREAMS}"

    async def send(self, order: Order) -> None:
        await self.broker.publish(order, stream=self.choose_stream(order))

    async def send_all(self, orders: list[Order]) -> None:
        async with self.redis.pipeline() as pipeline:
            for order in orders:
                await self.broker.publish(order, stream=self.choose_stream(order), pipeline=pipeline)
            await pipeline.execute()

    async def receive(self) -> Invoice:
        message = await anext(self.messages)
        return Invoice.model_validate_json(message.body)

    async def count_stored(self) -> int:
        return await self.redis.xlen(self.invoices)


async def serve(url: str) -> None:
    """Run the handlers until SIGTERM."""
    broker = RedisBroker(url, logger=None)

    async def send_invoice(order: Order) -> None:
        await broker.publish(bill(order), stream="invoices-send")

    handlers = {kind: broker.publisher(stream=f"invoices-{kind}")(handler) for kind, handler in HANDLERS.items()}
    for kind, handler in {**handlers, "send": send_invoice}.items():
        for number in range(STREAMS):
            orders = StreamSub(f"orders-{kind}-{number}", group=kind, consumer="only", last_id="0")
            broker.subscriber(stream=orders, ack_policy=AckPolicy.NACK_ON_ERROR)(handler)
    await FastStream(broker).run()


async def run_client(url: str, service_pid: int) -> None:
    """Take turns until the input ends."""
    async with RedisBroker(url, logger=None) as broker:
        redis = await broker.connect()
        shops = {kind: Shop(broker, redis, kind) for kind in KINDS}
        await broker.start()
        await take_turns(shops, service_pid)


if __name__ == "__main__":
    if sys.argv[1] == "service":
        uvloop.run(serve(sys.argv[2]))
    else:
        uvloop.run(run_client(sys.argv[2], int(sys.argv[3])))
