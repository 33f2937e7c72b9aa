"""Renaming a group after a preview, and deleting the old one with its retry topics."""

from functools import partial

import pytest

from redbroker import Connection, Producer
from redbroker.admin.renaming import retry_mover
from redbroker.console.pages import group_rename
from redbroker.engine.groups.offsets import Commit
from redbroker.security.acls import Operation, ResourceType
from tests.admin.renaming.test_moving import rename
from tests.console.text_browser import TextBrowser
from tests.support.console import Site, allow, as_alice
from tests.support.servers import wait_until

RETRIES = "orders.billing.retry-1"


async def fill(connection: Connection) -> None:
    """Let `billing` have an offset in `orders`, and three waiting retries."""
    for name in ("orders", RETRIES):
        await connection.engine.topics.create(name, 1)
    async with Producer(connection) as producer:
        for name in ("orders", RETRIES) * 3:
            await producer.send(name, b"x")
    await connection.engine.offsets.commit("billing", [Commit("orders", 0, 3)])


async def load_offsets(group: str, connection: Connection) -> dict[str, int]:
    commits = await connection.engine.offsets.fetch(group)
    return {partition.topic: commit.offset for partition, commit in commits.items()}


def test_a_group_is_renamed_in_steps_and_then_deleted(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry_mover, "CHUNK_SIZE", 2)
    monkeypatch.setattr(group_rename, "REQUEST_S", 0)
    site.run(fill)
    browser = TextBrowser(site, "/group?name=billing", {"Sec-Fetch-Site": "same-origin"})
    browser.follow("Rename")
    browser.submit("Preview", to="<b>bills")
    assert "<b>bills" not in browser.response.text
    assert f"It gets 3 waiting retry records of {RETRIES}" in browser.text
    browser.submit("Rename the group")
    assert "The rename is not finished." in browser.text
    browser.submit("Continue")
    assert "has got the offsets and the waiting retries of billing." in browser.text
    assert site.run(partial(load_offsets, "<b>bills")) == {"orders": 3}
    browser.follow("delete billing")
    assert "No record waits in them." in browser.text
    browser.submit("Delete it with 1 retry topic")
    assert site.get("/group?name=billing").status_code == 404
    assert site.get(f"/topics/{RETRIES}").status_code == 404


def test_a_plain_deletion_leaves_the_retry_topics(site: Site) -> None:
    site.run(fill)
    browser = TextBrowser(site, "/group/delete?name=billing")
    assert "Deleting them loses 3 unfinished retry records." in browser.text
    browser.submit("Delete the group")
    assert site.get(f"/topics/{RETRIES}").status_code == 200


def test_a_deletion_loses_only_the_retries_that_its_page_has_shown(site: Site) -> None:
    async def send_retry(connection: Connection) -> None:
        async with Producer(connection) as producer:
            await producer.send(RETRIES, b"late")

    site.run(fill)
    browser = TextBrowser(site, "/group/delete?name=billing")
    site.run(send_retry)
    browser.submit("Delete it with 1 retry topic")
    assert "1 new record since the preview" in browser.text
    TextBrowser(site, "/group/delete?name=billing").submit("Delete it with 1 retry topic")
    assert site.get(f"/topics/{RETRIES}").status_code == 404


@pytest.mark.slow
def test_a_user_renames_only_a_group_whose_topics_they_see(guarded: Site) -> None:
    path = "/group/rename?name=billing&to=bills"

    def grant(name: str, resource: ResourceType) -> None:
        guarded.run(lambda connection: allow(connection, name, resource, Operation.ALL))

    def require_refusal(reason: str, hidden_name: str) -> None:
        wait_until(lambda: reason in as_alice(guarded, "GET", path).text)
        assert hidden_name not in as_alice(guarded, "GET", path).text
        assert as_alice(guarded, "POST", path).status_code >= 400
        assert guarded.run(partial(load_offsets, "bills")) == {}

    guarded.run(fill)
    assert as_alice(guarded, "POST", path).status_code == 403
    grant("billing", ResourceType.GROUP)
    require_refusal("-o read --group bills", hidden_name="orders")
    grant("bills", ResourceType.GROUP)
    require_refusal("also reads topics that you may not see", hidden_name="orders")
    grant("orders", ResourceType.TOPIC)
    require_refusal("has waiting retries in topics that you may not see", hidden_name=RETRIES)
    assert RETRIES not in as_alice(guarded, "GET", "/group/delete?name=billing").text.partition("With its")[2]
    grant(RETRIES, ResourceType.TOPIC)
    require_refusal("--topic orders.bills.retry-1", hidden_name="Rename the group")
    grant("orders.bills.retry-1", ResourceType.TOPIC)
    wait_until(lambda: as_alice(guarded, "POST", path).status_code == 303)
    assert guarded.run(partial(load_offsets, "bills")) == {"orders": 3}


def test_the_pages_name_a_rename_and_do_not_wait_for_the_old_group(site: Site) -> None:
    async def fall_behind(connection: Connection) -> None:
        await fill(connection)
        async with Producer(connection) as producer:
            await producer.send("orders", b"x", timestamp_ms=1)
        await rename(connection, "billing", "bills")

    site.run(fall_behind)
    wait_until(lambda: "Group bills has no consumers" in site.get("/").text)
    assert "Group billing has no consumers" not in site.get("/").text
    for name in ("billing", "bills"):
        assert "The group billing was renamed to bills." in site.get(f"/group?name={name}").text
