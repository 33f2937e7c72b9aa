"""Protobuf has the bytes and the subjects of confluent-kafka."""

from dataclasses import dataclass, make_dataclass
from datetime import UTC, datetime
from typing import Any

import pytest
from confluent_kafka.schema_registry.protobuf import ProtobufDeserializer, ProtobufSerializer

from redbroker import DeserializationError, Protobuf, RedBroker, SerializationError
from redbroker.base.differences import describe_difference
from redbroker.features.schemas.registry import WriterSchema
from tests.kafka_clients.schemas import protobuf_cases
from tests.support.apps import instance_of
from tests.support.schemas import (
    BY_TOPIC,
    ORDER_TEXT,
    VALUES,
    InvoiceMessage,
    LineMessage,
    Order,
    OrderMessage,
    http_registry,
    orders_with,
)
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


CONFIG = {**BY_TOPIC, "use.deprecated.format": False}


@dataclass
class Invoice:
    total: dict[str, int] | None
    at: datetime
    state: str
    lines: list[dict[str, str]]
    tags: dict[str, bytes]


PLAIN: Any = {
    "total": None,
    "at": datetime(2026, 1, 2, tzinfo=UTC),
    "state": "PAID",
    "lines": [{"text": "tea"}],
    "tags": {"a": b"\xff"},
}
CASES = [
    (OrderMessage(id=1, cents=5), OrderMessage(id=1, cents=5)),
    (OrderMessage(), OrderMessage()),
    (Order(1, 0), OrderMessage(id=1)),
    (LineMessage(text="tea"), LineMessage(text="tea")),
    (Invoice(**PLAIN), InvoiceMessage(**PLAIN)),
    (PLAIN, InvoiceMessage(**PLAIN)),
]


@pytest.mark.parametrize(("value", "message"), CASES)
async def test_both_directions_and_the_state_of_streams(value: Any, message: Any) -> None:
    async with orders_with(type(value), Protobuf(type(message))) as (orders, t):
        await orders.register_schemas()
        _, ours = orders.encode(None, value)
        assert sorted(t.schema_registry.get_subjects()) == ["money.proto", "orders-value"]
        assert ProtobufDeserializer(type(message), CONFIG, t.schema_registry)(ours, VALUES) == message
        theirs = ProtobufSerializer(type(message), t.schema_registry, CONFIG)(message, VALUES)
        assert ours == theirs
        await orders.app.send_bytes("orders", theirs)
        assert await t.sent("orders") == [value]
        encode, decode = orders.state_serdes[1]
        assert decode(encode(value)) == value


async def test_without_a_class_each_message_of_the_file_is_read() -> None:
    async with orders_with(dict, Protobuf()) as (orders, t):
        for each in (InvoiceMessage(**PLAIN), LineMessage(text="tea")):
            await orders.app.send_bytes(
                "orders", ProtobufSerializer(type(each), t.schema_registry, CONFIG)(each, VALUES)
            )
        assert await t.sent("orders") == [PLAIN, {"text": "tea"}]


