"""Who may use the console: other web sites may not, although they can use the browser of a user."""

import functools
import http.server
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import httpx
import pytest
from starlette.datastructures import Headers

from redbroker import Admin, Connection, Consumer, Producer
from redbroker.console.access import build_user_headers
from redbroker.console.app import PAGE_MODULES
from redbroker.console.entrance import is_foreign_sender
from redbroker.console.files import build_static_url
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.janitor.election import Election
from redbroker.security.acls import Operation, ResourceType
from tests.console.users import audit_lines
from tests.support.console import QUICK, Site, allow, as_alice, running_console
from tests.support.failures import paused
from tests.support.servers import Server, wait_until

pytestmark = pytest.mark.slow


def test_a_foreign_network_cannot_name_a_console_that_only_this_machine_reaches(valkey: Server) -> None:
    """Its DNS server can answer 127.0.0.1 for each private name."""
    with running_console(valkey.url, advertise="kafka-1.example.com:9092") as site:
        for host in ("127.0.0.1:9644", "[::1]", "localhost:1", "a.localhost", "kafka-1.example.com"):
            assert site.get("/topics", headers={"Host": host}).status_code == 200, host
        for host in ("printer", "printer.local:9644", "a.internal"):
            assert site.get("/topics", headers={"Host": host}).status_code == 403, host


@pytest.mark.parametrize(
    ("method", "headers", "foreign"),
    [
        ("POST", {"origin": "http://a:9644"}, False),
        ("POST", {"origin": "http://a:9645"}, True),
        ("POST", {"origin": "null"}, True),
        ("POST", {}, True),
        ("DELETE", {}, True),
        ("POST", {"sec-fetch-site": "same-origin", "origin": "https://proxy"}, False),
        ("POST", {"sec-fetch-site": "same-site", "origin": "http://a:9644"}, True),
        ("GET", {}, False),
        ("GET", {"sec-fetch-site": "cross-site", "sec-fetch-dest": "document"}, False),
        ("GET", {"sec-fetch-site": "cross-site", "sec-fetch-dest": "image"}, True),
    ],
)
def test_only_pages_of_the_console_send_changes(method: str, headers: dict[str, str], foreign: bool) -> None:
    assert is_foreign_sender(method, Headers({"host": "a:9644", **headers})) is foreign


def test_another_name_of_this_machine_gets_no_page(site: Site) -> None:
    response = site.get("/", headers={"Host": "evil.example"})
    assert response.status_code == 403
    assert "fix: use an IP address or localhost" in response.text
    assert site.storage not in response.text


def test_a_link_cannot_say_what_has_happened(site: Site) -> None:
    async def fill(connection: Connection) -> None:
        await connection.engine.topics.create("orders", 1)
        await connection.engine.offsets.commit("billing", [Commit("orders", 0, 0)])

    site.run(fill)
    for path in ("/group?name=No.+Call+the+bank", "/topics/No.%20Call%20the%20bank"):
        assert "&#34;No. Call the bank&#34;" in site.get(path).text
    for path, lie in {
        "/topics?result=The+bank": "The bank is deleted",
        "/groups?result=The+bank": "The bank is deleted",
        "/group?name=billing&result=77": "77 partitions moved",
        "/topics/orders/change?result=77": "77 messages deleted",
        "/topics/orders?q=fraud&read=77&at=0": "Read 77 of 77 offsets",
    }.items():
        for headers in ({}, {"Referer": "http://evil.example/"}, {"Sec-Fetch-Site": "none", "Referer": site.url}):
            response = site.get(path, headers=headers)
            assert (response.status_code, lie in response.text) == (200, False), (path, headers)
        for headers in ({"Referer": f"{site.url}/topics"}, {"Sec-Fetch-Site": "same-origin"}):
            assert lie in site.get(path, headers=headers).text, (path, headers)


def test_responses_with_data_are_not_stored_and_files_are_until_they_change(site: Site) -> None:
    assert site.get("/topics").headers["cache-control"] == "no-store"
    assert build_static_url("console.js") in site.get("/topics").text
    response = site.get(build_static_url("console.js"))
    assert response.headers["cache-control"] == "max-age=31536000, immutable"
    old = site.get("/static/console.js?v=old")
    assert old.headers["cache-control"] == "no-cache"
    assert site.get("/static/console.js", headers={"If-None-Match": old.headers["etag"]}).status_code == 304


