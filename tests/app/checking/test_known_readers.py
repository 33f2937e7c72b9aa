"""Commands and the console refuse a record that a running app cannot decode, and no other."""

import itertools
import json
import os
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any, Literal
from uuid import UUID

import pytest
from anyio.from_thread import BlockingPortal, start_blocking_portal
from pydantic import BaseModel, BeforeValidator, Discriminator, Field

from redbroker import ConsumerRecord, RedBroker
from redbroker.admin.reports import catalog
from redbroker.app.checking.known_readers import KnownReaders, load_known_readers
from redbroker.app.handlers.call.handler_functions import decode_with_type
from redbroker.cli import parsed_copy
from redbroker.cli.shared import run_over_redis
from redbroker.security.acls import Operation, ResourceType
from redbroker.settings.config import Settings
from tests.console.text_browser import TextBrowser
from tests.support.command import REDBROKER, Result, command
from tests.support.console import allow, as_alice, running_console
from tests.support.servers import Server, wait_until
from tests.support.teams import running_teams

pytestmark = pytest.mark.slow

GOOD = '{"cents": 1}'
BAD = '{"amount": 1}'
REFUSAL = "The group billing of the service shop cannot decode the value as Order: cents: Field required."


@dataclass
class Order:
    cents: int


@dataclass
class NewOrder:
    amount: int


class Paid(BaseModel):
    event_type: Literal["paid"] = Field("paid", alias="eventType")
    cents: int


class Shipped(BaseModel):
    event_type: Literal["shipped"] = Field("shipped", alias="eventType")
    carrier: str


class Held(BaseModel):
    type: Literal["held"] = Field("held", serialization_alias="@type")
    cents: int


@dataclass
class Services:
    """Runs apps in a thread, because commands need the main one."""

    url: str
    folder: Path
    portal: BlockingPortal
    stack: ExitStack

    def create_app(self, topic: str = "orders", group: str = "billing", **types: Any) -> RedBroker:
        app = RedBroker(self.url, service_name="shop")
        app.topic(topic, partitions=1, **types).subscribe(group=group, dlq="dead")(lambda value: None)
        return app

    def start(self, app: RedBroker) -> Callable[[], None]:
        """Start an app, wait until the cluster knows its types, and return the function that stops it."""

        @asynccontextmanager
        async def serve() -> AsyncIterator[None]:
            async with app:
                yield

        topics = ",".join(app.topics)
        earlier_versions = self._list_versions(topics)
        running = self.stack.enter_context(ExitStack())
        running.enter_context(self.portal.wrap_async_context_manager(serve()))
        wait_until(lambda: self._list_versions(topics) > earlier_versions, 30)
        return running.close

    def _list_versions(self, topics: str) -> set[str]:
        settings = Settings.load(storage_url=self.url)
        report = run_over_redis(settings, lambda cluster: cluster.load_report(catalog.DECLARATIONS, topics=topics))
        rows = [row for row in report["declarations"] if row["role"] == "read" and row["is_running"]]
        return {row["version"] for row in rows} - {row["version"] for row in rows if "not stored" in row["reason"]}

    def load_readers(self, topic: str) -> KnownReaders:
        return run_over_redis(Settings.load(storage_url=self.url), lambda cluster: load_known_readers(cluster, topic))

    def run(self, line: str, *lines: str) -> Result:
        """Run a command. With `lines`, its last word is a file that has them."""
        file = self.folder / "input"
        file.write_text("\n".join(lines))
        return command(*line.split(), *([str(file)] if lines else []), "--storage", self.url)

    def list_values(self, topic: str = "orders") -> list[str]:
        return self.run(f"consume {topic}").lines


@pytest.fixture
def services(valkey: Server, tmp_path: Path) -> Iterator[Services]:
    with start_blocking_portal() as portal, ExitStack() as stack:
        yield Services(valkey.url, tmp_path, portal, stack)


def fails(decode: Callable[..., Any], *arguments: Any) -> bool:
    try:
        decode(*arguments)
    except Exception:
        return True
    return False


