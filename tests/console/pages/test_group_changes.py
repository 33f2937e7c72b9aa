"""Moving the offsets of a group after a preview, and deleting groups."""

import html
import json
import re
from datetime import UTC, datetime
from typing import Any

import httpx
import pytest

from redbroker import Admin, Connection, Consumer, Producer
from redbroker.admin.positions import Position
from redbroker.base.errors import UsageError
from redbroker.console.pages.group_changes import parse_partitions, parse_position
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules import topic_readers
from redbroker.engine.rules.classic_group import Leave, LeaveGroup
from redbroker.features.streams.admin.applications import get_application_store
from redbroker.security.acls import Operation, ResourceType
from tests.console.text_browser import TextBrowser
from tests.engine.groups.test_due import leave_orders
from tests.support.console import Site, allow, as_alice
from tests.support.members import Member
from tests.support.servers import wait_until

pytestmark = pytest.mark.slow


async def fill(connection: Connection) -> None:
    """Create 20 messages in each of two partitions of `orders`; `billing` has read 8 and 12 of them."""
    async with Admin(connection) as admin, Producer(connection) as producer:
        await admin.create_topic("orders", 2)
        for number in range(40):
            await producer.send("orders", b"%d" % number, partition=number % 2)
    await connection.engine.offsets.commit("billing", [Commit("orders", 0, 8), Commit("orders", 1, 12)])


@pytest.fixture
def site(site: Site) -> Site:
    site.run(fill)
    return site


async def committed(connection: Connection) -> list[int]:
    """The offsets of `billing`."""
    return [each.offset for each in (await connection.engine.offsets.fetch("billing")).values()]


async def first_read(connection: Connection) -> bytes:
    """The first message that a consumer of `billing` receives from partition 0."""
    async with Consumer("orders", group_id="billing", storage=connection) as consumer:
        async for record in consumer:
            if record.partition == 0:
                return bytes(record.value or b"")
    raise AssertionError


async def stop_members(connection: Connection) -> None:
    """Remove the members of `billing`, as if their processes had stopped."""
    group = await connection.engine.groups.get("billing")
    assert group
    leaving = tuple(Leave(member_id, None) for member_id in group.members)
    await connection.engine.groups.handle("billing", LeaveGroup(leaving))


def plan_in(site: Site, path: str) -> str:
    """The plan in the form of a preview."""
    [plan] = re.findall(r'name="plan" value="([^"]+)"', site.get(path).text)
    return html.unescape(plan)


MOVES = [
    ("to=shift&value=-1", "2 messages will be read again.", [7, 11]),
    ("to=last&value=10", "1 message will be read again. 3 messages will be skipped.", [10, 10]),
    ("to=offset&value=9&topic=orders&partitions=1", "1 message will be read again.", [10, 9]),
    ("to=end", "21 messages will be skipped.", [20, 20]),
    ("to=time&value=1h", "40 messages will be read again.", [0, 0]),
    ("to=start", "No message will be read again or skipped.", [0, 0]),
]
"""Moves one after another: the choice, the preview, and the new offsets."""


def test_what_the_preview_shows_is_committed(site: Site) -> None:
    for chosen, sentence, offsets in MOVES:
        path = f"/group/seek?name=billing&{chosen}"
        assert sentence in site.text(path)
        plan = plan_in(site, path)
        for _ in range(2):  # a double click
            assert site.post(path, plan=plan).headers["location"].startswith("/group?name=billing&result=")
        assert [row[2] for row in json.loads(plan_in(site, "/group/seek?name=billing&to=end"))] == offsets


def test_offsets_that_changed_after_the_preview_are_kept(site: Site) -> None:
    path = "/group/seek?name=billing&to=start"
    plan = plan_in(site, path)
    site.run(lambda connection: connection.engine.offsets.commit("billing", [Commit("orders", 1, 15)]))
    response = site.post(path, plan=plan)
    assert response.status_code == 409
    assert "Another process has committed an offset of orders:1 meanwhile." in response.text
    assert "23 messages" in response.text  # the new preview
    assert "orders has partitions 0 to 1, not 99." in site.post(path, plan='[["orders",99,null,0]]').text
    assert site.run(committed) == [8, 15]


