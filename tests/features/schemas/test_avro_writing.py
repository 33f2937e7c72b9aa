"""`send` chooses the right branch of a union, rounds as the schema says, and reports other changes of a value."""

import json
from collections import deque
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from typing import Any
from uuid import UUID

import pytest
from django.utils.datastructures import MultiValueDict
from pydantic import BaseModel, Field

from redbroker import Avro, DeserializationError, RedBroker, SerializationError
from tests.support.schemas import ORDER, Order, avro_bytes, logical, orders_with, record, with_schema

pytestmark = pytest.mark.slow

PRICE = logical("bytes", "decimal", precision=4, scale=2)


@dataclass(frozen=True)
class Opened:
    id: int


@dataclass(frozen=True)
class Closed:
    id: int


class Door(BaseModel):
    changes: dict[str, list[Opened | Closed | None]] = Field(alias="all")


class Light(Enum):
    RED = "RED"


class Wine(Enum):
    RED = "RED"


CHANGES = [record("house.Opened", id="long"), record("house.Closed", id="long")]
DOOR = record("Door", all={"type": "map", "values": {"type": "array", "items": ["null", *CHANGES]}})
COLOURS = [{"type": "enum", "name": name, "symbols": ["RED"]} for name in ("Light", "Wine")]
NOON = datetime(2026, 1, 2, 12, tzinfo=UTC)
MILLIS = logical("long", "timestamp-millis")
CENTS = logical("bytes", "decimal", precision=12, scale=2)
ROUNDED_TENTH = 0.10000000149011612


@pytest.mark.parametrize(
    ("kind", "schema", "value", "data"),
    [
        (Opened | Closed, CHANGES, Closed(1), b"\2\2"),
        (Door, DOOR, Door(all={"a": [Closed(1), None, Opened(2)]}), b"\2\2a\6\4\2\0\2\4\0\0"),
        (Light | Wine, COLOURS, Wine.RED, b"\2\0"),
        (Any, ["double", "long"], 1, b"\2\2"),
        (Any, [{"type": "array", "items": "int"}, "bytes"], b"a", b"\2\2a"),
        (Any, [MILLIS, "int"], 1, b"\2\2"),
        (Any, [logical("int", "date"), MILLIS], datetime(1970, 1, 1, tzinfo=UTC), b"\2\0"),
        (Any, [logical("int", "date"), "string"], "2026-01-02", b"\2\x142026-01-02"),
        (dict, [record("Long", id="long", note=("string", "")), record("Short", id="long")], {"id": 1}, b"\2\2"),
    ],
)
async def test_the_branch_is_that_of_the_value(kind: Any, schema: Any, value: Any, data: bytes) -> None:
    async with orders_with(kind, Avro(schema)) as (orders, t):
        await orders.send(value)
        assert orders.encode(None, value)[1][5:] == data
        assert repr(await t.sent("orders")) == repr([value])
        encode, decode = orders.state_serdes[1]
        assert repr(decode(encode(value))) == repr(value)
        json.loads(encode(value).removeprefix(b"~"))  # it stays valid JSON


@pytest.mark.parametrize("value", [Decimal("-1.28"), Decimal("1.5"), Decimal(0)])
async def test_a_decimal_can_have_a_fixed_size(value: Decimal) -> None:
    schema = record(sum=logical("fixed", "decimal", name="Sum", size=4, precision=5, scale=2))
    async with orders_with(dict, Avro(schema)) as (orders, t):
        await orders.send({"sum": value})
        assert await t.sent("orders") == [{"sum": value}]


async def test_the_items_of_a_set_get_their_classes() -> None:
    schema = {"type": "array", "items": CHANGES}
    async with orders_with(frozenset[Opened | Closed], Avro(schema)) as (orders, t):
        await orders.app.send_bytes("orders", with_schema(t.schema_registry, schema, b"\4\2\2\0\2\0"))
        assert await t.sent("orders") == [{Closed(1), Opened(1)}]


@pytest.mark.parametrize(
    ("number", "data"),
    [("-1.28", "80"), ("-327.68", "8000"), ("-1.29", "ff7f"), ("-0.01", "ff"), ("1.28", "0080"), ("0", "00")],
)
async def test_a_decimal_has_the_fewest_bytes_as_in_java(number: str, data: str) -> None:
    async with orders_with(dict, Avro(record(sum=CENTS))) as (orders, t):
        value = {"sum": Decimal(number)}
        await orders.send(value)
        assert await t.sent("orders") == [value]
        assert orders.encode(None, value)[1][6:].hex() == data


