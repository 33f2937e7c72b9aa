"""`send` chooses the right branch of a union, and raises unless a consumer would get an equal value."""

from __future__ import annotations

import json
from dataclasses import dataclass, make_dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import Enum
from typing import Any

import pytest
from pydantic import BaseModel, Field

from redbroker import Avro, DeserializationError, RedBroker, SerializationError
from tests.support.schemas import ORDER, Order, logical, orders_with, record, with_schema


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


@pytest.mark.parametrize(
    ("kind", "schema", "value", "data"),
    [
        (Opened | Closed, CHANGES, Closed(1), b"\2\2"),
        (Door, DOOR, Door(all={"a": [Closed(1), None, Opened(2)]}), b"\2\2a\6\4\2\0\2\4\0\0"),
        (Light | Wine, COLOURS, Wine.RED, b"\2\0"),
        (Any, ["double", "long"], 1, b"\2\2"),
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
        json.loads(encode(value).removeprefix(b"~"))  # as earlier versions do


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


async def test_a_dict_names_its_branch_if_several_fit() -> None:
    async with orders_with(dict, Avro(CHANGES)) as (orders, _):
        with pytest.raises(SerializationError, match=r'can be house.Opened or house.Closed. Fix: .* "-type"'):
            await orders.send({"id": 1})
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


@pytest.mark.parametrize(
    ("kind", "value", "why"),
    [
        (MILLIS, NOON.replace(tzinfo=None), "field has no time zone and would be read with one"),
        (MILLIS, NOON.replace(microsecond=1), "would be read as another value"),
        (MILLIS, 5, "is of type int and would be read as datetime"),
        (logical("long", "local-timestamp-micros"), NOON, "field has a time zone and would be read without one"),
        (logical("int", "date"), NOON, "would be read as date"),
        (logical("long", "time-micros"), time(12, tzinfo=UTC), "would be read as another value"),
        (logical("bytes", "decimal", precision=4, scale=2), Decimal("0.001"), "decimal within its limits is expected"),
        ("float", 0.1, "field is 0.1 and would be read as another value"),
        ("double", 2**53 + 1, "would be read as float"),
        (["null", "long"], date(2026, 1, 2), "long is expected, and this date is none"),
    ],
)
async def test_a_value_that_would_change_is_not_sent(kind: Any, value: Any, why: str) -> None:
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
