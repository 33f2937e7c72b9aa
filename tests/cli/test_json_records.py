"""Records come from the JSON that `redbroker consume` and other tools write."""

import json
from typing import Any

import pytest

from redbroker.cli.consume import build_json_formatter
from redbroker.cli.json_records import parse_record
from redbroker.wire.records import NO_TIMESTAMP, Record

NOON = 1_769_860_800_000


def read(given: Any) -> tuple[int | None, Record]:
    return parse_record(given if isinstance(given, bytes) else json.dumps(given).encode(), [], None, pytest.fail)


def test_the_json_of_consume_gives_the_same_record() -> None:
    before = Record(0, 1_700_000_000_000, b"\xfe", None, [("a", b"1"), ("a", None)])
    assert read(build_json_formatter("t")(2, before)) == (2, before)


BUFFER = {"type": "Buffer", "data": [118]}


@pytest.mark.parametrize(
    "exported",
    [
        {
            "topic": "t",
            "partition": 1,
            "offset": 7,
            "tstype": "create",
            "ts": NOON,
            "broker": 0,
            "headers": ["ab", "1", "ab", None],
            "key": "k",
            "payload": "v",
        },
        {
            "topic": "t",
            "partition": 1,
            "offset": 7,
            "ts": NOON,
            "headers": {"ab": ["1", None]},
            "key": "k",
            "payload": "v",
        },
        {
            "topic": "t",
            "key": "k",
            "value": "v",
            "headers": [{"key": "ab", "value": "1"}, {"key": "ab"}],
            "timestamp": "2026-01-31T12:00:00.000Z",
            "partition": 1,
            "offset": 7,
        },
        {
            "Value": "v",
            "Offset": 7,
            "Key": "k",
            "Partition": 1,
            "Headers": [["ab", "1"], ["ab", None]],
            "Timestamp": "2026-01-31T13:00:00+01:00",
        },
        {
            "partition": 1,
            "timestamp": str(NOON),
            "offset": "7",
            "key": "k",
            "value": BUFFER,
            "headers": [["ab", {"type": "Buffer", "data": [49]}], ["ab", None]],
        },
    ],
)
def test_exports_of_other_tools(exported: dict[str, Any]) -> None:
    assert read(exported) == (1, Record(0, NOON, b"k", b"v", [("ab", b"1"), ("ab", None)]))


@pytest.mark.parametrize(
    ("given", "timestamp"),
    [
        (NOON, NOON),
        (NOON // 1000, NOON),
        (NOON / 1000 + 0.25, NOON + 250),
        (NOON * 1000, NOON),
        (5, 5),
        (5.0, 5),
        (None, NO_TIMESTAMP),
        (-1, NO_TIMESTAMP),
    ],
)
def test_timestamps_in_other_units(given: Any, timestamp: int) -> None:
    assert read({"value": 1, "timestamp": given})[1].timestamp == timestamp


def test_exported_records_keep_their_timestamp_and_others_their_json() -> None:
    assert read({"value": 1, "timestamp": NOON * 1000, "offset": 7})[1].timestamp == NOON * 1000
    assert read({"value": BUFFER})[1].value == b'{"type":"Buffer","data":[118]}'


@pytest.mark.parametrize(
    ("value", "stored"),
    [
        (b'{"wei": 1234567890123456789012, "price": 0.12345678901234567891}', None),
        (b'[1.10, 18446744073709551616, {"id": 1, "id": 2}]', None),
        (b'{"a":"\\u00eb: 1,  2"}', '{"a":"ë: 1,  2"}'.encode()),
        (b'"text"', b"text"),
    ],
)
def test_a_value_keeps_its_digits_and_names(value: bytes, stored: bytes | None) -> None:
    record = read(b'{"value": %b }' % value)[1]
    assert record.value == (stored or value.replace(b" ", b""))


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        (b"{", "fix: write each object on one line"),
        (b'{"value": NaN}', "NaN is not JSON; fix: use null"),
        (b"{'value': 1}", ": 'value'"),
        (b'{"value": 1, "value": 2}', "same field twice"),
        (b'{"value": "caf\xe9"}', "WINDOWS-1252"),
        ('{"value": 1}'.encode("utf-16-le"), "UTF-16"),
        (b'{"value": 1}\r{"value": 2}', "old Macs"),
        (b'{"value": 1, "timestamp": "31.12.2026"}', "not a time; fix: use milliseconds"),
        (b'{"value": 1, "timestamp": 123456789012345678}', "not a time"),
        (b'{"value": 1, "partition": 1.5}', "not a whole number"),
        (b'{"value": 1, "partition": "p1"}', "not a whole number"),
        (b'{"value": 1, "headers": "a=1"}', "expected headers as"),
        (b'{"value": 1, "headers": [{"name": "a", "value": "MQ=="}]}', "expected headers as"),
        (b'{"schema": {}, "payload": {}}', 'expected an object with "value"; fix: .* --key FIELD'),
        (b'{"value": 1, "id": 2}', "'id' would be lost"),
        (b'{"value": 1, "topic": "t"}', "'topic' would be lost"),
        (b'{"offset": 1, "payload": 2, "content": 3}', "two names for the same field"),
        (b"id,name", "use --csv --key COLUMN"),
    ],
)
def test_the_reason_names_the_cause(line: bytes, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        read(line)
