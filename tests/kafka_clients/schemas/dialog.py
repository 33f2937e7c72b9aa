"""The kinds of requests that RedBroker sends to a registry, and those parts of the answers that it uses."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx

from tests.support.schemas import ORDER, record

RECORDED = Path(__file__).with_name("karapace.jsonl")
USED = ("error_code", "id", "version", "schemaType", "references")
CART = {
    "schema": json.dumps(record("Cart", first="Order")),
    "references": [{"name": "Order", "subject": "orders-value", "version": 1}],
}
REQUESTS = [
    ("/subjects", None),
    ("/schemas/ids/1", None),
    ("/subjects/orders-value", {"schema": json.dumps(ORDER)}),
    ("/subjects/orders-value/versions", {"schema": json.dumps(ORDER)}),
    ("/subjects/orders-value/versions", {"schema": json.dumps(ORDER)}),
    ("/subjects/copies-value/versions", {"schema": json.dumps(ORDER)}),
    ("/subjects/orders-value", {"schema": json.dumps(ORDER)}),
    ("/subjects/orders-value", {"schema": json.dumps(record(id="long"))}),
    ("/subjects/carts-value/versions", CART),
    ("/subjects/prices-value/versions", {"schema": '{"type":"number"}', "schemaType": "JSON"}),
    ("/schemas/ids/1?subject=orders-value", None),
    ("/schemas/ids/1?subject=carts-value", None),
    ("/schemas/ids/1?subject=others-value", None),
    ("/schemas/ids/2", None),
    ("/schemas/ids/3", None),
    ("/schemas/ids/99?subject=orders-value", None),
    ("/subjects/orders-value/versions/1?deleted=true", None),
    ("/subjects/orders-value/versions/2?deleted=true", None),
    ("/subjects/others-value/versions/1?deleted=true", None),
    ("/subjects", None),
]


def answers(url: str, login: tuple[str, str] | None = None) -> Iterator[dict[str, Any]]:
    """Send the requests to an empty registry."""
    with httpx.Client(base_url=url, auth=login, trust_env=False, timeout=30) as client:
        for path, body in REQUESTS:
            response = client.request("POST" if body else "GET", path, json=body)
            found = response.json()
            if isinstance(found, dict):
                found = {key: found[key] for key in USED if found.get(key) not in (None, [], "AVRO")}
            yield {
                "path": path,
                "status": response.status_code,
                "answer": sorted(found) if isinstance(found, list) else found,
            }