def test_a_group_with_members_is_neither_moved_nor_deleted(site: Site) -> None:
    path = "/group/seek?name=billing&to=start"
    plan = plan_in(site, path)
    site.run(lambda connection: Member(connection.engine.groups, "billing", "worker-7").enter())
    assert "Group billing has 1 member. Fix: stop its processes first." in site.text(path)
    assert "worker-7 127.0.0.1" in site.text(path)
    assert site.post(path, plan=plan).status_code == 409
    assert "Group billing has 1 member." in site.text("/group/delete?name=billing")
    assert site.post("/group/delete?name=billing").status_code == 409
    assert site.run(committed) == [8, 12]


def test_retry_topics_and_stream_applications_are_left_alone(site: Site) -> None:
    async def retry(connection: Connection) -> None:
        await connection.engine.topics.create("orders.billing.retry-1", 1)
        await connection.engine.offsets.commit("billing", [Commit("orders.billing.retry-1", 0, 0)])

    site.run(retry)
    shown = site.text("/group/seek?name=billing&to=start")
    assert "These topics are not moved, because they only contain retries: orders.billing.retry-1." in shown
    assert "Move 2 partitions" in shown
    site.run(lambda connection: get_application_store(connection.engine).change("billing", lambda _: b"{}"))
    shown = site.text("/group/seek?name=billing&to=start")
    assert "billing is a stream application" in shown
    assert "fix: redbroker streams reset billing --to start" in shown
    assert "fix: redbroker streams delete billing" in site.text("/group/delete?name=billing")


def test_the_form_resets_a_group_when_its_members_have_stopped(site: Site) -> None:
    site.run(lambda connection: Member(connection.engine.groups, "billing", "worker-7").enter())
    group_page = site.get("/group?name=billing").text
    first_move = html.unescape(re.findall(r'href="([^"]+)"[^>]*>move<', group_page)[0])
    browser = TextBrowser(site, first_move)
    assert "Members would overwrite the new offsets." in browser.text
    site.run(stop_members)
    browser.open(first_move)
    browser.submit("Preview", value="2")
    assert "will be read again" in browser.text
    browser.submit("Move 1 partition")
    assert "1 partition moved." in browser.text
    assert site.run(first_read) == b"4"


@pytest.mark.long
def test_a_person_resets_a_group_and_sees_the_consumer_read_again(site: Site, tab: Any) -> None:
    assert site.run(first_read) == b"16"
    site.run(lambda connection: Member(connection.engine.groups, "billing", "worker-7").enter())
    tab.goto("/group?name=billing")
    tab.locator("#partitions").get_by_role("link", name="move").first.click()
    tab.get_by_text("Members would overwrite the new offsets.").wait_for()
    site.run(stop_members)
    tab.get_by_label("Move to").wait_for()
    assert tab.get_by_label("Partitions").input_value() == "0"
    tab.get_by_label("Offset", exact=False).last.fill("2")
    tab.get_by_role("button", name="Preview").click()
    assert "will be read again" in tab.locator("#preview").inner_text()
    tab.get_by_role("button", name="Move 1 partition").click()
    tab.get_by_text("1 partition moved.").wait_for()
    assert site.run(first_read) == b"4"


def test_a_group_is_deleted_after_a_page_that_shows_what_is_lost(site: Site) -> None:
    shown = site.text("/group/delete?name=billing")
    assert "loses its position in 2 partitions of orders." in shown
    assert "Group billing has not handled 20 records of orders." in shown
    TextBrowser(site, "/group/delete?name=billing").submit("Delete the group")
    assert site.get("/group?name=billing").status_code == 404
    assert site.post("/group/delete?name=billing").headers["location"] == "/groups?result=billing"  # a second click


