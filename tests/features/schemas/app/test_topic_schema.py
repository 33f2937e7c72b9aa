"""Topics with schemas: in handlers and streams, with old and new versions, and while the registry fails."""

import asyncio
import logging
import subprocess
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest
from confluent_kafka.schema_registry import Schema

from redbroker import (
    Avro,
    Context,
    DeliveryError,
    JsonSchema,
    Protobuf,
    RedBroker,
    Retry,
    SerializationError,
    SettingsError,
)
from redbroker.app.sending.handler_call import CURRENT_CALL
from redbroker.features.schemas.app import topic_schema
from redbroker.features.schemas.registry import Registry
from tests.support.apps import instance_of
from tests.support.schemas import (
    ORDER,
    ORDER_JSON,
    HttpRegistry,
    Order,
    OrderMessage,
    avro_bytes,
    http_registry,
    record,
)
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

SCHEMAS = [Avro(ORDER), Protobuf(OrderMessage), JsonSchema(ORDER_JSON)]
INCOMPATIBLE = 409, {"error_code": 409, "message": "Schema being registered is incompatible with an earlier schema"}


@pytest.fixture
def registry(monkeypatch: pytest.MonkeyPatch) -> Iterator[HttpRegistry]:
    monkeypatch.setattr(topic_schema, "BACKOFF_S_MAX", 0.05)
    monkeypatch.setattr(topic_schema, "LAG_S", 0)
    with http_registry() as registry:
        yield registry


def app_of(valkey: Server, registry: HttpRegistry, **settings: Any) -> RedBroker:
    return RedBroker(valkey.url, schema_registry_url=registry.url, **{"schema_registry_timeout_ms": 300, **settings})


def collect(app: RedBroker, topic: str) -> list[Any]:
    """The values of a topic, as they arrive."""
    found: list[Any] = []

    @app.topics[topic].subscribe(group="test")
    async def add(value: Any) -> None:
        found.append(value)

    return found


@pytest.mark.parametrize("schema", SCHEMAS, ids=lambda each: type(each).__name__)
async def test_handlers_results_and_retries_use_the_schemas(schema: Any) -> None:
    app = RedBroker(schema_registry_url="http://127.0.0.1:1")  # a test does not use it
    orders = app.topic("orders", key=Order, value=Order, key_schema=schema, value_schema=schema)
    for name in ("doubled", "copies", "blocking"):
        app.topic(name, key=Order, value=Order, key_schema=schema, value_schema=schema)

    @orders.subscribe(group="double", to="doubled", retry=Retry(attempts=2))
    def double(order: Order, ctx: Context) -> Order:
        if ctx.attempt == 1:
            raise ConnectionError
        app.topics["blocking"].blocking.send(order)
        return Order(order.id, 2 * order.cents)

    @orders.subscribe(group="copy", exactly_once=True)
    async def copy(order: Order, ctx: Context) -> None:
        await ctx.send("copies", order)

    for _ in range(2):  # the second test has a new registry
        async with app.test() as t:
            await t.send("orders", Order(1, 500), key=Order(9, 0))
            await t.advance(5)
            assert [(each.key, each.value) for each in await t.records("doubled")] == [(Order(9, 0), Order(1, 1000))]
            assert await t.sent("copies") == await t.sent("blocking") == [Order(1, 500)]
            assert {"orders-key", "orders-value", "doubled-value"} < set(t.schema_registry.get_subjects())
            assert t.failures


