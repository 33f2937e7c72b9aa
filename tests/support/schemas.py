"""Schemas for tests, and a registry on 127.0.0.1 that can fail.

It answers as Karapace does: see `tests/kafka_clients/schemas`.
It also has GUIDs and contexts, as in Confluent's manual.
"""

import base64
import contextlib
import json
import threading
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import parse_qs, unquote, urlsplit

from confluent_kafka.schema_registry import Schema, SchemaRegistryError, topic_subject_name_strategy
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import SerializationContext
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory, text_format, timestamp_pb2

from redbroker import RedBroker
from redbroker.app.testing.app_test import AppTest
from redbroker.features.schemas.registry import extract_context, get_mock_client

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


def logical(kind: str, name: str, /, **more: Any) -> dict[str, Any]:
    return {"type": kind, "logicalType": name, **more}


def with_schema(client: Any, schema: Any, data: bytes, subject: str = "other") -> bytes:
    """Avro's bytes with the id of their schema."""
    return client.register_schema(subject, Schema(json.dumps(schema), "AVRO")).to_bytes(5) + data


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
ORDER_TEXT = """// message Old {
enum State { NEW = 0; PAID = 1; }
message Order { int64 id = 1 [json_name = "}"]; oneof price { int32 cents = 2; } }
message Invoice { /* } */ message TagsEntry {} message Line { string text = 1; } }"""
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


def registered(client: Any, subject: str, schema: Any) -> int:
    """A schema has the same id in all subjects. The mock alone would count on."""
    store = client._store
    last = store.max_id
    store.max_id = next((id - 1 for id in range(1, last + 1) if client.get_schema(id) == schema), last)
    id = client.register_schema(subject, schema)
    store.max_id = max(last, id)
    return id


class HttpRegistry(ThreadingHTTPServer):
    """`url` has the password. `client` reads and writes the schemas directly.

    fault      None, "hang", "close", or status and body of each response
    as_text    Protobuf as in Karapace: the text of the file, and an error for format=serialized
    by_subject an id is only found with its own subject, or with none
    failed     how many requests have met the fault
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Responses)
        self.name = f"http://127.0.0.1:{self.server_port}"
        self.url = self.name.replace("//", f"//ann:{PASSWORD}@")
        self.client = get_mock_client()
        self.requests = []
        self.failed = 0
        self.contexts = defaultdict(get_mock_client, {"": self.client})
        self.fault: Any = None
        self.as_text = False
        self.by_subject = False
        self.stopped = threading.Event()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """A client has not waited."""


class Responses(BaseHTTPRequestHandler):
    server: HttpRegistry

    def do_GET(self) -> None:
        registry = self.server
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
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
        url = urlsplit(self.path)
        path = list(map(unquote, url.path.split("/")[1:]))
        subject = path[1] if path[0] == "subjects" and path[1:] else parse_qs(url.query).get("subject", [""])[0]
        client = self.server.contexts[extract_context(subject)]
        is_known = subject in client.get_subjects()
        subject = "" if subject == extract_context(subject) else subject
        try:
            match path:
                case ["subjects"]:
                    return 200, list(client.get_subjects())
                case ["schemas", "guids", guid]:
                    return 200, client.get_schema_by_guid(guid).to_dict()
                case ["schemas", "ids", id]:
                    schema = client.get_schema(int(id))
                    if self.server.as_text and schema.schema_type == "PROTOBUF":
                        text = {"schemaType": "PROTOBUF", "schema": ORDER_TEXT}
                        return (500, b"Internal Server Error") if "serialized" in url.query else (200, text)
                    if subject and self.server.by_subject:
                        client.lookup_schema(subject, schema)
                    return 200, schema.to_dict()
                case ["subjects", _, "versions"]:
                    return 200, {"id": registered(client, subject, Schema.from_dict(json.loads(body)))}
                case ["subjects", _, "versions", "latest"]:
                    return 200, client.get_latest_version(subject).to_dict()
                case ["subjects", _, "versions", version]:
                    return 200, client.get_version(subject, int(version)).to_dict()
                case ["subjects", _]:
                    return 200, client.lookup_schema(subject, Schema.from_dict(json.loads(body))).to_dict()
        except SchemaRegistryError as error:
            code = 40403 if path[0] == "schemas" else 40401 if not is_known else 40402 if path[2:] else 40403
            return 404, {"error_code": code, "message": error.error_message}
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
