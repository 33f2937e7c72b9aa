"""Converts lines of text or JSON to records."""

import codecs
import re
import sys
from collections.abc import Iterator

from redbroker.base.errors import UsageError
from redbroker.base.logs import escape_controls
from redbroker.cli.json_documents import JsonSplitter
from redbroker.cli.json_records import UTF_16_FIX, parse_event, parse_record
from redbroker.cli.line_input import CR_FIX
from redbroker.wire.records import NO_TIMESTAMP, Record

NULL = b"NULL"
"""How `redbroker consume` prints a missing key or value."""

QUOTED_FIELD = re.compile(rb'"(?:[^"]|"")*"')
"""A field as spreadsheets write it, if it has the separator."""
CSV_SEPARATORS = (b",", b";")
CONSOLE_CONSUMER_PREFIX = re.compile(rb"((Create|LogAppend)Time|Partition|Offset|Epoch):-?\d+|NO_(TIMESTAMP|HEADERS)")
"""What kafka-console-consumer can print before the key."""


class LineParser:
    """Converts input lines to records, each with its partition if it names one.

    `separator` is between the key and the value of a line. Without it, the whole line is the value. With `json`,
    each object is a record, or with `key_field`, the value of one.

    A key or value that equals `null_marker` is missing. With b"", none is. With None, the user has not chosen, so
    `NULL` is ambiguous: it is rejected in lines with a key, and gets a warning in others.
    """

    def __init__(
        self,
        *,
        separator: bytes | None,
        json: bool,
        headers: list[tuple[str, bytes | None]],
        partition: int | None,
        null_marker: bytes | None = None,
        key_field: str | None = None,
    ) -> None:
        self.separator = separator
        self.json = json
        self.headers = headers
        self.partition = partition
        self.null_marker = null_marker
        self.key_field = key_field
        self._warnings: set[str] = set()
        self.restart()

    def restart(self) -> None:
        """Expect the first line of the input next. A warning that was printed is not repeated."""
        self.line_number = 0
        self._json_splitter = JsonSplitter()

    def parse(self, lines: list[bytes]) -> Iterator[tuple[int | None, Record]]:
        """Convert the next lines of the input, and yield (partition, record) pairs. None means any partition.

        The offset of a record is its line number. A key or value that equals `null_marker` becomes None. Raises
        `UsageError` for a wrong line.
        """
        for line in lines:
            self.line_number += 1
            if self.json:
                yield from self._parse_json_line(line)
                continue
            line = line.removesuffix(b"\r")
            if self.line_number == 1 and b"\0" in line:
                self._warn_once(f"zero bytes, which are stored, too. If it is UTF-16 text: {UTF_16_FIX}")
            if b"\r" in line:
                self._warn_once(f"a CR, which is stored, too. If it ends a line: {CR_FIX}")
            key: bytes | None = None
            value: bytes | None = line
            if self.separator is None and line == NULL and self.null_marker is None:
                self._warn_once("NULL, which is stored as text. If the value is missing, add --null-marker NULL")
            if self.separator is not None:
                key, value = self._split_key_and_value(line, self.separator)
            if self.null_marker:
                if key == self.null_marker:
                    key = None
                if value == self.null_marker:
                    value = None
            yield self.partition, Record(self.line_number, NO_TIMESTAMP, key, value, self.headers)

    @property
    def next_record_line(self) -> int:
        """The number of the line where the next record begins."""
        return self._json_splitter.open_line_number or self.line_number + 1

    def require_complete(self) -> None:
        """Raise `UsageError` if the last record is incomplete."""
        try:
            self._json_splitter.require_closed()
        except ValueError as error:
            raise UsageError(f"line {self.next_record_line} is not a record: {error}") from None

    def _parse_json_line(self, line: bytes) -> Iterator[tuple[int | None, Record]]:
        """Yield the partition and the record of each JSON object that ends in this line. Raises `UsageError`."""
        first_line = self._json_splitter.open_line_number or self.line_number
        try:
            for document in self._json_splitter.feed(line, self.line_number):
                partition = self.partition
                if self.key_field is None:
                    partition, record = parse_record(document, self.headers, partition, self._warn_once)
                else:
                    record = parse_event(document, self.key_field, self.headers)
                yield partition, record._replace(offset=first_line)
        except (ValueError, TypeError) as error:
            raise UsageError(f"line {first_line} is not a record: {error}") from None

    def _split_key_and_value(self, line: bytes, separator: bytes) -> tuple[bytes, bytes]:
        """Return the key and the value of a line, split at the first separator.

        Raises `UsageError` if there is none, or if the record would hardly be what the user means: with the output of
        kafka-console-consumer, with a separator inside quotes, or with an ambiguous `NULL`.
        """
        key, has_separator, value = line.removeprefix(codecs.BOM_UTF8).partition(separator)
        if not has_separator:
            problem = f"has no key separator {separator.decode()!r}" if line.strip() else "is empty"
            raise UsageError(
                f"line {self.line_number} {problem}; fix: correct it, or send values with line breaks by --json"
            )
        if self.line_number == 1 and CONSOLE_CONSUMER_PREFIX.fullmatch(key):
            raise UsageError(
                f"line 1 begins with {key.decode()}, which is no key: kafka-console-consumer adds it; fix: let it print"
                " only keys and values"
            )
        if self.line_number == 1 and [key.lower(), value.lower()] == [b"key", b"value"]:
            self._warn_once("the names of columns, which are stored as a record. To leave them out: tail -n +2 FILE")
        # In a line such as `"a,b",c`, the quoted first field is longer than `key`: the line was split inside of it.
        quoted = QUOTED_FIELD.match(line) if key.startswith(b'"') else None
        if quoted and quoted.end() > len(key) and line.startswith(separator, quoted.end()):
            raise UsageError(
                f"line {self.line_number} has the key separator inside quotes: {quoted[0].decode(errors='replace')};"
                " fix: choose another separator, or use --json"
            )
        if self.null_marker is None:  # the user has not said how a missing key or value is written
            if NULL in (key, value):
                raise UsageError(
                    f"line {self.line_number} has NULL, as `redbroker consume` prints a missing key or value; fix: add"
                    " --null-marker NULL if it is missing, or --null-marker '' if it is text"
                )
            if b"null" in (key, value):
                self._warn_once("null, which is stored as text. If the key or value is missing, add --null-marker null")
        if separator in CSV_SEPARATORS and b'"' in (key[:1], value[:1]):
            self._warn_once("quotes, which are stored, too. If it is from a CSV file, use --csv --key COLUMN")
        return key, value

    def _warn_once(self, problem: str) -> None:
        """Print that the current line has this problem, unless an earlier line has had it."""
        if problem not in self._warnings:
            print(f"warning: line {self.line_number} has {escape_controls(problem)}.", file=sys.stderr)
        self._warnings.add(problem)
