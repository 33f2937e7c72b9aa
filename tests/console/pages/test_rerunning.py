"""Repairing one group in the console: from a dead letter, and from any message."""

from collections import Counter
from collections.abc import Awaitable, Callable

import pytest

from redbroker import Connection, RedBroker
from redbroker.admin.dead_letters.reruns import plan_rerun, rerun
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.reports import catalog
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.security.acls import Operation, ResourceType
from tests.console.text_browser import TextBrowser
from tests.support.console import Site, allow, as_alice
from tests.support.servers import wait_until
from tests.support.waiting import until

pytestmark = pytest.mark.slow


PAGE = "/dead-letters/orders.dlq"
TO_GROUP = "Send back to only the group that failed"


class Shop:
    """Three groups read one order. At first, billing and shipping fail."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self.calls = Counter[tuple[str, str]]()
        self._broken = {"billing", "shipping"}
        self.serve("first")
        self._broken.clear()

    def serve(self, order: str = "") -> None:
        """Run the services until they have finished all their topics. They first get `order`, if there is one."""

        async def run(connection: Connection) -> None:
            app = RedBroker(self._site.storage)
            orders = app.topic("orders", value=str, partitions=1)
            for group in ("billing", "shipping", "mail"):
                orders.subscribe(group=group, dlq="orders.dlq")(self._make_handler(group))

            async def is_idle() -> bool:
                await connection.engine.topics.reload()
                rows = await OverRedis(connection.engine, ADMIN_EXTENSIONS).load_report(catalog.ALL_GROUPS_LAG)
                names = {name for name in connection.engine.topics.all() if name != "orders.dlq"}
                has_started = len(self.calls) >= 3 and names <= {row["topic"] for row in rows}
                return has_started and not any(row["lag"] for row in rows)

            async with app:
                if order:
                    await orders.send(order, key=b"ann")
                await until(is_idle)

        self._site.run(run)

    def _make_handler(self, group: str) -> Callable[[str], Awaitable[None]]:
        async def handle(order: str) -> None:
            self.calls[group, order] += 1
            if group in self._broken:
                raise ValueError(f"{group} is broken")

        return handle

    def count_calls(self) -> list[int]:
        """Finish all records, and return how often billing, shipping and mail have received the first order."""
        self.serve()
        return [self.calls[group, "first"] for group in ("billing", "shipping", "mail")]


@pytest.mark.parametrize(
    ("button", "calls"), [(TO_GROUP, [2, 2, 1]), ("Resend", [2, 2, 2])], ids=["failed groups", "all groups"]
)
def test_all_letters_reach_each_chosen_group_once(site: Site, button: str, calls: list[int]) -> None:
    shop = Shop(site)
    browser = TextBrowser(site, f"{PAGE}/resend")
    assert browser.text.index(TO_GROUP) < browser.text.index("To all groups")
    assert "1 dead letter of orders to the group billing" in browser.text
    browser.submit(button)
    assert "2 dead letters resent" in browser.text
    assert ("until its service starts" in browser.text) == (button == TO_GROUP)
    assert "open 0 resent 2" in site.text(PAGE)
    assert shop.count_calls() == calls


def test_one_letter_goes_back_to_its_group_also_with_a_corrected_value(site: Site) -> None:
    shop = Shop(site)
    for offset in (0, 1):
        browser = TextBrowser(site, f"{PAGE}/0/{offset}")
        if "billing is broken" in browser.text:
            assert "Send back to only billing" in browser.text
            browser.submit("Send")
        else:
            browser.submit("Send", value="second")
    assert shop.count_calls() == [2, 1, 1]
    assert [group for group, order in shop.calls if order == "second"] == ["shipping"]


def test_a_message_runs_again_for_one_group_and_a_reload_repeats_nothing(site: Site) -> None:
    shop = Shop(site)
    browser = TextBrowser(site, "/topics/orders/messages/0/0")
    browser.follow("Run again for one group")
    wait_until(lambda: "Run again for mail" in site.text(browser.path))
    browser.open(browser.path)
    browser.submit("Run again for mail")
    assert "orders:0:0 was sent to the group mail" in browser.text
    browser.open(str(browser.response.url))
    assert shop.count_calls() == [1, 1, 2]
    unknown_group = site.get("/topics/orders/rerun/0/0?group=<b>").text
    assert "there is no group &lt;b&gt;" in unknown_group
    assert "<b>" not in unknown_group


def test_a_rerun_shows_the_state_and_repeats_no_repair_unasked(site: Site) -> None:
    shop = Shop(site)
    path = "/topics/orders/rerun/0/0"
    browser = TextBrowser(site, f"{path}?group=billing")
    assert "the state of orders:0:0 is: dead" in browser.text
    assert all(part in browser.text for part in ("ann", "first"))
    assert "Run again for billing" not in browser.text
    browser.follow("Repair…")
    browser.submit("Send")
    assert "1 dead letter sent to the group billing" in browser.text
    browser.follow("Trace this key")
    assert browser.path == "/trace"
    assert shop.count_calls() == [2, 1, 1]

    browser.open(f"{path}?group=billing")
    assert "was resent before" in browser.text
    browser.submit("Run again for billing")
    assert "Nothing was sent" in browser.text
    browser.open(f"{path}?group=billing")
    browser.submit("Run again for billing", force="1")
    assert shop.count_calls() == [3, 1, 1]


def test_a_dead_letter_whose_record_is_on_its_way_is_sent_only_on_purpose(site: Site) -> None:
    shop = Shop(site)

    async def send_again(connection: Connection) -> None:
        cluster = OverRedis(connection.engine, ADMIN_EXTENSIONS)
        await cluster.reload_topics()
        await rerun(cluster, connection, await plan_rerun(cluster, "billing", cluster.get_topics()["orders"], 0, 0))

    site.run(send_again)
    [path] = [f"{PAGE}/0/{offset}" for offset in (0, 1) if "billing is broken" in site.text(f"{PAGE}/0/{offset}")]
    for page, button in ((f"{PAGE}/resend", TO_GROUP), (path, "Send")):
        browser = TextBrowser(site, page)
        assert "was sent to the group billing again" in browser.text
        browser.submit(button)
        assert "Nothing was sent" in browser.text
    TextBrowser(site, path).submit("Send", force="1")
    assert shop.count_calls() == [3, 1, 1]


def test_a_reader_learns_of_no_group_and_sends_nothing(guarded: Site) -> None:
    shop = Shop(guarded)
    path = "/topics/orders/rerun/0/0"
    guarded.run(lambda connection: allow(connection, "orders", ResourceType.TOPIC, Operation.READ))
    wait_until(lambda: as_alice(guarded, "GET", path).status_code == 200)
    assert "billing" not in as_alice(guarded, "GET", path).text
    guarded.run(lambda connection: allow(connection, "billing", ResourceType.GROUP, Operation.DESCRIBE))
    wait_until(lambda: "permission Write Topic" in as_alice(guarded, "GET", f"{path}?group=billing").text)
    assert as_alice(guarded, "POST", path, {"group": "billing"}).status_code >= 400
    assert shop.count_calls() == [1, 1, 1]
