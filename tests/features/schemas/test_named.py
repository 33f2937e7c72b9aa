"""A tag chooses among records with the same fields, and a dict that is forwarded keeps its branch."""

from dataclasses import make_dataclass
from typing import Any, Literal

import msgspec
import pytest
from pydantic import create_model

from redbroker import Avro
from tests.support.schemas import orders_with, record, with_schema

pytestmark = pytest.mark.slow


NAMES = "DoorOpened", "DoorClosed"
TAGGED = [record(name, kind="string") for name in NAMES]
DEFAULTS = [record(name, op=("string", name[4])) for name in NAMES]
Opened, Closed = (msgspec.defstruct(name, [], tag_field="kind", tag=name[4]) for name in NAMES)
Up, Down = (create_model(name, op=(Literal[tag], tag)) for name, tag in (("Up", "O"), ("Down", "C")))
In, Out = (make_dataclass(name, [("op", Literal[name])]) for name in ("In", "Out"))


@pytest.mark.parametrize(
    ("kind", "schema", "value", "branch"),
    [
        (Opened | Closed, TAGGED, Closed(), 1),
        (Up | Down, DEFAULTS, Down(), 1),
        (In | Out, DEFAULTS, Out("Out"), 0),
        (dict, TAGGED, {"kind": "door.closed"}, 1),
        (dict, TAGGED, {"kind": "other"}, 0),
    ],
)
async def test_a_value_with_a_tag_is_sent(kind: Any, schema: Any, value: Any, branch: int) -> None:
    async with orders_with(kind, Avro(schema)) as (orders, t):
        await orders.send(value)
        assert (await t.sent("orders"), orders.encode(None, value)[1][5]) == ([value], 2 * branch)


SAME = [record(name, id="long") for name in NAMES]


@pytest.mark.parametrize(
    ("kind", "schema", "data"),
    [
        (dict, SAME, b"\2\2"),
        (dict[str, Any], SAME, b"\2\2"),
        (dict, record(all={"type": "array", "items": SAME}), b"\4\2\2\0\2\0"),
        (dict, [record(name, ids={"type": "array", "items": "int"}) for name in NAMES], b"\2\0"),
        (dict, [{"type": "map", "values": "long"}, SAME[0]], b"\2\2"),
        (dict, TAGGED, b"\2\x14DoorOpened"),
    ],
)
async def test_a_forwarded_dict_keeps_its_branch(kind: Any, schema: Any, data: bytes) -> None:
    async with orders_with(kind, Avro(schema)) as (orders, t):
        await orders.register_schemas()
        await orders.app.send_bytes("orders", with_schema(t.schema_registry, schema, data))
        assert [orders.encode(None, each)[1][5:] for each in await t.sent("orders")] == [data]


async def test_a_changed_tag_changes_the_branch() -> None:
    async with orders_with(dict, Avro(TAGGED)) as (orders, t):
        await orders.send({"kind": "door_opened"})
        [value] = await t.sent("orders")
        value["kind"] = "door_closed"
        assert orders.encode(None, value)[1][5] == 2
