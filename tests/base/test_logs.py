"""Logs for people and for machines."""

import io
import logging
from collections.abc import Iterator

import orjson
import pytest
import structlog

from redbroker import Connection, RedBroker, Retry
from redbroker.base.logs import configure_logging
from redbroker.settings.config import Settings
from tests.support.reading import orders, reader, values
from tests.support.servers import Server


@pytest.fixture(autouse=True)
def _root_logger_as_it_was() -> Iterator[None]:
    root = logging.getLogger()
    handlers = root.handlers[:]
    level = root.level
    yield
    root.handlers[:] = handlers
    root.setLevel(level)


def logged(monkeypatch: pytest.MonkeyPatch, **settings: str) -> str:
    stream = io.StringIO()
    monkeypatch.setattr("sys.stderr", stream)
    loaded = Settings.load(**settings)
    configure_logging(loaded.log_format, loaded.log_level)
    logging.getLogger("redbroker.test").warning("%d clients left", 3)
    logging.getLogger("redbroker.test").info("hello")
    logging.getLogger("uvicorn").info("chatter")
    return stream.getvalue()


def test_json_logs_are_one_object_per_line(monkeypatch: pytest.MonkeyPatch) -> None:
    first, second = map(orjson.loads, logged(monkeypatch, log_format="json").splitlines())
    assert (first["event"], first["level"], first["logger"]) == ("3 clients left", "warning", "redbroker.test")
    assert second["event"] == "hello"


def test_a_line_has_what_the_program_has_bound_with_structlog(monkeypatch: pytest.MonkeyPatch) -> None:
    with structlog.contextvars.bound_contextvars(customer="bob", level="gold"):
        first, _ = map(orjson.loads, logged(monkeypatch, log_format="json").splitlines())
    assert (first["customer"], first["level"]) == ("bob", "warning")


def test_control_characters_in_a_name_start_no_new_log_line(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stderr", stream := io.StringIO())
    configure_logging("text", "info")
    logging.getLogger("redbroker.test").warning("Group %s is empty.", "a\n\x1b[2Jb")
    [line] = stream.getvalue().splitlines()
    assert "Group a\\n\\x1b[2Jb is empty." in line


def test_a_traceback_and_the_audit_log_do_not_control_the_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stderr", stream := io.StringIO())
    configure_logging("text", "info")
    try:
        raise RuntimeError("no group a\x1b[2J")
    except RuntimeError:
        logging.getLogger("redbroker.test").exception("failed")
    assert r"RuntimeError: no group a\x1b[2J" in stream.getvalue()
    audit = logging.getLogger("redbroker.audit")
    audit.warning('{"user":"\x9b2J"}')
    stream.isatty = lambda: True  # type: ignore[method-assign]
    audit.warning('{"user":"\x9b2J"}')
    assert stream.getvalue().splitlines()[-2:] == ['{"user":"\x9b2J"}', r'{"user":"\u009b2J"}']


def test_console_logs_are_lines_without_colours_in_a_file(monkeypatch: pytest.MonkeyPatch) -> None:
    text = logged(monkeypatch, log_level="warning")
    assert "3 clients left" in text
    assert "hello" not in text
    assert "\x1b" not in text


@pytest.mark.parametrize("form", ["console", "json"])
def test_a_traceback_does_not_contain_the_values_of_variables(monkeypatch: pytest.MonkeyPatch, form: str) -> None:
    def fail(password: str) -> None:
        raise RuntimeError(f"{len(password)} characters")

    monkeypatch.setattr("sys.stderr", stream := io.StringIO())
    configure_logging(form, "info")
    try:
        fail("canary" + "-3f2a")
    except RuntimeError:
        logging.getLogger("redbroker.test").exception("failed")
    assert "in fail" in stream.getvalue()
    assert "canary-3f2a" not in stream.getvalue()


EVIL = "x\nFORGED\r\x1b[8m\u2028\x85"


def check_escaped(caplog: pytest.LogCaptureFixture, text: str) -> None:
    formatter = logging.Formatter("%(topic)s %(message)s", defaults={"topic": "-"})
    lines = "\n".join(map(formatter.format, caplog.records)).split("\n")
    assert [each for each in lines if text in each and r"x\nFORGED\r\x1b[8m\u2028\x85" in each]
    assert [each for each in lines if not each.isprintable() or each.startswith("FORGED")] == []


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["plain", "cause", "group"])
async def test_the_sdk_escapes_texts_of_exceptions_and_headers(caplog: pytest.LogCaptureFixture, kind: str) -> None:
    caplog.set_level(logging.INFO)
    app = RedBroker("embedded:")

    @app.topic("words", value=str).subscribe(group="g", retry=Retry(attempts=2), dlq="dead")
    async def handle(word: str) -> None:
        if kind == "group":
            raise ExceptionGroup(word, [ValueError(word)])
        raise ValueError(word) from (OSError(word) if kind == "cause" else None)

    async with app.test() as t:
        await t.send("words", EVIL, headers={"redbroker-attempt": b"1", "redbroker-origin": f"{EVIL}/0/0/0".encode()})
        await t.advance(5)
        assert t.failures
    check_escaped(caplog, "is now a dead letter")
    assert ", in handle\n" in caplog.text  # the frames keep their lines


async def test_the_sdk_escapes_names_of_arguments(caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker("embedded:")
    app.queue("jobs").function(name="work")(lambda: None)
    async with app.test() as t:
        await app.send_bytes("jobs", orjson.dumps({"function": "work", "arguments": {EVIL: 1}}))
        await t.settle()
    check_escaped(caplog, "do not fit")


async def test_a_consumer_escapes_without_an_app(valkey: Server, caplog: pytest.LogCaptureFixture) -> None:
    def decode(value: bytes) -> int:
        if not value.isdigit():
            raise ValueError(value.decode())
        return int(value)

    async with Connection(valkey.unix_url) as connection:
        await orders(connection, EVIL.encode(), b"3")
        async with reader(connection, "orders", value_deserializer=decode, undecodable="skip") as consumer:
            assert await values(consumer, 1) == [3]
    check_escaped(caplog, "is skipped")


def test_other_records_do_not_change(caplog: pytest.LogCaptureFixture) -> None:
    Connection("embedded:")
    logging.getLogger("shop").warning("%s", EVIL)
    logging.getLogger("redbroker.any").error("%s", "plain", exc_info=ValueError("plain"))
    assert [(each.msg, each.args) for each in caplog.records] == [("%s", (EVIL,)), ("%s", ("plain",))]