def test_the_verdict_is_that_of_the_app(services: Services) -> None:
    app = RedBroker(services.url)
    app.topic("all", value=Paid | Shipped).subscribe(group="all")(lambda event: None)
    app.topic("some", key=int, value=Paid | Shipped).group("some").on(Paid)(lambda event: None)
    repaired = Annotated[Paid | Shipped, BeforeValidator(lambda fields: {**fields, "cents": 1})]
    app.topic("repaired", value=repaired).group("repaired").on(Paid)(lambda event: None)
    chosen = Annotated[Paid | Shipped, Discriminator("event_type")]
    app.topic("chosen", value=chosen).group("chosen").on(Paid)(lambda event: None)
    app.topic("aliased", value=Held).group("aliased").on(Held)(lambda event: None)
    app.topic("own", value=Paid, value_deserializer=lambda data: Paid(cents=1)).subscribe(group="own")(lambda _: None)
    app.topic("text", key=str, value=str).subscribe(group="text")(lambda text: None)
    app.topic("keys", key=UUID).subscribe(group="keys")(lambda value: None)

    app.queue("sms", value=Order, priorities=True).worker(lambda order: None)
    app.topic("mails.low")  # it is no part of the queue

    @app.queue("mails").function
    def mail(cents: int, note: str = "") -> None: ...

    services.start(app)
    tags: list[Any] = [{"@type": "held"}, {"type": "held"}, {}]
    tags += [{key: tag} for key in ("eventType", "event_type") for tag in ("paid", "shipped", "new", None)]
    contents: list[Any] = [{}, {"cents": 1}, {"cents": "1"}, {"cents": "one"}, {"carrier": "a"}]
    values = [json.dumps(tag | content).encode() for tag, content in itertools.product(tags, contents)]
    keys = [None, b"7", b'"7"', b"ann", b"\xff", str(UUID(int=7)).encode(), f'"{UUID(int=7)}"'.encode()]
    for subscription in app._declared.subscriptions:
        topic = subscription.topic.name
        readers = services.load_readers(topic)
        for key, value in itertools.product(keys, [*values, None, b"", b"[]", b"\xff"]):
            record = ConsumerRecord(topic, 0, 0, 0, key, value, [], 0)
            is_refused = bool(readers.explain(key, value))
            has_failed = fails(decode_with_type, subscription, record)
            is_exact = topic in ("some", "text", "keys")  # `all` also fails if the type would be a guess
            assert is_refused == has_failed if is_exact else is_refused <= has_failed, (topic, key, value)
    assert "cents: Field required" in services.load_readers("chosen").explain(None, b'{"eventType": "paid"}')
    assert not services.load_readers("mails.low")
    assert "The queue sms of the service" in services.load_readers("sms.high").explain(None, BAD.encode())
    assert not services.load_readers("sms.high").explain(None, GOOD.encode())
    readers = services.load_readers("mails")
    for arguments in [*contents, {"cents": 1, "other": 1}, None]:
        value = json.dumps({"function": "mail", "arguments": arguments}).encode()
        assert bool(readers.explain(None, value)) == fails(mail.signature.decode, value), value
    assert "as mail: arguments.cents: Field" in readers.explain(None, b'{"function": "mail", "arguments": {}}')
    assert readers.explain(None, mail.signature._encode_tagged({"cents": 1})) == ""


def test_produce_checks_a_whole_file_first(services: Services, monkeypatch: pytest.MonkeyPatch) -> None:
    services.start(services.create_app(key=int, value=Order))
    assert "cannot decode the key as int" in services.run("produce orders -k = --file", f"ann={GOOD}").err
    large_lines = [json.dumps({"cents": number, "note": "a" * 400_000}) for number in range(4)]  # several chunks
    result = services.run("produce orders --file", *large_lines, BAD)
    assert result.code == 2
    assert f"Line 5 is refused. {REFUSAL} To send it anyway, add --unchecked. Nothing was stored." in " ".join(
        result.err.split()
    )
    assert "cents: Input should be" in services.run("produce orders --csv --key id --file", "id,cents", "1,one").err
    assert services.list_values() == []
    assert services.run("produce orders --file", *large_lines).code == 0
    monkeypatch.setattr(parsed_copy, "COPY_BYTES_MAX", 1)
    assert services.run("produce orders --file", *large_lines).code == 0
    assert services.run("produce orders --unchecked --file", BAD).code == 0
    assert services.list_values() == [*large_lines, *large_lines, BAD]


