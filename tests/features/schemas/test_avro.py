"""Avro has the bytes of confluent-kafka, and keeps the types of values."""

import json
import math
from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Enum
from pathlib import Path
from typing import Any, Literal
from uuid import UUID

import msgspec
import pytest
from confluent_kafka.schema_registry import Schema, SchemaReference
from confluent_kafka.schema_registry.avro import AvroDeserializer, AvroSerializer
from pydantic import BaseModel, ConfigDict, Field

from redbroker import Avro, DeserializationError, RedBroker, SerializationError
from tests.support.schemas import BY_TOPIC, ORDER, VALUES, Order, avro_bytes, orders_with, record

pytestmark = pytest.mark.slow


class State(Enum):
    PAID = "PAID"


@dataclass
class Rich:
    at: datetime
    day: date
    price: Decimal
    id: UUID
    state: State
    data: bytes
    orders: tuple[Order, ...]
    note: str | None = None


class Model(BaseModel):
    model_config = ConfigDict(strict=True)
    number: int = Field(alias="id")
    cents: int


class Struct(msgspec.Struct):
    id: int
    cents: int


RICH = record(
    "Rich",
    at={"type": "long", "logicalType": "timestamp-micros"},
    day={"type": "int", "logicalType": "date"},
    price={"type": "bytes", "logicalType": "decimal", "precision": 9, "scale": 2},
    id={"type": "string", "logicalType": "uuid"},
    state={"type": "enum", "name": "State", "symbols": ["NEW", "PAID"]},
    data="bytes",
    orders={"type": "array", "items": ORDER},
    note=(["null", "string"], None),
)
PLAIN = {"id": 1, "cents": 5}
FIRST = {"at": datetime(2026, 1, 2, tzinfo=UTC), "day": date(2026, 1, 2), "price": Decimal("1.50"), "id": UUID(int=7)}
RICH_PLAIN = {**FIRST, "state": "PAID", "data": b"\xff", "orders": [PLAIN], "note": None}
CASES = [
    (ORDER, Order(1, 5), PLAIN),
    (ORDER, Model(id=1, cents=5), PLAIN),
    (ORDER, Struct(1, 5), PLAIN),
    (RICH, Rich(**FIRST, state=State.PAID, data=b"\xff", orders=(Order(1, 5),)), RICH_PLAIN),
    (RICH, RICH_PLAIN, RICH_PLAIN),
    ("string", "ann", "ann"),
    ("long", -3, -3),
    ("bytes", b"\1\2", b"\1\2"),
]


@pytest.mark.parametrize(("schema", "value", "plain"), CASES)
async def test_both_directions_and_the_state_of_streams(schema: Any, value: Any, plain: Any) -> None:
    async with orders_with(type(value), Avro(json.dumps(schema))) as (orders, t):
        theirs = avro_bytes(t.schema_registry, plain, schema)
        await orders.app.send_bytes("orders", theirs)
        assert await t.sent("orders") == [value]
        await orders.register_schemas()
        _, ours = orders.encode(None, value)
        assert ours == theirs
        assert AvroDeserializer(t.schema_registry, conf=BY_TOPIC)(ours, VALUES) == plain
        encode, decode = orders.state_serdes[1]
        assert decode(encode(value)) == value


async def test_a_table_keeps_what_json_would_change() -> None:
    app = RedBroker(application_id="lab")
    app.topic("samples", key=str, value=dict, value_schema=Avro(record(level="double", data="bytes")), partitions=1)
    app.table("samples")
    async with app.test() as t:
        await t.send("samples", {"level": math.inf, "data": b"\xff"}, key="a")
        assert await app.query("samples").get("a") == {"level": math.inf, "data": b"\xff"}


@dataclass
class Narrow:
    id: Literal[1]
    cents: int


@pytest.mark.parametrize(
    ("value", "sentence"),
    [
        ({"id": "secret", "cents": 5}, "Order.id does not match the Avro schema: long is expected, and this str"),
        ({"id": 1}, "Order.cents does not match"),
        ({"id": 1, "cents": 2**40}, "Order.cents does not match"),
        ({**PLAIN, "note": "secret"}, "more fields than the schema specifies: note"),
        (Narrow(2, 5), "consumers would not decode it: id: Input should be 1"),
    ],
)
async def test_a_value_that_does_not_match_is_not_sent(value: Any, sentence: str) -> None:
    async with orders_with(type(value), Avro(ORDER)) as (orders, _):
        with pytest.raises(SerializationError, match=sentence) as caught:
            await orders.send(value)
        assert "secret" not in str(caught.value)


