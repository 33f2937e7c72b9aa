"""Commands and the console show records with a schema as JSON, and as bytes if the registry fails."""

import asyncio
import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
from confluent_kafka.schema_registry import Schema

from redbroker import Avro, Connection, JsonSchema, Producer, Protobuf, RedBroker
from redbroker.console import context
from redbroker.console.pages import messages
from redbroker.features.schemas.admin import schema_values
from redbroker.features.schemas.admin.schema_values import SchemaValues
from redbroker.settings.config import Settings
from redbroker.wire.records import Record
from tests.support.command import command
from tests.support.console import running_console
from tests.support.schemas import ORDER, ORDER_JSON, HttpRegistry, InvoiceMessage, avro_bytes, http_registry, record
from tests.support.servers import Server
from tests.support.waiting import until

NOTE = record(id="long", text="string", data="bytes")
VALUES = [
    '{"id":1,"text":"<b>\\u001b[31m","data":"YQ=="}',
    '{"total":{"cents":7},"at":null,"state":"PAID","lines":[],"tags":{}}',
    '{"id":3,"cents":5}',
]
OTHERS = [b"plain", b"\0\0\0\0\x63unknown"]


@pytest.fixture
def registry() -> Iterator[HttpRegistry]:
    with http_registry() as registry:
        yield registry


@pytest.fixture
def stored(valkey: Server, registry: HttpRegistry, monkeypatch: pytest.MonkeyPatch) -> None:
    """`orders` has the three formats and `OTHERS`. `dead` has a letter for each."""
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.url)
    monkeypatch.setenv("REDBROKER_SCHEMA_REGISTRY_URL", registry.url)
    values = {
        Avro(NOTE): {"id": 1, "text": "<b>\x1b[31m", "data": b"a"},
        Protobuf(InvoiceMessage): {"total": {"cents": 7}, "state": "PAID"},
        JsonSchema(ORDER_JSON): {"id": 3, "cents": 5},
    }

    async def fill() -> None:
        app = RedBroker()
        failing = []
        app.topic("dead", partitions=1)

        @app.topic("orders", partitions=1).subscribe(group="billing", dlq="dead")
        async def fail(value: bytes) -> None:
            failing.append(value)
            raise ValueError("no")

        async with app:
            for number, (schema, value) in enumerate(values.items()):
                topic = app.topic(f"t{number}", key=str, key_schema=Avro('"string"'), value=dict, value_schema=schema)
                await topic.register_schemas()
                key, data = topic.encode(f"key{number}", value)
                await app.send_bytes("orders", data, key=key)
            for data in OTHERS:
                await app.send_bytes("orders", data)
            await until(lambda: app.counts()[0].get("dead") == 5)

    asyncio.run(fill())


@pytest.mark.slow
@pytest.mark.usefixtures("stored")
def test_commands_print_json(registry: HttpRegistry) -> None:
    assert command("consume", "orders").lines == [*VALUES, *(each.decode() for each in OTHERS)]
    assert command("consume", "orders", "--key", "key1", "--keys").lines == [f"key1\t{VALUES[1]}"]
    assert command("consume", "orders", "--grep", "PAID").lines == [VALUES[1]]
    as_json, raw = (command("consume", "orders", "-n1", "--format", "json", *more).json for more in ([], ["--raw"]))
    assert as_json == {**raw, "decoded_key": "key0", "decoded_value": json.loads(VALUES[0])}
    assert "decoded_key" not in raw
    assert {"key        key1", VALUES[1]} < set(command("dlq", "show", "dead", "0:1").lines)
    assert command("dlq", "show", "dead", "0:2", "--format", "json").json["decoded_value"] == {"id": 3, "cents": 5}


