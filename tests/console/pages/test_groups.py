"""The list of groups, and the page of one group."""

import re
from functools import partial
from typing import Any

import pytest

from redbroker import Admin, Connection, Consumer, Producer
from redbroker.console.pages.groups import format_trend_line
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.share_group import ShareHeartbeat
from redbroker.security.acls import Operation, ResourceType
from tests.admin.reports.test_dead_letters import bury, dismiss
from tests.console.text_browser import TextBrowser
from tests.console.users import text_of
from tests.support.console import Site, allow, as_alice
from tests.support.retry_topics import fill_retry_topics
from tests.support.servers import wait_until
from tests.support.streams_members import join_streams

pytestmark = pytest.mark.slow


async def fill(connection: Connection) -> None:
    """Create 20 messages in `orders`, and the groups `billing` (8 read) and `<b>ship/é&` (all read)."""
    async with Admin(connection) as admin, Producer(connection) as producer:
        await admin.create_topic("orders", 1)
        for number in range(20):
            await producer.send("orders", b"%d" % number)
    await connection.engine.offsets.commit("billing", [Commit("orders", 0, 8)])
    await connection.engine.offsets.commit("<b>ship/é&", [Commit("orders", 0, 20)])


async def read_five(connection: Connection) -> None:
    """Read and commit the next five messages of `billing`."""
    async with Consumer("orders", group_id="billing", storage=connection) as consumer:
        for _ in range(5):
            await anext(consumer)


def names(site: Site, path: str) -> list[str]:
    """The groups in the order of the page."""
    return re.findall(r'<td class="data"><a href="/group\?name=([^"]+)"', site.get(path).text)


def test_groups_are_sorted_and_filtered_by_the_url(site: Site) -> None:
    site.run(fill)
    ship = "%3Cb%3Eship/%C3%A9%26"
    assert names(site, "/groups") == ["billing", ship]
    assert names(site, "/groups?sort=lag") == [ship, "billing"]
    assert names(site, "/groups?sort=-name") == ["billing", ship]
    assert names(site, "/groups?q=SHIP") == [ship]
    assert "No group has nothing in its name." in site.text("/groups?q=nothing")
    assert "billing Empty 0 orders 12" in site.text("/groups")


def test_a_group_with_any_name_has_a_page(site: Site) -> None:
    site.run(fill)
    [path] = re.findall(r'"(/group\?name=%3C[^"]+)"', site.get("/groups").text)
    assert "&lt;b&gt;ship/é&amp;" in site.text(path)
    response = site.get("/group?name=bill")
    assert response.status_code == 404
    assert "there is no group bill; did you mean billing?" in response.text


async def join_jobs(connection: Connection) -> None:
    await connection.engine.topics.create("jobs", 3)
    heartbeat = ShareHeartbeat("a", 0, topics=("jobs",), client_id="worker-1", client_host="10.0.0.1")
    await connection.engine.groups.share_heartbeat("mails", heartbeat)


def test_a_share_group_has_a_page(site: Site) -> None:
    site.run(join_jobs)
    assert "mails Stable 1" in site.text("/groups")
    page = site.text("/group?name=mails")
    assert "worker-1 10.0.0.1 0 jobs 0–2 a" in page
    assert "running retrying jobs 0 – 0 0" in page


def test_a_streams_group_has_a_page_with_its_standby_tasks(site: Site) -> None:
    site.run(fill)
    site.run(lambda connection: join_streams(connection.engine, "counter", "a", "b", commit=5))
    assert "counter Stable 2 orders 15" in site.text("/groups")
    page = site.text("/group?name=counter")
    assert "partitions standby member a-client 10.0.0.1 orders 0 none a b-client 10.0.0.1 none orders 0 b" in page


def test_only_who_may_describe_its_topics_reads_which_one_a_streams_group_lacks(guarded: Site) -> None:
    def page() -> str:
        return text_of(as_alice(guarded, "GET", "/group?name=counter"))

    guarded.run(lambda connection: join_streams(connection.engine, "counter", "a"))
    guarded.run(partial(allow, name="counter", kind=ResourceType.GROUP, operation=Operation.DESCRIBE))
    wait_until(lambda: "A topic is missing" in page())
    assert "orders" not in page()
    for topic in ("orders", "counter-log"):
        guarded.run(partial(allow, name=topic, kind=ResourceType.TOPIC, operation=Operation.DESCRIBE))
    wait_until(lambda: "Source topics are missing: 'orders'." in page())


