"""The console warns of a dead letter whose record a join still keeps, and does not count it for a resend."""

from __future__ import annotations

from redbroker import Connection, Producer
from redbroker.streams.tasks.dead_letters import KEPT_HEADERS
from tests.console.pages.test_trace import PLACED_MS, build_failure
from tests.console.text_browser import TextBrowser
from tests.support.console import Site


async def fill(connection: Connection) -> None:
    for name in ("orders", "orders.dlq"):
        await connection.engine.topics.create(name, 1)
    failure = build_failure("shop", "ValueError", f"orders/0/0/{PLACED_MS}")
    async with Producer(connection) as producer:
        await producer.send("orders", b"tea", key=b"7", timestamp_ms=PLACED_MS)
        await producer.send("orders.dlq", b"tea", key=b"7", headers={**failure, **dict(KEPT_HEADERS)})


def test_each_page_says_that_results_can_come_twice(site: Site) -> None:
    site.run(fill)
    assert "Results can come twice" in TextBrowser(site, "/trace?value=7").text
    preview = TextBrowser(site, "/dead-letters/orders.dlq/resend").text
    assert "This leaves 1 dead letter: it may have other results" in preview
    assert "No dead letter is left to resend" in preview
