"""Dismissing dead letters in the console."""

import pytest

from redbroker.security.acls import Operation, ResourceType
from tests.console.pages.test_dead_letters import fill, orders
from tests.console.text_browser import TextBrowser
from tests.support.console import Site, allow, as_alice
from tests.support.servers import wait_until

pytestmark = pytest.mark.slow

PAGE = "/dead-letters/orders.dlq"


def test_letters_are_dismissed_by_cause_by_selection_and_alone(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("redbroker.console.pages.dismissing.REQUEST_S", 0.0)
    monkeypatch.setattr("redbroker.admin.dead_letters.dismissing.CHUNK_SIZE", 1)
    site.run(fill)
    browser = TextBrowser(site, PAGE)
    browser.follow("dismiss")
    assert "2 KeyError: 'customer'" in browser.text
    assert "ValueError" not in browser.text
    browser.submit("Dismiss")
    assert "so far" in browser.text
    while "<button>Continue" in browser.response.text:
        browser.submit("Continue")
    assert "2 dead letters dismissed" in browser.text

    browser.open(PAGE)
    browser.submit("Dismiss", **{"letter-0:0": "on"})
    browser.open(f"{PAGE}/0/1")
    browser.submit("Dismiss")
    assert "This dead letter was dismissed." in site.text(f"{PAGE}/0/1")
    assert "open 4 resent 0 dismissed 4" in site.text(PAGE)
    assert site.get(f"{PAGE}?all=1").text.count(">dismissed</span>") == 4

    site.post(f"{PAGE}/resend", next="0.0", ends="4.4")
    assert len(site.run(orders)) == 4
    assert "No dead letter is left to dismiss." in site.text(f"{PAGE}/dismiss")


def test_dismissed_letters_are_no_problem(site: Site) -> None:
    site.run(fill)
    wait_until(lambda: "Open dead letters" in site.text("/"))
    browser = TextBrowser(site, PAGE)
    browser.follow("Dismiss all")
    browser.submit("Dismiss")
    assert "Open dead letters" not in site.text("/")
    wait_until(lambda: "dismissed dead letters of the topic orders.dlq" in site.text("/audit"))


def test_a_reader_cannot_dismiss(guarded: Site) -> None:
    guarded.run(fill)
    guarded.run(lambda connection: allow(connection, "orders.dlq", ResourceType.TOPIC, Operation.READ))
    wait_until(lambda: as_alice(guarded, "GET", PAGE).status_code == 200)
    assert "/dismiss" not in as_alice(guarded, "GET", PAGE).text
    assert as_alice(guarded, "POST", f"{PAGE}/dismiss", {"letter-0:1": "on"}).status_code == 403
