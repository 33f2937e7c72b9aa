"""A number becomes a time in the unit that its schema names."""

from dataclasses import make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from typing import Annotated, Any

import pytest
from pydantic import AwareDatetime, BaseModel, BeforeValidator, Field

from redbroker import Avro, DeserializationError
from redbroker.features.schemas.avro_units import warn_of_no_unit
from tests.support.schemas import avro_bytes, logical, orders_with, record

MILLIS = logical("long", "timestamp-millis")
NANOS = logical("long", "timestamp-nanos")
SECOND = datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC)


def debezium(name: str) -> dict[str, str]:
    return {"type": "long", "connect.name": f"io.debezium.time.{name}"}


async def read(kind: Any, theirs: Any, ours: Any, value: Any) -> Any:
    async with orders_with(kind, Avro(ours)) as (orders, t):
        await orders.app.send_bytes("orders", avro_bytes(t.schema_registry, value, theirs))
        return (await t.sent("orders"))[0]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("theirs", "ours", "number", "kind", "value"),
    [
        (NANOS, MILLIS, 10**9, Any, SECOND),
        (NANOS, NANOS, 10**9 + 1, datetime, SECOND),
        (NANOS, NANOS, 10**9, Any, 10**9),
        ("long", NANOS, 10**9, datetime, SECOND),
        (debezium("MicroTimestamp"), MILLIS, 10**6, Any, SECOND),
        (debezium("Timestamp"), "long", 1000, datetime | None, SECOND),
        (debezium("Timestamp"), "long", 1000, int | datetime, 1000),
        (debezium("Timestamp"), "long", 1, Annotated[date, BeforeValidator(date.fromordinal)], date.min),
        (debezium("Date"), "long", 1, date, date(1970, 1, 2)),
        (debezium("MicroTime"), "long", 10**6, time, time(0, 0, 1)),
        (debezium("MicroTime"), "long", 10**6, timedelta, timedelta(seconds=1)),
        (debezium("MicroDuration"), "long", 10**6, timedelta, timedelta(seconds=1)),
    ],
)
async def test_the_unit_is_that_of_the_schema(theirs: Any, ours: Any, number: int, kind: Any, value: Any) -> None:
    found = await read(make_dataclass("Row", [("at", kind)]), record(at=theirs), record(at=ours), {"at": number})
    assert found.at == value


class Row(BaseModel):
    count: int
    times: list[AwareDatetime] = Field(alias="at")
    earlier: Row | None


@pytest.mark.parametrize("theirs", [MILLIS, debezium("Timestamp")])
async def test_each_field_gets_what_it_declares(theirs: Any) -> None:
    schemas = [
        record(count=each, at={"type": "array", "items": each}, earlier=["null", "Order"]) for each in (theirs, "long")
    ]
    value = {"count": 1000, "at": [1000], "earlier": None}
    found = await read(Row, schemas[0], schemas[1], value | {"earlier": value})
    assert (found.count, found.times, found.earlier.count, found.earlier.times) == (1000, [SECOND]) * 2


async def test_a_default_has_the_unit_too() -> None:
    ours = record(id="long", at=(debezium("Timestamp"), 1000))
    assert (await read(make_dataclass("Row", [("at", datetime)]), record(id="long"), ours, {"id": 1})).at == SECOND


async def test_the_log_says_if_no_schema_has_a_unit(caplog: pytest.LogCaptureFixture) -> None:
    warn_of_no_unit.cache_clear()
    assert await read(dict[str, datetime], record(at="long"), None, {"at": 1}) == {"at": SECOND}
    assert await read(make_dataclass("Row", [("at", datetime)]), record(at="long"), None, {"at": 1})
    of_dict, of_class = caplog.messages
    assert "has no unit" in of_dict
    assert of_class.startswith("value=Row of the topic orders declares a time for Order.at,")
    assert "the writer's unit" in of_class


@pytest.mark.parametrize(("ours", "value"), [(MILLIS, 1_767_229_323_456_000), (logical("string", "uuid"), "secret")])
async def test_a_value_that_does_not_fit_a_logical_type_of_the_app_needs_a_class_for_it(ours: Any, value: Any) -> None:
    theirs = record(at=ours["type"])
    why = f"Order.at does not fit the logical type {ours['logicalType']}, which only the app's schema has. Fix: "
    with pytest.raises(DeserializationError, match=why) as caught:
        await read(dict, theirs, record(at=ours), {"at": value})
    assert str(value) not in str(caught.value)
    row = await read(make_dataclass("Row", [("at", type(value))]), theirs, record(at=ours), {"at": value})
    assert row.at == value