@pytest.mark.slow
@pytest.mark.usefixtures("stored")
@pytest.mark.parametrize("fault", ["hang", "close"])
def test_commands_print_bytes_without_the_registry(
    registry: HttpRegistry, fault: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REDBROKER_SCHEMA_REGISTRY_TIMEOUT_MS", "200")
    raw = command("consume", "orders", "--raw").out
    registry.fault = fault
    printed = command("consume", "orders")
    letter = command("dlq", "show", "dead", "0:0")
    assert (printed.code, printed.out, letter.code) == (0, raw, 0)
    assert registry.failed <= 2
    for each in (printed, letter):
        [warning] = each.err.splitlines()
        assert warning.startswith(f"warning: The schema registry {registry.name} is unavailable")
    monkeypatch.delenv("REDBROKER_SCHEMA_REGISTRY_URL")
    assert command("consume", "orders") == (0, raw, "")


@pytest.mark.usefixtures("stored")
def test_a_schema_that_cannot_be_used_does_not_hide_others(registry: HttpRegistry) -> None:
    registry.as_text = True
    assert {VALUES[0], VALUES[2]} == set(command("consume", "orders").lines) & set(VALUES)


def test_json_keeps_long_numbers_and_goes_on_after_a_deep_record(
    valkey: Server, registry: HttpRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.url)
    monkeypatch.setenv("REDBROKER_SCHEMA_REGISTRY_URL", registry.url)
    head = registry.client.register_schema("sums-value", Schema("{}", "JSON")).to_bytes(5)

    async def fill() -> None:
        async with RedBroker() as app:
            for text in (b"[" * 900 + b"]" * 900, b"[NaN]", b"[\n%d,\r\n0.10000000000000000001]" % 10**30):
                await app.send_bytes("sums", head + text, key=b"k")

    asyncio.run(fill())
    found = [line.partition('"decoded_value":')[2] for line in command("consume", "sums", "--format", "json").lines]
    assert found == ["", "", f"[{10**30},0.10000000000000000001]}}"]


PAGES = ["/topics/orders", "/topics/orders/messages/0/1", "/dead-letters/dead", "/dead-letters/dead/0/1"]


@pytest.mark.slow
@pytest.mark.usefixtures("stored")
def test_the_console_shows_json(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(context, "SCHEMAS_S", 30)
    monkeypatch.setattr(messages, "SEARCH_S", 30)  # a search that loads a schema must end in one request
    with running_console(valkey.url) as site:
        for path in PAGES:
            assert "PAID" in site.text(path)
        assert "key1" in site.text("/topics/orders/keys")
        table = site.text("/topics/orders?from=start&column=id&column=total.cents")
        assert re.findall(r"key\d (\d)", table) == ["1", "7", "3"]
        assert 'data-column="total.cents"' in site.get("/topics/orders/fields?message=0:1").text
        assert 'data-column="total.cents"' in site.get("/topics/orders/rows/0/1").text
        assert "Value Protobuf 13 B" in site.text("/topics/orders/messages/0/1")
        assert "&lt;b&gt;" in site.get("/topics/orders/messages/0/0").text
        assert "Value binary" in site.text("/topics/orders/messages/0/4")
        assert site.get("/topics/orders/messages/0/2/value").content[5:] == VALUES[2].encode()
        assert "encoded with its schema" in site.text("/dead-letters/dead/0/2")
    with running_console(valkey.url) as site:  # it knows no schema yet
        for search, offset in {"id&q=1": 0, "total.cents&q=7": 1, "state&q=paid": 1, "id&q=3": 2}.items():
            page = site.get(f"/topics/orders?by=field&field={search}").text
            assert (", 1 found" in page, f"/messages/0/{offset}" in page) == (True, True), search


@pytest.mark.slow
@pytest.mark.usefixtures("stored")
def test_pages_do_not_wait_for_a_registry_that_hangs(
    valkey: Server, registry: HttpRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(context, "SCHEMAS_S", 0.05)
    registry.fault = "hang"
    with running_console(valkey.url, schema_registry_timeout_ms=60_000) as site:
        for path in PAGES:
            assert f"registry {registry.name} has not responded yet. Messages with a schema" in site.text(path)
        search = site.text("/topics/orders?by=field&field=id&q=1")
        assert "Partition 0 cannot be searched: The schema registry" in search
        assert "Nothing found" not in search
    assert registry.failed <= 1


@pytest.mark.usefixtures("stored")
def test_a_search_asks_for_a_registry_only_if_it_has_skipped_values(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("REDBROKER_SCHEMA_REGISTRY_URL")

    async def send_json(connection: Connection) -> None:
        async with Producer(connection) as producer:
            await producer.send("t0", b'{"data": {"id": 1}}')

    with running_console(valkey.url) as site:
        site.run(send_json)
        for term in ("1", "absent"):
            for topic, has_schemas in {"orders": True, "t0": False}.items():
                page = site.text(f"/topics/{topic}?by=field&field=id&q={term}")
                assert "Nothing found" in page
                assert ("schema_registry_url" in page) == has_schemas


def records(*values: bytes) -> list[Any]:
    return [Record(0, 0, None, each, []) for each in values]


async def test_a_registry_that_has_failed_is_requested_again_later(registry: HttpRegistry) -> None:
    now_s, data, registry.fault = 0.0, avro_bytes(registry.client, {"id": 1, "cents": 5}, ORDER), "close"
    values = SchemaValues(Settings(schema_registry_url=registry.url), lambda: now_s)
    assert "is unavailable" in await values.load(records(data))
    registry.fault = None
    assert "is unavailable" in await values.load(records(data))
    now_s += schema_values.BACKOFF_S + 1
    assert not await values.load(records(data))
    assert values.decode_or_keep(*records(data), "value") == b'{"id":1,"cents":5}'


async def test_other_binary_data_causes_few_requests(registry: HttpRegistry) -> None:
    data = avro_bytes(registry.client, {"id": 1, "cents": 5}, ORDER)
    values = SchemaValues(Settings(schema_registry_url=registry.url))
    assert not await values.load(records(*(number.to_bytes(5) for number in range(100, 1_000)), data, data))
    assert values.decode(*records(data), "value") is not None
    assert sum("/ids/" in each for each in registry.requests) == 1 + schema_values.UNKNOWN_IDS_MAX


async def test_a_value_whose_names_are_too_long_stays_bytes(
    registry: HttpRegistry, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(schema_values, "NAME_CHARS_MAX", 1_000)
    schema = record(all={"type": "array", "items": {"type": "enum", "name": "Long", "symbols": ["A" * 100]}})
    found = records(*(avro_bytes(registry.client, {"all": ["A" * 100] * count}, schema) for count in (9, 11)))
    values = SchemaValues(Settings(schema_registry_url=registry.url))
    await values.load(found)
    assert [values.decode(each, "value") is None for each in found] == [False, True]
