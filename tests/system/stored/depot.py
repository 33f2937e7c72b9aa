"""Streams with busy keys, typed state, a renamed store, and records that fail."""

import json
from enum import Enum
from typing import Any
from uuid import UUID

import pytest

from redbroker import Admin, KafkaError, Producer, RedBroker
from redbroker.engine import Engine
from redbroker.features.streams.admin.applications import load_application
from redbroker.features.streams.admin.reports import snapshot
from redbroker.features.streams.state.stores.parts import WHOLE_BYTES
from tests.system.stored.apps import settled, until
from tests.system.stored.cluster import YEAR_2020_MS

OUTPUTS = ("scanned", "priced", "depot.dlq")
BUSY = 24
"""So many records with `PADDING` divide a key into parts."""
PADDING = "x" * (WHOLE_BYTES // 20)


class Size(Enum):
    SMALL = "s"


def depot(storage: str, *, store: str | None = "sizes", within: str = "1m") -> RedBroker:
    """A parcel or a shelf whose `kg` is no number fails behind an internal topic."""

    def stamp(value: dict[str, Any]) -> int:
        return YEAR_2020_MS + value["s"] * 1000

    def note(kg: int, before: Any) -> Any:
        return Size.SMALL, UUID(int=int(kg)), repr(before)  # a query would not show the types

    def times(one: dict[str, Any], other: dict[str, Any]) -> list[int]:
        return [one["s"], other["s"]]

    app = RedBroker(storage, application_id="depot")
    options: dict[str, Any] = {"timestamp": stamp, "partitions": 1, "dlq": "depot.dlq"}
    parcels, scans, trucks = (app.stream(each, **options) for each in ("parcels", "scans", "trucks"))
    parcels.map(lambda parcel: parcel["kg"]).group_by(lambda kg: "all", name="all").aggregate(list, note, store=store)
    trucks.join(scans, times, within=within, grace="0s", name="scanned").to("scanned")
    trucks.join(app.table("tolls", history="10m", **options), times, name="priced").to("priced")
    app.table("shelves", **options).group_by(lambda shelf: "hall", name="by-hall").aggregate(
        int, lambda shelf, kg: kg + shelf["kg"], lambda shelf, kg: kg - shelf["kg"], store="loads"
    )
    return app


async def send(storage: str, **values: list[dict[str, Any]]) -> None:
    """Send values with the same key to topics."""
    async with Producer(storage) as producer:
        for topic, some in values.items():
            for value in some:
                await producer.send(topic, json.dumps(value), key="k")


async def block(storage: str, source: str | None) -> None:
    """With a source, the internal topic of parcels accepts only records of a mirror."""
    async with Admin(storage) as admin:
        await admin.alter_configs("depot-all", {"mirror.source": source})


async def state_of(engine: Engine) -> dict[str, Any]:
    return await snapshot(engine, await load_application(engine, "depot"))


async def begin(storage: str, engine: Engine) -> None:
    """Leave a bad row in a group, and two parcels on their way to the internal topic."""

    async def is_committed() -> bool:
        return not (await state_of(engine))["lag"]

    async with Admin(storage) as admin:
        for name in OUTPUTS:
            await admin.create_topic(name, partitions=2, configs={"retention.ms": "-1"})
    async with depot(storage, store=None) as app:
        busy = [{"s": second, "padding": PADDING} for second in range(BUSY)]
        await send(storage, scans=busy, tolls=busy)
        for value in ({"s": 1, "kg": 1}, {"s": 2, "kg": "bad"}):
            await send(storage, parcels=[value], shelves=[value])
            await settled(app)
    await block(storage, "127.0.0.1:1")
    await send(storage, parcels=[{"s": 3, "kg": 3}, {"s": 4, "kg": "worse"}])  # now: the task commits only once
    async with depot(storage):
        await until(is_committed)


async def finish(storage: str, engine: Engine) -> dict[str, Any]:
    """Correct the row, deliver the parcels, and join with the busy keys."""
    await block(storage, None)
    with pytest.raises(KafkaError, match="within"):  # only the stored topology has the earlier value
        async with depot(storage, within="2m"):
            pass
    await send(storage, trucks=[{"s": BUSY // 2}], shelves=[{"s": 5, "kg": 5}])
    async with depot(storage) as app:
        await settled(app)
        facts = {"sizes": (await app.query("sizes").get("all"))[-1], "load": await app.query("loads").get("hall")}
    seen = await state_of(engine)
    return facts | {name: seen[name] for name in ("late", "skipped", "dead", "is_counted_from_start")}
