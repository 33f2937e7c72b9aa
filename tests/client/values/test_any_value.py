"""Topics without a declared type have JSON or text, from any client."""

import json
import re
from typing import Any

import pytest

from redbroker import Context, RedBroker
from redbroker.base.value_limits import ITEMS_MAX
from redbroker.client.values.any_value import ANY, decode_untyped_column, decode_value, mark_plain_text
from redbroker.client.values.serdes import TEXT

pytestmark = pytest.mark.slow


MARKED = [("content-type", b"text/plain")]
TEXTS = [
    "",
    "to be",
    "ü",
    "42 be",
    "007",
    "1.2.3",
    "[INFO] started",
    "nullable",
    "{hello}",
    " { ",
    "5",
    "-1.5e3",
    "null",
    "NaN",
    '"yes"',
    ' "yes"\n',
    '"yes" and "no"',
    '"',
]


def sent(value: Any, headers: Any = ()) -> Any:
    """What a stream reads after `to` has written a value."""
    data = TEXT.encode(value) if isinstance(value, str) else ANY.encode(value)
    [headers] = mark_plain_text([value], [data], [headers])
    return decode_value(ANY, data, headers)


@pytest.mark.parametrize("text", TEXTS)
@pytest.mark.parametrize("headers", [(), [("id", b"5")], MARKED])
def test_text_comes_back_as_text(text: str, headers: Any) -> None:
    assert sent(text, headers) == text


@pytest.mark.parametrize("value", [None, 5, 1.5, True, {"a": "b"}, ["5"]])
def test_json_comes_back_also_if_it_was_made_of_marked_text(value: Any) -> None:
    assert sent(value, MARKED) == value
    if value is not None:
        assert sent(json.dumps({"a": value})) == {"a": value}
        assert sent(json.dumps([value])) == [value]


def test_only_text_that_would_change_gets_a_header() -> None:
    headers = mark_plain_text(["to be", "42", 42], [b"to be", b"42", b"42"], [(), (), ()])
    assert list(headers) == [(), MARKED, ()]
    assert mark_plain_text(["42"], [b'"42"'], [()]) == [()]  # a topic whose text is JSON
    assert mark_plain_text(['"a" b'], [b'"a" b'], [()]) == [()]


@pytest.mark.parametrize(
    ("data", "message"), [(b'{"a": 1', "a value is not JSON"), (b"a\xff", "neither JSON nor text.*Fix: .*value=bytes")]
)
def test_bytes_that_are_neither_are_refused(data: bytes, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        ANY.decode(data)


async def test_an_app_reads_text_of_other_clients_and_its_own() -> None:
    app = RedBroker(application_id="words")
    seen = []
    lines = app.stream("lines", partitions=1)
    words = lines.flat_map(lambda line: line.split())
    words.group_by(lambda word: word).count(store="counts")
    words.to("words")
    lines.to("copy")
    app.stream("words", partitions=1).map(lambda word: [word]).to("read-back")

    @app.topics["words"].subscribe(group="handler")
    async def handle(word: Any, ctx: Context) -> None:
        seen.append(word)

    async with app.test() as t:
        await app.send_bytes("lines", b"to be")  # as a client without types sends it
        await t.send("lines", "or 42")
        await t.send("lines", "42")
        assert await t.sent("lines") == ["to be", "or 42", "42"]
        assert [record.value for record in await t.records("copy")] == [b"to be", b"or 42", b"42"]
        assert [json.loads(value) for value in await t.sent("read-back")] == [["to"], ["be"], ["or"], ["42"], ["42"]]
        assert await app.query("counts").get("42") == 2
        assert seen == await t.sent("words") == ["to", "be", "or", "42", "42"]


async def test_a_broken_object_fails_with_the_reason() -> None:
    app = RedBroker(application_id="orders")
    app.stream("orders", partitions=1).to("copy")
    with pytest.raises(ValueError, match="a value is not JSON"):
        async with app.test() as t:
            await t.send("orders", '{"cents": ')
            await app.send_bytes("orders", b'{"cents": ')
            await t.settle()


@pytest.mark.parametrize(
    ("line", "kwargs", "message"),
    [
        (b"42", {}, "no attribute 'lower'.*value=str for the stream of lines"),
        (b"a\xff", {"value": str}, "its value is not text.*Fix: .*value=bytes"),
    ],
)
async def test_a_line_that_is_not_text_names_the_type_to_declare(
    line: bytes, kwargs: Any, message: str, caplog: pytest.LogCaptureFixture
) -> None:
    app = RedBroker(application_id="lines")
    app.stream("lines", partitions=1, **kwargs).map(lambda line: line.lower()).to("copy")
    async with app.test() as t:
        await app.send_bytes("lines", line)
        await t.settle()
        assert t.failures
    assert re.search(message, caplog.text)


async def test_a_missing_method_of_another_value_says_nothing_about_lines(caplog: pytest.LogCaptureFixture) -> None:
    app = RedBroker(application_id="orders")
    app.stream("orders", partitions=1).map(lambda order: order["id"].lower()).to("copy")
    with pytest.raises(AttributeError, match="no attribute 'lower'"):
        async with app.test() as t:
            await t.send("orders", {"id": 42})
    assert "no attribute 'lower'" in caplog.text
    assert "value=str" not in caplog.text


async def test_a_key_that_is_not_text_names_the_type_to_declare() -> None:
    app = RedBroker(application_id="lines")
    app.stream("lines", partitions=1).to("copy")
    with pytest.raises(ValueError, match=r"its key is not text.*Fix: .*key=bytes"):
        async with app.test() as t:
            await app.send_bytes("lines", b"a", key=b"\xff")
            await t.settle()


@pytest.mark.parametrize(("data", "value"), [(b"[1]", [1]), (b"to be", "to be"), (b"", ""), (None, None)])
def test_a_column_can_mix_json_with_other_values(data: bytes | None, value: Any) -> None:
    assert decode_untyped_column([b'{"a": 1}', data, b"2"]) == [{"a": 1}, value, 2]


def test_a_column_has_the_limit_for_the_items_of_a_value() -> None:
    too_many = b"[" + b"0," * ITEMS_MAX + b"0]"
    with pytest.raises(ValueError, match="fields and elements"):
        decode_untyped_column([b"1", too_many])