@pytest.mark.parametrize("own", [None, record("Cart", first=ORDER, last="Order")])
async def test_a_schema_with_references_is_read(own: Any) -> None:
    async with orders_with(dict, Avro(own)) as (orders, t):
        t.schema_registry.register_schema("order", Schema(json.dumps(ORDER), "AVRO"))
        cart = json.dumps(record("Cart", first="Order", last="Order"))
        write = AvroSerializer(t.schema_registry, Schema(cart, "AVRO", [SchemaReference("Order", "order", 1)]))
        await orders.app.send_bytes("orders", write({"first": PLAIN, "last": PLAIN}, VALUES))
        assert await t.sent("orders") == [{"first": PLAIN, "last": PLAIN}]
        if own is None:
            with pytest.raises(SerializationError, match=r"Avro\(\) without a schema only reads"):
                await orders.send({})


async def test_a_record_that_is_nested_too_deeply_does_not_end_the_process() -> None:
    chain = record("Link", next=["null", "Link"])
    async with orders_with(dict, Avro(chain)) as (orders, t):
        await orders.send({"next": {"next": None}})
        assert await t.sent("orders") == [{"next": {"next": None}}]
        await orders.app.send_bytes("orders", b"\0\0\0\0\1" + b"\2" * 500_000 + b"\0")
        with pytest.raises(Exception, match="cannot be decoded"):
            await t.sent("orders")


def array(items: Any) -> dict[str, Any]:
    return {"type": "array", "items": items}


MILLION = b"\x80\x89\x7a"
EMPTY = record("Empty", nothing="null")


@pytest.mark.parametrize(
    ("schema", "data"),
    [
        (record(a=array("null")), MILLION + b"\0"),
        (record(a=array({"type": "null"})), b"\xff\x88\x7a\0\0"),  # a negative count, and the size of the block
        (record(a=array({"type": "fixed", "name": "Zero", "size": 0})), MILLION + b"\0"),
        (record(a=EMPTY, b=["null", {"type": "map", "values": array("Empty")}]), b"\2\2\2k" + MILLION + b"\0\0"),
        (record(a=array(array(record("Empty")))), b"\4" + b"\xe0\x5d\0" * 2 + b"\0"),  # twice 6,000
    ],
)
@pytest.mark.parametrize("own", [None, record()])
async def test_a_few_bytes_cannot_claim_endless_items(schema: Any, data: bytes, own: Any) -> None:
    async with orders_with(dict, Avro(own)) as (orders, t):
        id = t.schema_registry.register_schema("other", Schema(json.dumps(schema), "AVRO"))
        await orders.app.send_bytes("orders", b"\0" + id.to_bytes(4) + data)
        with pytest.raises(DeserializationError, match="more than 10,000 nulls or empty records"):
            await t.sent("orders")


async def test_empty_items_up_to_the_limit_are_sent_and_read() -> None:
    schema = record("All", rich=RICH, a="float", b="double", c="boolean", d="Order", nulls=array("null"))
    value = {"rich": RICH_PLAIN, "a": 1.5, "b": 2.5, "c": True, "d": PLAIN, "nulls": [None] * 10_000}
    async with orders_with(dict, Avro(schema)) as (orders, t):
        await orders.send(value)
        with pytest.raises(SerializationError, match="more than 10,000 nulls"):
            await orders.send({**value, "nulls": [None] * 10_001})
        assert await t.sent("orders") == [value]


@dataclass
class Number:
    field: int


@pytest.mark.parametrize(
    ("kind", "logical", "value"),
    [
        ("long", "timestamp-millis", Number(1_766_710_000_000)),
        ("long", "timestamp-millis", {"field": 1_766_710_000_000_000}),
        ("int", "date", {"field": 20261226}),
        ("string", "uuid", {"field": "secret"}),
    ],
)
async def test_a_logical_type_that_consumers_would_not_decode_is_not_sent(kind: str, logical: str, value: Any) -> None:
    async with orders_with(type(value), Avro(record(field={"type": kind, "logicalType": logical}))) as (orders, _):
        with pytest.raises(SerializationError, match=r"consumers would not decode it: .* Fix: ") as caught:
            await orders.send(value)
        assert "secret" not in str(caught.value)


def test_a_schema_is_checked_when_it_is_declared(tmp_path: Path) -> None:
    (tmp_path / "order.avsc").write_text(json.dumps(ORDER))
    Avro(tmp_path / "order.avsc")
    with pytest.raises(ValueError, match=r"is not JSON: .* Fix: pass Avro\(…\) the text, a dict, or the Path"):
        Avro("order.avsc")
    with pytest.raises(ValueError, match=r"The Avro schema is wrong: UnknownType: .*lang"):
        Avro(record(id="lang"))
