"""A registry that fails, or a schema that cannot be used, lets records wait. It changes no result."""

import asyncio
import json
from collections.abc import Iterator
from typing import Any

import pytest
from confluent_kafka.schema_registry import Schema, SchemaReference

from redbroker import Avro, RedBroker
from redbroker.features.schemas.app import topic_schema
from tests.support.schemas import ORDER, HttpRegistry, Order, avro_bytes, http_registry, record
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


ENCRYPTED = {"domainRules": [{"name": "secret", "kind": "TRANSFORM", "mode": "WRITEREAD", "type": "ENCRYPT"}]}


@pytest.fixture
def registry(monkeypatch: pytest.MonkeyPatch) -> Iterator[HttpRegistry]:
    monkeypatch.setattr(topic_schema, "BACKOFF_S_MAX", 0.05)
    with http_registry() as registry:
        yield registry


@pytest.mark.parametrize(
    ("schema", "why"),
    [
        (Schema(json.dumps(record(id="huge")), "AVRO"), "it does not define the type huge"),
        (Schema('"Order"', "AVRO", [SchemaReference("Order", "deleted", 1)]), "a schema that it refers to is missing"),
        (Schema("{}", "THRIFT"), "it is THRIFT, which is not supported"),
        (Schema.from_dict({"schema": json.dumps(ORDER), "ruleSet": ENCRYPTED}), "rules that change values"),
        (None, "it has no schemas at all"),
    ],
)
async def test_only_the_partition_waits_and_health_says_why(
    valkey: Server, registry: HttpRegistry, schema: Any, why: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(valkey.url, schema_registry_url=registry.url)
    seen = []
    orders = app.topic("orders", value=Order, value_schema=Avro(ORDER), partitions=2)
    orders.subscribe(group="billing", dlq="dead", stuck_after_s=1e-6, drain_s=0.01)(seen.append)
    id = 50 if schema is None else registry.client.register_schema("orders-value", schema)
    async with app:
        await app.send_bytes("orders", id.to_bytes(5) + b"\2\2", partition=0)
        await until(lambda: why in app.health()["schema_waits"].get("orders", ""))
        assert app.health()["healthy"]
        assert why in caplog.text
        if schema is not None:
            await app.send_bytes("orders", avro_bytes(registry.client, {"id": 2, "cents": 5}), partition=1)
            await until(lambda: seen == [Order(2, 5)])
        assert app.health()["subscriptions"][0]["dead"] == 0


async def test_a_handler_that_waits_to_send_is_not_stuck_but_one_that_hangs_is(
    valkey: Server, registry: HttpRegistry
) -> None:
    app = RedBroker(valkey.url, schema_registry_url=registry.url)
    registry.fault = "close"
    orders = app.topic("orders", value=Order, value_schema=Avro(ORDER))
    ids = app.topic("ids", value=int)

    @ids.subscribe(group="sends", stuck_after_s=1e-6, drain_s=0.01)
    async def send(id: int) -> None:
        await orders.send(Order(id, 5))

    @ids.subscribe(group="hangs", stuck_after_s=1e-6, drain_s=0.01)
    async def hang(id: int) -> None:
        await asyncio.Event().wait()

    def stuck() -> list[bool]:
        return [each["state"] == "stuck" for each in app.health()["subscriptions"]]

    async with app:
        await ids.send(1)
        await until(lambda: app.health()["schema_waits"] and stuck() == [False, True])
        registry.fault = None
        await until(lambda: not app.health()["schema_waits"])


async def test_streams_keep_the_order_of_times_that_are_in_values(valkey: Server, registry: HttpRegistry) -> None:
    app = RedBroker(valkey.url, schema_registry_url=registry.url, application_id="shop")
    seen = []
    for name in ("even", "odd"):
        app.topic(name, key=str, value=Order, value_schema=Avro(ORDER), partitions=1)
    even, odd = (app.stream(name, timestamp=lambda order: 1_700_000_000_000 + order.id) for name in ("even", "odd"))
    even.merge(odd).peek(lambda order: seen.append(order.id))
    async with app.sending():
        for id in (2, 3, 4, 5, 6, 7):
            schema = record(id="long", cents="int", **{f"new{id}": "null"})
            data = avro_bytes(registry.client, {"id": id, "cents": 5, f"new{id}": None}, schema)
            await app.send_bytes("odd" if id % 2 else "even", data, key=b"k")
    registry.fault = "close"
    async with app:
        await until(lambda: registry.failed >= 3)
        registry.fault = None
        await until(lambda: len(seen) == 6)
    assert seen == [2, 3, 4, 5, 6, 7]


@pytest.mark.parametrize(("way", "code"), [("handler", 40403), ("batch", 40403), ("stream", 40403), ("handler", 42201)])
async def test_a_registry_that_lags_or_refuses_causes_no_dead_letter(
    valkey: Server, registry: HttpRegistry, monkeypatch: pytest.MonkeyPatch, way: str, code: int
) -> None:
    monkeypatch.setattr(topic_schema, "LAG_S", 600 if code == 40403 else 0)
    app = RedBroker(valkey.url, schema_registry_url=registry.url, application_id="shop")
    seen = []
    orders = app.topic("orders", key=str, value=Order, value_schema=Avro(ORDER), partitions=1)
    if way == "stream":
        app.stream("orders").peek(lambda order: seen.append(order))
    elif way == "batch":
        orders.subscribe(group="billing", dlq="dead", batch=1)(seen.extend)
    else:
        orders.subscribe(group="billing", dlq="dead")(seen.append)
    registry.fault = code // 100, {"error_code": code, "message": "Not here"}
    async with app:
        await app.send_bytes("orders", avro_bytes(registry.client, {"id": 2, "cents": 5}), key=b"k")
        await until(lambda: app.health()["schema_waits"])
        registry.fault = None
        await until(lambda: seen == [Order(2, 5)])
