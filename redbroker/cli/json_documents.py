"""Finds the objects in lines of JSON: one per line, pretty-printed over several lines, or in an array."""

import codecs

from redbroker.cli.json_records import split_array

OBJECT_BYTES_MAX = 64 << 20
"""The longest pretty-printed object: larger than a record."""


class JsonSplitter:
    """Joins and splits lines of JSON, so that each result is one object.

    `open_line_number` is the line where an unfinished, pretty-printed object begins, or None if there is none.
    """

    def __init__(self) -> None:
        self.open_line_number: int | None = None
        self._lines: list[bytes] = []
        self._indent = 0
        self._nbytes = 0

    def feed(self, line: bytes, line_number: int) -> list[bytes]:
        """Take the next line of input, and return the JSON objects that end in it, still unparsed.

        A line can be a part of a pretty-printed object, a whole object, or a whole array of objects. Raises ValueError
        for wrong input.
        """
        stripped = line.strip().removeprefix(codecs.BOM_UTF8)
        if self.open_line_number or stripped == b"{":  # it continues or begins a pretty-printed object
            indent = len(line) - len(line.lstrip())
            return self._add_to_open_object(stripped, indent, line_number)
        if stripped in (b"", b"[", b"]"):  # an empty line, or a bracket of an array that spans several lines
            return []
        stripped = stripped.removesuffix(b",")
        return split_array(stripped) if stripped.startswith(b"[") else [stripped]

    def _add_to_open_object(self, stripped: bytes, indent: int, line_number: int) -> list[bytes]:
        """Collect a line of a pretty-printed object. Return a list with the object if it is complete, else [].

        The last line is a `}` with the same indent as the first line. Raises ValueError if the object is too large.
        """
        if not self.open_line_number:
            self.open_line_number = line_number
            self._lines = []
            self._indent = indent
            self._nbytes = 0
        self._lines.append(stripped)
        self._nbytes += len(stripped)
        if self._nbytes > OBJECT_BYTES_MAX:
            self.require_closed()  # always raises here, because the object is still open
        is_last_line = stripped in (b"}", b"},") and indent == self._indent
        if not is_last_line:
            return []
        self.open_line_number = None
        return [b"\n".join(self._lines).removesuffix(b",")]

    def require_closed(self) -> None:
        """Raise ValueError if a pretty-printed object has begun, and its closing brace has not been read."""
        if self.open_line_number:
            raise ValueError("the object that begins here has no end; fix: indent its closing brace like this line")
