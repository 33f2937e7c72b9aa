"""Draws Avro schemas, later versions of them, and values in Avro's JSON. It uses neither RedBroker nor fastavro."""

import itertools
import struct
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from random import Random
from typing import Any
from uuid import UUID

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
LOGICAL = {
    "date": ("int", lambda days: date(1970, 1, 1) + timedelta(days)),
    "time-millis": ("int", lambda ms: (EPOCH + timedelta(milliseconds=ms)).time()),
    "time-micros": ("long", lambda us: (EPOCH + timedelta(microseconds=us)).time()),
    "timestamp-millis": ("long", lambda ms: EPOCH + timedelta(milliseconds=ms)),
    "timestamp-micros": ("long", lambda us: EPOCH + timedelta(microseconds=us)),
    "local-timestamp-micros": ("long", lambda us: EPOCH.replace(tzinfo=None) + timedelta(microseconds=us)),
    "uuid": ("string", UUID),
    "decimal": ("bytes", lambda data: Decimal(int.from_bytes(data, signed=True)) / 100),
}
WIDER = {"int": ["long", "double"], "float": ["double"], "string": ["bytes"]}


class Drawing:
    """Draws cases."""

    def __init__(self, random: Random) -> None:
        self.random = random
        self._numbers = itertools.count()

    def case(self) -> dict[str, Any]:
        schema = self.record(3) if self.random.random() < 0.8 else [self.record(2), self.record(2)]
        return {"format": "AVRO", "schema": schema, "later": self.later(schema), "value": self.value(schema, {})}

    def name(self) -> str:
        return f"{self.random.choice(['shop', 'shop.v2'])}.T{next(self._numbers)}"

    def record(self, depth: int) -> dict[str, Any]:
        name = self.name()
        fields = [{"name": f"f{at}", "type": self.type(depth - 1)} for at in range(3)]
        if self.random.random() < 0.15:
            fields.append({"name": "next", "type": ["null", name]})
        return {"type": "record", "name": name, "fields": fields}

    def type(self, depth: int, kind: str | None = None) -> Any:
        kinds = ["null", "boolean", "int", "long", "float", "double", "string", "bytes", "enum", "fixed", *LOGICAL]
        kind = kind or self.random.choice(kinds + ["record", "array", "map", "union", "union"] * 2 * depth)
        if kind in LOGICAL:
            more = {"precision": 12, "scale": 2} if kind == "decimal" else {}
            return {"type": LOGICAL[kind][0], "logicalType": kind, **more}
        if kind == "union":  # of types that differ in Python, and of records that do not
            groups = [["null"], ["boolean"], ["long", "timestamp-micros"], ["date"], ["double"], ["enum", "string"]]
            branches = [self.type(0, self.random.choice(each)) for each in self.random.sample(groups, 2)]
            twin = [{"name": "id", "type": "long"}]
            more = [{"type": "record", "name": self.name(), "fields": twin} for _ in range(2)]
            branches += self.random.choice([[], [], more, [self.record(depth)], [self.type(depth, "array")]])
            return self.random.sample(branches, len(branches))
        if kind in ("array", "map"):
            return {"type": kind, "items" if kind == "array" else "values": self.type(depth - 1)}
        if kind in ("enum", "fixed"):
            return {"type": kind, "name": self.name(), **({"size": 3} if kind == "fixed" else {"symbols": list("ABC")})}
        return self.record(depth) if kind == "record" else kind

    def later(self, schema: Any, *, in_union: bool = False) -> Any:
        """A version that reads this one: with other fields, names, symbols and branches, and wider types."""
        random = self.random
        if isinstance(schema, list):
            return random.sample([*(self.later(each, in_union=True) for each in schema), "bytes"], len(schema) + 1)
        if isinstance(schema, str):
            wider = random.choice([schema, *WIDER.get(schema, ())])
            return schema if in_union else ["null", wider] if wider != "null" and random.random() < 0.2 else wider
        if schema["type"] == "enum":
            return schema | {"symbols": ["D", "C", "A"], "default": "D"}
        if schema["type"] != "record":
            return schema | {key: self.later(schema[key]) for key in ("items", "values") if key in schema}
        fields = [each | {"type": self.later(each["type"])} for each in schema["fields"] if random.random() < 0.8]
        fields = [
            each | {"name": f"{each['name']}_", "aliases": [each["name"]]} if random.random() < 0.2 else each
            for each in fields
        ]
        added = self.type(1, random.choice([None, None, *LOGICAL]))
        fields.append({"name": "added", "type": added, "default": self.value(added, {}, as_default=True)})
        return schema | {"fields": random.sample(fields, len(fields))}

    def value(self, schema: Any, named: dict[str, Any], *, as_default: bool = False) -> Any:
        random = self.random
        schema = resolved(schema, named)
        if isinstance(schema, list):
            branch = schema[0] if as_default else random.choice(schema)
            found = self.value(branch, named, as_default=as_default)
            return found if as_default or branch == "null" else {name_of(branch): found}
        kind = schema["type"]
        logical = schema.get("logicalType", "")
        if kind == "record":
            return {each["name"]: self.value(each["type"], named, as_default=as_default) for each in schema["fields"]}
        if kind in ("array", "map"):
            inner = schema.get("items", schema.get("values"))
            items = [self.value(inner, named, as_default=as_default) for _ in range(random.randrange(3))]
            return items if kind == "array" else dict(zip(["", "ключ"], items, strict=False))
        if kind in ("int", "long"):
            most = {"date": 700_000, "": 2**31 if kind == "int" else 2**63}.get(logical, 6 * 10**13)
            number = random.choice([-most, most - 1, 0, random.randrange(-most, most), random.randrange(-70, 70)])
            return number % 86_400_000 if logical.startswith("time-") else number
        if kind == "bytes" and logical:  # a decimal, in the fewest bytes, as Java writes it
            number = int.from_bytes(random.randbytes(random.randrange(1, 5)), signed=True)
            return number.to_bytes(max(number, ~number).bit_length() // 8 + 1, signed=True).decode("latin-1")
        if kind in ("bytes", "fixed"):
            return random.randbytes(schema.get("size") or random.randrange(5)).decode("latin-1")
        choices: dict[str, Any] = {
            "null": [None],
            "boolean": [True, False],
            "float": [0.5, -1024.0, 0.0],
            "double": [0.1, -1e300, 3.0],
            "string": [str(UUID(int=random.getrandbits(128)))] if logical else ["", "A", "größer 😀", "\0\n"],
        }
        return random.choice(schema.get("symbols") or choices[kind])


def resolved(schema: Any, named: dict[str, Any]) -> Any:
    """A list, or a dict with `type`. Only records around it are referred to by name."""
    if isinstance(schema, str):
        return named.get(schema, {"type": schema})
    if isinstance(schema, dict) and "name" in schema:
        named[schema["name"]] = schema
    return schema


def name_of(branch: Any) -> str:
    return branch if isinstance(branch, str) else branch.get("name", branch["type"])


def in_python(schema: Any, value: Any, named: dict[str, Any], *, with_types: bool = False) -> Any:
    """What a value in Avro's JSON is in Python. `with_types`: records in unions have their `-type`."""
    schema = resolved(schema, named)
    if isinstance(schema, list):
        [(name, inner)] = (value or {"null": None}).items()
        branch = resolved(next(each for each in schema if name_of(each) == name), named)
        found = in_python(branch, inner, named, with_types=with_types)
        return found | {"-type": name} if with_types and branch["type"] == "record" else found
    kind = schema["type"]
    inner = schema.get("items", schema.get("values"))
    if kind == "record":
        fields = schema["fields"]
        return {one["name"]: in_python(one["type"], value[one["name"]], named, with_types=with_types) for one in fields}
    if kind == "array":
        return [in_python(inner, each, named, with_types=with_types) for each in value]
    if kind == "map":
        return {key: in_python(inner, each, named, with_types=with_types) for key, each in value.items()}
    if kind in ("float", "double"):
        return struct.unpack(kind[0], struct.pack(kind[0], value))[0]
    value = value.encode("latin-1") if kind in ("bytes", "fixed") else value
    return LOGICAL[schema["logicalType"]][1](value) if "logicalType" in schema else value
