"""Requests go to the right context and to a server that answers. They take a limited time."""

import json
import threading

import pytest
from confluent_kafka.schema_registry import Schema, SchemaReference

from redbroker.features.schemas import registry
from redbroker.features.schemas.registry import Registry, RejectedError, UnavailableError
from tests.support.schemas import ORDER, http_registry, record, with_schema


async def test_calls_that_do_not_end_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(registry, "THREADS_MAX", 2)
    slow = Registry("http://ann:a@b@127.0.0.1:1", 0.005)
    ended = threading.Event()
    try:
        for why in ("its response does not end", "its response does not end", "2 requests wait for it"):
            with pytest.raises(UnavailableError, match=rf"registry http://127.0.0.1:1 is unavailable \({why}\)"):
                await slow.run_in_thread(ended.wait)
    finally:
        ended.set()


def test_ids_and_references_are_those_of_the_context() -> None:
    with http_registry() as server:
        shop = server.contexts[":.shop:"]
        cart = Schema('["Order"]', "AVRO", [SchemaReference("Order", "order", 1)])
        server.by_subject = True
        for name in ("order", "carts-value", "third"):
            with_schema(server.client, record(name), b"", name)
        with_schema(shop, ORDER, b"", ":.shop:order")
        # not the subject of the topic
        id = shop.register_schema(":.shop:Cart", cart)
        ours = Registry(server.url, 30)
        assert ours.fetch_schema(id, ":.shop:carts-value") == ("AVRO", '["Order"]', {"Order": json.dumps(ORDER)})
        with pytest.raises(RejectedError):
            ours.fetch_schema(3, ":.shop:carts-value")


def test_each_url_has_its_login_and_a_schema_is_missing_only_if_all_say_so() -> None:
    with http_registry() as first, http_registry() as second:
        with_schema(first.client, ORDER, b"")
        for each in (ORDER, record("New")):
            with_schema(second.client, each, b"")
        ours = Registry(f"{first.url}, {second.name}", 30)
        assert (ours.name, "New" in ours.fetch_schema(2).text) == (f"{first.name},{second.name}", True)
        with pytest.raises(RejectedError):
            ours.fetch_schema(3)
        ours = Registry(f"{first.name.replace('//', '//bob:a,b@')},{second.url}", 30)
        assert "New" in ours.fetch_schema(2).text
        with pytest.raises(UnavailableError, match="HTTP 401"):
            ours.fetch_schema(3)
