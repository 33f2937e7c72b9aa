"""Converts lines of text or JSON to records."""

from __future__ import annotations

import codecs
import re
import sys
from collections.abc import Iterator

from redbroker.base.errors import UsageError
from redbroker.base.logs import printable
from redbroker.cli.json_documents import Documents
from redbroker.cli.json_records import FIELDS, UTF_16, WHOLE, record_of, unused
from redbroker.cli.line_input import CR_FIX
from redbroker.wire.records import NO_TIMESTAMP, Record

NULL = b"NULL"
"""How `redbroker consume` prints a missing key or value."""

QUOTED = re.compile(rb'"(?:[^"]|"")*"')
"""A field as spreadsheets write it, if it has the separator."""
CSV = (b",", b";")
PRINTED = re.compile(rb"((Create|LogAppend)Time|Partition|Offset|Epoch):-?\d+|NO_(TIMESTAMP|HEADERS)")
"""What kafka-console-consumer can print before the key."""


class Lines:
    """Converts input lines to records, each with its partition if it names one.

    The text `null` stands for a missing key or value; b"": no text does. None: only `NULL` may, so it is rejected.
    """

    def __init__(
        self,
        *,
        key: bytes | None,
        json: bool,
        headers: list[tuple[str, bytes | None]],
        partition: int | None,
        null: bytes | None = None,
    ) -> None:
        self.separator = key
        self.json = json
        self.headers = headers
        self.partition = partition
        self.null = null
        self.number = 0
        self._documents = Documents()
        self._begun = False
        self._warned = False
        self._blank = 0  # an empty line: only the end of the input may have some

    def records(self, lines: list[bytes]) -> Iterator[tuple[int | None, Record]]:
        """One record per line, with the line number as its offset. Raises `UsageError` for a wrong line."""
        for line in lines:
            self.number += 1
            if self.json:
                yield from self._from_json(line)
                continue
            line = line.removesuffix(b"\r")
            if self.number == 1 and b"\0" in line:
                self._warn(f"zero bytes, which are stored, too. If it is UTF-16 text: {UTF_16}")
            if b"\r" in line:
                if self.number == 1 and self.separator and self.separator in line.partition(b"\r")[2]:
                    raise UsageError(f"the lines end in CR, so they would be one record; fix: {CR_FIX}, or use --json")
                self._warn(f"a CR, which is stored, too. If it ends a line: {CR_FIX}")
            key: bytes | None = None
            value: bytes | None = line
            if self.separator is None and line == NULL and self.null is None:
                self._warn("NULL, which is stored as text. If the value is missing, add --null-marker NULL")
            if self.separator is not None:
                if self.separator not in line and not line.strip():
                    self._blank = self._blank or self.number
                    continue
                key, value = self._split(line, self.separator)
            if self.null:
                key, value = (None if part == self.null else part for part in (key, value))
            yield self.partition, Record(self.number, NO_TIMESTAMP, key, value, self.headers)

    @property
    def next(self) -> int:
        """The number of the line where the next record begins."""
        return self._documents.first or self.number + 1

    def end(self) -> None:
        """Raise `UsageError` if the last record is incomplete."""
        try:
            self._documents.end()
        except ValueError as fault:
            raise UsageError(f"line {self.next} is not a record: {fault}") from None

    def _from_json(self, line: bytes) -> Iterator[tuple[int | None, Record]]:
        first = self._documents.first or self.number
        try:
            for text in self._documents.of(line, self.number):
                partition, record = record_of(text, self.headers, self.partition)
                if not self._begun and (names := unused(text)):
                    self._warn(f"{', '.join(names)}, not stored: a record has only {', '.join(FIELDS)}. {WHOLE}")
                self._begun = True
                yield partition, record._replace(offset=first)
        except (ValueError, TypeError) as fault:
            raise UsageError(f"line {first} is not a record: {fault}") from None

    def _split(self, line: bytes, separator: bytes) -> tuple[bytes, bytes]:
        """The key and the value of a line."""
        if self._blank:
            raise UsageError(f"line {self._blank} is empty; fix: remove it, or send values with line breaks by --json")
        key, found, value = line.removeprefix(codecs.BOM_UTF8).partition(separator)
        if not found:
            raise UsageError(f"line {self.number} has no key separator {separator.decode()!r}")
        if self.number == 1 and PRINTED.fullmatch(key):
            raise UsageError(
                f"line 1 begins with {key.decode()}, which is no key: kafka-console-consumer adds it; fix: let it print"
                " only keys and values"
            )
        if self.number == 1 and [key.lower(), value.lower()] == [b"key", b"value"]:
            self._warn("the names of columns, which are stored as a record. To leave them out: tail -n +2 FILE")
        quoted = QUOTED.match(line) if key.startswith(b'"') else None
        if quoted and quoted.end() > len(key) and line.startswith(separator, quoted.end()):
            raise UsageError(
                f"line {self.number} has the key separator inside quotes: {quoted[0].decode(errors='replace')};"
                " fix: choose another separator, or use --json"
            )
        if self.null is None:
            if NULL in (key, value):
                raise UsageError(
                    f"line {self.number} has NULL, as `redbroker consume` prints a missing key or value; fix: add"
                    " --null-marker NULL if it is missing, or --null-marker '' if it is text"
                )
            if b"null" in (key, value):
                self._warn("null, which is stored as text. If the key or value is missing, add --null-marker null")
        if separator in CSV and b'"' in (key[:1], value[:1]):
            self._warn("quotes, which are stored, too. If it is from a CSV file, convert it to JSON, and use --json")
        return key, value

    def _warn(self, what: str) -> None:
        """Print the first warning about a line."""
        if not self._warned:
            print(f"warning: line {self.number} has {printable(what)}.", file=sys.stderr)
        self._warned = True
