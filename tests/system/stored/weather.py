"""Streams with built-in aggregates, a raised grace, reference data and old results."""

from decimal import Decimal
from typing import Any

from redbroker import Admin, Consumer, RedBroker, TopicPartition, tumbling
from tests.system.stored.apps import settled
from tests.system.stored.cluster import KEPT_MS
from tests.system.stored.repairs import create_topics
from tests.system.stored.routes import send

YEAR_1980_MS = 315_532_800_000
OUTPUT = "rain-places"
"""Its records are older than its retention. They stay only because the time of their writing is stored."""
STORED_NAMES = (b"write_times", b"\r\ngraces\r\n", b"reference stations")
"""Fields that `begin` must leave in Redis."""
STORES = ("rain-sum", "rain-decimal", "rain-mean", "rain-min", "rain-max", "rain-top", "height-mean")
RESULTS = {
    "rain-sum": "15.0",
    "rain-decimal": "Decimal('15.0')",
    "rain-mean": "3.0",
    "rain-min": "0.5",
    "rain-max": "6.0",
    "rain-top": "[6.0, 4.0]",
    "height-mean": "250.0",
    "minutes": [1, 3],  # the first minute has closed under the old grace, and stays closed
    "places": 5,
}
"""What `finish` must return."""


def build_app(storage: str, *, grace: str) -> RedBroker:
    """Return an app whose events are from 1980, and whose table was loaded long after them."""

    def stamp(shower: dict[str, Any]) -> int:
        return YEAR_1980_MS + shower["s"] * 1000

    app = RedBroker(storage, application_id="weather")
    showers = app.stream("showers", timestamp=stamp)
    stations = app.table("stations")
    showers.join(stations, lambda shower, station: station["height"], name="located").to(OUTPUT)
    stations.group_by(lambda station: "hill", name="by-area").mean(lambda row: row["height"], store="height-mean")

    amounts: Any = showers.map(lambda shower: shower["mm"]).group_by_key()
    amounts.sum(store="rain-sum")
    amounts.sum(lambda mm: Decimal(str(mm)), store="rain-decimal")
    amounts.mean(store="rain-mean")
    amounts.min(store="rain-min")
    amounts.max(store="rain-max")
    amounts.top(2, store="rain-top")
    amounts.windowed_by(tumbling("1m", grace=grace), retention="1h").count(store="rain-minutes")
    return app


async def begin(storage: str) -> None:
    """Close the first minute. Then raise the grace so far that this minute would still be open."""
    await create_topics(storage, "showers", "stations")
    async with Admin(storage) as admin:
        await admin.create_topic(OUTPUT, partitions=1, configs={"retention.ms": str(KEPT_MS)})
    await send(storage, "stations", "hill", 0, height=100)
    await send(storage, "stations", "peak", 0, height=300)
    await send(storage, "showers", "hill", 10, mm=0.5)
    await send(storage, "showers", "hill", 70, mm=6.0)
    async with build_app(storage, grace="1s") as app:
        await settled(app)
    await send(storage, "showers", "hill", 80, mm=1.5)
    async with build_app(storage, grace="5m") as app:
        await settled(app)


async def finish(storage: str) -> dict[str, Any]:
    """Change a row, and send a shower for each minute. Return the results, or nothing if the release had none."""
    async with Admin(storage) as admin:
        if OUTPUT not in await admin.list_topics():
            return {}
    await send(storage, "stations", "hill", 0, height=200)
    await send(storage, "showers", "hill", 20, mm=3.0)
    await send(storage, "showers", "hill", 90, mm=4.0)
    async with build_app(storage, grace="5m") as app:
        await settled(app)
        results = {store: repr(await app.query(store).get("hill")) for store in STORES}
        minutes = await app.query("rain-minutes").windows("hill")
    partition = TopicPartition(OUTPUT, 0)
    async with Consumer(storage=storage) as consumer:
        starts = await consumer.beginning_offsets(partition)
        ends = await consumer.end_offsets(partition)
    return {**results, "minutes": list(minutes.values()), "places": ends[partition] - starts[partition]}
