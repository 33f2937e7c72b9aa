"""What exceeds a limit is undecodable before it is created, and any bytes end in a value or in ValueError."""

import contextlib
import json
from random import Random
from typing import Any

import pytest

from redbroker import Avro, SerializationError
from redbroker.features.schemas.avro_limits import _Scan
from redbroker.features.schemas.avro_types import parse
from redbroker.features.schemas.registry import WriterSchema
from redbroker.wire.record_set import to_varint
from tests.kafka_clients.schemas.referee import RECORDED
from tests.support.schemas import logical, orders_with, record

pytestmark = pytest.mark.slow


def reader(schema: Any) -> Any:
    return Avro()._build_reader(WriterSchema("AVRO", json.dumps(schema), {}))


def doubling(levels: int) -> Any:
    return record(f"R{levels}", a=doubling(levels - 1), b=f"R{levels - 1}") if levels else record("R0")


def items(kind: Any, count: int) -> tuple[Any, bytes]:
    return {"type": "array", "items": kind}, to_varint(count) + bytes(count + 1)


@pytest.mark.parametrize(
    ("schema", "data", "why"),
    [
        (logical("bytes", "decimal", precision=9), to_varint(1_025) + b"\1" * 1_025, "more than 1,024 bytes"),
        (*items("boolean", 2_000_001), "more than 2,000,000 fields and elements"),
        (*items(record(on="boolean", **{f"n{at}": "null" for at in range(500)}), 1_000), "too many items for 1003"),
        (doubling(60), b"", "too many items for 0 bytes"),
    ],
    ids=["decimal", "elements", "nulls in records", "empty records in each other"],
)
def test_a_value_above_a_limit_is_undecodable(schema: Any, data: bytes, why: str) -> None:
    with pytest.raises(ValueError, match=why):
        reader(schema)(data)


async def test_the_same_depth_is_sent_and_read() -> None:
    value = None
    for _ in range(200):
        value = {"next": value}
    async with orders_with(dict, Avro(record("Link", next=["null", "Link"]))) as (orders, t):
        await orders.send(value)
        with pytest.raises(SerializationError, match="more than 200 levels"):
            await orders.send({"next": value})
        assert await t.sent("orders") == [value]


def test_changed_bytes_are_a_value_or_undecodable() -> None:
    random = Random(1)
    failed = 0
    for case in map(json.loads, RECORDED.read_text().splitlines()):
        if case["format"] == "AVRO":
            read = reader(case["schema"])
            data = bytes.fromhex(case["theirs"])
            scan = _Scan(data, 1_000)
            scan.skip(parse(json.dumps(case["schema"])), 0)
            assert scan._position == len(data)
            for _ in range(60):
                at = random.randrange(len(data) + 1)
                failed += 1
                with contextlib.suppress(ValueError):
                    read(data[:at] + random.choice([b"\xff" * 9, b"\1", random.randbytes(2)]) + data[at + 1 :])
                    failed -= 1
    assert 500 < failed < 4_500
