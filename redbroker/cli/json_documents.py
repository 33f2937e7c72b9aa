"""Finds the objects in lines of JSON: one per line, pretty-printed over several lines, or in an array."""

from __future__ import annotations

import codecs

from redbroker.cli.json_records import elements_of

BYTES_MAX = 64 << 20
"""The longest pretty-printed object: larger than a record."""


class Documents:
    """Joins and splits lines of JSON, so that each text has one object.

    `first` is the number of the line where an open object begins; 0 if none is open.
    """

    def __init__(self) -> None:
        self.first = 0
        self._lines: list[bytes] = []
        self._indent = 0
        self._nbytes = 0

    def of(self, line: bytes, number: int) -> list[bytes]:
        """Return the objects that end in this line. Raises ValueError."""
        text = line.strip().removeprefix(codecs.BOM_UTF8)
        if self.first or text == b"{":
            return self._joined(text, len(line) - len(line.lstrip()), number)
        if text in (b"", b"[", b"]"):  # the elements of an array are in the lines between
            return []
        text = text.removesuffix(b",")
        return elements_of(text) if text.startswith(b"[") else [text]

    def _joined(self, text: bytes, indent: int, number: int) -> list[bytes]:
        """The object, if this is its last line: it has the same indent as the first one."""
        if not self.first:
            self.first = number
            self._lines = []
            self._indent = indent
            self._nbytes = 0
        self._lines.append(text)
        self._nbytes += len(text)
        if self._nbytes > BYTES_MAX:
            self.end()
        if text not in (b"}", b"},") or indent != self._indent:
            return []
        self.first = 0
        return [b"\n".join(self._lines).removesuffix(b",")]

    def end(self) -> None:
        """Raise ValueError if an object is still open."""
        if self.first:
            raise ValueError("the object that begins here has no end; fix: jq -c . FILE")