def test_a_request_that_confirms_no_loss_deletes_only_what_is_handled(site: Site) -> None:
    def delete_both() -> list[httpx.Response]:
        topic_id = re.findall(r'name="id" value="([^"]+)"', site.get("/topics/orders/change").text)[-1]
        return [site.post("/group/delete?name=billing"), site.post("/topics/orders/delete", name="orders", id=topic_id)]

    for response in delete_both():
        assert "Nothing was deleted, because more would be lost" in response.text
    commits = [Commit("orders", 0, 20), Commit("orders", 1, 20)]
    site.run(lambda connection: connection.engine.offsets.commit("billing", commits))
    locations = [response.headers["location"] for response in delete_both()]
    assert locations == ["/groups?result=billing", "/topics?result=orders"]


def test_a_group_with_a_lag_in_a_partition_without_a_commit_has_not_read_everything(site: Site, tab: Any) -> None:
    async def send(connection: Connection) -> None:
        async with Admin(connection) as admin, Producer(connection) as producer:
            await admin.add_partitions("orders", 3)
            for _ in range(8):
                await producer.send("orders", b"new", partition=2)

    commits = [Commit("orders", 0, 20), Commit("orders", 1, 20)]
    site.run(lambda connection: connection.engine.offsets.commit("billing", commits))
    tab.goto("/group/delete?name=billing")
    tab.get_by_text("It has read everything.").wait_for()
    site.run(send)
    tab.get_by_role("button", name="Delete the group").click()
    tab.get_by_text("Nothing was deleted").wait_for()
    shown = tab.locator("main").inner_text()
    assert "Group billing has not handled 8 records of orders." in shown
    assert "read everything" not in shown
    tab.get_by_role("button", name="Delete the group").click()
    tab.wait_for_url("**/groups?*")
    assert site.get("/group?name=billing").status_code == 404


def test_a_reversed_range_is_refused(site: Site) -> None:
    shown = site.text("/group/seek?name=billing&topic=orders&partitions=1-0&to=end")
    assert "The range 1-0 is reversed" in shown
    assert "Move 2 partitions" not in shown


def test_a_change_of_a_topic_asks_only_if_a_group_loses_messages(site: Site, tab: Any) -> None:
    def save_retention(value: str) -> None:
        tab.goto("/topics/orders/configs?edit=retention.ms")
        tab.get_by_role("textbox", name="retention.ms").fill(value)
        tab.get_by_role("button", name="Save").click()

    async def load_retention(connection: Connection) -> str | None:
        async with Admin(connection) as admin:
            return (await admin.configs("orders"))["retention.ms"]

    save_retention("1d")
    tab.wait_for_url("**/configs#retention.ms")
    save_retention("30")
    tab.get_by_text("Group billing has 20 unhandled records of orders. retention.ms=30 deletes 20 of them").wait_for()
    site.run(lambda connection: connection.engine.offsets.commit("audit", [Commit("orders", 0, 19)]))
    tab.get_by_role("button", name="Save, and delete them").click()
    tab.get_by_text("Group audit has 21 unhandled records").wait_for()
    assert site.run(load_retention) == "86400000"
    tab.get_by_role("button", name="Save, and delete them").click()
    tab.wait_for_url("**/configs#retention.ms")
    assert site.run(load_retention) == "30"


def test_deleting_a_topic_covers_only_the_groups_that_the_page_has_named(site: Site, tab: Any) -> None:
    def delete_topic() -> None:
        tab.get_by_label("Type the name to confirm").fill("orders")
        tab.get_by_role("button", name="Delete the topic").click()

    tab.goto("/topics/orders/change?before=10")
    tab.get_by_text("Group billing loses 2 unhandled records of orders.").wait_for()
    tab.get_by_text("Group billing loses 20 unhandled records of orders.").wait_for()
    site.run(lambda connection: connection.engine.offsets.commit("audit", [Commit("orders", 0, 19)]))
    delete_topic()
    tab.get_by_text("Group audit loses 21 unhandled records of orders.").wait_for()
    delete_topic()
    tab.wait_for_url("**/topics?*")
    assert site.get("/topics/orders/change").status_code == 404


