"""A stream application with joins, windows and an internal topic, whose numbers are known beforehand."""

from redbroker import Connection, Producer, RedBroker, tumbling
from tests.support.streams import until_settled

START_MS = 1_700_000_040_000
"""The beginning of a minute."""


def shop(connection: Connection) -> RedBroker:
    """Return the application. Its `orders` have two partitions."""
    app = RedBroker(connection, application_id="shop")
    orders = app.stream("orders", partitions=2, timestamp=lambda order: order["ms"], on_failure="skip")
    customers = app.table("customers", partitions=2, timestamp=lambda customer: START_MS)
    rates = app.global_table("rates", partitions=1)
    orders.filter(lambda order: order["cents"] > 1_000, name="large").to("large-orders")
    named = orders.join(customers, lambda order, customer: order, how="left", name="named")
    priced = named.join(rates, lambda order, rate: order, how="left", name="priced")
    cities = priced.group_by(lambda order: order["city"], name="by-city")
    cities.windowed_by(tumbling("1m", grace="10s"), late="late-orders").count(store="per-minute").to("sales")
    return app


async def run_shop(connection: Connection, seconds: tuple[int, ...] = (0, 600, 1, 2, 3)) -> None:
    """Process an order at each of these times, and one without a time. By default, three are late."""
    async with shop(connection) as app, Producer(connection) as producer:
        await app.send("customers", {"name": "Ann"}, key="ann")
        for second in seconds:
            order = b'{"city": "Rome", "cents": 1, "ms": %d}' % (START_MS + second * 1_000)
            await producer.send("orders", order, key=b"ann", partition=0)
            await until_settled(app)
        await producer.send("orders", b"{}", key=b"ann", partition=1)
        await until_settled(app)


async def leave_waiting(connection: Connection) -> None:
    """Send 7 orders to partition 0, and 2 to partition 1, which also gets 4 customers."""
    async with Producer(connection) as producer:
        for topic, partition, count in ("orders", 0, 7), ("orders", 1, 2), ("customers", 1, 4):
            for _ in range(count):
                await producer.send(topic, b"{}", key=b"bob", partition=partition)
