"""The delayed events of a topic in the console."""

from typing import Any

import pytest

from redbroker import Connection, RedBroker
from redbroker.console.pages import delayed_events
from redbroker.security.acls import Operation, ResourceType
from tests.console.test_templates import OUT_OF_SIGHT, PHONE
from tests.support.console import Site, allow, as_alice
from tests.support.servers import wait_until

pytestmark = pytest.mark.slow


async def fill(connection: Connection) -> None:
    """Delay three events. The one that is sent last is due first."""
    app = RedBroker(connection)
    orders = app.topic("orders", value=str, key=str, partitions=3)
    async with app:
        for days in (3, 2, 1):
            await orders.send(f"<b>overdue for {days} days", key=f"order-{days}", delay=f"{days}d")


def test_a_topic_lists_its_delayed_events(site: Site, tab: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delayed_events, "EVENTS_MAX", 2)
    site.run(fill)
    tab.set_viewport_size(PHONE)
    tab.goto("/topics/orders")
    tab.get_by_role("link", name="Delayed", exact=True).click()
    tab.wait_for_url("**/delayed")
    cells = tab.locator("#delayed-events .data")
    assert cells.all_inner_texts() == ["order-1", "<b>overdue for 1 days", "order-2", "<b>overdue for 2 days"]
    assert tab.locator("#delayed-events time").first.inner_text().startswith("in ")
    assert tab.evaluate(OUT_OF_SIGHT) == []
    tab.get_by_role("link", name="Next").click()
    tab.get_by_role("link", name="order-3").click()
    tab.get_by_text("1 delayed event").wait_for()


def test_the_list_needs_read_on_the_topic(guarded: Site) -> None:
    guarded.run(fill)
    guarded.run(lambda connection: allow(connection, "orders", ResourceType.TOPIC, Operation.DESCRIBE))
    wait_until(lambda: as_alice(guarded, "GET", "/topics/orders").status_code == 200)
    assert "/delayed" not in as_alice(guarded, "GET", "/topics/orders").text
    assert as_alice(guarded, "GET", "/topics/orders/delayed").status_code == 403
    guarded.run(lambda connection: allow(connection, "orders", ResourceType.TOPIC, Operation.READ))
    wait_until(lambda: "order-1" in as_alice(guarded, "GET", "/topics/orders/delayed").text)
