"""A corrected value reaches an app that decodes it with its declared type, or nothing is sent."""

import base64
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
from anyio.from_thread import start_blocking_portal

from redbroker import Avro, JsonSchema, Protobuf, RedBroker
from tests.console.text_browser import TextBrowser
from tests.support.command import command
from tests.support.console import running_console
from tests.support.schemas import ORDER, ORDER_JSON, HttpRegistry, InvoiceMessage, OrderMessage, http_registry
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


BUTTON = "Send"
GOOD = {"id": 1, "cents": 1}
WRONG = {"id": 2, "cents": 0}
FIXED = {"id": 2, "cents": 5}  # in Avro, this ends with the byte of a line end
FIXED_JSON = b'{"id": 2,\n"cents": 5}'
BYTES = b"\xef\xbb\xbf\0\xff\r\n\x80\r\n"


@dataclass
class Format:
    """A topic's declaration, three of its values, and bytes that its readers cannot decode."""

    kind: Any
    schema: Any = None
    good: Any = field(default_factory=GOOD.copy)
    wrong: Any = field(default_factory=WRONG.copy)
    fixed: Any = field(default_factory=FIXED.copy)
    correction: bytes = FIXED_JSON
    broken: bytes = b'{"id": 2,'
    refused: dict[bytes, str] = field(default_factory=dict)
    """Corrections, and a part of the message that refuses each."""


COMMA = {b'{"id": 2,\n"cents": 5,}': "line 2 column 12"}
MISMATCH = COMMA | {b'{"id": 2, "cents": "five"}': "cents", b"\0\0\0\0\x63abc": "cannot be decoded"}
FORMATS = {
    "json": Format(dict, refused=COMMA | {b"": "not JSON", b'{"id": "\xe9"}': "not UTF-8"}),
    "text": Format(str, None, "tea", "[cake", "{thé,}", "{thé,}".encode(), b"th\xe9", {b"caf\xe9": "not UTF-8"}),
    "binary": Format(bytes, None, b"\xff\1", b"\xfe\2", BYTES, BYTES),
    "avro": Format(dict, Avro(ORDER), broken=b"\0\0\0\0\x63\4\0", refused=MISMATCH),
    "protobuf": Format(dict, Protobuf(OrderMessage), refused=MISMATCH),
    "json-schema": Format(dict, JsonSchema(ORDER_JSON), refused=MISMATCH),
}
ORIGINALS = [
    (name, original)
    for name in FORMATS
    for original in ("rejected", "broken", "broken and alone")
    if name != "binary" or original == "rejected"
]


@dataclass
class Shop:
    """An app with one dead letter. `received` has the values that its handler has accepted after that."""

    storage: Server
    registry: HttpRegistry
    file: Path
    received: list[Any] = field(default_factory=list)
    topic: Any = None
    portal: Any = None

    @contextmanager
    def run(self, form: Format, original: str = "rejected", *, id_in_header: bool = False) -> Iterator[None]:
        """Run the app in a thread, because commands need the main one."""
        serving = self._serve(form, original, id_in_header)
        with start_blocking_portal() as self.portal, self.portal.wrap_async_context_manager(serving):
            yield

    @asynccontextmanager
    async def _serve(self, form: Format, original: str, id_in_header: bool) -> AsyncIterator[None]:
        app = RedBroker()
        app.topic("dead", partitions=1)
        self.topic = app.topic("orders", value=form.kind, value_schema=form.schema, partitions=1)

        @self.topic.subscribe(group="billing", dlq="dead")
        async def bill(value: Any) -> None:
            if not app.counts()[0].get("dead") and value != form.good:
                raise ValueError("no")
            self.received.append(value)

        async with app:
            await self.topic.register_schemas()
            if original != "broken and alone":
                await self.topic.send(form.good)
            if id_in_header:
                _, data = self.topic.encode(None, form.wrong)
                await app.send_bytes("orders", data[5:], headers={"__value_schema_id": data[:5]})
            elif original == "rejected":
                await self.topic.send(form.wrong)
            else:
                await app.send_bytes("orders", form.broken)
            await until(lambda: app.counts()[0].get("dead") == 1)
            self.received.clear()
            yield

    def send_with_command(self, content: bytes, *options: str, verb: str = "resend") -> str:
        """Return the error, or an empty string."""
        self.file.write_bytes(content)
        result = command("dlq", verb, "dead", "0:0", "--value", str(self.file), "--yes", *options)
        return result.err if result.code else ""

    def send_with_console(self, content: bytes | None, **fields: str) -> str:
        """Return the page with the error, or an empty string. None submits the form as it is."""
        with running_console(self.storage.url, schema_registry_url=self.registry.url) as site:
            browser = TextBrowser(site, "/dead-letters/dead/0/0")
            fields["only_failed_group"] = ""
            if content is None:
                browser.submit(BUTTON, **fields)
            elif content.decode(errors="ignore").encode() == content and b"\0" not in content:
                browser.submit(BUTTON, value=content.decode().replace("\n", "\r\n"), value_as=None, **fields)
            else:
                browser.submit(BUTTON, value=base64.encodebytes(content).decode(), value_as="base64", **fields)
            return "" if "1 dead letter resent" in browser.text else browser.text

    def expect(self, *values: Any) -> None:
        self.portal.call(until, lambda: len(self.received) >= len(values))
        assert self.received == list(values)


