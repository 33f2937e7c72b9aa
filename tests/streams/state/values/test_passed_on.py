"""A value that a stream only passes on may have NaN in any field. One that a function makes may not."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest
from pydantic import BaseModel

from redbroker import RedBroker, tumbling

CANCELLED = b'{"delay":NaN,"speed":-Infinity,"number":123456789012345678901234567890}'


@dataclass
class Flight:
    delay: float
    speed: float
    number: int


class FlightModel(BaseModel):
    delay: float
    speed: float
    number: int


PROGRAMS: dict[str, tuple[Callable[[Any], Any], bytes]] = {
    "filter": (lambda flights: flights.filter(lambda flight: True), CANCELLED),
    "repartition": (lambda flights: flights.select_key(lambda flight: "JFK").repartition(), CANCELLED),
    "table": (lambda flights: flights.to_table().to_stream(), CANCELLED),
    "count": (lambda flights: flights.group_by(lambda flight: "JFK").count().to_stream(), b"1"),
    "rows": (lambda flights: flights.to_table().group_by(lambda flight: "JFK").count().to_stream(), b"1"),
    "join": (lambda flights: flights.join(flights.repartition(), lambda one, other: 1, within="1s"), b"1"),
}


async def run(app: RedBroker) -> list[bytes | None]:
    """Send the flight, and return the bytes that come out."""
    async with app.test() as t:
        await app.send_bytes("flights", CANCELLED, key=b"N1")
        await t.settle()
        return [record.value for record in await t._read_partition(t.engine.topics.all()["out"], 0)]


@pytest.mark.parametrize("value_type", [Any, dict, Flight, FlightModel])
@pytest.mark.parametrize("name", PROGRAMS)
async def test_a_value_with_nan_is_passed_on(name: str, value_type: Any, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(application_id="test", num_partitions=1)
    declare, result = PROGRAMS[name]
    declare(app.stream("flights", value=value_type)).to("out")
    assert await run(app) == [result]
    assert caplog.text == ""


@pytest.mark.parametrize(("out_type", "results"), [(Flight, [CANCELLED]), (FlightModel, []), (int, [])])
async def test_a_declared_topic_takes_it_only_if_it_has_its_type(out_type: Any, results: list[bytes]) -> None:
    app = RedBroker(application_id="test", num_partitions=1)
    app.topic("out", key=str, value=out_type)
    app.stream("flights", value=Flight, on_failure="skip").to("out")
    assert await run(app) == results


async def test_a_late_value_with_nan_comes_to_the_topic_for_late_records() -> None:
    app = RedBroker(application_id="test", num_partitions=1)
    app.stream("flights").group_by_key().windowed_by(tumbling("1m"), late="late").count()
    async with app.test() as t:
        for time_ms in 600_000, 0:
            await app.send_bytes("flights", CANCELLED, key=b"N1", timestamp_ms=time_ms)
        await t.settle()
        assert await t.sent("late") == [CANCELLED]


@pytest.mark.parametrize(
    "declare",
    [
        lambda flights: flights.map(lambda flight: flight["delay"] + 1),
        lambda flights: flights.group_by_key().reduce(lambda total, flight: total).to_stream(),
    ],
    ids=["result", "aggregate"],
)
async def test_nan_in_a_result_or_an_aggregate_fails(declare: Any, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(application_id="test", num_partitions=1)
    declare(app.stream("flights", on_failure="skip")).to("out")
    assert await run(app) == []
    assert "NaN and infinite numbers cannot be stored" in caplog.text