async def test_a_decimal_in_a_key_has_the_bytes_of_confluent_kafka() -> None:
    schema = Avro(record(sum=CENTS))
    value = {"sum": Decimal("-1.28")}
    orders = RedBroker().topic("orders", key=dict, key_schema=schema, value=dict, value_schema=schema)
    async with orders.app.test() as t:
        await orders.register_schemas()
        key_data, value_data = orders.encode(value, value)
        assert key_data[5:] == avro_bytes(t.schema_registry, value, record(sum=CENTS))[5:] == b"\4\xff\x80"
        assert value_data[5:] == b"\2\x80"


async def test_a_dict_that_fits_several_records_must_name_one() -> None:
    async with orders_with(dict, Avro(CHANGES)) as (orders, _):
        with pytest.raises(SerializationError, match=r'can be house\.Opened or house\.Closed\. Fix: .*"-type"'):
            await orders.send({"id": 1})
        assert orders.encode(None, {"id": 2, "-type": "Opened"})[1][5:] == b"\0\4"
        assert orders.encode(None, {"id": 1, "-type": "Closed"})[1][5:] == b"\2\2"


@pytest.mark.parametrize("own", [None, CHANGES])
async def test_each_record_of_a_topic_can_have_a_subject_of_its_own(own: Any) -> None:
    async with orders_with(Opened | Closed, Avro(own)) as (orders, t):
        for each in reversed(CHANGES):
            await orders.app.send_bytes("orders", with_schema(t.schema_registry, each, b"\2", each["name"]))
        assert await t.sent("orders") == [Closed(1), Opened(1)]
        await orders.app.send_bytes("orders", with_schema(t.schema_registry, record("Sold", id="long"), b"\2"))
        with pytest.raises(DeserializationError, match="Sold"):
            await t.sent("orders")


@pytest.mark.parametrize("kind", [Opened, make_dataclass("A", [("id", int)]) | make_dataclass("B", [("id", int)])])
async def test_a_record_does_not_get_the_class_of_another_one(kind: Any) -> None:
    async with orders_with(kind, Avro(CHANGES)) as (orders, t):
        await orders.app.send_bytes("orders", with_schema(t.schema_registry, CHANGES, b"\2\2"))
        with pytest.raises(
            DeserializationError, match=r"it has a Closed, which would be read as \w+. Fix: add a class"
        ):
            await t.sent("orders")


async def test_classes_with_other_names_are_chosen_by_their_fields() -> None:
    async with orders_with(Opened | Order, Avro([record("A", id="long"), ORDER | {"name": "B"}])) as (orders, t):
        for each in (Order(1, 5), Opened(1)):
            await orders.send(each)
        assert await t.sent("orders") == [Order(1, 5), Opened(1)]


async def test_a_table_does_not_change_the_class() -> None:
    app = RedBroker(application_id="house")
    app.topic("doors", key=str, value=Opened | Closed, value_schema=Avro(CHANGES), partitions=1)
    app.table("doors")
    async with app.test() as t:
        await t.send("doors", Closed(1), key="front")
        assert await app.query("doors").get("front") == Closed(1)


@pytest.mark.parametrize("in_class", [False, True])
@pytest.mark.parametrize(
    ("kind", "value", "read"),
    [
        (MILLIS, NOON.replace(microsecond=1999), NOON.replace(microsecond=1000)),
        (logical("long", "local-timestamp-millis"), datetime(2026, 1, 2, microsecond=1), datetime(2026, 1, 2)),
        (logical("int", "time-millis"), time(12, microsecond=1999), time(12, microsecond=1000)),
        (logical("fixed", "duration", name="Span", size=12), timedelta(45, 1, 1999), timedelta(45, 1, 1000)),
        ("float", 0.1, ROUNDED_TENTH),
        ({"type": "array", "items": "float"}, [0.5, 0.1], [0.5, ROUNDED_TENTH]),
    ],
)
async def test_a_value_is_rounded_as_its_schema_says(
    kind: Any, value: Any, read: Any, in_class: bool, caplog: pytest.LogCaptureFixture
) -> None:
    cls: Any = make_dataclass("Order", [("field", type(value))]) if in_class else dict
    async with orders_with(cls, Avro(record(field=kind))) as (orders, t):
        await orders.send(cls(field=value))
        assert await t.sent("orders") == [cls(field=read)]
    assert not caplog.messages


