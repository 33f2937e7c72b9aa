"""The JSON that is shown for an Avro value is encoded to the bytes from which it came."""

import json
from datetime import UTC, date, datetime, time
from decimal import Decimal
from io import BytesIO
from typing import Any
from uuid import UUID

import fastavro
import pytest

from redbroker.features.schemas.admin.schema_values import _build_reader
from redbroker.features.schemas.from_json import encode_json
from redbroker.features.schemas.registry import WriterSchema
from tests.support.schemas import record

MOMENT = datetime(2026, 1, 2, 3, 4, 5, 6000, UTC)
TIMESTAMP = {"type": "long", "logicalType": "timestamp-millis"}
EVENTS = [{"type": "record", "name": name, "fields": [{"name": "id", "type": "int"}]} for name in ("Paid", "Refunded")]


def make_schema(field_type: Any) -> WriterSchema:
    return WriterSchema("AVRO", json.dumps(record(field=field_type)), {})


def write(field_type: Any, value: Any) -> bytes:
    data = BytesIO()
    fastavro.schemaless_writer(data, record(field=field_type), {"field": value})
    return data.getvalue()


@pytest.mark.parametrize(
    ("field_type", "value"),
    [
        ("bytes", b"\xfb\xff\0"),
        ("long", 2**63 - 1),
        ("double", float("-inf")),
        (TIMESTAMP, MOMENT),
        (["null", TIMESTAMP], None),
        (["int", TIMESTAMP, "null"], MOMENT),
        (["bytes", "string"], "abcd"),
        ({"type": "long", "logicalType": "local-timestamp-micros"}, MOMENT.replace(tzinfo=None)),
        ({"type": "int", "logicalType": "date"}, date(2026, 1, 2)),
        ({"type": "int", "logicalType": "time-millis"}, time(3, 4, 5)),
        ({"type": "string", "logicalType": "uuid"}, UUID(int=7)),
        ({"type": "bytes", "logicalType": "decimal", "precision": 6, "scale": 2}, Decimal("-12.30")),
        ({"type": "fixed", "name": "D", "size": 12, "logicalType": "duration"}, bytes([0] * 4 + [2, 0, 0, 0] * 2)),
        ({"type": "map", "values": {"type": "array", "items": ["null", "bytes"]}}, {"a": [None, b"\xff"]}),
    ],
)
def test_shown_json_is_encoded_to_the_same_bytes(field_type: Any, value: Any) -> None:
    schema = make_schema(field_type)
    data = write(field_type, value)
    assert encode_json(schema, _build_reader(schema)(data).json, b"") == data


def test_a_long_number_keeps_its_digits_as_a_decimal() -> None:
    money = {"type": "bytes", "logicalType": "decimal", "precision": 20, "scale": 2}
    text = b'{"field": 99999999999999.99}'
    assert encode_json(make_schema(money), text, b"") == write(money, Decimal("99999999999999.99"))
    assert encode_json(make_schema("double"), text, b"") == write("double", 99999999999999.99)


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize("encoded", [b"+/8A", b"-_8A"])
def test_bytes_can_have_either_alphabet_of_base64(encoded: bytes) -> None:
    assert encode_json(make_schema("bytes"), b'{"field": "%b"}' % encoded, b"") == write("bytes", b"\xfb\xff\0")


def test_a_record_of_a_union_is_not_guessed() -> None:
    with pytest.raises(ValueError, match='can be Paid or Refunded, so add "-type"'):
        encode_json(make_schema(EVENTS), b'{"field": {"id": 1}}', b"")
    encoded = encode_json(make_schema(EVENTS), b'{"field": {"id": 1, "-type": "Refunded"}}', b"")
    assert encoded == write(EVENTS, ("Refunded", {"id": 1}))


def test_a_time_zone_is_not_guessed() -> None:
    with pytest.raises(ValueError, match="field needs a time zone"):
        encode_json(make_schema(TIMESTAMP), b'{"field": "2026-01-02T03:04:05"}', b"")
