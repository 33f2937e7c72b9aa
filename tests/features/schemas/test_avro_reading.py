"""All schemas that registries accept are read. `tests/kafka_clients/schemas` compares the usual ones with Java."""

import json
from datetime import UTC, datetime, time
from decimal import Decimal
from typing import Any

import pytest

from redbroker import Avro
from redbroker.features.schemas.registry import WriterSchema
from tests.support.schemas import logical, orders_with, record, with_schema

pytestmark = pytest.mark.slow


MILLIS = logical("long", "timestamp-millis")
SECOND = datetime(1970, 1, 1, 0, 0, 1, tzinfo=UTC)


def read(theirs: Any, ours: Any, data: bytes, *references: Any) -> Any:
    texts = {str(at): json.dumps(each) for at, each in enumerate(references)}
    return Avro(ours)._build_reader(WriterSchema("AVRO", json.dumps(theirs), texts))(data)


@pytest.mark.parametrize(
    ("theirs", "data", "value"),
    [
        (("long", "none"), b"\2", 1),
        (({"type": "array", "items": "int"}, None), b"\0", []),
        ({"type": "enum", "name": "a-b", "symbols": ["not valid"], "default": "other"}, b"\0", "not valid"),
        (logical("bytes", "decimal"), b"\2a", b"a"),
        (logical("bytes", "decimal", precision=1, scale=2), b"\2a", b"a"),
        (logical("bytes", "decimal", precision=2, scale=1), b"\4\4\xd2", Decimal("123.4")),
        (logical("string", "date"), b"\2a", "a"),
        (logical("fixed", "duration", name="Span", size=12), b"\1" + bytes(11), b"\1" + bytes(11)),
        ({"type": {"type": "long"}}, b"\2", 1),
    ],
)
def test_flaws_of_the_writers_schema_do_not_matter(theirs: Any, data: bytes, value: Any) -> None:
    assert read(record(field=theirs), None, data) == {"field": value}


@pytest.mark.parametrize(
    ("theirs", "ours", "kind", "value"),
    [
        ("long", MILLIS, Any, SECOND),
        ("long", MILLIS, datetime, SECOND),
        ("long", MILLIS, int, 1000),
        (MILLIS, "long", Any, SECOND),
        (MILLIS, "long", datetime, SECOND),
        (MILLIS, "long", int, 1000),
        (logical("int", "time-millis"), "int", time, time(0, 0, 1)),
        (MILLIS, logical("long", "timestamp-micros"), Any, SECOND),
    ],
)
async def test_a_logical_type_of_one_schema_applies_unless_the_class_needs_the_number(
    theirs: Any, ours: Any, kind: Any, value: Any
) -> None:
    async with orders_with(dict[str, kind], Avro(record(at=ours))) as (orders, t):
        await orders.app.send_bytes("orders", with_schema(t.schema_registry, record(at=theirs), b"\xd0\x0f"))
        assert await t.sent("orders") == [{"at": value}]


def test_references_may_be_branches_and_may_each_define_the_same_type() -> None:
    money = record("Money", cents="long")
    events = record("a.In", sum=money), record("a.Out", sum=money, fee="Money")
    assert read(["a.In", "a.Out"], None, b"\2\4\6", *events) == {"sum": {"cents": 2}, "fee": {"cents": 3}}
    assert read("a.In", None, b"\4", *events) == {"sum": {"cents": 2}}


def test_values_do_not_share_a_default() -> None:
    reader = Avro(record(tags=({"type": "array", "items": "string"}, [])))._build_reader(
        WriterSchema("AVRO", json.dumps(record()), {})
    )
    reader(b"")["tags"].append("changed")
    assert reader(b"") == {"tags": []}