def test_empty_cells_reach_a_typed_handler(services: Services) -> None:
    @dataclass
    class Row:
        cents: int
        coupon: int | None
        note: str

    handled: list[Row] = []
    app = RedBroker(services.url)
    app.topic("orders", value=Row, partitions=1).subscribe(group="billing")(lambda row: handled.append(row))
    services.start(app)
    words = ("produce orders --csv --key id --file", "id,cents,coupon,note")
    assert "cents: Input should be" in services.run(*words, "1,,7,a").err
    assert services.run(*words, "1,500,,", "1,600,7,a").code == 0
    wait_until(lambda: len(handled) == 2, 30)
    assert handled == [Row(500, None, ""), Row(600, 7, "a")]


def test_a_pipe_follows_a_deploy_and_ends_at_a_wrong_line(services: Services) -> None:
    stop_old_version = services.start(services.create_app(value=Order))
    words = [*REDBROKER, "produce", "orders", "--storage", services.url]
    with subprocess.Popen(words, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdin is not None
        os.write(process.stdin.fileno(), f"{GOOD}\n".encode())
        wait_until(services.list_values, 30)
        services.start(services.create_app(value=NewOrder))
        os.write(process.stdin.fileno(), f"{BAD}\n".encode())  # one of the two versions can decode it
        wait_until(lambda: len(services.list_values()) == 2, 30)
        stop_old_version()
        _, error = process.communicate("{}\n", timeout=30)
    assert "Line 3 is refused" in error
    assert "amount: Field required" in error
    assert "2 records stored. To continue with line 3" in error


def test_a_group_that_has_stopped_refuses_nothing(services: Services) -> None:
    stop = services.start(services.create_app(value=Order))
    stop()
    assert services.run("produce orders --file", BAD).code == 0


def test_the_form_keeps_a_refused_message(services: Services) -> None:
    services.start(services.create_app(value=Order))
    with running_console(services.url) as site:
        browser = TextBrowser(site, "/topics/orders/produce")
        browser.submit("Send", key="ann", value=BAD, headers="trace: 7f")
        assert f'{REFUSAL} Nothing was sent. To send it anyway, select "Send it unchecked".' in browser.text
        assert services.list_values() == []
        browser.submit("Send", unchecked="on")
        assert "This message is stored." in browser.text
        assert services.run("consume orders -f %k=%s").out == f"ann={BAD}"
        browser.submit("Send again")
        assert REFUSAL in browser.text
        browser.submit("Send", value=GOOD)
        assert services.list_values() == [BAD, GOOD]


def test_a_correction_must_fit_the_groups_that_get_it(services: Services) -> None:
    services.start(services.create_app(value=Order))
    services.run("produce orders --unchecked --file", BAD, BAD)
    wait_until(lambda: len(services.list_values("dead")) == 2, 30)
    audit = RedBroker(services.url, service_name="audit")
    audit.topic("orders", value=NewOrder).subscribe(group="audit")(lambda order: None)
    services.start(audit)
    error = " ".join(services.run("dlq retry dead 0:0 --yes --value", "{}").err.split())
    assert f"{REFUSAL} Nothing was sent. To send the value as it is, add --unchecked." in error
    assert "The group audit" in services.run("dlq resend dead 0:0 --yes --value", GOOD).err
    assert services.run("dlq retry dead 0:0 --yes --value", GOOD).code == 0
    with running_console(services.url) as site:
        browser = TextBrowser(site, "/dead-letters/dead/0/1")
        browser.submit("Send", value='{"cent": 1}')
        assert REFUSAL in browser.text
        assert browser.find_form("Send").values["value"] == '{"cent": 1}'
        browser.submit("Send", value=GOOD, only_failed_group="")
        assert "The group audit" in browser.text
        browser.submit("Send", unchecked="on")
        assert "1 dead letter resent" in browser.text


def test_only_groups_that_the_user_may_see_refuse(services: Services) -> None:
    with running_teams(services.folder) as teams, ExitStack() as services.stack:
        services.url = teams.storage.url
        services.start(services.create_app("a.orders", "b.billing", value=Order))
        file = teams.file("lines", BAD)
        assert "The group b.billing" in teams.user("admin").error("produce a.orders --file", file)
        teams.user("alice").out("produce a.orders --file", file)
        with running_console(services.url, secret="s", acls=True) as site:
            assert as_alice(site, "POST", "/topics/a.orders/produce", {"value": BAD}).status_code == 303
            site.run(lambda connection: allow(connection, "b.billing", ResourceType.GROUP, Operation.DESCRIBE))
            wait_until(lambda: "b.billing" in as_alice(site, "POST", "/topics/a.orders/produce", {"value": BAD}).text)
