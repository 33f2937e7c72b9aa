"""A search by a field finds exactly the messages whose JSON value has it. tests/admin has those with schemas."""

import re

import pytest

from redbroker import Connection, Producer
from tests.support.console import Site

pytestmark = pytest.mark.slow

VALUES = [
    b'{"id": 42, "customer": {"city": "Berlin", "vip": true}, "note": null}',
    b'{"id": 4.2e1, "customer": {"city": "\\u0042erlin", "vip": 1}}',
    b'{"id": "42", "customer": {"city": "Berlin-Mitte", "vip": false}, "note": "null"}',
    b'{"id": 420, "other": {"city": "Berlin"}, "items": [{"sku": "a"}, {"sku": "b", "tags": ["x", "y"]}]}',
    b'{"id": 9007199254740993, "http.status": 404, "customer": "Berlin", "7": 0}',
    '[{"customer": {"city": "KÖLN"}, "note": ""}]'.encode(),
    b'id=42 customer.city=Berlin {"id": 42}',
    b"\xff\x00Berlin",
    b"[" * 100_000,
    b"42",
    b"",
    None,
    b'{"n": 12345678901234567890124, "f": 0.1}',
    b'{"n": 12345678901234567890123, "f": 0.10000000000000000001}',
    b'{"a": "x", "f": NaN}',
    b'\xef\xbb\xbf{"a": "x", "f": 0.1}',
    b'{"a": "x", "b": "\\ud83d"}',
    b'{"n": 1e99999999999999999999}',
]
SEARCHES = [
    ("id", "42", [0, 1, 2]),
    ("id", '"42"', [2]),
    ("id", "9007199254740993", [4]),
    ("id", "9007199254740992", []),
    ("ID", "42", []),
    ("customer.city", "berlin", [0, 1]),
    ("$.customer.city", "köln", [5]),
    ("city", "Berlin", []),
    ("customer.vip", "true", [0]),
    ("customer.vip", "1", [1]),
    ("customer.vip", "false", [2]),
    ("note", "null", [0, 2]),
    ("note", '""', [5]),
    ("note", "", [0, 2, 5]),
    ("items.sku", "b", [3]),
    ("items[*].tags", "y", [3]),
    ("items[1].sku", "b", [3]),
    ("items.0.sku", "b", []),
    ("items." + "9" * 100, "", []),
    ("http.status", "404", [4]),
    ("7", "0", [4]),
    ("7", "false", []),
    ("n", "12345678901234567890123", [13]),
    ("f", "0.1", [12, 15]),
    ("f", "NaN", [14]),
    ("f", "1e99999999999999999999", []),
    ("a", "x", [14, 15, 16]),
]
"""A field, its content, and the offsets that are found."""


def test_fields_of_all_types_and_depths(site: Site) -> None:
    async def fill(connection: Connection) -> None:
        await connection.engine.topics.create("orders", 1)
        async with Producer(connection) as producer:
            for value in VALUES:
                await producer.send("orders", value, key=b'{"id": 42}')

    def found(**params: str) -> list[int]:
        page = site.get("/topics/orders", params={"by": "field", "from": "start", **params}).text
        assert "Read 18 of 18" in page, params
        return [int(each) for each in re.findall(r'href="/topics/orders/messages/0/(\d+)', page)]

    site.run(fill)
    for field, words, offsets in SEARCHES:
        assert found(field=field, q=words) == offsets, (field, words)
    assert found(field="customer.city", q="berlin", case="1") == []
    assert found(field="customer.city", q="Berlin", case="1") == [0, 1]