@pytest.fixture
def shop(valkey: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Shop]:
    with http_registry() as registry:
        monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.url)
        monkeypatch.setenv("REDBROKER_SCHEMA_REGISTRY_URL", registry.url)
        yield Shop(valkey, registry, tmp_path / "value")


@pytest.mark.parametrize("way", ["command", "console"])
@pytest.mark.parametrize(("name", "original"), ORIGINALS)
def test_only_a_readable_correction_arrives(shop: Shop, name: str, original: str, way: str) -> None:
    form = FORMATS[name]
    send = shop.send_with_command if way == "command" else shop.send_with_console
    with shop.run(form, original):
        for content, message in form.refused.items():
            error = send(content)
            assert message in error.partition("The value ")[2].partition("Nothing was sent")[0], error
        assert send(form.correction) == ""
        shop.expect(form.fixed)


def wrap(value: bytes) -> bytes:
    return json.dumps({"base64": base64.b64encode(value).decode()}).encode()


@pytest.mark.parametrize("way", ["command", "console"])
def test_a_value_that_is_shown_as_base64_can_be_corrected_in_that_form(shop: Shop, way: str) -> None:
    send = shop.send_with_command if way == "command" else shop.send_with_console
    latin = '{"name": "Müller"}'.encode("latin-1")
    with shop.run(Format(dict, broken=latin), "broken"):
        assert "The value is not UTF-8" in send(wrap(latin))
        assert send(wrap(FIXED_JSON)) == ""
        assert shop.send_with_command(wrap(FIXED_JSON), "--unchecked") == ""
        shop.expect(FIXED, FIXED)


@pytest.mark.parametrize("way", ["command", "console"])
def test_json_with_the_key_base64_is_sent_as_it_is(shop: Shop, way: str) -> None:
    send = shop.send_with_command if way == "command" else shop.send_with_console
    with shop.run(Format(dict, wrong={"base64": ""})):
        assert send(wrap(FIXED_JSON)) == ""
        shop.expect(json.loads(wrap(FIXED_JSON)))


@pytest.mark.parametrize("name", ["json", "text", "avro"])
def test_a_file_can_have_the_marks_of_editors_but_no_other_encoding(shop: Shop, name: str) -> None:
    form = FORMATS[name]
    text = form.correction.decode()
    files = [f"{text}\n".encode(), f"\ufeff{text}\r\n".encode()]
    with shop.run(form):
        for encoding in ("utf-16", "utf-16-le", "utf-16-be"):
            assert "UTF-8" in shop.send_with_command(f"{text}\r\n".encode(encoding))
        for content in files:
            assert shop.send_with_command(content) == ""
        shop.expect(*[form.fixed] * len(files))