async def test_old_and_new_schemas_are_side_by_side_and_others_are_undecodable() -> None:
    @dataclass
    class Current:
        id: int
        currency: str

    app = RedBroker()
    schema = Avro(record(id="long", currency=("string", "EUR")))
    orders = app.topic("orders", value=Current, value_schema=schema, partitions=1)
    seen = []
    orders.subscribe(group="billing", dlq="dead")(seen.append)
    async with app.test() as t:
        client = t.schema_registry
        old = avro_bytes(client, {"id": 1, "cents": 5})
        new = avro_bytes(
            client, {"note": "", "id": 2, "currency": "USD"}, record(note="string", id="int", currency="string")
        )
        json_id = client.register_schema("other", Schema("{}", "JSON"))
        bad = {
            b'{"id": 1}': "does not begin with the magic byte 0 and a schema id",
            b"\0\0": "does not begin with the magic byte",
            b"\0\xff\0\0\0\2": "does not begin with the magic byte",
            b"\0\0\0\3\xe7\2": "its schema 999 is not in the registry mock://",
            old[:5]: "its bytes do not match its Avro schema",
            avro_bytes(client, {"id": "one"}, record(id="string")): "its schema is incompatible with that of the app",
            b"\0" + json_id.to_bytes(4) + b"{}": "it is JSON, and the topic is declared with AVRO",
        }
        for data in (old, *bad, new, None):
            await app.send_bytes("orders", data)
        await t.settle()
        assert seen == [Current(1, "EUR"), Current(2, "USD"), None]
        causes = {each.value: dict(each.headers)["redbroker-cause"].decode() for each in await t.records("dead")}
        assert causes.keys() == bad.keys()
        assert not [causes[data] for data, why in bad.items() if why not in causes[data]]
        assert len(client.get_versions("orders-value")) == 3  # the reader has registered none


FAULTS = [
    "hang",
    "close",
    (503, b"busy"),
    (404, b"<h1>Not Found</h1>"),
    (404, {"error_code": 404, "message": "HTTP 404 Not Found"}),
    (401, {"error_code": 40101, "message": "Unauthorized"}),
    (200, b"<h1>Log in</h1>"),
    (200, {}),
]


