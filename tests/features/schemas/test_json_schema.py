"""JSON Schema has the bytes of confluent-kafka."""

import json
from typing import Any

import pytest
from confluent_kafka.schema_registry.json_schema import JSONDeserializer, JSONSerializer
from pydantic import BaseModel

from redbroker import JsonSchema, SerializationError
from tests.support.schemas import BY_TOPIC, ORDER_JSON, VALUES, Order, http_registry, orders_with


class Cart(BaseModel):
    first: Order


PLAIN = {"id": 1, "cents": 5}
CASES = [
    (ORDER_JSON, Order(1, 5), PLAIN),
    (ORDER_JSON, PLAIN, PLAIN),
    (Cart.model_json_schema(), Cart(first=Order(1, 5)), {"first": PLAIN}),
    ({"type": "string"}, "ann", "ann"),
]


@pytest.mark.parametrize(("schema", "value", "plain"), CASES)
async def test_both_directions(schema: Any, value: Any, plain: Any) -> None:
    async with orders_with(type(value), JsonSchema(schema)) as (orders, t):
        theirs = JSONSerializer(json.dumps(schema), t.schema_registry, conf=BY_TOPIC)(plain, VALUES)
        await orders.app.send_bytes("orders", theirs)
        assert await t.sent("orders") == [value]
        await orders.register_schemas()
        _, ours = orders.encode(None, value)
        assert (ours[:5], json.loads(ours[5:])) == (theirs[:5], plain)  # some of its versions write spaces
        assert JSONDeserializer(None, None, t.schema_registry, BY_TOPIC)(ours, VALUES) == plain


async def test_wrong_values_and_schemas_are_named() -> None:
    async with orders_with(Order, JsonSchema(ORDER_JSON)) as (orders, _):
        with pytest.raises(SerializationError, match=r"\$\.cents does not match the JSON Schema, .* minimum: 0$"):
            await orders.send(Order(1, -5))
    with pytest.raises(ValueError, match="The JSON Schema is wrong: 'thing' is not valid"):
        JsonSchema({"type": "thing"})


async def test_a_reference_is_not_downloaded() -> None:
    with http_registry() as server:
        async with orders_with(dict, JsonSchema({"$ref": f"{server.name}/order.json"})) as (orders, _):
            with pytest.raises(SerializationError, match="Unresolvable"):
                await orders.send(PLAIN)
        assert not server.requests


@pytest.mark.parametrize(
    ("schema", "right", "wrong"),
    [
        ({"multipleOf": 0.01}, [cents / 100 for cents in range(-50, 500)] + [10**30], [0.015, 1e-9]),
        ({"pattern": r"^\p{Lu}\p{L}+$"}, ["Ärger"], ["ärger"]),
        ({"pattern": "^(?!0)"}, ["1"], ["0"]),
        (
            {"patternProperties": {r"^\p{L}$": {"type": "null"}}, "additionalProperties": False},
            [{"é": None}],
            [{"é": 1}, {"1": None}],
        ),
        (
            {"$schema": "http://json-schema.org/draft-07/schema#", "multipleOf": 0.01, "items": {"$ref": "#"}},
            [[4.02]],
            [[4.021]],
        ),
    ],
)
async def test_numbers_are_decimal_and_patterns_have_unicode_classes(schema: Any, right: Any, wrong: Any) -> None:
    async with orders_with(Any, JsonSchema(schema)) as (orders, _):
        await orders.register_schemas()
        for each in right:
            orders.encode(None, each)
        for each in wrong:
            with pytest.raises(SerializationError, match="does not match the JSON Schema"):
                orders.encode(None, each)