async def test_a_registry_that_returns_only_the_text_needs_the_class(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    with http_registry() as registry:
        registry.as_text = True
        seen = []
        data = ProtobufSerializer(OrderMessage, registry.client, CONFIG)(OrderMessage(id=7), VALUES)
        app = RedBroker(valkey.url, schema_registry_url=registry.url)
        for name, schema in (("orders", Protobuf(OrderMessage)), ("others", Protobuf())):
            app.topic(name, value=Order, value_schema=schema).subscribe(group=name, drain_s=0.05)(seen.append)
        async with app:
            for name in app.topics:
                await app.send_bytes(name, data + b"\x28\x01")  # with a newer field
            await until(lambda: seen and "Fix: pass the class to Protobuf(…)). Records of others wait" in caplog.text)
        assert (seen, instance_of(app).failure) == ([Order(7, 0)], None)


@pytest.mark.parametrize(
    ("rest", "sentence"),
    [
        (b"\2\2", "it is the message Invoice, not Order"),
        (b"\2\x10", "names a message that its Protobuf schema does not have"),
        (b"", "does not say which Protobuf message"),
        (b"\xfe\xff\xff\x7f", "does not say which Protobuf message"),
        (b"\0\xff", "Error parsing message"),
    ],
)
async def test_other_bytes_cannot_be_decoded(rest: bytes, sentence: str) -> None:
    async with orders_with(OrderMessage, Protobuf(OrderMessage)) as (orders, t):
        await orders.register_schemas()
        await orders.app.send_bytes("orders", orders.encode(None, OrderMessage())[1][:5] + rest)
        with pytest.raises(DeserializationError, match=sentence):
            await t.sent("orders")


async def test_wrong_values_and_classes_are_named() -> None:
    with pytest.raises(TypeError, match="Fix: pass a class that protoc has generated"):
        Protobuf(Order)
    async with orders_with(dict, Protobuf(OrderMessage)) as (orders, _):
        with pytest.raises(SerializationError, match='has no "note" field'):
            await orders.send({"id": 1, "note": ""})


@dataclass
class Numbered:
    state: int


@pytest.mark.parametrize("value", [Numbered(1), {"at": {"seconds": 2**50}}])
async def test_a_value_that_consumers_would_not_decode_is_not_sent(value: Any) -> None:
    async with orders_with(type(value), Protobuf(InvoiceMessage)) as (orders, _):
        with pytest.raises(SerializationError, match=r"consumers would not decode it: .* Fix: "):
            await orders.send(value)


def test_the_text_of_a_file_shows_which_message_a_record_is() -> None:
    read = Protobuf(LineMessage)._build_reader(WriterSchema("PROTOBUF", ORDER_TEXT, {}))
    assert read(b"\4\2\2\n\1a") == LineMessage(text="a")
    with pytest.raises(ValueError, match="it is the message Order, not Line"):
        read(b"\0")


def make_event_schema() -> Protobuf:
    """Return a schema with a oneof of `f1` and `f2`, the timestamp `f3`, the struct `f4`, and the float `f5`."""
    kinds = "int32", "string", ".google.protobuf.Timestamp", ".google.protobuf.Struct", "float"
    text = protobuf_cases.file_of([(at, "oneof" if at < 3 else "single", each) for at, each in enumerate(kinds, 1)])
    return Protobuf(protobuf_cases.class_of(text), plain_structs=True)


@pytest.mark.parametrize(
    ("value", "why"),
    [
        ({"f1": 1, "f2": "a"}, "f1 is of type int and would be read as null. Fix: set only one field of a oneof"),
        ({"f1": 0, "f2": "a"}, "f1 is of type int and would be read as null"),
        ({"f3": PLAIN["at"].replace(tzinfo=None)}, "f3 has no time zone"),
        ({"f4": {"id": 2**53 + 1}}, "f4.id is of type int and would be read as float"),
        ({"f5": None}, "f5 is of type NoneType and would be read as float"),
        ({"f5": 1e300}, "too large for a float"),
    ],
)
async def test_a_value_that_would_change_is_not_sent(value: Any, why: str) -> None:
    async with orders_with(dict, make_event_schema()) as (orders, _):
        with pytest.raises(SerializationError, match=why):
            await orders.send(value)


async def test_a_value_that_is_only_rounded_is_sent(caplog: pytest.LogCaptureFixture) -> None:
    async with orders_with(dict, make_event_schema()) as (orders, t):
        await orders.send({"f1": 0, "f2": None, "f3": PLAIN["at"], "f5": 0.1})
        assert await t.sent("orders") == [
            {"f1": 0, "f2": None, "f3": PLAIN["at"], "f4": None, "f5": 0.10000000149011612}
        ]
    assert not caplog.messages


async def test_a_message_that_is_too_deep_for_consumers_is_not_sent() -> None:
    kind = protobuf_cases.class_of(protobuf_cases.file_of([(1, "single", ".shop.Event")]))
    inner = message = kind()
    for _ in range(150):
        inner = inner.f1
    inner.SetInParent()
    async with orders_with(kind, Protobuf(kind)) as (orders, _):
        with pytest.raises(SerializationError, match="consumers would not decode it"):
            await orders.send(message)


@pytest.mark.parametrize(
    ("kind", "fields", "plain"),
    [
        ("Value", {"string_value": "a"}, "a"),
        ("ListValue", {"values": [{"bool_value": True}]}, [True]),
        ("Struct", {"fields": {"a": {"number_value": 1.5}}}, {"a": 1.5}),
    ],
)
async def test_structs_are_dicts_of_their_fields_unless_they_are_plain(kind: str, fields: Any, plain: Any) -> None:
    message = protobuf_cases.class_of(protobuf_cases.file_of([(1, "single", f".google.protobuf.{kind}")]))
    async with orders_with(dict, Protobuf(message)) as (orders, t):
        await orders.send({"f1": fields})
        assert describe_difference([{"f1": fields}], await t.sent("orders"), defaults=True) is None
        _, data = orders.encode(None, {"f1": fields})
    async with orders_with(dict, Protobuf(message, plain_structs=True)) as (orders, t):
        await orders.send({"f1": plain})
        assert (await t.sent("orders"), orders.encode(None, {"f1": plain})[1]) == ([{"f1": plain}], data)


@pytest.mark.parametrize(
    ("kind", "plain"), [("ListValue", [1, {"a": None}]), ("Struct", {"a": [1]}), ("Struct", {"fields": {"a": 1}})]
)
@pytest.mark.parametrize("cls", [dict, make_dataclass("Event", [("f1", Any)])])
async def test_a_plain_struct_needs_the_option(kind: str, plain: Any, cls: Any) -> None:
    message = protobuf_cases.class_of(protobuf_cases.file_of([(1, "single", f".google.protobuf.{kind}")]))
    async with orders_with(cls, Protobuf(message)) as (orders, _):
        with pytest.raises(SerializationError, match="plain_structs=True"):
            await orders.send(cls(f1=plain))
    async with orders_with(cls, Protobuf(message, plain_structs=True)) as (orders, t):
        await orders.send(cls(f1=plain))
        assert await t.sent("orders") == [cls(f1=plain)]


async def test_a_plain_value_needs_the_option() -> None:
    message = protobuf_cases.class_of(protobuf_cases.file_of([(1, "single", ".google.protobuf.Value")]))
    async with orders_with(dict, Protobuf(message)) as (orders, _):
        with pytest.raises(SerializationError, match="plain_structs=True"):
            await orders.send({"f1": "a"})


@pytest.mark.parametrize("plain", [False, True])
@pytest.mark.parametrize("shape", ["single", "oneof"])
@pytest.mark.parametrize("fields", [{}, {"f1": {"null_value": 0}}, {"f2": 1}])
async def test_a_forwarded_value_stays_null_or_not_set(plain: bool, shape: str, fields: Any) -> None:
    kind = protobuf_cases.class_of(protobuf_cases.file_of([(1, shape, ".google.protobuf.Value"), (2, shape, "int32")]))
    async with orders_with(dict, Protobuf(kind, plain_structs=plain)) as (orders, t):
        await orders.register_schemas()
        data = orders.encode(None, {})[1] + kind(**fields).SerializeToString()
        await orders.app.send_bytes("orders", data)
        assert [orders.encode(None, each)[1] for each in await t.sent("orders")] == [data]
