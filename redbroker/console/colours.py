"""Colours JSON for a page. It only wraps tokens in elements, so the text stays as it is, with all its digits."""

import re
from dataclasses import dataclass
from itertools import islice

import orjson
from markupsafe import Markup, escape

from redbroker.base.text_files import CONTROL_BYTES
from redbroker.console.search.columns import build_field_column
from redbroker.console.values import PREVIEW_CHARS, DisplayedBytes

TOKENS_MAX = 10_000
"""The text after so many tokens has no colours. Browsers become slow with many more elements."""
TOKEN = re.compile(
    r"""(?P<string>"(?:[^"\\]++|\\.)*+"?)(?P<name>(?=\s*:))?
      | (?P<number>-?\d[\d.eE+-]*)
      | (?P<word>true|false|null)
      | (?P<bracket>[\[\]{}])""",
    re.VERBOSE,
)
"""It also finds a string whose end was cut off. `lastgroup` is the kind of the token, and its class in CSS."""
JSON_START = re.compile(rb'\s*(\{\s*["}]|\[\s*["{\[\]]|\[\s*(-?[\d.]+|true|false|null)\s*[,\]])')
"""A log line such as `[2026-01-31] started` does not match."""
ENVELOPES = (
    (re.compile(rb'"specversion"'), re.compile(rb'"data"\s*:')),  # CloudEvents
    (re.compile(rb'"before"\s*:\s*(null|\{)'), re.compile(rb'"after"\s*:\s*\{')),  # Debezium
    (re.compile(rb'\A\s*\{\s*"schema"'), re.compile(rb'"payload"\s*:')),  # Kafka Connect
)
"""How to recognize an envelope, and where its content begins. A wrong guess only shows another part of the value."""
ENVELOPE_BYTES = 32 << 10
"""How far to look for these."""


def colour_json(text: str) -> Markup:
    """Escape and colour JSON, or its beginning."""
    return _wrap_tokens(text, fields=None)


def colour_content(displayed: DisplayedBytes, *, with_buttons: bool = False) -> Markup:
    """Escape the whole text of a key or value, and colour it if it is JSON.

    With `with_buttons`, the name of each field is a button that makes it a column.
    """
    if displayed.kind != "json":
        return escape(displayed.text)
    return _wrap_tokens(displayed.text, fields=FieldTracker() if with_buttons else None)


def colour_preview(data: bytes, position: int) -> Markup:
    """Return one line that includes the byte at `position`, in colours if the data begin like JSON.

    Without a position (-1), the line shows the beginning, or the content of an envelope, whose ids would fill it.
    It does not parse the data, because a list has many values, and each can have megabytes.
    """
    displayed = DisplayedBytes(data)
    if not JSON_START.match(data) or CONTROL_BYTES.search(data, 0, 1_000):
        return escape(displayed.preview_at(position))
    start = _find_content(data) if position < 0 else displayed.find_preview_start(position)
    line = displayed.preview_from(start)
    skipped = data[:start].replace(b"\\\\", b"").replace(b'\\"', b"")
    if skipped.count(b'"') % 2 == 0:
        return colour_json(line)
    # The line begins inside a string. Give the tokenizer its opening quote, and a backslash if that was skipped, too.
    missing = '"\\' if skipped.endswith(b"\\") else '"'
    coloured = str(colour_json(missing + line.removeprefix("…")))
    return Markup("…" + coloured.replace(escape(missing), "", 1))


def _find_content(data: bytes) -> int:
    """Return where the content of an envelope begins, or 0 if there is no envelope or all fits into a preview."""
    if len(data) <= PREVIEW_CHARS:
        return 0
    for mark, content in ENVELOPES:
        if mark.search(data, 0, ENVELOPE_BYTES) and (match := content.search(data, 0, ENVELOPE_BYTES)):
            return match.start()
    return 0


@dataclass
class _Container:
    """An object or a list whose closing bracket is still to come."""

    is_list: bool
    column: str | None
    """The path that leads to it: empty for the whole value, and None if no path does."""
    is_in_list: bool


class FieldTracker:
    """Follows the tokens of valid JSON, to know the path of each field."""

    def __init__(self) -> None:
        self._containers: list[_Container] = []
        self._last_column: str | None = ""

    def pass_bracket(self, bracket: str) -> None:
        """Enter or leave an object or a list."""
        if bracket in "}]":
            self._last_column = self._containers.pop().column
            return
        is_in_list = bool(self._containers) and self._containers[-1].is_list
        self._containers.append(_Container(bracket == "[", self._last_column, is_in_list))

    def pass_name(self, quoted_name: str) -> str | None:
        """Go to the next field of the current object. Return its column, or None if it cannot be one."""
        parent = self._containers[-1]
        self._last_column = None
        if parent.column is not None and "\\U" not in quoted_name:  # `escape_invisible` writes this, which is no JSON
            name = orjson.loads(quoted_name)
            self._last_column = build_field_column(parent.column, name, is_in_list=parent.is_in_list)
        return self._last_column


def _wrap_tokens(text: str, fields: FieldTracker | None) -> Markup:
    parts: list[str] = []
    end = 0
    for match in islice(TOKEN.finditer(text), TOKENS_MAX):
        token = match[0]
        kind = match.lastgroup
        if kind == "bracket":  # like commas, brackets keep the colour of the surrounding element
            if fields:
                fields.pass_bracket(token)
            continue
        column = fields.pass_name(token) if fields and kind == "name" else None
        parts.append(escape(text[end : match.start()]))
        if column:
            parts.append(f'<button type="button" class="name" data-column="{escape(column)}">{escape(token)}</button>')
        else:
            parts.append(f'<span class="{kind}">{escape(token)}</span>')
        end = match.end()
    parts.append(escape(text[end:]))
    return Markup(f'<span class="json">{"".join(parts)}</span>')
