"""The pages of quotas."""

from collections.abc import Iterator
from typing import Any

import pytest

from redbroker.console.pages import quotas
from redbroker.security.quotas import (
    CONNECTIONS,
    CONSUMER_BYTES,
    MUTATIONS,
    PRODUCER_BYTES,
    REQUEST_TIME,
    QuotaEntity,
    pack_quotas,
    unpack_quotas,
)
from tests.console.text_browser import TextBrowser
from tests.console.users import Person, audit_lines, store, text_of, with_acls
from tests.support.console import Site
from tests.support.servers import Server

ANN = QuotaEntity("ann")


@pytest.fixture
def site(valkey: Server) -> Iterator[Site]:
    with with_acls(valkey) as site:
        yield site


def test_the_forms_set_change_and_remove_quotas(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    browser = TextBrowser(site, "/access/user?name=ann", Person(site).headers)
    browser.follow("Set a quota")
    browser.submit("Set", produce="10MB/s", fetch="1 MiB/s", **{"topic-changes": "1234567"})
    first = unpack_quotas(store(site).quotas)
    assert first == {ANN: {PRODUCER_BYTES: 1e7, CONSUMER_BYTES: 1 << 20, MUTATIONS: 1_234_567}}

    browser.follow("Change")
    store(site, quotas=pack_quotas({(ANN, PRODUCER_BYTES): 5.0}))  # another person, meanwhile
    browser.submit("Save", fetch="", **{"request-time": "50%"})
    second = unpack_quotas(store(site).quotas)
    assert second == {ANN: {PRODUCER_BYTES: 5, REQUEST_TIME: 50, MUTATIONS: 1_234_567}}

    browser.follow("Change")
    browser.submit("Remove all")
    assert not store(site).quotas
    lines = [(line["change"], line["quota"], line["entity"]) for line in audit_lines(caplog)]
    assert lines[3:5] == [("remove quota", CONSUMER_BYTES, "user=ann"), ("set quota to 50", REQUEST_TIME, "user=ann")]
    assert len(lines) == 8


@pytest.mark.long
def test_quotas_are_set_changed_and_removed_in_a_browser(
    site: Site, tab: Any, caplog: pytest.LogCaptureFixture
) -> None:
    def send(button: str, fields: dict[str, str]) -> Any:
        for label, text in fields.items():
            tab.get_by_label(label, exact=True).fill(text)
        tab.get_by_role("button", name=button, exact=True).click()
        tab.locator(".notice.good").wait_for()
        return unpack_quotas(store(site).quotas)

    tab.set_extra_http_headers(Person(site).headers)
    tab.goto("/access/user?name=ann")
    tab.get_by_role("link", name="Set a quota").click()
    first = send("Set", {"Produce": "10MB/s", "Fetch": "1 MiB/s", "Topic changes": "1234567"})
    assert first == {ANN: {PRODUCER_BYTES: 1e7, CONSUMER_BYTES: 1 << 20, MUTATIONS: 1_234_567}}

    tab.get_by_role("link", name="Change").click()
    tab.get_by_role("button", name="Save").wait_for()
    store(site, quotas=pack_quotas({(ANN, PRODUCER_BYTES): 5.0}))  # another person, meanwhile
    second = send("Save", {"Fetch": "", "Request time": "50%"})
    assert second == {ANN: {PRODUCER_BYTES: 5, REQUEST_TIME: 50, MUTATIONS: 1_234_567}}

    tab.get_by_role("link", name="Change").click()
    assert send("Remove all", {}) == {}
    lines = [(line["change"], line["quota"], line["entity"]) for line in audit_lines(caplog)]
    assert lines[3:5] == [("remove quota", CONSUMER_BYTES, "user=ann"), ("set quota to 50", REQUEST_TIME, "user=ann")]
    assert lines[2][0] == "set quota to 1234567"
    assert len(lines) == 8


def test_the_list_names_each_entity(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quotas, "ROWS_MAX", 2)
    root = Person(site)
    for fields in ({"user": "*", "fetch": "1kB/s"}, {"user": "User:ann", "client-id": "etl", "produce": "2MB"}):
        assert root.post("/access/quotas", **fields).status_code == 303
    store(site, quotas=pack_quotas({(QuotaEntity(ip="10.0.0.7"), CONNECTIONS): 3.0}))
    assert root.rows("/access/quotas") == [
        "each user – 1 kB/s – – – Change",
        "user ann with client id etl 2 MB/s – – – – Change",
    ]
    address = ["address 10.0.0.7 – – – – 3/s Change"]
    assert root.rows("/access/quotas?page=2") == root.rows("/access/quotas?q=10.0") == address


def test_bad_input_changes_no_quota(site: Site) -> None:
    before = store(site, quotas=pack_quotas({(ANN, PRODUCER_BYTES): 5.0})).quotas
    root = Person(site)
    for fields, sentence in (
        ({"produce": "1MB/s"}, "Whose quota? use “User”, “Client id”, both, or “Address”"),
        ({"user": "a\0b", "produce": "1"}, "without control characters"),
        ({"user": "User:User:root", "produce": "1"}, "has User: twice"),
        ({"user": "ann"}, "No quota is given"),
        ({"user": "a,b", "produce": "1"}, "“User” takes one name"),
        ({"user": "ann", "fetch": "1", "produce": "fast"}, "“Produce” takes bytes per second"),
        ({"user": "ann", "produce": "0"}, "“Produce” must be greater than 0"),
        ({"user": "ann", "connections": "1"}, "“Connections” is a quota only for an address"),
        ({"ip": "example", "connections": "1"}, "not a valid IP address"),
    ):
        response = root.post("/access/quotas", **fields)
        assert (response.status_code, sentence in text_of(response)) == (400, True), sentence
    assert root.post(f"/access/quota?of={ANN.pack()}", fetch="1", produce="-1").status_code == 400
    assert root.post("/access/quota?of=7", remove="").status_code == 404
    assert store(site).quotas == before


@pytest.mark.parametrize("value", [1_234_567.0, 0.00001, 1e-12, 1e30, 100.0])
def test_a_form_accepts_each_amount_that_it_shows(value: float) -> None:
    [text] = quotas.format_quotas({MUTATIONS: value}).values()
    assert quotas.parse_quota_field(ANN, MUTATIONS, text) == value