async def test_records_wait_while_the_registry_fails(
    valkey: Server, registry: HttpRegistry, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    app = app_of(valkey, registry)
    seen = []
    orders = app.topic("orders", value=Order, value_schema=Avro(ORDER), partitions=2)
    orders.subscribe(group="billing", dlq="dead", timeout_s=5, parallel_by_key=8)(seen.append)
    app.topic("lines", value=str)
    lines = collect(app, "lines")
    data = avro_bytes(registry.client, {"id": 1, "cents": 5})
    registry.fault = "hang"
    async with app:
        for number in range(20):
            await app.send_bytes("orders", data, key=b"%d" % number)
        for registry.fault in FAULTS:
            await until(lambda enough=registry.failed + 2: registry.failed >= enough)
        await app.send("lines", "other topics go on")
        await until(lambda: lines)
        assert not seen
        registry.fault = None
        await until(lambda: len(seen) == 20)
        assert app.counts()[0].keys() == {"orders", "lines"}
    assert len(registry.requests) == registry.failed + 1
    [warning] = [each.getMessage() for each in caplog.records if "is unavailable" in each.getMessage()]
    assert f"The schema registry {registry.name} is unavailable (ReadTimeout" in warning
    assert "responds again" in caplog.text
    assert "w0rd" not in caplog.text


async def test_a_batch_waits_for_its_schemas_and_leaves_out_what_cannot_be_decoded(
    valkey: Server, registry: HttpRegistry
) -> None:
    app = app_of(valkey, registry)
    batches = []
    orders = app.topic("orders", value=Order, value_schema=Avro(ORDER), partitions=1)
    app.topic("dead")
    dead = collect(app, "dead")
    unknown = b"\0\0\0\3\xe7\2"

    @orders.subscribe(group="bulk", batch=3, batch_wait="1m", dlq="dead")
    async def insert(some: list[Order]) -> None:
        batches.append(some)

    old = avro_bytes(registry.client, {"id": 1, "cents": 5})
    new = avro_bytes(registry.client, {"id": 2, "note": "", "cents": 6}, record(id="long", note="string", cents="int"))
    registry.fault = "close"
    async with app:
        for data in (old, unknown, new):
            await app.send_bytes("orders", data)
        await until(lambda: registry.failed >= 2)
        registry.fault = None
        await until(lambda: batches and dead)
    assert (batches, dead) == ([[Order(1, 5), Order(2, 6)]], [unknown])


async def test_the_event_loop_runs_and_the_app_stops_while_the_registry_hangs(
    valkey: Server, registry: HttpRegistry
) -> None:
    app = app_of(valkey, registry, schema_registry_timeout_ms=60_000)
    seen: list[Order] = []
    app.topic("orders", value=Order, value_schema=Avro(ORDER)).subscribe(group="a", drain_s=0.05)(seen.append)
    registry.fault = "hang"
    async with asyncio.timeout(30), app:
        await app.send_bytes("orders", avro_bytes(registry.client, {"id": 1, "cents": 5}))
        await until(lambda: registry.failed)
    registry.fault = None
    async with app:
        await until(lambda: seen == [Order(1, 5)])


def declare_sender(app: RedBroker, way: str) -> tuple[list[Any], list[Any]]:
    """Declare a handler that has 0.5 s to send an order for an id. Return the orders and dead letters that arrive."""
    orders = app.topic("orders", value=Order, value_schema=Avro(ORDER), partitions=1)

    async def result(id: int) -> Order:
        return Order(id, 5)

    async def send(id: int) -> None:
        await orders.send(Order(id, 5))

    async def with_context(id: int, ctx: Context) -> None:
        await ctx.send("orders", Order(id, 5))

    def blocking(id: int) -> None:
        orders.blocking.send(Order(id, 5))

    handler = {"send": send, "ctx": with_context, "blocking": blocking}.get(way, result)
    options: Any = {"to": "orders", "dlq": "dead", "timeout_s": 0.5, "exactly_once": way == "exactly_once"}
    app.topic("ids", value=int, partitions=1).subscribe(group="a", **options)(handler)
    app.topic("dead")
    return collect(app, "orders"), collect(app, "dead")


@pytest.fixture
def outage(monkeypatch: pytest.MonkeyPatch) -> None:
    """For virtual time: a registry in memory takes 10 s for each response, and its requests need no thread."""

    async def run_late(self: Registry, work: Callable[[], Any]) -> Any:
        await asyncio.sleep(10)
        return work()

    monkeypatch.setattr(Registry, "run_in_thread", run_late)


@pytest.mark.virtual_time
@pytest.mark.usefixtures("outage")
@pytest.mark.parametrize("way", ["to", "exactly_once", "send", "ctx"])
async def test_a_handler_that_sends_waits_beyond_its_limits(valkey: Server, way: str) -> None:
    app = RedBroker(valkey.url, schema_registry_url="mock://outage", max_block_ms=200)
    seen, dead = declare_sender(app, way)
    async with app:
        await app.send("ids", 1)
        await asyncio.sleep(5)
        assert not seen
        await until(lambda: seen or dead, 60)
    assert (seen, dead) == ([Order(1, 5)], [])


async def test_the_time_limit_of_a_synchronous_handler_stops_during_the_wait(
    valkey: Server, registry: HttpRegistry
) -> None:
    app = app_of(valkey, registry)
    orders = app.topic("orders", value=Order, value_schema=Avro(ORDER), partitions=1)
    calls = []

    @app.topic("ids", value=int).subscribe(group="a", timeout_s=60)
    def send(id: int) -> None:
        calls.append(CURRENT_CALL.get())
        orders.blocking.send(Order(id, 5))

    seen = collect(app, "orders")
    registry.fault = "hang"
    async with app:
        await app.send("ids", 1)
        await until(lambda: calls and calls[0].limit._timer.when() is None)
        registry.fault = None
        await until(lambda: seen)
    assert seen == [Order(1, 5)]


@pytest.mark.long
@pytest.mark.flaky(reruns=1, reason="without the wait for a real registry, the handler must end within 0.5 s")
@pytest.mark.parametrize("way", ["to", "exactly_once", "send", "ctx", "blocking"])
async def test_a_handler_that_sends_waits_for_a_real_registry(valkey: Server, registry: HttpRegistry, way: str) -> None:
    app = app_of(valkey, registry, max_block_ms=200)
    seen, dead = declare_sender(app, way)
    registry.fault = "hang"
    async with app:
        await app.send("ids", 1)
        await until(lambda: registry.failed >= 3 or dead)  # two timeouts of 0.3 s
        registry.fault = None
        await until(lambda: seen or dead)
    assert (seen, dead) == ([Order(1, 5)], [])


async def test_the_time_limit_applies_again_after_the_wait(
    valkey: Server, registry: HttpRegistry, caplog: pytest.LogCaptureFixture
) -> None:
    app = app_of(valkey, registry)
    orders = app.topic("orders", value=Order, value_schema=Avro(ORDER))

    @app.topic("ids", value=int).subscribe(group="a", timeout_s=0.2)
    async def hang(id: int) -> None:
        await orders.send(Order(id, 5))
        await asyncio.Event().wait()

    async with app:
        await app.send("ids", 1)
        await until(lambda: "its key waits until it succeeds: TimeoutError" in caplog.text)


@pytest.mark.virtual_time
@pytest.mark.usefixtures("outage")
async def test_the_time_limit_waits_for_the_last_of_several_sends(valkey: Server) -> None:
    app = RedBroker(valkey.url, schema_registry_url="mock://outage")
    orders = app.topic("orders", value=Order, value_schema=Avro(ORDER))

    @app.topic("ids", value=int).subscribe(group="a", timeout_s=0.5)
    async def send_twice(id: int) -> None:
        first, second = (asyncio.create_task(orders.send(Order(id, cents))) for cents in (4, 5))
        await asyncio.sleep(0.05)
        first.cancel()
        await second

    seen = collect(app, "orders")
    async with app:
        await app.send("ids", 1)
        await until(lambda: seen or instance_of(app).failure, 60)
    assert seen == [Order(1, 5)]


@pytest.mark.parametrize("error", [SystemExit(1), asyncio.CancelledError()])
async def test_a_deserializer_that_exits_fails_only_its_record(error: BaseException) -> None:
    def read(data: bytes) -> int:
        if data == b"1":
            raise error
        return int(data)

    app = RedBroker()
    seen = []
    app.topic("ids", value=int, value_deserializer=read, partitions=1).subscribe(group="a", dlq="dead")(seen.append)
    async with app.test() as t:
        for id in range(3):
            await t.send("ids", id)
        assert (seen, len(await t.sent("dead"))) == ([0, 2], 1)


async def test_other_sends_fail_with_the_reason(
    valkey: Server, registry: HttpRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    app = app_of(valkey, registry, max_block_ms=700, schema_registry_timeout_ms=5_000)
    orders = app.topic("orders", value=Order, value_schema=Avro(ORDER))
    async with app:
        registry.fault = "close"
        with pytest.raises(DeliveryError, match=rf"registry {registry.name} .* for orders was not sent \(max_block_ms"):
            await orders.send(Order(1, 5))
        registry.fault = INCOMPATIBLE
        before = registry.failed
        for _ in range(3):
            with pytest.raises(SerializationError, match=r"of orders \(subject orders-value\): .* incompatible .* Fix"):
                await orders.register_schemas()
        assert registry.failed <= before + 2  # one may be of the first send
        registry.fault = None
        monkeypatch.setattr(topic_schema, "REJECTED_S", 0)
        await asyncio.gather(*(orders.send(Order(id, 5)) for id in range(10)))
        assert len(registry.requests) - registry.failed in (1, 2)  # that of the first send can also arrive only now
        registry.fault = "close"
        await orders.send(Order(1, 5))  # it needs the registry only once


async def test_a_schema_can_be_looked_up_under_another_subject(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topic_schema, "REJECTED_S", 0)
    app = RedBroker()
    copies = app.topic("copies", value=Order, value_schema=Avro(ORDER, subject="orders-value", register=False))
    async with app.test() as t:
        with pytest.raises(SerializationError, match=r"does not have the value schema .* remove register=False"):
            await copies.send(Order(1, 5))
        data = avro_bytes(t.schema_registry, {"id": 1, "cents": 5})
        await copies.send(Order(1, 5))
        assert copies.encode(None, Order(1, 5)) == (None, data)


# --- streams ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("schema", SCHEMAS, ids=lambda each: type(each).__name__)
async def test_streams_and_tables_use_the_schemas(schema: Any) -> None:
    app = RedBroker(application_id="shop")
    kind = OrderMessage if isinstance(schema, Protobuf) else Order
    for name in ("prices", "orders", "totals"):
        app.topic(name, key=int, key_schema=Avro('"long"'), value=kind, value_schema=schema, partitions=2)
    joined = app.stream("orders").join(app.table("prices"), lambda a, b: kind(id=a.id, cents=a.cents * b.cents))
    joined.to("totals")
    async with app.test() as t:
        for id in range(4):  # each topic has another id for the schema of its keys
            await t.send("prices", kind(id=id, cents=100), key=id)
            await t.send("orders", kind(id=id, cents=id), key=id)
        await t.advance(60)
        assert {each.key: each.value.cents for each in await t.records("totals")} == {0: 0, 1: 100, 2: 200, 3: 300}
        assert await app.query("prices").get(2) == kind(id=2, cents=100)


async def test_streams_wait_for_the_registry_and_their_state_needs_none(valkey: Server, registry: HttpRegistry) -> None:
    def shop() -> RedBroker:
        app = app_of(valkey, registry, application_id="shop")
        for name in ("orders", "copies"):
            app.topic(name, key=str, value=Order, value_schema=Avro(ORDER), partitions=1)
        app.stream("orders", on_failure="skip").to_table(store="latest")
        app.stream("ids", value=int, on_failure="skip", partitions=1).map(lambda id: Order(id, 0)).to("copies")
        return app

    app = shop()
    registry.fault = "close"
    copies = collect(app, "copies")
    async with app:
        await app.send_bytes("orders", avro_bytes(registry.client, {"id": 1, "cents": 5}), key=b"ann")
        await app.send("ids", 7)
        await until(lambda: min(sum(way in each for each in registry.requests) for way in ("GET", "POST")) >= 2)
        registry.fault = None
        await until(lambda: copies == [Order(7, 0)])
        await until(lambda: app.query("latest").get("ann"))
    app = shop()
    registry.fault = "close"
    async with app.sending():
        assert await app.query("latest").get("ann") == Order(1, 5)


async def test_a_rejected_schema_holds_a_stream_and_skips_no_record(valkey: Server, registry: HttpRegistry) -> None:
    app = app_of(valkey, registry, application_id="shop")
    registry.fault = INCOMPATIBLE
    app.topic("orders", value=Order, value_schema=Avro(ORDER))
    app.stream("ids", value=int, on_failure="skip", partitions=1).map(lambda id: Order(id, 0)).to("orders")
    async with app:
        await app.send("ids", 7)
        await until(lambda: app.health()["streams"]["held_tasks"])
        assert "rejects the value schema of orders" in app.health()["streams"]["problem"]


# --- declarations ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        ({"value": Order, "value_schema": ORDER}, r"value_schema is a dict\. Fix: Avro"),
        ({"key_schema": Avro(ORDER)}, r"key_schema needs a type\. Fix: add key=dict"),
        ({"value": OrderMessage, "value_schema": Avro(ORDER)}, r"Fix: value_schema=Protobuf\(Order\)"),
        ({"value": Order, "value_schema": Avro(ORDER), "value_serializer": bytes}, "Fix: remove one of them"),
    ],
)
def test_wrong_declarations_name_the_fix(arguments: Any, sentence: str) -> None:
    with pytest.raises(TypeError, match=sentence):
        RedBroker().topic("orders", **arguments)


