"""Colours change no text, and the name of each field leads to that field. Python's `json` is the referee."""

import html
import json
import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.console.colours import TOKENS_MAX, colour_content, colour_preview
from redbroker.console.search.columns import Columns, find_fields, parse_value
from redbroker.console.search.fields import FieldPath
from redbroker.console.values import display_bytes

pytestmark = pytest.mark.slow


NAMES = st.sampled_from(["a", "b", "a.b", "0", "", " a", "$", ".a", "$.a", "a[0]", "header:a", '<"\\', "\U000e0001"])
SHAPES = st.recursive(
    st.none(), lambda inner: st.lists(inner, max_size=3) | st.dictionaries(NAMES, inner, max_size=4), max_leaves=12
)
ELEMENT = re.compile(r'</?(span|button)( type="button")?( class="\w+")?( data-column="[^"<>]*")?>')


def strip_colours(markup: str) -> str:
    text = ELEMENT.sub("", str(markup))
    assert "<" not in text
    return html.unescape(text)


def find_tokens(markup: str) -> list[tuple[str, str]]:
    tokens = re.findall(r'class="(name|string|number|word)">([^<]*)', str(markup))
    return [(kind, html.unescape(text)) for kind, text in tokens]


def test_each_kind_of_token_has_its_colour() -> None:
    data = rb'{"a\":": "1, \\", "n" : [-1.50e+3, 18446744073709551617, true, null]}'
    expected = [
        ("name", r'"a\":"'),
        ("string", r'"1, \\"'),
        ("name", '"n"'),
        ("number", "-1.50e+3"),
        ("number", "18446744073709551617"),
        ("word", "true"),
        ("word", "null"),
    ]
    assert find_tokens(colour_preview(data, -1)) == expected
    assert find_tokens(colour_content(display_bytes(data))) == expected
    assert find_tokens(colour_preview(b'[2026-01-31] "started" 5', -1)) == []


@given(st.dictionaries(st.text(), st.text(max_size=200) | st.integers()), st.integers(-1, 400), st.booleans())
def test_the_text_stays_as_it_is(value: Any, position: int, only_ascii: bool) -> None:
    displayed = display_bytes(json.dumps(value, ensure_ascii=only_ascii).encode())
    position = min(position, displayed.nbytes - 1)
    assert strip_colours(colour_content(displayed, with_buttons=True)) == displayed.text
    assert strip_colours(colour_preview(displayed.data, position)) == displayed.preview_at(position)


def test_a_preview_that_begins_anywhere_has_the_right_colours() -> None:
    for padding in range(45):
        data = json.dumps({"before": 'x\\"' * 40, "n": [7] * 3, "s": "y" * padding, "needle": 5}).encode()
        tokens = find_tokens(colour_preview(data, data.index(b'"needle"')))
        assert tokens[-2:] == [("name", '"needle"'), ("number", "5")], padding


def test_the_preview_of_an_envelope_shows_its_content_unless_a_search_has_found_something_else() -> None:
    ids = {"id": "x" * 200}
    schema = {"fields": [{"field": "before"}, {"field": "after"}], **ids}
    change = {"before": ids, "after": {"total": 5}, "op": "u"}
    for value, beginning in [
        ({"specversion": "1.0", **ids, "data": {"total": 5}}, '…"data": {"total": 5}'),
        (change, '…"after": {"total": 5}'),
        ({"schema": schema, "payload": change}, '…"after": {"total": 5}'),
        ({"schema": schema, "payload": {"total": 5}}, '…"payload": {"total": 5}'),
        ({"before": ids, "after": None, "op": "d"}, '{"before": {"id"'),
        ({"specversion": "1.0", "data": 5}, '{"specversion": "1.0", "data": 5}'),
        ({**ids, "data": 5}, '{"id"'),
    ]:
        data = json.dumps(value).encode()
        assert strip_colours(colour_preview(data, -1)).startswith(beginning)
        assert strip_colours(colour_preview(data, 2)).startswith("{")


@given(SHAPES)
def test_each_button_and_each_offered_field_selects_its_content(shape: Any) -> None:
    numbers = iter(range(1_000))

    def number_leaves(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: number_leaves(member) for name, member in value.items()}
        return next(numbers) if value is None else [number_leaves(element) for element in value]

    data = json.dumps([number_leaves(shape)]).encode()
    markup = str(colour_content(display_bytes(data), with_buttons=True))
    buttons = re.findall(r'data-column="([^"]*)">[^<]*</button>: <span class="number">(\d+)', markup)
    clickable = {(html.unescape(column), int(number)) for column, number in buttons}
    offered = {(column, int(leaf)) for _, column, leaf in find_fields(parse_value(data)) if isinstance(leaf, bytes)}
    assert clickable == offered
    for column, number in clickable:
        assert Columns.parse([column]).fields == (column,)
        assert number in list(FieldPath(column).find(json.loads(data)))


def test_a_long_value_is_whole_but_has_few_elements() -> None:
    displayed = display_bytes(json.dumps([1] * 40_000).encode())
    markup = colour_content(displayed)
    assert json.loads(strip_colours(markup)) == [1] * 40_000
    assert markup.count("<span") <= TOKENS_MAX
