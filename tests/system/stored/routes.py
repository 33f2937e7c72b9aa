"""Streams with copies, replaced rows of a table, and emptied windows."""

import json
from typing import Any

from redbroker import Admin, Producer, RedBroker, sliding, tumbling
from tests.system.stored.apps import settled
from tests.system.stored.cluster import YEAR_2020_MS

INPUTS = ("vans", "drivers", "trips", "fares", "rides", "stops", "tips")
STORED_NAMES = (
    b"store:driven-copy",
    b"store:returned-copy",
    b"timers:busy-copy",
    b"store:fares:replaced",
    b"store:tip-sums:emptied",
    b"held routes-by-van",
)
"""Parts of the keys and fields that `begin` must leave in Redis."""
RESULTS = {
    "crews": {"van": "Bea"},  # the copy still has the van
    "returns": {"van": "van"},  # so has the copy that streams look up
    "charges": {"van": [1, 10]},  # the fare at the time of the ride, which was replaced before the window closed
    "balances": {"14": 1, "16": 5, "20": 4, "21": 5},  # without the emptied window, "16" would continue "14"
    "crowds": {"0": [1, 1], "60": [1, 1], "600": [1, 1]},
}
"""What `finish` must return. The first four need what `begin` has stored."""


def build_app(storage: str) -> RedBroker:
    """Return an app whose joins `driven`, `returned` and `busy` read copies, and `charged` replaced rows."""

    def stamp(value: dict[str, Any]) -> int:
        return YEAR_2020_MS + value["s"] * 1000

    def format_start(window: Any, value: Any) -> str:
        return str((window.start_ms - YEAR_2020_MS) // 1000)

    app = RedBroker(storage, application_id="routes")
    vans, drivers, fares = (app.table(topic, timestamp=stamp) for topic in ("vans", "drivers", "fares"))
    trips, rides, stops = (app.stream(topic, timestamp=stamp) for topic in ("trips", "rides", "stops"))

    crews = vans.join(drivers, lambda van, driver: driver["name"], on=lambda van: van["driver"], name="driven")
    crews.to_stream().to_table(store="crews")

    moved_trips = trips.join(vans, lambda trip, van: trip, name="left").repartition(name="moved")
    moved_trips.join(vans, lambda trip, van: van["kind"], name="returned").to_table(store="returns")

    ride_counts = rides.group_by_key().windowed_by(tumbling("1m", grace="0s")).final().count(store="open-rides")
    charges = ride_counts.select_key(lambda window, count: window.key).repartition(name="by-van")
    charges.join(fares, lambda count, fare: [count, fare["cents"]], name="charged").to_table(store="charges")

    stop_counts = stops.group_by_key().windowed_by(tumbling("1m", grace="0s")).count(store="stop-counts")
    moved_counts = stop_counts.to_stream().repartition(name="moved-counts")
    crowds = moved_counts.join(stop_counts, lambda count, copied: [count, copied], name="busy")
    crowds.select_key(format_start).to_table(store="crowds")

    tips = app.stream("tips", timestamp=stamp).map(lambda tip: tip["cents"])
    tip_windows = tips.group_by_key().windowed_by(sliding("6s", grace="1m"))
    tip_sums = tip_windows.reduce(lambda total, cents: (total + cents) or None, store="tip-sums")
    tip_sums.to_stream().select_key(format_start).to_table(store="balances")
    return app


async def send(storage: str, topic: str, key: str, second: int, **fields: Any) -> None:
    """Send a value with its time."""
    async with Producer(storage) as producer:
        await producer.send(topic, json.dumps({"s": second, **fields}), key=key)


async def begin(storage: str) -> None:
    """Leave rows in the copies, an emptied window, and a ride in an open window whose fare has been replaced since."""
    async with Admin(storage) as admin:
        for topic in INPUTS:
            await admin.create_topic(topic, partitions=1, configs={"retention.ms": "-1"})
    await send(storage, "drivers", "driver", 0, name="Ada")
    await send(storage, "vans", "van", 0, driver="driver", kind="van")
    await send(storage, "fares", "van", 0, cents=10)
    await send(storage, "rides", "van", 10)
    await send(storage, "fares", "van", 20, cents=20)
    await send(storage, "stops", "van", 10)
    await send(storage, "stops", "van", 70)
    await send(storage, "tips", "van", 20, cents=1)
    await send(storage, "tips", "van", 21, cents=-1)
    async with build_app(storage) as app:
        await settled(app)


async def finish(storage: str) -> dict[str, Any]:
    """Cause results that need the stored rows, and return them. There are none if the release had no copies."""
    async with Admin(storage) as admin:
        if "vans" not in await admin.list_topics():
            return {}
    await send(storage, "drivers", "driver", 100, name="Bea")
    await send(storage, "trips", "van", 110)
    await send(storage, "rides", "van", 120)
    await send(storage, "stops", "van", 600)
    await send(storage, "tips", "van", 22, cents=5)
    results = {}
    async with build_app(storage) as app:
        await settled(app)
        for store in RESULTS:
            results[store] = {key: value async for key, value in app.query(store).items()}
    return results
