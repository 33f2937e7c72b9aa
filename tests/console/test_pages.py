"""A person makes each kind of change in the console of a worker, in a browser, and in four setups.

The referees are the calls of a handler, and what consumers read.
"""

import re
from base64 import b64encode
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import bcrypt
import pytest
from anyio.from_thread import start_blocking_portal

from redbroker import Avro, Connection, Consumer, RedBroker, Retry
from redbroker.app.handlers import key_reporter
from redbroker.security.acls import Operation, ResourceType
from tests.console.hosting.test_process import opened, worker
from tests.support.console import Site, allow, read_topic
from tests.support.schemas import ORDER, http_registry
from tests.support.servers import wait_until
from tests.support.tiered import LOCAL_NOTHING, local_range

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

GROUP_PAGE = "/group?name=billing"
LOGIN = {"username": "alice", "password": "a long secret"}


@dataclass
class Shop:
    """A console, and a service whose handler fails for orders without cents, unless their id is in `forgiven`."""

    setup: str
    site: Site
    tab: Any
    handled: list[tuple[int, int]] = field(default_factory=list)
    forgiven: set[int] = field(default_factory=set)

    @contextmanager
    def serve(self) -> Iterator[Any]:
        """Run the service, and yield a function that encodes an order."""
        app = RedBroker(self.site.storage)
        orders = app.topic("orders", value=dict, value_schema=Avro(ORDER) if self.setup == "registry" else None)

        @orders.subscribe(group="billing", retry=Retry(backoff="fixed", backoff_s=600), dlq="orders.dlq")
        async def bill(order: dict[str, int]) -> None:
            if not order["cents"] and order["id"] not in self.forgiven:
                raise ConnectionError("no price")
            self.handled.append((order["id"], order["cents"]))

        with start_blocking_portal() as portal, portal.wrap_async_context_manager(app):
            portal.call(orders.register_schemas)
            yield lambda number, cents: orders.encode(None, {"id": number, "cents": cents})[1]

    def click(self, button: str) -> None:
        with self.tab.expect_navigation():
            self.tab.get_by_role("button", name=re.compile(f"^{button}$")).click()

    def expect(self, text: str) -> None:
        assert text in " ".join(self.tab.inner_text("main").split())

    def open_when(self, path: str, text: str) -> None:
        wait_until(lambda: self.tab.goto(path) and text in self.tab.inner_text("main"), 60, f"{path} has {text}")

    def send(self, key: str, value: bytes) -> None:
        self.tab.goto("/topics/orders/produce")
        self.tab.get_by_label("Key", exact=True).fill(key)
        self.tab.get_by_label("Kind of the value").select_option("Base64")
        self.tab.get_by_label("Value", exact=True).fill(b64encode(value).decode())
        self.click("Send")
        self.expect("This message is stored.")

    def ask_for_key(self, key: str, link: str, button: str) -> None:
        self.open_when(GROUP_PAGE, key)
        self.tab.locator("#waiting-keys tr", has_text=key).get_by_role("link", name=link).click()
        self.click(button)

    def wait_for_bucket(self) -> None:
        """In a tiered topic, wait until Redis has no record any more."""

        async def is_moved(connection: Connection) -> bool:
            await connection.engine.topics.reload()
            _, local_start, end = await local_range(connection.engine, connection.engine.topics.all()["orders"])
            return local_start == end

        if self.setup == "tier":
            wait_until(lambda: self.site.run(is_moved), 60, "the records are only in the bucket")