def test_a_user_moves_only_what_the_acls_allow(guarded: Site) -> None:
    guarded.run(fill)
    guarded.run(lambda connection: allow(connection, "billing", ResourceType.GROUP, Operation.READ))
    path = "/group/seek?name=billing&to=start"
    plan = {"plan": '[["orders",0,8,0]]'}
    wait_until(lambda: "Move offsets" in as_alice(guarded, "GET", "/group?name=billing").text)
    assert "orders" not in as_alice(guarded, "GET", "/group?name=billing").text
    assert "This group also reads topics that you may not see." in as_alice(guarded, "GET", path).text
    denied = as_alice(guarded, "POST", path, plan)
    assert denied.status_code == 403
    assert "redbroker acl add alice -o read --topic orders" in denied.text
    assert as_alice(guarded, "POST", "/group/delete?name=billing").status_code == 403
    guarded.run(lambda connection: allow(connection, "orders", ResourceType.TOPIC, Operation.READ))
    wait_until(lambda: as_alice(guarded, "POST", path, plan).status_code == 303)
    assert guarded.run(committed) == [0, 12]


def test_positions_are_read_as_people_write_them() -> None:
    noon = int(datetime(2026, 1, 31, 12, tzinfo=UTC).timestamp() * 1_000)
    assert parse_position("time", "2026-01-31 12:00") == Position("time", noon)
    assert parse_position("time", "1712010512345") == Position("time", 1_712_010_512_345)
    assert parse_position("offset", "1,500") == Position("offset", 1_500)
    assert parse_position("shift", "−20") == Position("shift", -20)
    assert parse_partitions("0, 3-5", 8) == [0, 3, 4, 5]
    assert parse_partitions("", 3) == [0, 1, 2]
    for wrong in (("offset", ""), ("last", "-1"), ("time", "soon"), ("nowhere", "")):
        with pytest.raises(UsageError):
            parse_position(*wrong)
    with pytest.raises(UsageError, match="use numbers from 0 to 2"):
        parse_partitions("1-3", 3)


def test_a_group_forgets_a_topic_that_it_has_left(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topic_readers, "SETTLE_MS", -1_000)
    site.run(lambda connection: connection.engine.offsets.commit("search", [Commit("orders", 0, 8)]))
    site.run(lambda connection: leave_orders(connection.engine))
    assert "32 not due in orders: the group no longer reads the topic. Forget" in site.text("/group?name=search")
    wait_until(lambda: "32 not due" in site.text("/groups"))
    TextBrowser(site, "/group/forget-topic?name=search&topic=orders").submit("Forget the topic")
    assert "not due" not in site.text("/group?name=search")
    wait_until(lambda: "deleted offsets of the group search" in site.text("/audit"))


def test_forgetting_a_topic_needs_permissions_on_group_and_topic(guarded: Site) -> None:
    path = "/group/forget-topic?name=billing&topic=orders"
    guarded.run(fill)
    assert as_alice(guarded, "POST", path).status_code == 403
    guarded.run(lambda connection: allow(connection, "billing", ResourceType.GROUP, Operation.DELETE))
    wait_until(lambda: as_alice(guarded, "GET", "/group?name=billing").status_code == 200)
    assert as_alice(guarded, "POST", path).status_code == 403
    assert guarded.run(committed) == [8, 12]
    guarded.run(lambda connection: allow(connection, "orders", ResourceType.TOPIC, Operation.READ))
    wait_until(lambda: as_alice(guarded, "POST", path).status_code == 303)
    assert guarded.run(committed) == []
