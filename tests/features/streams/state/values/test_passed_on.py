"""A value that a stream only passes on may have NaN in any field. In the result of a function, it is sent as null."""

from collections.abc import Callable
from copy import copy
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from typing import Any

import pytest
from pydantic import BaseModel

from redbroker import RedBroker, tumbling

pytestmark = pytest.mark.slow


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
    "join": (lambda flights: flights.join(flights.repartition(), lambda one, other: 1, within="1s", grace="0s"), b"1"),
}


async def run(app: RedBroker, flight: bytes = CANCELLED) -> list[bytes | None]:
    """Send the flight, and return the bytes that come out."""
    async with app.test() as t:
        await app.send_bytes("flights", flight, key=b"N1")
        await t.settle()
        t.failures.clear()  # some cases fail on purpose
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
    app.stream("flights").group_by_key().windowed_by(tumbling("1m", grace="0s"), late="late").count()
    async with app.test() as t:
        for time_ms in 600_000, 0:
            await app.send_bytes("flights", CANCELLED, key=b"N1", timestamp_ms=time_ms)
        await t.settle()
        assert await t.sent("late") == [CANCELLED]


@pytest.mark.parametrize(
    "declare",
    [
        lambda flights: flights.map(lambda flight: flight["delay"] + 1),
        lambda flights: flights.map(copy),
        lambda flights: flights.group_by_key().reduce(lambda total, flight: total).to_stream(),
    ],
    ids=["whole result", "infinite field", "aggregate"],
)
async def test_nan_in_a_result_or_an_aggregate_fails(declare: Any, caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(application_id="test", num_partitions=1)
    declare(app.stream("flights", on_failure="skip")).to("out")
    assert await run(app) == []
    assert "NaN and infinite numbers cannot be stored" in caplog.text


# --- the results of functions --------------------------------------------------------------------------------------

LARGE_NUMBER = b"123456789012345678901234567890"
NESTED = b'{"delay":NaN,"number":%b,"at":"2013-01-01T05:00:00Z","legs":[{"miles":NaN}]}' % LARGE_NUMBER
WITH_NULLS = NESTED.replace(b"NaN", b"null")


@dataclass
class Leg:
    miles: float


@dataclass
class Trip:
    delay: float
    number: int
    at: datetime
    legs: list[Leg]


class TripModel(BaseModel):
    delay: float | None
    number: int
    at: datetime
    legs: list[dict[str, float | None]]


def copy_trip(trip: Any) -> Any:
    return replace(trip, at=trip.at.astimezone(UTC)) if isinstance(trip, Trip) else copy(trip)


def get_delay(trip: Any) -> float:
    return float(trip["delay"] if isinstance(trip, dict) else trip.delay)


RESULTS: dict[str, tuple[Callable[[Any], Any], bytes]] = {
    "map": (lambda trips: trips.map(copy_trip), WITH_NULLS),
    "stored": (lambda trips: trips.map(copy_trip).repartition().to_table().to_stream(), WITH_NULLS),
    "join": (
        lambda trips: trips.join(
            trips.repartition(), lambda trip, other: {"trip": trip}, within="1s", grace="0s"
        ).repartition(),
        b'{"trip":%b}' % WITH_NULLS,
    ),
    "top": (lambda trips: trips.group_by_key().top(1, lambda trip: 1).to_stream(), b"[%b]" % WITH_NULLS),
    "still NaN": (lambda trips: trips.map(copy_trip).repartition().map(lambda trip: repr(get_delay(trip))), b"nan"),
    "whole": (lambda trips: trips.map(get_delay).repartition().map(repr), b"nan"),
}


@pytest.mark.parametrize("value_type", [Any, Trip, TripModel])
@pytest.mark.parametrize("name", RESULTS)
async def test_nan_in_a_field_of_a_result_is_sent_as_null(
    name: str, value_type: Any, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(application_id="test", num_partitions=1)
    declare, result = RESULTS[name]
    declare(app.stream("flights", value=value_type)).to("out")
    assert await run(app, NESTED) == [result]
    assert caplog.text == ""


@pytest.mark.parametrize("value_type", [dict, Trip, TripModel])
async def test_nested_values_and_times_are_passed_on_beside_nan(value_type: Any) -> None:
    app = RedBroker(application_id="test", num_partitions=1)
    app.stream("flights", value=value_type).repartition().to("out")
    assert await run(app, NESTED) == [NESTED]


@pytest.mark.parametrize(("value_type", "results"), [(dict, [WITH_NULLS]), (TripModel, [WITH_NULLS]), (Trip, [])])
async def test_the_type_of_a_topic_must_allow_null(
    value_type: Any, results: list[bytes], caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(application_id="test", num_partitions=1)
    app.topic("out", key=str, value=value_type)
    app.stream("flights", value=value_type, on_failure="skip").map(copy_trip).to("out")
    sent = await run(app, NESTED.replace(LARGE_NUMBER, b"1"))
    assert sent == [result.replace(LARGE_NUMBER, b"1") for result in results]
    assert bool(results) != ("`float | None`" in caplog.text)


async def test_a_late_result_has_null_for_nan() -> None:
    app = RedBroker(application_id="test", num_partitions=1)
    app.stream("flights").map(copy).group_by_key().windowed_by(tumbling("1m", grace="0s"), late="late").count()
    async with app.test() as t:
        for time_ms in 600_000, 0:
            await app.send_bytes("flights", NESTED, key=b"N1", timestamp_ms=time_ms)
        await t.settle()
        assert await t.sent("late") == [WITH_NULLS]