def test_a_request_that_changes_nothing_is_no_change_in_the_audit_log(
    site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    site.run(lambda connection: connection.engine.topics.create("orders.dlq", 1))
    for path, status in {
        "/topics/orders.dlq/delete/": 307,
        "/workers/forget": 303,
        "/losses/forget": 303,
        "/group/delete?name=g": 303,
        "/dead-letters/orders.dlq/resend": 200,
        "/topics": 400,
    }.items():
        assert site.post(path, name="orders.dlq", address="w:1", ends="0:0").status_code == status, path
    assert audit_lines(caplog) == []


def test_a_user_sees_what_the_acls_allow(guarded: Site, caplog: pytest.LogCaptureFixture) -> None:
    get = functools.partial(as_alice, guarded, "GET")
    guarded.run(lambda connection: connection.engine.topics.create("orders", 1))
    guarded.run(lambda connection: connection.engine.topics.create("salaries", 1))
    assert get("/topics/orders").status_code == 403
    guarded.run(lambda connection: allow(connection, "orders", ResourceType.TOPIC, Operation.READ))
    wait_until(lambda: get("/topics/orders").status_code == 200)
    tabs = re.findall('href="/topics/orders([^"]*)"', get("/topics/orders").text)
    assert tabs == ["", "/partitions", "/keys", "/groups", "/types"], "no tab leads to an error"
    page = get("/topics").text
    assert "orders" in page
    assert "salaries" not in page
    assert 'href="/login?not=alice"' in page
    denied = get("/topics/salaries")
    assert denied.status_code == 403
    assert "redbroker acl add alice -o describe --topic salaries" in denied.text
    assert guarded.get("/topics", headers=build_user_headers("wrong", "User:alice", "10.0.0.7")).status_code == 403
    lines = [each.message for each in caplog.records if each.name == "redbroker.audit"]
    assert any('"event":"denied","principal":"User:alice","host":"10.0.0.7"' in line for line in lines)


async def secrets(connection: Connection) -> None:
    """Create a topic, a group and dead letters whose names only some users may see."""
    options: Any = {"storage": connection, "group_id": "payroll", "auto_offset_reset": "earliest"}
    failure = {"attempt": "1", "group": "payroll", "cause": "x", "origin": "salaries/0/0/1"}
    async with Admin(connection) as admin, Producer(connection) as producer:
        await admin.create_topic("salaries", 1)
        await admin.create_topic("salaries.dlq", 1)
        await producer.send("salaries", b"1")
        await producer.send("salaries.dlq", b"1", headers={f"redbroker-{name}": text for name, text in failure.items()})
        async with Consumer("salaries", **options) as consumer:
            async for _ in consumer:
                break
            await consumer.commit()


def routes() -> Iterator[tuple[str, str, bool]]:
    """Return method, path and query of every route, and whether its path has a name."""
    names = {"topic": "salaries", "part": "value"}
    for route in (route for part in PAGE_MODULES for route in part.routes):
        path = re.sub(r"{([^}]+)}", lambda found: names.get(found[1], "0"), route.path)
        named = "{" in route.path
        for method in route.methods - {"HEAD"}:
            yield method, path if named else f"{path}?name=payroll&topic=salaries", named
            if method == "GET" and not named:
                yield method, path, named


async def few_permissions(connection: Connection) -> None:
    """Let alice read `orders`, change the group `billing`, and describe names that do not exist."""
    async with Admin(connection) as admin, Producer(connection) as producer:
        for name in ("orders", "salaries", "salaries.billing.retry-1"):
            await admin.create_topic(name, 1)
            await producer.send(name, b"1")
            await connection.engine.offsets.commit("billing", [Commit(name, 0, 0)])
    await connection.engine.offsets.commit("payroll", [Commit("orders", 0, 0)])
    await allow(connection, "orders", ResourceType.TOPIC, Operation.READ)
    await allow(connection, "salarie", ResourceType.TOPIC, Operation.DESCRIBE)
    await allow(connection, "payrol", ResourceType.GROUP, Operation.DESCRIBE)
    await allow(connection, "billing", ResourceType.GROUP, Operation.DELETE)
    await allow(connection, "billing", ResourceType.GROUP, Operation.READ)
    await allow(connection, "kafka-cluster", ResourceType.CLUSTER, Operation.DESCRIBE)


def test_with_few_permissions_no_page_has_a_name_of_others(guarded: Site) -> None:
    guarded.run(few_permissions)
    wait_until(lambda: "billing" in as_alice(guarded, "GET", "/").text)
    for path, status in {
        "/": 200,
        "/topics?internal=1": 200,
        "/topics/orders/groups": 200,
        "/topics/salarie": 404,
        "/groups": 200,
        "/group?name=billing": 200,
        "/group?name=payrol": 404,
        "/group/seek?name=billing": 200,
        "/group/seek?name=billing&to=start": 200,
        "/group/seek?name=billing&to=start&topic=orders": 200,
        "/group/delete?name=billing": 200,
        "/find?name=a": 200,
    }.items():
        response = as_alice(guarded, "GET", path)
        assert response.status_code == status, path
        assert not re.search("salaries|payroll", response.text), path
    assert as_alice(guarded, "GET", "/group/seek?name=billing&to=start&topic=salarie").status_code == 403


def test_with_few_permissions_no_page_has_a_number_of_others(valkey: Server) -> None:
    async def fail(connection: Connection) -> None:
        failure = {"attempt": "1", "group": "payroll", "cause": "x", "origin": "salaries/0/0/1"}
        headers = {f"redbroker-{name}": text for name, text in failure.items()}
        async with Admin(connection) as admin, Producer(connection) as producer:
            await admin.create_topic("orders.dlq", 1)
            await producer.send("orders.dlq", b"1", headers=headers)
        await allow(connection, "orders.dlq", ResourceType.TOPIC, Operation.READ)

    Site("", valkey.url).run(few_permissions)  # before the first sample
    with running_console(valkey.url, secret="s", acls=True) as site:
        site.run(fail)
        wait_until(lambda: "billing" in as_alice(site, "GET", "/").text)
        assert as_alice(site, "GET", "/charts/lag?group=billing").json() == [[], [], []], "a sum with other topics"
        text = " ".join(re.sub(r"<[^>]+>", " ", as_alice(site, "GET", "/group/delete?name=billing").text).split())
        assert "its position in 1 partition of orders." in text
        assert "has not handled 1 record of orders." in text
        assert "The group also loses its position in topics that you may not see." in text
        letter = as_alice(site, "GET", "/dead-letters/orders.dlq/0/0").text
        assert "salaries:0:0" in letter, "the letter itself has this name"
        assert 'href="/topics/salaries' not in letter, "a link would show that the topic exists"


def test_with_few_permissions_no_error_names_a_server() -> None:
    async def fill(connection: Connection) -> None:
        await connection.engine.topics.create("orders", 1)
        await connection.engine.offsets.commit("billing", [Commit("orders", 0, 0)])
        await allow(connection, "orders", ResourceType.TOPIC, Operation.READ)
        await allow(connection, "billing", ResourceType.GROUP, Operation.READ)
        await allow(connection, "new", ResourceType.TOPIC, Operation.CREATE)

    with Server() as server, running_console(server.url, secret="s", acls=True, storage_timeout_ms=300) as site:
        site.run(fill)
        wait_until(lambda: as_alice(site, "GET", "/topics/orders").status_code == 200)
        with paused(server):
            responses = [as_alice(site, "GET", path) for path in ("/topics/orders", "/group?name=billing", "/groups")]
            responses.append(as_alice(site, "POST", "/topics", {"name": "new"}))
    assert all("Redis did not reply" in each.text or "Redis is unreachable" in each.text for each in responses)
    assert not [each.url for each in responses if server.address in each.text]


def test_the_change_of_a_topic_names_no_application_of_others(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    async def applications(*_: Any) -> list[Any]:
        return [
            SimpleNamespace(
                name="payroll", internal_topics=set(), topics_with_state={"orders"}, topics_in_topology={"orders"}
            )
        ]

    async def fill(connection: Connection) -> None:
        await connection.engine.topics.create("orders", 1)
        await allow(connection, "orders", ResourceType.TOPIC, Operation.ALL)

    monkeypatch.setattr("redbroker.admin.reports.topics.load_reading_applications", applications)
    with running_console(valkey.url, secret="s", acls=True) as site:
        site.run(fill)
        wait_until(lambda: as_alice(site, "GET", "/topics/orders/change").status_code == 200)
        shown = as_alice(site, "GET", "/topics/orders/change")
        refused = as_alice(site, "POST", "/topics/orders/partitions", {"count": "2"})
        assert "A stream application that you may not see reads orders." in shown.text
        assert "application that you may not see has state" in refused.text
        assert "payroll" not in shown.text + refused.text


def test_no_link_changes_anything(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Election, "step", AsyncMock())  # it writes its lease, whatever pages are opened

    def changes() -> str:
        info = str(valkey.command("INFO", "persistence"))
        return info.partition("rdb_changes_since_last_save:")[2].split()[0]

    with running_console(valkey.url) as site:
        site.run(secrets)
        site.text("/")
        before = changes()
        for method, path, _ in routes():
            if method == "GET":
                site.get(path)
        assert changes() == before


def test_a_change_that_redis_may_have_stored_is_in_the_audit_log(caplog: pytest.LogCaptureFixture) -> None:
    with Server() as server, running_console(server.url, storage_timeout_ms=300) as site:
        wait_until(lambda: site.get("/topics").status_code == 200)
        with paused(server):
            assert site.post("/topics", name="orders").status_code == 503
            assert site.post("/topics/orders/delete", name="orders").status_code == 503  # it only tried to read
    [line] = audit_lines(caplog)
    assert (line["change"], line["topic"], "error" in line) == ("create topic", "orders", True)


FORM = {"name": "payroll", "topic": "salaries", "plan": '[["salaries",0,1,0]]', "value": "x", "change": "pause"}


def test_without_permissions_no_page_has_a_name_and_no_change_is_possible(guarded: Site, valkey: Server) -> None:
    guarded.run(secrets)
    mallory = {name.decode(): value.decode() for name, value in build_user_headers("s", "User:mallory", "10.0.0.7")}
    for method, path, named in routes():
        headers = {**mallory, "Origin": guarded.url}
        response = httpx.request(method, guarded.url + path, data=FORM, headers=headers, **QUICK)
        assert response.status_code == 403 if named or method == "POST" else response.status_code < 500, path
        assert valkey.address not in response.text, path
        if "salaries" not in path:
            assert not re.search("salaries|payroll", response.text), path
    for path in ("/", "/topics", "/groups", "/dead-letters"):
        wait_until(  # before the first sample, the overview knows nothing
            lambda path=path: re.search(
                "what you may see|that you may (see|read)", guarded.get(path, headers=mallory).text
            ),
            what="an empty list is no empty cluster",
        )


def test_a_read_only_console_changes_nothing(valkey: Server) -> None:
    with running_console(valkey.url, may_change=False) as site:
        site.run(secrets)
        for method, path, _ in routes():
            if method == "POST":
                assert "This console is read-only; fix:" in site.post(path, **FORM).text, path
            else:
                assert not re.search('method="post"|/produce"|/seek|/change"', site.get(path).text), path


class Attack(http.server.BaseHTTPRequestHandler):
    """A page of another site that sends a form to the console, frames it, and shows an image from it."""

    target = ""

    def do_GET(self) -> None:
        """Return the page."""
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(
            f"""
            <form method=post action="{self.target}/topics"><input name=topic value=x><button>Win</button></form>
            <iframe src="{self.target}/topics"></iframe><img src="{self.target}/static/icon.svg">
        """.encode()
        )

    def log_message(self, *_: Any) -> None:
        """Write no log."""


@contextmanager
def other_site(target: str) -> Iterator[str]:
    """Run the other site, and return its port."""
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), type("Site", (Attack,), {"target": target}))
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield str(server.server_port)
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


