"""A service with a handler, a job and a stream. It runs outside the clone; its argument is the storage, or `test`."""

import asyncio
import sys
import uuid
from dataclasses import dataclass

from redbroker import RedBroker


@dataclass
class Order:
    cents: int


where = {"storage": None if sys.argv[1] == "test" else sys.argv[1], "key_prefix": f"t{uuid.uuid4().hex[:16]}"}
app = RedBroker(**where, application_id="shop", compression="zstd")
orders = app.topic("orders", key=str, value=Order, partitions=1)
mails = app.queue("mails")
doubled = app.topic("doubled", key=str, value=Order, partitions=1)
if sys.argv[1].startswith("kafka://"):
    orders.subscribe(group="doubling", to="doubled", exactly_once=True)(lambda order: Order(2 * order.cents))
else:
    app.stream("orders").map(lambda order: Order(2 * order.cents)).to("doubled")
handled: asyncio.Queue[Order] = asyncio.Queue()


@doubled.subscribe(group="billing")
async def bill(order: Order) -> None:
    handled.put_nowait(order)


@mails.function(result=True)
def mail(order: Order) -> int:
    return order.cents + 1


@mails.function(every="0 3 * * *", tz="Europe/Berlin")
def tidy() -> None: ...


async def main() -> None:
    async with asyncio.timeout(120), app.test() if sys.argv[1] == "test" else app:
        await orders.send(Order(21), key="ann")
        job = await mail.send(await handled.get())
        print("result", await job.result())


asyncio.run(main())