async def test_a_tuple_in_a_dict_is_an_array(caplog: pytest.LogCaptureFixture) -> None:
    async with orders_with(dict, Avro(record(field={"type": "array", "items": "int"}))) as (orders, t):
        await orders.send({"field": (1, 2)})
        assert await t.sent("orders") == [{"field": [1, 2]}]
    assert not caplog.messages


@pytest.mark.parametrize(
    ("kind", "value", "corrected", "why"),
    [
        (MILLIS, NOON.replace(tzinfo=None), NOON, "with one. Avro takes it for the local time of this"),
        (MILLIS, int(NOON.timestamp() * 1000), NOON, "is of type int and would be read as datetime"),
        (
            logical("long", "local-timestamp-micros"),
            NOON,
            NOON.replace(tzinfo=None),
            "without one. A local timestamp has no",
        ),
        (logical("int", "date"), NOON, NOON.date(), "as date. Fix: send it as date,"),
        (logical("long", "time-micros"), time(12, tzinfo=UTC), time(12), "another value. Avro drops the zone"),
        (logical("string", "uuid"), str(UUID(int=1)), UUID(int=1), "would be read as UUID"),
        ("double", 2**53 + 1, 2**53, "as float. A float rounds large integers"),
        ({"type": "array", "items": "int"}, b"a", [97], "would be read as list"),
        (
            {"type": "map", "values": "string"},
            MultiValueDict({"tag": ["a", "b"]}),
            MultiValueDict({"tag": ["a"]}),
            "field has several values for a key",
        ),
    ],
)
async def test_a_value_that_would_be_read_in_another_form_is_not_sent(
    kind: Any, value: Any, corrected: Any, why: str, caplog: pytest.LogCaptureFixture
) -> None:
    async with orders_with(dict, Avro(record(field=kind))) as (orders, t):
        with pytest.raises(SerializationError, match=why) as refused:
            await orders.send({"field": value})
        await orders.send({"field": corrected})
        expected = corrected.dict() if isinstance(corrected, MultiValueDict) else corrected
        assert await t.sent("orders") == [{"field": expected}]
    assert "Protobuf" not in str(refused.value)
    assert not caplog.messages


@pytest.mark.parametrize(
    ("kind", "value", "why"),
    [
        (PRICE, Decimal("1.105"), r"at most 2 digits after the point \(scale\), and 4 in all .* Fix: round"),
        (["string", PRICE], Decimal("100.10"), "at most 2 digits after the point"),
        ("float", Fraction(10**300), "too large for a float"),
        ({"type": "array", "items": "float"}, deque([1e300]), "field is of type deque and would be read as list"),
        ("float", -1e300, "field is of type float and .* too large for a float"),
        (["null", "long"], date(2026, 1, 2), "long is expected, and this date does not fit"),
    ],
)
async def test_a_value_that_the_schema_cannot_hold_is_not_sent(kind: Any, value: Any, why: str) -> None:
    async with orders_with(dict, Avro(record(field=kind))) as (orders, _):
        with pytest.raises(SerializationError, match=why):
            await orders.send({"field": value})


async def test_a_dict_may_lack_fields_with_defaults_and_may_stand_for_a_class() -> None:
    schema = Avro(record(id="long", cents=("int", 5), data=(logical("bytes", "decimal", precision=4), "\xff")))
    for kind, read in ((dict, {"id": 1, "cents": 5, "data": Decimal(-1)}), (Order, Order(1, 5))):
        async with orders_with(kind, schema) as (orders, t):
            await orders.send({"id": 1})
            assert await t.sent("orders") == [read]


async def test_a_dict_may_contain_members_of_an_enum() -> None:
    async with orders_with(dict, Avro(record(now=COLOURS[0], past={"type": "array", "items": "Light"}))) as (orders, t):
        await orders.send({"now": Light.RED, "past": [Light.RED]})
        assert await t.sent("orders") == [{"now": "RED", "past": ["RED"]}]