@pytest.fixture(params=["login", "cluster", "tier", "registry"])
def shop(request: Any, chromium: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    setup = request.param
    storage = request.getfixturevalue("cluster" if setup == "cluster" else "valkey").url
    monkeypatch.setattr(key_reporter, "REFRESH_S", 0.2)

    async def prepare(connection: Connection) -> None:
        await connection.engine.topics.create("orders", 1, configs=LOCAL_NOTHING if setup == "tier" else {})
        await connection.engine.topics.create("orders.dlq", 1)
        if setup == "login":  # she has no permission on the cluster
            await allow(connection, "*", ResourceType.TOPIC, Operation.ALL)
            await allow(connection, "billing", ResourceType.GROUP, Operation.ALL)

    with ExitStack() as stack:
        settings = {}
        if setup == "login":
            users = tmp_path / "users"
            users.write_bytes(b"alice:" + bcrypt.hashpw(LOGIN["password"].encode(), bcrypt.gensalt(4)))
            settings = {"http_users_file": str(users), "acls": "true"}
        elif setup == "tier":
            settings = {"tier_url": f"file://{tmp_path}", "tier_upload_ms": "100", "retention_check_ms": "200"}
            monkeypatch.setenv("REDBROKER_TIER_URL", settings["tier_url"])
        elif setup == "registry":
            settings = {"schema_registry_url": stack.enter_context(http_registry()).url}
            monkeypatch.setenv("REDBROKER_SCHEMA_REGISTRY_URL", settings["schema_registry_url"])
        _, url = stack.enter_context(worker(storage, console="write", **settings))
        site = Site(url, storage)
        site.run(prepare)
        assert opened(url).status_code == (401 if setup == "login" else 200)
        context = stack.enter_context(chromium.new_context(base_url=url, http_credentials=LOGIN))
        yield Shop(setup, site, context.new_page())


def send_and_repair(shop: Shop, encode: Any) -> None:
    tab = shop.tab
    shop.open_when("/topics/orders", "Produce")
    shop.send("ann", encode(1, 10))
    shop.wait_for_bucket()
    tab.get_by_role("link", name="Edit and send").click()
    tab.get_by_label("Key", exact=True).fill("bob")
    shop.click("Send")
    for number, key in enumerate(["kim", "zoe", "joe"], start=2):
        shop.send(key, encode(number, 0))
    shop.open_when(GROUP_PAGE, "3 waiting keys")
    shop.wait_for_bucket()

    shop.forgiven.add(2)
    shop.ask_for_key("kim", "Try now", "Try now")
    wait_until(lambda: (2, 0) in shop.handled)
    for offset, key in enumerate(["zoe", "joe"]):
        shop.ask_for_key(key, "Give up", "Make it a dead letter")
        shop.open_when(f"/dead-letters/orders.dlq/0/{offset}", key)

    shop.forgiven.add(4)
    tab.get_by_label("Resend to orders").check()
    shop.click("Send")
    wait_until(lambda: (4, 0) in shop.handled)
    tab.goto("/dead-letters/orders.dlq/0/0")
    tab.get_by_label("Value", exact=True).fill('{"id": 3, "cents": 30}')
    shop.click("Send")
    shop.expect("1 dead letter sent to the group billing")
    wait_until(lambda: (3, 30) in shop.handled)

    assert shop.handled == [(1, 10), (1, 10), (2, 0), (4, 0), (3, 30)]
    records = read_topic(shop.site, "orders")
    assert [record.key for record in records] == [b"ann", b"bob", b"kim", b"zoe", b"joe", b"joe"]
    assert [records[1].value, records[5].value] == [encode(1, 10), encode(4, 0)]


async def read_next_key(connection: Connection) -> bytes | None:
    async with Consumer("orders", group_id="billing", storage=connection, enable_auto_commit=False) as consumer:
        async for record in consumer:
            return record.key
    raise AssertionError


def move_and_delete(shop: Shop) -> None:
    tab = shop.tab
    shop.wait_for_bucket()
    shop.open_when("/group/seek?name=billing&topic=orders&to=last&value=4", "4 messages will be read again")
    shop.click("Move 1 partition")
    assert shop.site.run(read_next_key) == b"kim"

    tab.goto("/topics/orders/change")
    tab.get_by_label("Before this offset or time").fill("3")
    shop.click("Preview")
    shop.click("Delete 3 messages")
    shop.expect("3 messages deleted")
    assert [record.key for record in read_topic(shop.site, "orders")] == [b"zoe", b"joe", b"joe"]

    tab.goto("/topics/orders/configs?edit=retention.ms")
    tab.get_by_label("retention.ms", exact=True).fill("30d")
    shop.click("Save")
    assert shop.site.run(describe)["orders"]["retention.ms"] == str(30 * 86_400_000)

    shop.open_when("/group/delete?name=billing", "Delete the group")
    shop.click("Delete the group")
    assert not shop.site.run(lambda connection: connection.engine.offsets.fetch("billing"))

    tab.goto("/topics/orders/change")
    tab.get_by_label("Type the name to confirm").fill("orders")
    shop.click("Delete the topic")
    assert "orders" not in shop.site.run(describe)


async def describe(connection: Connection) -> dict[str, Any]:
    """Return the configs of each topic."""
    await connection.engine.topics.reload()
    return {name: topic.configs for name, topic in connection.engine.topics.all().items()}


def test_each_change_does_what_its_page_says(shop: Shop) -> None:
    with shop.serve() as encode:
        send_and_repair(shop, encode)
    move_and_delete(shop)