async def test_the_registry_has_no_default_address(valkey: Server) -> None:
    app = RedBroker(valkey.url)
    app.topic("orders", value=Order, value_schema=Avro(ORDER))
    with pytest.raises(SettingsError, match="Fix: set REDBROKER_SCHEMA_REGISTRY_URL"):
        await app.__aenter__()
    with pytest.raises(SettingsError, match=r"^schema_registry_url is wrong: expected a URL that begins with http"):
        RedBroker(schema_registry_url="ann:secret@127.0.0.1:8081")


WITHOUT_THE_EXTRA = """
import sys
import redbroker.cli.consume, redbroker.cli.dlq
redbroker.RedBroker().topic("orders", value=dict)
assert not [name for name in sys.modules if name.startswith(("redbroker.features.schemas", "confluent", "fastavro"))]
sys.modules["confluent_kafka"] = None
from redbroker import *
for each in (Avro, Protobuf, JsonSchema):
    try:
        each()
    except ImportError as error:
        print(error)
"""


def test_only_schemas_need_the_extra_and_name_it() -> None:
    done = subprocess.run([sys.executable, "-c", WITHOUT_THE_EXTRA], capture_output=True, text=True, check=False)
    assert done.stdout.count('Fix: run `pip install ".[schemas]"` in your clone') == 3, done.stderr


async def test_a_job_in_its_own_process_sends(valkey: Server) -> None:
    with http_registry() as registry:
        app = RedBroker(valkey.url, schema_registry_url=registry.url)
        orders = app.topic("orders", value=Order, value_schema=Avro(ORDER), partitions=1)
        received: list[Order] = []
        orders.subscribe(group="billing")(received.append)

        @app.queue("imports").function(own_process=True)
        def load(id: int) -> None:
            orders.blocking.send(Order(id, 5))

        async with app:
            await load.send(1)
            await until(lambda: received)
        assert received == [Order(1, 5)]