def test_requests_that_another_site_causes_are_rejected(site: Site) -> None:
    form = httpx.post(f"{site.url}/topics", data={"name": "a"}, headers={"Origin": "http://evil.example"}, **QUICK)
    assert form.status_code == 403
    image = site.get("/static/icon.svg", headers={"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "image"})
    assert image.status_code == 403
    headers = site.get("/topics").headers
    assert "frame-ancestors 'none'" in headers["content-security-policy"]
    assert headers["cross-origin-resource-policy"] == "same-origin"
    assert site.post("/nothing").status_code == 404, "the console accepts its own forms"


@pytest.mark.long
def test_a_browser_cannot_be_used_by_another_site(valkey: Server, chromium: Any) -> None:
    with running_console(valkey.url, advertise="console:9092") as site:
        attack(site.url.rpartition(":")[2], chromium)


def attack(port: str, chromium: Any) -> None:
    """Open the other site, and use what it has."""
    for name in ("127.0.0.1", "console"):  # the second is neither this machine nor HTTPS, so browsers send less to it
        own = f"http://{name}:{port}"
        with other_site(own) as other, chromium.new_page() as tab:
            tab.goto(f"http://evil.example:{other}/")
            assert tab.locator("img").evaluate("each => each.naturalWidth") == 0
            assert "Overview" not in tab.frames[1].content()
            with tab.expect_response(f"{own}/topics") as sent:
                tab.click("button")
            assert sent.value.status == 403

            tab.goto(f"{own}/topics")
            form = '<form method=post action="/nothing"><button>Send</button></form>'
            tab.evaluate("form => { document.body.innerHTML = form }", form)
            with tab.expect_response(f"{own}/nothing") as sent:
                tab.click("button")
            assert sent.value.status == 404, "the console accepts its own forms"
