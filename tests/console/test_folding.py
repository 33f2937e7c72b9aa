"""The pages of the console fold retry topics into their group, and still count their lag."""

from __future__ import annotations

from redbroker import Connection
from redbroker.security.acls import Operation, ResourceType
from tests.console.text_browser import TextBrowser
from tests.console.users import text_of
from tests.support.console import Site, allow, as_alice
from tests.support.retry_topics import fill_retry_topics
from tests.support.servers import wait_until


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
