"""A window that waits for a slow topic, and tables that stay reference data after a reset."""

import asyncio
import json
from typing import Any

from redbroker import Producer, RedBroker, tumbling
from tests.system.stored.apps import KEPT, settled, until
from tests.system.stored.cluster import YEAR_2020_MS
from tests.system.stored.repairs import create_topics, has_topic, run_command
from tests.system.stored.routes import send

DAY_MS = 86_400_000
TILLS = ("till-reset-before", "till-reset-later")
"""Two equal applications. The first has the verdict in its description, and the second in its task."""
STORED_NAMES = (b"read slow-gate", b"\r\nawaits\r\n", b"\r\nreached\r\n", b"loaded articles", b'"articles:0"')
"""Fields that `begin` must leave in Redis."""
RESULTS = {
    "closed minutes": {"0": 3},  # with the guest who came through the slow gate after the restart
    "till-reset-before": {"imported": 5, "live": 5},
    "till-reset-later": {"imported": 5, "live": 5},
}
"""What `finish` must return."""


async def count_guests(storage: str, *, total: int, closed: int = 0) -> dict[str, int]:
    """Run until so many guests are counted, and so many windows have closed. Return these. The clock closes none."""

    def stamp(guest: dict[str, Any]) -> int:
        return YEAR_2020_MS + guest["s"] * 1000

    def format_start(window: Any, count: int) -> str:
        return str((window.start_ms - YEAR_2020_MS) // 1000)

    app = RedBroker(storage, application_id="gates")
    fast, slow = (app.stream(topic, timestamp=stamp) for topic in ("fast-gate", "slow-gate"))
    guests = fast.merge(slow).group_by_key()
    guests.count(store="total")
    counts = guests.windowed_by(tumbling("1m", grace="0s"), idle=KEPT).final().count(store="guests")
    counts.select_key(format_start).to_table(store="closed-minutes")

    async def read_closed() -> dict[str, int]:
        return {start: count async for start, count in app.query("closed-minutes").items()}

    async def is_done() -> bool:  # an app whose results wait is never `settled`
        return await app.query("total").get("hall") == total and len(await read_closed()) >= closed

    async with app:
        await until(is_done)
        return await read_closed()


async def price_sales(storage: str, application_id: str) -> dict[str, int]:
    """Return the price that each sale gets; 0 if it finds no article."""
    app = RedBroker(storage, application_id=application_id)
    articles = app.table("articles")
    sales = app.stream("sales").join(articles, lambda sale, price: [sale, price or 0], how="left", name="priced")
    prices = {}
    sales.peek(lambda sale: prices.update([sale]))
    async with app:
        await settled(app)
    return prices


async def send_at(storage: str, topic: str, value: Any, timestamp_ms: int) -> None:
    async with Producer(storage) as producer:
        await producer.send(topic, json.dumps(value), key="tea", timestamp_ms=timestamp_ms)


async def begin_apps(storage: str) -> None:
    """Let one gate pass the first minute. Import a sale after its article, and then send a live one."""
    await create_topics(storage, "fast-gate", "slow-gate", "articles", "sales")
    for topic, second in ("slow-gate", 10), ("fast-gate", 20), ("fast-gate", 200):
        await send(storage, topic, "hall", second)
    await count_guests(storage, total=3)
    await send_at(storage, "articles", 5, YEAR_2020_MS)
    await send_at(storage, "sales", "imported", YEAR_2020_MS - DAY_MS)
    for till in TILLS:
        await price_sales(storage, till)
    await send_at(storage, "sales", "live", YEAR_2020_MS + 60_000)


def begin(storage: str) -> None:
    asyncio.run(begin_apps(storage))
    run_command(storage, "streams reset till-reset-before --yes")


async def finish_apps(storage: str) -> dict[str, Any]:
    """Let the slow gate catch up in two steps, so that the task must know by itself how far that was."""
    await send(storage, "fast-gate", "hall", 210)
    await count_guests(storage, total=4)
    for second in 30, 70:
        await send(storage, "slow-gate", "hall", second)
    closed_minutes = await count_guests(storage, total=6, closed=1)
    return {"closed minutes": closed_minutes, **{till: await price_sales(storage, till) for till in TILLS}}


def finish(storage: str) -> dict[str, Any]:
    """Close the first minute, and price all sales again. Return nothing if the release had no such waits."""
    if not asyncio.run(has_topic(storage, "slow-gate")):
        return {}
    run_command(storage, "streams reset till-reset-later --yes")
    return asyncio.run(finish_apps(storage))