@pytest.mark.parametrize("name", ["avro", "protobuf", "json-schema"])
def test_encoded_bytes_need_no_registry(shop: Shop, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with shop.run(FORMATS[name]):
        _, encoded = shop.topic.encode(None, FIXED)
        shown = json.dumps({"base64": base64.b64encode(encoded).decode()}).encode()
        for content in (encoded, shown):
            assert shop.send_with_command(content) == ""
        monkeypatch.delenv("REDBROKER_SCHEMA_REGISTRY_URL")
        assert "set REDBROKER_SCHEMA_REGISTRY_URL" in shop.send_with_command(FIXED_JSON)
        assert shop.send_with_command(shown) == ""
        assert shop.send_with_command(encoded, "--unchecked") == ""
        shop.expect(*[FIXED] * 4)


@pytest.mark.parametrize("name", ["avro", "protobuf", "json-schema"])
def test_an_encoded_value_can_be_saved_by_jq(shop: Shop, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    with shop.run(FORMATS[name]):
        _, encoded = shop.topic.encode(None, FIXED)
        assert shop.send_with_command(encoded + b"\n") == ""
        monkeypatch.delenv("REDBROKER_SCHEMA_REGISTRY_URL")
        assert shop.send_with_command(encoded + b"\n") == ""
        shop.expect(FIXED, FIXED)


@pytest.mark.parametrize(
    ("original", "sent_by_file"),
    [
        (b"\2a", {b"\2b\n": b"\2b", b"\2c": b"\2c", b"\xff\n": b"\xff\n"}),
        (b"\2a\n", {b"\2b\n\n": b"\2b\n", b"\2c\n": b"\2c\n"}),
    ],
    ids=["plain", "line end"],
)
def test_a_binary_file_loses_only_an_added_line_end(
    shop: Shop, original: bytes, sent_by_file: dict[bytes, bytes]
) -> None:
    with shop.run(Format(bytes, good=b"\1", wrong=original)):
        for content in sent_by_file:
            assert shop.send_with_command(content) == ""
        shop.expect(*sent_by_file.values())


@pytest.mark.parametrize("way", ["command", "console"])
@pytest.mark.parametrize(("original", "fixed"), [(b"tea", b"cake"), (b"\xfe", b"\xff")], ids=["text", "binary"])
def test_a_correction_can_be_like_its_original_among_json(shop: Shop, original: bytes, fixed: bytes, way: str) -> None:
    send = shop.send_with_command if way == "command" else shop.send_with_console
    with shop.run(Format(bytes, good=b"{}", wrong=original)):
        shop.portal.call(shop.topic.send, b"[]")
        assert "not JSON" in send(b'{"a": 1,}')
        assert send(fixed) == ""
        shop.expect(b"[]", fixed)


def test_a_schema_id_stays_in_its_header(shop: Shop) -> None:
    with shop.run(FORMATS["avro"], id_in_header=True):
        for content in (FIXED_JSON, b"\4\n"):
            assert shop.send_with_command(content) == ""
        shop.expect(FIXED, FIXED)


def test_json_in_a_topic_of_text_can_become_text(shop: Shop) -> None:
    with shop.run(Format(str, good="tea", wrong='{"a": 1}')):
        shop.portal.call(shop.topic.send, "coffee")
        assert shop.send_with_command(b"cake\n", verb="retry") == ""
        shop.expect("coffee", "cake")


@pytest.mark.parametrize("way", ["command", "console"])
def test_a_value_can_be_sent_unchecked(shop: Shop, way: str) -> None:
    with shop.run(Format(bytes, good=b"{}", wrong=b'{"a": 1}')):
        if way == "command":
            assert "add --unchecked" in shop.send_with_command(b"tea\n", verb="retry")
            assert shop.send_with_command(b"tea\n", "--unchecked", verb="retry") == ""
        else:
            assert shop.send_with_console(b"tea", unchecked="on") == ""
        shop.expect(b"tea")


@pytest.mark.parametrize(
    "form",
    [
        Format(bytes, good=b"\xff", wrong=BYTES),
        Format(
            InvoiceMessage,
            Protobuf(InvoiceMessage),
            good=InvoiceMessage(),
            wrong=InvoiceMessage(at={"seconds": 9}, state="PAID", lines=[{"text": "é"}], tags={"a": b"\xfb\xff"}),
        ),
    ],
    ids=["binary", "protobuf"],
)
def test_the_unchanged_form_sends_the_original(shop: Shop, form: Format) -> None:
    with shop.run(form):
        assert shop.send_with_console(None) == ""
        shop.expect(form.wrong)
