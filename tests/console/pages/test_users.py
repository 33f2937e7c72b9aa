"""The pages of users."""

import base64
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker.console.pages import users
from redbroker.security.quotas import CONSUMER_BYTES, PRODUCER_BYTES, QuotaEntity, pack_quotas
from redbroker.security.scram import Mechanism, derive, password_matches
from redbroker.security.users import make_user_field, unpack_users
from tests.console.text_browser import TextBrowser
from tests.console.users import PASSWORD, PASSWORDS, Person, acl, audit_lines, store, text_of, with_acls
from tests.support.console import Site
from tests.support.servers import Server

OLD = derive(Mechanism.SCRAM_SHA_256, "old-password").pack()


@pytest.fixture
def site(valkey: Server) -> Iterator[Site]:
    with with_acls(valkey) as site:
        yield site


def having_passwords(*names: str) -> dict[str, str]:
    return {make_user_field(Mechanism.SCRAM_SHA_256, name): OLD for name in names}


@pytest.mark.slow
def test_the_forms_create_change_and_delete_a_user(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    store(site, acls=acl("shop", "read", topic="orders") | acl("other", "read", topic="orders"))
    browser = TextBrowser(site, "/access", Person(site).headers)
    browser.submit("Create", name="shop", password=PASSWORD, again=PASSWORD + "x")
    assert "The two passwords differ" in browser.text
    shown = browser.response.text
    browser.submit("Create", **PASSWORDS)
    assert "The user is created." in browser.text
    shown += str(browser.response.url) + browser.response.text
    first = unpack_users(store(site).users)["shop"]
    assert [password_matches(*credential, PASSWORD) for credential in first.items()] == [True, True]

    browser.submit("Replace the password", mechanism="SCRAM-SHA-512", password=PASSWORD + "2", again=PASSWORD + "2")
    assert "The password is changed." in browser.text
    shown += str(browser.response.url) + browser.response.text
    [(mechanism, second)] = unpack_users(store(site).users)["shop"].items()  # the old password is valid nowhere
    assert mechanism == Mechanism.SCRAM_SHA_512
    assert password_matches(mechanism, second, PASSWORD + "2")

    browser.follow("Delete")
    browser.submit("Delete the user", acls="on", confirm="shp")
    assert "Nothing was deleted" in browser.text
    browser.submit("Delete the user", acls="on", confirm="shop")
    assert "shop is deleted." in browser.text
    left = store(site)
    assert (left.users, left.acls.keys()) == ({}, acl("other", "read", topic="orders").keys())

    changes = sorted(line["change"] for line in audit_lines(caplog))
    assert changes == ["remove ACL", *["remove password"] * 2, *["set password"] * 3]
    keys = [key for each in (*first.values(), second) for key in (each.salt, each.stored_key, each.server_key)]
    secrets = ["canary", *(key.hex() for key in keys), *(base64.b64encode(key).decode() for key in keys)]
    assert not [secret for secret in secrets if secret in caplog.text + shown]


@pytest.mark.long
def test_a_user_is_created_changed_and_deleted_in_a_browser(
    site: Site, tab: Any, caplog: pytest.LogCaptureFixture
) -> None:
    seen: list[str] = []
    tab.set_extra_http_headers(Person(site).headers)
    tab.on("request", lambda request: seen.append(request.url))
    store(site, acls=acl("shop", "read", topic="orders") | acl("other", "read", topic="orders"))

    def send(button: str, password: str, again: str, answer: str) -> None:
        tab.fill("[name=password]", password)
        tab.fill("[name=again]", again)
        tab.get_by_role("button", name=button).click()
        tab.get_by_text(answer).wait_for()
        seen.append(tab.content())

    tab.goto("/access")
    tab.get_by_text("Create a user").click()
    tab.get_by_label("Name", exact=True).fill("shop")
    send("Create", PASSWORD, PASSWORD + "x", "The two passwords differ")
    assert tab.input_value("[name=password]") == ""
    send("Create", PASSWORD, PASSWORD, "The user is created.")
    first = unpack_users(store(site).users)["shop"]
    assert [password_matches(*each, PASSWORD) for each in first.items()] == [True, True]

    tab.get_by_text("Change the password").click()
    tab.select_option("[name=mechanism]", "SCRAM-SHA-512")
    send("Replace the password", PASSWORD + "2", PASSWORD + "2", "The password is changed.")
    [(mechanism, second)] = unpack_users(store(site).users)["shop"].items()  # the old password is valid nowhere
    assert (mechanism, password_matches(mechanism, second, PASSWORD + "2")) == (Mechanism.SCRAM_SHA_512, True)
    assert tab.input_value("[name=mechanism]") == "SCRAM-SHA-512"

    tab.get_by_role("link", name="Delete").click()
    for typed, answer in (("shp", "Nothing was deleted"), ("shop", "shop is deleted.")):
        assert store(site).users
        tab.get_by_label("Also remove its 1 ACL").check()
        tab.get_by_label("Type the name").fill(typed)
        tab.get_by_role("button", name="Delete the user").click()
        tab.get_by_text(answer).wait_for()
    left = store(site)
    assert (left.users, left.acls.keys()) == ({}, acl("other", "read", topic="orders").keys())

    assert sorted((line["change"], line.get("mechanism", "")[-3:]) for line in audit_lines(caplog)) == [
        ("remove ACL", ""),
        ("remove password", "256"),
        ("remove password", "512"),
        ("set password", "256"),
        ("set password", "512"),
        ("set password", "512"),
    ]
    keys = [key for each in (*first.values(), second) for key in (each.salt, each.stored_key, each.server_key)]
    secrets = ["canary", *(key.hex() for key in keys), *(base64.b64encode(key).decode() for key in keys)]
    assert not [each for each in secrets if each in caplog.text + "".join(seen)]


def test_the_list_has_users_with_a_password_or_an_acl(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(users, "ROWS_MAX", 3)
    acls = acl("CN=svc,O=Acme", "read write", topic="a") | acl("*", "read", topic="b") | acl("bob", "read", topic="c")
    store(site, users=having_passwords("ann", "bob", "root"), acls=acls)
    root = Person(site)
    assert root.rows("/access") == ["CN=svc,O=Acme no password 2", "ann SCRAM-SHA-256 0", "bob SCRAM-SHA-256 1"]
    assert root.rows("/access?page=2") == ["root super user SCRAM-SHA-256 0"]
    assert root.rows("/access?q=AN") == ["ann SCRAM-SHA-256 0"]


def test_the_page_of_a_user_has_the_acls_and_quotas_that_apply(site: Site) -> None:
    quotas = {
        (QuotaEntity("ann"), PRODUCER_BYTES): 2e6,
        (QuotaEntity(""), PRODUCER_BYTES): 1e6,
        (QuotaEntity(""), CONSUMER_BYTES): 5e6,
        (QuotaEntity("ann", "etl"), CONSUMER_BYTES): 7e6,
        (QuotaEntity("bob", "web"), CONSUMER_BYTES): 8e6,
        (QuotaEntity(None, "loses"), CONSUMER_BYTES): 9e6,
    }
    acls = acl("ann", "read write", topic="ann.*") | acl("bob", "read", topic="b") | acl("*", "read", topic="public")
    store(site, users=having_passwords("ann"), acls=acls, quotas=pack_quotas(quotas))
    assert Person(site).rows("/access/user?name=ann") == [
        "ann allow read, write topic ann.* any address Remove",
        "all users allow read topic public any address Remove",
        "etl 2 MB/s 7 MB/s – –",
        "each other 2 MB/s 5 MB/s – –",
    ]
    assert "SCRAM-SHA-256 4,096 iterations" in text_of(Person(site).get("/access/user?name=ann"))
    store(site, acls=acl("monitor", "describe", cluster=True))
    assert "MB/s" not in Person(site, "monitor").get("/access/user?name=ann").text, "quotas need another permission"


def test_bad_input_changes_no_user(site: Site) -> None:
    before = store(site, users=having_passwords("ann"), acls=acl("ann", "read", topic="a"))
    root = Person(site)
    for fields, sentence in (
        ({"name": "User:ann"}, "The user ann exists"),
        ({"name": " "}, "The user name is empty"),
        ({"name": "*"}, "no user can have this name"),
        ({"name": "'bob'"}, "“Name” takes a name without quotes"),
        ({"password": "canary", "again": "canary"}, "fewer than 8 characters"),
        ({"password": "canary\n123", "again": "canary\n123"}, "one line"),
        ({"password": "canary" * 700, "again": "canary" * 700}, "1 to 4096 bytes"),
        ({"mechanism": "PLAIN"}, "is not SCRAM-SHA-256"),
    ):
        response = root.post("/access/users", **{"name": "bob", **PASSWORDS, **fields})
        assert (response.status_code, sentence in text_of(response)) == (400, True), sentence
        assert "canary" not in response.text
    assert root.post("/access/user?name=bob", **PASSWORDS).status_code == 404, "a deleted user must not come back"
    assert store(site).users == before.users
    assert root.post("/access/user/delete?name=ann", confirm="ann").status_code == 303
    assert store(site).acls == before.acls, "they stay unless the form says otherwise"


def test_only_a_super_user_changes_a_super_user(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    with with_acls(valkey, super_users=("root", "spare")) as site:
        before = store(site, users=having_passwords("root"), acls=acl("admin", "all", cluster=True)).users
        admin = Person(site, "admin")
        assert "<form method" not in admin.get("/access/user?name=root").text.partition("</main>")[0]
        for path in ("/access/user?name=root", "/access/user/delete?name=root", "/access/users"):
            response = admin.post(path, name="User:spare", confirm="root", **PASSWORDS)
            assert (response.status_code, "Only a super user may" in response.text) == (403, True), path
        assert store(site).users == before
        assert audit_lines(caplog, "denied")[0]["rule"] == "the user is a super user"
        assert Person(site).post("/access/users", name="spare", **PASSWORDS).status_code == 303


def test_no_password_is_sent_without_tls_to_another_machine(valkey: Server) -> None:
    with with_acls(valkey, http_host="0.0.0.0") as site:
        assert 'type="password"' not in Person(site).get("/access").text
        response = Person(site).post("/access/users", name="ann", **PASSWORDS)
        assert (response.status_code, "http_tls" in response.text, store(site).users) == (400, True, {})
