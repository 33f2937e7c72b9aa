"""The type of an event is not guessed from a default, nor from a `Literal` that may be no tag."""

import json
from dataclasses import dataclass, make_dataclass
from typing import Any, Literal

import pytest

from redbroker import DeserializationError, JsonSchema, RedBroker
from redbroker.client.types import ConsumerRecord


@dataclass
class Paid:
    id: int
    type: Literal["paid"] = "paid"


@dataclass
class Refunded:
    id: int
    reason: str = ""
    type: Literal["refunded"] = "refunded"


@dataclass
class Cancelled:
    id: int
    type: Literal["cancelled"]


@dataclass
class Amount:
    cents: int
    currency: Literal["EUR"]


@dataclass
class Untagged:
    id: int


@pytest.mark.parametrize(
    ("value_type", "fields", "expected"),
    [
        (Paid | Refunded, {"id": 7}, None),
        (Paid | Refunded | None, {"id": 7, "unknown": 1}, None),
        (Paid | Refunded, {"id": 7, "type": "refunded"}, Refunded(7)),
        (Paid | Refunded, {"id": 7, "reason": "late"}, Refunded(7, "late")),
        (Cancelled | Paid, {"id": 7}, Paid(7)),
        (Paid | None, {"id": 7}, Paid(7)),
        (Untagged | Amount, {"id": 7}, Untagged(7)),
        (int | str, 7, 7),
    ],
)
def test_handlers_and_streams_decode_only_what_has_one_type(value_type: Any, fields: Any, expected: Any) -> None:
    topic = RedBroker().topic("orders", value=value_type)
    record = ConsumerRecord("orders", 0, 0, 0, None, json.dumps(fields).encode())
    _, stream_serde = topic.serdes
    if expected is not None:
        assert topic.decode(record).value == stream_serde.decode(record.value) == expected
        return
    with pytest.raises(DeserializationError, match="fits Paid and Refunded"):
        topic.decode(record)
    with pytest.raises(ValueError, match="fits Paid and Refunded"):
        stream_serde.decode(record.value)


@pytest.mark.parametrize("has_schema", [False, True])
async def test_a_batch_handler_gets_no_guessed_event(has_schema: bool) -> None:
    app = RedBroker()
    other = RedBroker()
    schema = {"value_schema": JsonSchema({"type": "object"})} if has_schema else {}
    handled: list[Any] = []
    orders = app.topic("orders", value=Paid | Refunded, **schema)
    orders.subscribe(group="warehouse", batch=5, dlq="dead")(lambda events: handled.extend(events))
    plain_orders = other.topic("orders", value=dict, **schema)
    async with app.test(other) as t:
        await t.send(plain_orders, {"id": 7})
        await t.send(plain_orders, {"id": 8, "type": "refunded"})
        assert len(await t.records("dead")) == 1
    assert handled == [Refunded(8)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("value_type", "fields", "dlq", "count"),
    [
        (Amount, {"cents": 5, "currency": "USD"}, "dead", "dead"),
        (Amount, {"cents": 5, "currency": "USD"}, None, "unhandled"),
        (Amount, {"cents": 5, "currency": "USD", "rate": 2}, "dead", "unhandled"),
        (Amount, {"currency": "USD"}, "dead", "unhandled"),
        (Paid, {"id": 5, "type": "lost"}, "dead", "unhandled"),
    ],
)
async def test_a_wrong_literal_is_no_new_type(value_type: Any, fields: Any, dlq: str | None, count: str) -> None:
    app = RedBroker()
    app.topic("amounts", value=value_type).group("ledger", dlq=dlq).on(value_type)(lambda event: None)
    async with app.test() as t:
        await app.send_bytes("amounts", json.dumps(fields).encode())
        await t.settle()
        [health] = app.health()["subscriptions"]
        t.failures.clear()  # some cases fail on purpose
    assert [name for name in ("handled", "dead", "unhandled") if health[name]] == [count]


@pytest.mark.parametrize(
    ("class_name", "field", "value", "is_type"),
    [
        ("Order", "event", "paid", True),
        ("Order", "action", "paid", True),
        ("Order", "eventType", "paid", True),
        ("Order", "EVENT_NAME", "paid", True),
        ("Order", "message_type", "paid", True),
        ("Paid", "status", "paid", True),
        ("OrderPaidEvent", "what", "shop.order.paid", True),
        ("Paid", "currency", "EUR", False),
        ("PriceEur", "currency", "EUR", False),
        ("Payment", "payment_type", "card", False),
        ("Event", "version", "1", False),
        ("Paid", "message", "ok", False),
    ],
)
def test_the_literal_of_a_single_class_is_a_type_or_a_constant(
    class_name: str, field: str, value: str, is_type: bool
) -> None:
    value_type = make_dataclass(class_name, [("id", int), (field, Literal[value])])
    types = RedBroker().topic("orders", value=value_type).group("ledger")._types
    record = ConsumerRecord("orders", 0, 0, 0, None, json.dumps({"id": 7, field: "other"}).encode())
    if is_type:
        assert types.read(record, [value_type], keeps_undecodable=True) == ("other", record)
    else:
        with pytest.raises(DeserializationError, match="does not fit"):
            types.read(record, [value_type], keeps_undecodable=True)
