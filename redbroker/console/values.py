"""How the bytes of keys, values and headers look on a page: as JSON, text, or a hex dump.

Nothing is changed that a person may look for. JSON keeps its digits, its order and repeated names; only white space
changes. Characters that are invisible, or that change the direction of the text, appear as `\\u202e`.
"""

import re
from dataclasses import dataclass
from functools import cached_property
from typing import Literal

import orjson

from redbroker.base.text_files import CONTROL_BYTES

PREVIEW_CHARS = 160
TEXT_CHARS = 256 * 1024
"""The longest text on a page. Browsers become slow with much more; the download has all bytes."""
JSON_BYTES = 8 << 20
"""Longer values are not parsed."""
INDENTS_MAX = 40
"""Deeper levels are not indented further, so that deep JSON does not become a page of spaces."""
DUMP_ROW_BYTES = 16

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


def display_bytes(data: bytes | None) -> DisplayedBytes:
    """Wrap the bytes of a key, value or header, to show them as JSON, text or a hex dump."""
    return DisplayedBytes(data)


@dataclass(frozen=True)
class DisplayedBytes:
    """How some bytes look. `preview` is one short line; `text` is complete up to TEXT_CHARS."""

    data: bytes | None
    format: str = ""
    """Such as Avro, if `data` is what was decoded with a schema."""

    @cached_property
    def kind(self) -> Kind:
        """What the bytes are. Single numbers and words are text, although they are also JSON."""
        if not self.data:
            return "null" if self.data is None else "empty"
        if CONTROL_BYTES.search(self.data):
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
        """The beginning in one line: as text, or for binary data, as hex digits and ASCII."""
        if not self.data:
            return self.kind
        head = self.data[: 4 * PREVIEW_CHARS]  # a character has up to 4 bytes in UTF-8
        try:
            text = head.decode()
        except UnicodeDecodeError as error:
            # If `head` merely ends in the middle of a character, drop that one. Any other error means binary data.
            is_cut_character = len(head) < len(self.data) and error.start > len(head) - 4
            text = head[: error.start].decode() if is_cut_character else ""
        if not text or CONTROL_BYTES.search(head):
            hex_digits = head[:DUMP_ROW_BYTES].hex(" ")
            ellipsis = "…" if len(self.data) > DUMP_ROW_BYTES else ""
            return f"{hex_digits}{ellipsis}  {_format_as_ascii(head[: 3 * DUMP_ROW_BYTES])}"
        line = escape_invisible(SPACES.sub(" ", text).strip())
        is_complete = len(line) <= PREVIEW_CHARS and len(head) == len(self.data)
        return line if is_complete else line[:PREVIEW_CHARS] + "…"

    def preview_at(self, position: int) -> str:
        """Return a one-line preview that includes the byte at `position`, such as the match of a search.

        It begins shortly before that byte. If the position is near the start, or -1, this is the normal `preview`.
        """
        return self.preview_from(self.find_preview_start(position))

    def preview_from(self, start: int) -> str:
        """Return a one-line preview that begins exactly at this byte."""
        if not start or not self.data:
            return self.preview
        return "…" + DisplayedBytes(self.data[start : start + 5 * PREVIEW_CHARS]).preview

    def find_preview_start(self, position: int) -> int:
        """Return the index of the byte at which `preview_at` begins."""
        if position < PREVIEW_CHARS // 2 or not self.data:
            return 0
        start = position - PREVIEW_CHARS // 4
        while start < position and self.data[start] & 0xC0 == 0x80:  # skip UTF-8 continuation bytes (10xxxxxx)
            start += 1
        return start

    @cached_property
    def text(self) -> str:
        """The whole content, at most TEXT_CHARS characters."""
        return self._uncut_text[:TEXT_CHARS]

    @cached_property
    def is_cut(self) -> bool:
        """True if `text` has only the beginning."""
        return len(self._uncut_text) > TEXT_CHARS

    @property
    def nbytes(self) -> int:
        """The size in bytes; 0 for null."""
        return len(self.data or b"")

    @cached_property
    def _uncut_text(self) -> str:
        """The content formatted for display. Formatting stops a little after TEXT_CHARS, which `is_cut` detects."""
        if not self.data:
            return self.kind
        if self.kind == "binary":
            return format_hex_dump(self.data)
        text = self.data.decode()
        if self.kind == "json":
            text = indent_json(text)
        return escape_invisible(text[: TEXT_CHARS + 1])


def escape_invisible(text: str) -> str:
    """Return the text with escapes in place of characters that a person cannot see."""
    return INVISIBLE.sub(_escape_character, text)


def _escape_character(match: re.Match[str]) -> str:
    """Return the escape for an invisible character. A joiner between two non-ASCII characters stays as it is."""
    char = match[0]
    position = match.start()
    # At either end of the string, the neighbour is empty, which counts as ASCII.
    previous_char = match.string[position - 1 : position]
    next_char = match.string[position + 1 : position + 2]
    if char in JOINERS and not previous_char.isascii() and not next_char.isascii():
        return char
    return f"\\u{ord(char):04x}" if ord(char) < 0x10000 else f"\\U{ord(char):08x}"


def indent_json(text: str) -> str:
    """Indent valid JSON, with one member per line. Stop as soon as the output is longer than TEXT_CHARS.

    It works on tokens, without parsing, so the digits of numbers, the order of keys, and repeated keys stay as they
    are.
    """
    parts: list[str] = []
    depth = 0
    length = 0
    previous_token = ""
    for match in TOKEN.finditer(text):
        token = match[0]
        if token in CLOSING:
            depth -= 1
            begins_line = previous_token not in OPENING  # `{}` and `[]` stay in one line
        else:
            begins_line = previous_token in OPENING or previous_token == ","
        if begins_line:
            parts.append("\n" + "  " * min(depth, INDENTS_MAX))
            length += len(parts[-1])
        elif previous_token == ":":
            parts.append(" ")
        if token in OPENING:
            depth += 1
        parts.append(token)
        previous_token = token
        length += len(token)
        if length > TEXT_CHARS:
            break
    return "".join(parts)


def format_hex_dump(data: bytes) -> str:
    """Return rows of offset, 16 bytes in hex, and the same bytes as ASCII. It stops a little after TEXT_CHARS."""
    rows = []
    # A row has more than 4 characters per byte, so this many bytes are enough to exceed TEXT_CHARS.
    for start in range(0, min(len(data), TEXT_CHARS // 4), DUMP_ROW_BYTES):
        row = data[start : start + DUMP_ROW_BYTES]
        rows.append(f"{start:08x}  {row[:8].hex(' '):23}  {row[8:].hex(' '):23}  {_format_as_ascii(row)}")
    return "\n".join(rows)


def _format_as_ascii(data: bytes) -> str:
    """Return the printable ASCII characters of the bytes, with a dot in place of each other byte."""
    return "".join(chr(byte) if 0x20 <= byte < 0x7F else "·" for byte in data)
