"""Schemas for tests, and a registry on 127.0.0.1 that can fail. It stores schemas in the mock of confluent-kafka."""

from __future__ import annotations

import base64
import contextlib
import json
import threading
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

from confluent_kafka.schema_registry import Schema, SchemaRegistryError, topic_subject_name_strategy
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format, timestamp_pb2

from redbroker import RedBroker
from redbroker.client.app.testing import AppTest
from redbroker.schemas.registry import mock_client

PASSWORD = "p%40ss/w0rd"
BY_TOPIC = {"subject.name.strategy": topic_subject_name_strategy}
VALUES = SerializationContext("orders", "value")


@dataclass
class Order:
    id: int
    cents: int


def record(name: str = "Order", **fields: Any) -> dict[str, Any]:
    """An Avro record. A field is its type, or a tuple of type and default."""
    return {
        "type": "record",
        "name": name,
        "fields": [
            {"name": field, **dict(zip(("type", "default"), kind if isinstance(kind, tuple) else [kind], strict=False))}
            for field, kind in fields.items()
        ],
    }


ORDER = record(id="long", cents="int")
ORDER_JSON = {
    "type": "object",
    "properties": {"id": {"type": "integer"}, "cents": {"type": "integer", "minimum": 0}},
    "required": ["id", "cents"],
}
MONEY_PROTO = """name: "money.proto" package: "shop" syntax: "proto3"
message_type { name: "Money" field { name: "cents" number: 1 type: TYPE_INT64 label: LABEL_OPTIONAL } }"""
ORDER_PROTO = """name: "order.proto" package: "shop" syntax: "proto3"
dependency: ["money.proto", "google/protobuf/timestamp.proto"]
enum_type { name: "State" value { name: "NEW" number: 0 } value { name: "PAID" number: 1 } }
message_type {
  name: "Order"
  field { name: "id" number: 1 type: TYPE_INT64 label: LABEL_OPTIONAL }
  field { name: "cents" number: 2 type: TYPE_INT32 label: LABEL_OPTIONAL }
}
message_type {
  name: "Invoice"
  field { name: "total" number: 1 type_name: ".shop.Money" type: TYPE_MESSAGE label: LABEL_OPTIONAL }
  field { name: "at" number: 2 type_name: ".google.protobuf.Timestamp" type: TYPE_MESSAGE label: LABEL_OPTIONAL }
  field { name: "state" number: 3 type_name: ".shop.State" type: TYPE_ENUM label: LABEL_OPTIONAL }
  field { name: "lines" number: 4 type_name: ".shop.Invoice.Line" type: TYPE_MESSAGE label: LABEL_REPEATED }
  field { name: "tags" number: 5 type_name: ".shop.Invoice.TagsEntry" type: TYPE_MESSAGE label: LABEL_REPEATED }
  nested_type {
    name: "TagsEntry" options { map_entry: true }
    field { name: "key" number: 1 type: TYPE_STRING label: LABEL_OPTIONAL }
    field { name: "value" number: 2 type: TYPE_BYTES label: LABEL_OPTIONAL }
  }
  nested_type { name: "Line" field { name: "text" number: 1 type: TYPE_STRING label: LABEL_OPTIONAL } }
}"""
POOL = descriptor_pool.DescriptorPool()
POOL.AddSerializedFile(timestamp_pb2.DESCRIPTOR.serialized_pb)
for text in (MONEY_PROTO, ORDER_PROTO):
    POOL.Add(text_format.Parse(text, descriptor_pb2.FileDescriptorProto()))
OrderMessage, InvoiceMessage, LineMessage = (
    message_factory.GetMessageClass(POOL.FindMessageTypeByName(f"shop.{name}"))
    for name in ("Order", "Invoice", "Invoice.Line")
)


def avro_bytes(client: Any, value: Any, schema: Any = ORDER, context: Any = VALUES) -> bytes:
    """A value as confluent-kafka's serializer writes it."""
    return AvroSerializer(client, json.dumps(schema), conf=BY_TOPIC)(value, context)


class HttpRegistry(ThreadingHTTPServer):
    """`url` has the password. `client` reads and writes the schemas directly.

    fault      None, "hang", "close", or status and body of each response
    as_text    Protobuf as in Karapace: the text of the file, and an error for format=serialized
    failed     how many requests have met the fault
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Responses)
        self.name = f"http://127.0.0.1:{self.server_port}"
        self.url = self.name.replace("//", f"//ann:{PASSWORD}@")
        self.client, self.requests, self.failed = mock_client(), [], 0
        self.fault: Any = None
        self.as_text = False
        self.stopped = threading.Event()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """A client has not waited."""


class Responses(BaseHTTPRequestHandler):
    server: HttpRegistry

    def do_GET(self) -> None:
        registry, body = self.server, self.rfile.read(int(self.headers.get("Content-Length", 0)))
        registry.requests.append(f"{self.command} {self.path}")
        fault = registry.fault
        registry.failed += fault is not None
        if fault == "hang":
            registry.stopped.wait(60)
        elif fault != "close":
            status, content = fault or self.response(body)
            data = content if isinstance(content, bytes) else json.dumps(content).encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

    do_POST = do_GET

    def response(self, body: bytes) -> tuple[int, Any]:
        if self.headers["Authorization"] != "Basic " + base64.b64encode(b"ann:p@ss/w0rd").decode():
            return 401, {"error_code": 401, "message": "Unauthorized"}
        client = self.server.client
        try:
            match self.path.partition("?")[0].split("/")[1:]:
                case ["schemas", "ids", id] if self.server.as_text and client.get_schema(int(id)).references:
                    text = {"schemaType": "PROTOBUF", "schema": "message Order { int64 id = 1; }"}
                    return (500, b"Internal Server Error") if "serialized" in self.path else (200, text)
                case ["schemas", "ids", id]:
                    return 200, client.get_schema(int(id)).to_dict()
                case ["subjects", subject, "versions"]:
                    return 200, {"id": client.register_schema(subject, Schema.from_dict(json.loads(body)))}
                case ["subjects", subject, "versions", version]:
                    return 200, client.get_version(subject, int(version)).to_dict()
                case ["subjects", subject]:
                    return 200, client.lookup_schema(subject, Schema.from_dict(json.loads(body))).to_dict()
        except SchemaRegistryError as error:
            return 404, {"error_code": 40403, "message": error.error_message}
        return 404, {"error_code": 404, "message": "HTTP 404 Not Found"}

    def log_message(self, format: str, *args: Any) -> None:
        """Print nothing."""


@contextlib.contextmanager
def http_registry() -> Iterator[HttpRegistry]:
    with HttpRegistry() as registry:
        thread = threading.Thread(target=registry.serve_forever, args=[0.01])
        thread.start()
        try:
            yield registry
        finally:
            registry.stopped.set()
            registry.shutdown()
            thread.join()


@contextlib.asynccontextmanager
async def orders_with(kind: Any, schema: Any) -> AsyncIterator[tuple[Any, AppTest]]:
    """The topic `orders` of an app, and its test."""
    orders = RedBroker().topic("orders", value=kind, value_schema=schema, partitions=1)
    async with orders.app.test() as t:
        yield orders, t
