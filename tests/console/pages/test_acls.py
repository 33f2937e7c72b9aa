"""The pages of ACLs."""

from collections.abc import Iterator
from typing import Any
from urllib.parse import quote

import pytest

from redbroker.console.pages import acls
from redbroker.security.acls import AclBinding
from tests.console.text_browser import TextBrowser
from tests.console.users import PASSWORDS, Person, acl, audit_lines, store, text_of, with_acls
from tests.support.command import command
from tests.support.console import Site
from tests.support.servers import Server

pytestmark = pytest.mark.slow


@pytest.fixture
def site(valkey: Server) -> Iterator[Site]:
    with with_acls(valkey) as site:
        yield site


def stored(site: Site) -> list[str]:
    return sorted(str(AclBinding.unpack(each)) for each in store(site).acls)


def removal(fields: dict[str, str]) -> str:
    """Return the path of the page that removes the row with these ACLs."""
    return f"/access/acls/remove?like={quote(acls.without_operation(AclBinding.unpack(min(fields))).pack())}"


def test_the_forms_add_and_remove_acls(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    browser = TextBrowser(site, "/access/user?name=shop", Person(site).headers)
    browser.follow("Add ACLs")
    browser.submit("Preview", topic="shop.*", consumer="1")
    assert "“Consumer” needs “Group”" in browser.text
    browser.submit("Preview", group="a&b=c")
    assert "There is no password for shop yet" in browser.text
    assert stored(site) == []
    browser.submit("Add 3 ACLs")
    assert "The ACLs are added." in browser.text
    added = [
        "ALLOW User:shop DESCRIBE on TOPIC shop.* from *",
        "ALLOW User:shop READ on GROUP a&b=c from *",
        "ALLOW User:shop READ on TOPIC shop.* from *",
    ]
    assert stored(site) == added

    browser.open("/access/acls?kind=topic")
    browser.follow("Remove")
    browser.submit("Remove", describe=None)
    assert "1 ACL removed." in browser.text
    assert stored(site) == added[:2]
    assert sorted((line["principal"], line["change"], line["acl"]) for line in audit_lines(caplog)) == [
        *(("User:root", "add ACL", binding) for binding in added),
        ("User:root", "remove ACL", added[2]),
    ]


@pytest.mark.long
def test_acls_are_added_and_removed_in_a_browser(site: Site, tab: Any, caplog: pytest.LogCaptureFixture) -> None:
    tab.set_extra_http_headers(Person(site).headers)
    tab.goto("/access/user?name=shop")
    tab.get_by_role("link", name="Add ACLs").click()
    tab.get_by_label("Topic", exact=True).fill("shop.*")
    tab.get_by_label("Consumer").check()
    tab.get_by_role("button", name="Preview").click()
    tab.get_by_text("“Consumer” needs “Group”").wait_for()
    tab.get_by_label("Group", exact=True).fill("a&b=c")
    tab.get_by_role("button", name="Preview").click()
    tab.get_by_text("There is no password for shop yet").wait_for()
    assert stored(site) == []
    tab.get_by_role("button", name="Add 3 ACLs").click()
    tab.get_by_text("The ACLs are added.").wait_for()
    added = [
        "ALLOW User:shop DESCRIBE on TOPIC shop.* from *",
        "ALLOW User:shop READ on GROUP a&b=c from *",
        "ALLOW User:shop READ on TOPIC shop.* from *",
    ]
    assert stored(site) == added

    tab.locator("tr", has_text="shop.*").get_by_role("link", name="Remove").click()
    tab.get_by_label("describe").uncheck()
    tab.get_by_role("button", name="Remove").click()
    tab.get_by_text("1 ACL removed.").wait_for()
    assert stored(site) == added[:2]
    assert sorted((line["principal"], line["change"], line["acl"]) for line in audit_lines(caplog)) == [
        *(("User:root", "add ACL", each) for each in added),
        ("User:root", "remove ACL", added[2]),
    ]


def test_the_filter_finds_the_acls_that_apply_to_a_name(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acls, "ROWS_MAX", 3)
    fields = acl("ann", "read", topic="team.*", group="team.*") | acl("bob", "all", topic="*", deny=True)
    store(site, acls=fields | acl("cy", "read", topic="other") | {'["of a later version"]': ""})

    def found(query: str) -> list[str]:
        return [row.removesuffix(" any address Remove") for row in Person(site).rows(f"/access/acls?{query}")]

    assert found("kind=topic&name=team.orders") == ["ann allow read topic team.*", "bob deny all topic *"]
    assert found("kind=group&name=team.*") == ["ann allow read group team.*"]
    assert found("q=CY") == found("page=2") == ["cy allow read topic other"]


def test_bad_input_changes_no_acl(site: Site) -> None:
    before = acl("ann", "read", topic="a")
    root = Person(site)
    store(site, acls=before)
    for query, sentence in {
        "topic=a&producer=1": "ame a user",
        "user=a,b&topic=a&producer=1": "“User” takes one name",
        "user=a&topic=a": "what the user may do",
        "user=a&topic=a*b&producer=1": "would never apply",
        "user=a&group=a&operation=write": "does not apply to a group",
        "user=a&topic=a&producer=1&host=10.0.0.0/8": "The host must be an IP address",
    }.items():
        for response in (root.get(f"/access/acls/add?{query}&preview=1"), root.post(f"/access/acls/add?{query}")):
            assert (response.status_code, sentence in text_of(response)) == (400, True), query
    assert root.post(removal(before), write="on").status_code == 400
    for like in ("", "7", "[]", '[[],3,"a","User:ann","*",1,3]'):
        assert root.post(f"/access/acls/remove?like={like}", read="on").status_code == 404
    assert store(site).acls.keys() == before.keys()


def test_an_administrator_is_warned_before_it_loses_its_own_right(site: Site) -> None:
    own = acl("admin", "all", cluster=True)
    other = acl("other", "all", cluster=True)
    store(site, acls=own | other)
    deny = "/access/acls/add?preview=1&permission=deny&cluster=1&operation=alter&user="
    for path, warns in {removal(own): True, removal(other): False, deny + "*": True, deny + "other": False}.items():
        assert ("you cannot change users and ACLs" in Person(site, "admin").get(path).text) is warns, path
    assert "you cannot change" not in Person(site).get(deny + "*").text, "no ACL limits a super user"


def test_only_new_acls_of_plain_names_are_added(site: Site, caplog: pytest.LogCaptureFixture) -> None:
    store(site, acls=acl("ann", "read", topic="a"))
    root = Person(site)
    path = "/access/acls/add?preview=1&topic=a&operation=read&user="
    assert "These ACLs exist already" in text_of(root.get(f"{path}ann"))
    assert "1 ACL will be added" in text_of(root.get(f"{path}ann&operation=write"))
    assert root.post(f"{path}ann").status_code == 303
    for user in ("a%00b", "a%0Ab", "User:User:root", "ann&group=a%0Ab"):
        assert root.post(path + user).status_code == 400, user
    assert root.post("/access/users", name="User:User:root", **PASSWORDS).status_code == 400
    assert "add?user=User%3AUser%3Aroot" in root.get("/access/user?name=User:root").text
    assert audit_lines(caplog) == []


def test_the_preview_has_the_notes_of_the_command(site: Site) -> None:
    topic = ("--topic", "orders", "--storage", site.storage)
    assert command("acl", "add", "shop", "--deny", "-o", "write", *topic).code == 0
    path = "/access/acls/add?preview=1&user=shop&producer=1&topic=orders&group=billing"
    page = TextBrowser(site, path, Person(site).headers).text
    notes = command("acl", "add", "shop", "--producer", "--group", "billing", *topic).err
    for note in ("still wins: DENY User:shop WRITE", "no permission for the group billing", "no password for shop"):
        assert note in page
        assert note in notes
