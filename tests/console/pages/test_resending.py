"""The console warns of dead letters of streams that cannot be resent as usual, and does not count them."""

from redbroker import Connection, Producer
from redbroker.base.retry_topics import RESUME_HEADERS
from redbroker.features.streams.admin.applications import get_application_store
from redbroker.features.streams.run.tasks.dead_letters import KEPT_HEADERS
from redbroker.features.streams.state.description import Application, SubtopologyDescription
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


async def fill_unread_part(connection: Connection) -> None:
    for name in ("orders", "orders.dlq", "shop-words"):
        await connection.engine.topics.create(name, 1)
    unused = SubtopologyDescription(name="1", topics=["shop-words"], internal=["shop-words"], operations=[], stores={})
    application = Application(id="shop", parts=[unused])
    await get_application_store(connection.engine).change("shop", lambda _: application.stored())
    failure = build_failure("shop", "ValueError", f"orders/0/0/{PLACED_MS}")
    part = dict(zip(RESUME_HEADERS, (b"shop-words", b"7", b"tea"), strict=True))
    async with Producer(connection) as producer:
        await producer.send("orders.dlq", b"green tea", key=b"7", headers={**failure, **part})


def test_the_preview_leaves_out_a_part_whose_topic_is_no_longer_read(site: Site) -> None:
    site.run(fill_unread_part)
    preview = TextBrowser(site, "/dead-letters/orders.dlq/resend").text
    assert "not in the topology any more" in preview
    assert "No dead letter is left to resend" in preview
