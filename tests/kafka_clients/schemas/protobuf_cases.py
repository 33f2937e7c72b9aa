"""Draws Protobuf files, later versions of them, and values in Protobuf's JSON. It does not use RedBroker."""

import base64
from datetime import datetime, timedelta
from random import Random
from typing import Any

from google.protobuf import descriptor_pb2, descriptor_pool, duration_pb2, message_factory, struct_pb2, timestamp_pb2

IMPORTS = [each.DESCRIPTOR for each in (timestamp_pb2, duration_pb2, struct_pb2)]
VALUES: dict[str, list[Any]] = {
    "int32": [0, -(2**31), 7],
    "sint64": [0, -(2**63), 2**63 - 1],
    "uint64": [0, 2**64 - 1],
    "fixed32": [0, 2**32 - 1],
    "bool": [False, True],
    "double": [0.0, 0.1, -1e300],
    "float": [0.0, -0.5],
    "string": ["", "größer 😀"],
    "bytes": ["", "/wA="],
    ".shop.State": ["NEW", "PAID"],
    ".google.protobuf.Timestamp": ["1970-01-01T00:00:00Z", "0001-01-01T00:00:00Z", "1969-12-31T23:59:59.999999Z"],
    ".google.protobuf.Duration": ["0s", "-1.500s", "86400.000001s"],
    ".google.protobuf.Struct": [{}, {"fields": {"a": [None, 1.5, "x", {"b": True}, []]}}],
    ".google.protobuf.Value": [1.5, "", False, [], {"a": None}],
}
"""The first of each scalar type is its default."""
READ = {
    "bytes": base64.b64decode,
    ".google.protobuf.Timestamp": datetime.fromisoformat,
    ".google.protobuf.Duration": lambda text: timedelta(seconds=float(text[:-1])),
}
SHAPES = ["single", "single", "optional", "repeated", "map", "oneof", "oneof"]


def case(random: Random) -> dict[str, Any]:
    """`fields`: the number, the shape and the type of each field of the message `Event`, which can contain itself."""
    drawn = [(number, random.choice(SHAPES), random.choice([*VALUES, ".shop.Event"])) for number in range(1, 9)]
    fields = drawn[:6]
    later = [each for each in drawn if random.random() < 0.8]
    texts = {"schema": file_of(fields), "later": file_of(later)}
    return {"format": "PROTOBUF", "fields": fields, **texts, "value": _value(random, fields, 2)}


def file_of(fields: list[Any]) -> str:
    file = descriptor_pb2.FileDescriptorProto(name="event.proto", package="shop", syntax="proto3")
    file.dependency.extend(each.name for each in IMPORTS)
    file.enum_type.add(name="State", value=[{"name": "NEW", "number": 0}, {"name": "PAID", "number": 5}])
    event = file.message_type.add(name="Event")
    if any(shape == "oneof" for _, shape, _ in fields):
        event.oneof_decl.add(name="choice")
    for number, shape, kind in sorted(fields, key=lambda each: each[1] == "oneof"):
        of_type: dict[str, Any] = {"type": f"TYPE_{kind.upper()}"}
        if kind[0] == ".":
            of_type = {"type_name": kind, "type": "TYPE_ENUM" if kind == ".shop.State" else "TYPE_MESSAGE"}
        if shape == "map":
            entry = event.nested_type.add(name=f"F{number}Entry", options={"map_entry": True})
            entry.field.add(name="key", number=1, type="TYPE_STRING", label="LABEL_OPTIONAL")
            entry.field.add(name="value", number=2, label="LABEL_OPTIONAL", **of_type)
            of_type = {"type_name": f".shop.Event.{entry.name}", "type": "TYPE_MESSAGE"}
        label = "LABEL_REPEATED" if shape in ("map", "repeated") else "LABEL_OPTIONAL"
        field = event.field.add(name=f"f{number}", number=number, label=label, **of_type)
        if shape == "oneof":
            field.oneof_index = 0
        if shape == "optional":
            field.proto3_optional = True
            field.oneof_index = len(event.oneof_decl)
            event.oneof_decl.add(name=f"_f{number}")
    return base64.b64encode(file.SerializeToString()).decode()


def _value(random: Random, fields: list[Any], depth: int) -> dict[str, Any]:
    def one(kind: str) -> Any:
        return _value(random, fields, depth - 1) if kind == ".shop.Event" else random.choice(VALUES[kind])

    found = {}
    chosen = random.choice([None, *(number for number, shape, _ in fields if shape == "oneof")])
    for number, shape, kind in fields:
        if depth and (number == chosen if shape == "oneof" else random.random() < 0.8):
            items = [one(kind) for _ in range(random.randrange(3))]
            many = {"repeated": items, "map": dict(zip(["", "k"], items, strict=False))}
            found[f"f{number}"] = many[shape] if shape in many else one(kind)
    return found


def in_python(fields: list[Any], value: dict[str, Any]) -> dict[str, Any]:
    """What a value in Protobuf's JSON is in Python."""

    def one(kind: str, given: Any) -> Any:
        return in_python(fields, given) if kind == ".shop.Event" else READ.get(kind, lambda same: same)(given)

    found: dict[str, Any] = {}
    for number, shape, kind in fields:
        name = f"f{number}"
        has_default = shape == "single" and (kind[0] != "." or kind == ".shop.State")
        if shape == "repeated":
            found[name] = [one(kind, each) for each in value.get(name, ())]
        elif shape == "map":
            found[name] = {key: one(kind, each) for key, each in value.get(name, {}).items()}
        elif name in value or kind != ".google.protobuf.Value":  # None is its null
            found[name] = (
                one(kind, value[name]) if name in value else one(kind, VALUES[kind][0]) if has_default else None
            )
    return found


def class_of(text: str) -> Any:
    """The class `Event` of a file."""
    pool = descriptor_pool.DescriptorPool()
    for each in (*(one.serialized_pb for one in IMPORTS), base64.b64decode(text)):
        pool.AddSerializedFile(each)
    return message_factory.GetMessageClass(pool.FindMessageTypeByName("shop.Event"))
