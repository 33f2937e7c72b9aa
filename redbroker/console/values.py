"""How the bytes of keys, values and headers look on a page: as JSON, text, or a hex dump.

Nothing is changed that a person may look for. JSON keeps its digits, its order and repeated names; only white space
changes. Characters that are invisible, or that change the direction of the text, appear as `\\u202e`.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cached_property
from typing import Literal

import orjson

PREVIEW_CHARS = 160
TEXT_CHARS = 256 * 1024
"""The longest text on a page. Browsers become slow with much more; the download has all bytes."""
JSON_BYTES = 8 << 20
"""Longer values are not parsed."""
INDENTS_MAX = 40
"""Deeper levels are not indented further, so that deep JSON does not become a page of spaces."""
DUMP_ROW = 16

CONTROLS = re.compile(rb"[\x00-\x08\x0e-\x1a\x1c-\x1f]")
"""Bytes that no text contains. Coloured log lines contain ESC, and some text files form feeds."""
INVISIBLE = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\xad\u034f\u061c\u115f\u1160\u17b4\u17b5\u180b-\u180e\u200b-\u200f\u2028-\u202e"
    "\u2060-\u206f\u3164\ufeff\uffa0\ufff0-\ufffb\ufffe\uffff\U000e0000-\U000e0fff]"
)
JOINERS = "\u200c\u200d"
"""They belong to the words of some languages and to emoji, but not between ASCII characters."""
TOKEN = re.compile(rf'"(?:[^"\\]+|\\.){{0,{TEXT_CHARS}}}"?|[\[\]{{}},:]|[^\s"\[\]{{}},:]+')
"""A string may be cut where the text on a page ends anyway. Otherwise, `re` needs 100 bytes for each escape."""
OPENING = frozenset("{[")
CLOSING = frozenset("}]")
SPACES = re.compile(r"\s+")

Kind = Literal["json", "text", "binary", "null", "empty"]


def shown(data: bytes | None) -> Shown:
    """Return how a key, value or header looks."""
    return Shown(data)


@dataclass(frozen=True)
class Shown:
    """How some bytes look. `preview` is one short line; `text` is complete up to TEXT_CHARS."""

    data: bytes | None
    format: str = ""
    """Such as Avro, if `data` is what was decoded with a schema."""

    @cached_property
    def kind(self) -> Kind:
        """What the bytes are. Single numbers and words are text, although they are also JSON."""
        if not self.data:
            return "null" if self.data is None else "empty"
        if CONTROLS.search(self.data):
            return "binary"
        if len(self.data) <= JSON_BYTES and self.data.lstrip()[:1] in (b"{", b"["):
            try:
                orjson.loads(self.data)
                return "json"
            except ValueError:  # it can still be text
                pass
        try:
            self.data.decode()
        except UnicodeDecodeError:
            return "binary"
        return "text"

    @cached_property
    def preview(self) -> str:
        """The beginning, in one line."""
        if not self.data:
            return self.kind
        head = self.data[: 4 * PREVIEW_CHARS]
        try:
            text = head.decode()
        except UnicodeDecodeError as error:
            # A cut in the middle of a character is no error.
            text = head[: error.start].decode() if len(head) < len(self.data) and error.start > len(head) - 4 else ""
        if not text or CONTROLS.search(head):
            row = head[:DUMP_ROW]
            return f"{row.hex(' ')}{'…' if len(self.data) > DUMP_ROW else ''}  {_printable(head[: 3 * DUMP_ROW])}"
        line = visible(SPACES.sub(" ", text).strip())
        return line if len(line) <= PREVIEW_CHARS and len(head) == len(self.data) else line[:PREVIEW_CHARS] + "…"

    def preview_at(self, place: int) -> str:
        """One line from shortly before this position on; the beginning if that has the position."""
        if place < PREVIEW_CHARS // 2 or not self.data:
            return self.preview
        start = place - PREVIEW_CHARS // 4
        while start < place and self.data[start] & 0xC0 == 0x80:  # inside a character of UTF-8
            start += 1
        return "…" + Shown(self.data[start : start + 5 * PREVIEW_CHARS]).preview

    @cached_property
    def text(self) -> str:
        """The whole content, at most TEXT_CHARS characters."""
        return self._all[:TEXT_CHARS]

    @cached_property
    def cut(self) -> bool:
        """True if `text` has only the beginning."""
        return len(self._all) > TEXT_CHARS

    @property
    def nbytes(self) -> int:
        """The size in bytes; 0 for null."""
        return len(self.data or b"")

    @cached_property
    def _all(self) -> str:
        """The content, complete or a little longer than TEXT_CHARS."""
        if not self.data:
            return self.kind
        if self.kind == "binary":
            return dump(self.data)
        text = self.data.decode()
        return visible((indented(text) if self.kind == "json" else text)[: TEXT_CHARS + 1])


def visible(text: str) -> str:
    """Return the text with escapes in place of characters that a person cannot see."""
    return INVISIBLE.sub(_escape, text)


def _escape(found: re.Match[str]) -> str:
    char = found[0]
    text = found.string
    place = found.start()
    if char in JOINERS and not (text[place - 1 : place] or "a").isascii() and not text[place + 1 : place + 2].isascii():
        return char
    return f"\\u{ord(char):04x}" if ord(char) < 0x10000 else f"\\U{ord(char):08x}"


def indented(text: str) -> str:
    """Return valid JSON with one member per line. It stops a little after TEXT_CHARS."""
    parts: list[str] = []
    depth = 0
    length = 0
    before = ""
    for found in TOKEN.finditer(text):
        token = found[0]
        closes = token in CLOSING
        depth -= closes
        if before not in OPENING if closes else before in OPENING or before == ",":
            parts.append("\n" + "  " * min(depth, INDENTS_MAX))
            length += len(parts[-1])
        elif before == ":":
            parts.append(" ")
        depth += token in OPENING
        parts.append(token)
        before = token
        length += len(token)
        if length > TEXT_CHARS:
            break
    return "".join(parts)


def dump(data: bytes) -> str:
    """Return rows of offset, 16 bytes in hex, and the same bytes as ASCII. It stops a little after TEXT_CHARS."""
    rows = []
    for start in range(0, min(len(data), TEXT_CHARS // 4), DUMP_ROW):
        row = data[start : start + DUMP_ROW]
        rows.append(f"{start:08x}  {row[:8].hex(' '):23}  {row[8:].hex(' '):23}  {_printable(row)}")
    return "\n".join(rows)


def _printable(data: bytes) -> str:
    return "".join(chr(each) if 0x20 <= each < 0x7F else "·" for each in data)