@pytest.mark.usefixtures("frequent_samples")
def test_a_person_watches_the_lag_fall_while_a_consumer_works(site: Site, tab: Any) -> None:
    site.run(fill)
    tab.goto("/groups")
    tab.get_by_role("link", name="billing").click()
    lag = tab.locator(".fact", has_text="lag").locator("dd")
    assert lag.inner_text() == "12 messages"
    next_message = tab.get_by_role("link", name="next message")
    assert next_message.get_attribute("href") == "/topics/orders/messages/0/8?to=next"
    tab.locator("figure.chart canvas").first.wait_for()
    site.run(read_five)
    tab.locator("dd", has_text="7 messages").wait_for()
    assert tab.locator("figure.chart canvas").count() == 2


@pytest.mark.parametrize(
    ("samples", "points"),
    [
        ([], ""),
        ([(1.0, 5.0, 1.0)], ""),
        ([(0.0, 0.0, 0.0), (5.0, None, None), (10.0, 4.0, 1.0)], "0.0,20.0 80.0,0.0"),
        ([(0.0, 0.0, 0.0), (10.0, 0.0, 0.0)], "0.0,20.0 80.0,20.0"),
    ],
)
def test_a_trend_is_a_line_without_gaps(samples: list[Any], points: str) -> None:
    assert format_trend_line(samples) == points


def test_lists_count_the_lag_of_retry_topics_without_naming_them(site: Site) -> None:
    site.run(fill_retry_topics)
    for path, lag in {
        "/": "billing orders 5 2 in retries",
        "/groups": "orders , uploads.retry-1 6 2 in retries",
        "/topics": "2 in retries",
        "/topics/orders/groups": "billing Empty 5 2 in retries",
    }.items():
        text = site.text(path)
        assert lag in text, path
        assert "orders.billing.retry" not in text, path
    assert "topics 3 and 2 for retries" in site.text("/")
    assert "billing Empty 2 " in site.text("/topics/orders.billing.retry-1/groups")


def test_a_topic_that_is_only_named_like_a_retry_topic_is_listed(site: Site) -> None:
    site.run(fill_retry_topics)
    browser = TextBrowser(site, "/topics")
    assert "uploads.retry-1" in browser.text
    assert "orders.deleted.retry-1" in browser.text
    browser.follow("Show 2 topics for retries, dead letters and streams")
    assert "orders.billing.retry-2" in browser.text


def test_a_group_lists_the_retry_partitions_in_which_records_wait(site: Site) -> None:
    site.run(fill_retry_topics)
    browser = TextBrowser(site, "/group?name=billing")
    assert "orders.billing.retry-1" in browser.text
    assert "orders.billing.retry-2" not in browser.text
    browser.follow("Show 2 retry topics")
    assert "orders.billing.retry-2" in browser.text
    assert 'hx-get="/group?name=billing&amp;retries=1"' in browser.response.text


def test_a_sum_leaves_out_retry_topics_that_the_user_may_not_see(guarded: Site) -> None:
    async def fill(connection: Connection) -> None:
        await fill_retry_topics(connection)
        await allow(connection, "orders", ResourceType.TOPIC, Operation.READ)
        await allow(connection, "billing", ResourceType.GROUP, Operation.DESCRIBE)

    guarded.run(fill)
    wait_until(lambda: "billing Empty 3 " in text_of(as_alice(guarded, "GET", "/topics/orders/groups")))
    for path in ("/", "/groups", "/topics", "/topics/orders/groups", "/group?name=billing"):
        assert "retr" not in text_of(as_alice(guarded, "GET", path)), path


def test_open_dead_letters_are_linked_from_their_group_until_they_are_dismissed(site: Site) -> None:
    site.run(fill)
    site.run(lambda connection: bury(connection, "parked", "billing", "billing", "other"))
    for path in ("/groups", "/group?name=billing"):
        browser = TextBrowser(site, path)
        assert browser.text.count("open dead letter") == 1
        browser.follow("2 open dead letters")
        assert "open 3" in browser.text
    site.run(lambda connection: dismiss(connection, "parked", 0, 1))
    assert "open dead letter" not in site.text("/groups") + site.text("/group?name=billing")


def test_dead_letters_are_shown_only_to_who_may_read_them(guarded: Site) -> None:
    guarded.run(fill)
    guarded.run(lambda connection: bury(connection, "parked", "billing"))
    guarded.run(partial(allow, name="billing", kind=ResourceType.GROUP, operation=Operation.DESCRIBE))
    guarded.run(partial(allow, name="parked", kind=ResourceType.TOPIC, operation=Operation.DESCRIBE))
    wait_until(lambda: as_alice(guarded, "GET", "/group?name=billing").status_code == 200)
    for path in ("/groups", "/group?name=billing"):
        assert "parked" not in as_alice(guarded, "GET", path).text
    guarded.run(partial(allow, name="parked", kind=ResourceType.TOPIC, operation=Operation.READ))
    wait_until(lambda: "1 open dead letter" in as_alice(guarded, "GET", "/groups").text)
