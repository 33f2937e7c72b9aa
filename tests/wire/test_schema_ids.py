"""The id of a schema can be in a header. It is not passed on with a value that was decoded."""

import json
from typing import Any

import pytest
from confluent_kafka import schema_registry
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import SerializationContext

from redbroker import Avro, Context, JsonSchema, Protobuf, RedBroker
from redbroker.features.schemas.admin.schema_values import SchemaValues
from redbroker.settings.config import Settings
from redbroker.wire.records import Record
from tests.support.schemas import BY_TOPIC, ORDER, ORDER_JSON, Order, OrderMessage, http_registry

pytestmark = pytest.mark.slow

CONFIG = {**BY_TOPIC, "schema.id.serializer": schema_registry.header_schema_id_serializer}


def written(client: Any, form: str) -> Record:
    headers: Any = [("trace", b"1")]
    values: Any = [{"id": 1, "cents": 0}, {"id": 2, "cents": 5}]
    if form == "protobuf":
        write = ProtobufSerializer(OrderMessage, client, CONFIG)
        values = [OrderMessage(**each) for each in values]
    elif form == "avro":
        write = AvroSerializer(client, json.dumps(ORDER), conf=CONFIG)
    else:
        write = JSONSerializer(json.dumps(ORDER_JSON), client, conf=CONFIG)
    key, value = map(write, values, (SerializationContext("orders", part, headers) for part in ("key", "value")))
    assert len(headers) == 3
    return Record(0, 0, key, value, headers)


@pytest.mark.parametrize(
    ("form", "schema"), [("avro", Avro(ORDER)), ("protobuf", Protobuf(OrderMessage)), ("json", JsonSchema(ORDER_JSON))]
)
async def test_handlers_and_streams_read_it(form: str, schema: Any) -> None:
    app = RedBroker(application_id="shop")
    seen = []
    for name in ("orders", "copies"):
        app.topic(name, key=Order, value=Order, key_schema=schema, value_schema=schema, partitions=1)
    app.stream("orders", timestamp=lambda order: 1_700_000_000_000 + order.id).to("copies")

    @app.topics["orders"].subscribe(group="billing")
    async def bill(order: Order, ctx: Context) -> None:
        seen.append((ctx.key, order, list(ctx.record.headers)))

    async with app.test() as t:
        record = written(t.schema_registry, form)
        await app.send_bytes("orders", record.value, key=record.key, headers=record.headers)
        await t.settle()
        copies = [(each.key, each.value, list(each.headers)) for each in await t.records("copies")]
    assert seen == copies == [(Order(1, 0), Order(2, 5), [("trace", b"1")])]


async def test_commands_and_the_console_read_it() -> None:
    with http_registry() as registry:
        record = written(registry.client, "protobuf")
        values = SchemaValues(Settings(schema_registry_url=registry.url))
        assert not await values.load([record])
    assert values.decode_record(record)[2:4] == (b'{"id":1,"cents":0}', b'{"id":2,"cents":5}')
