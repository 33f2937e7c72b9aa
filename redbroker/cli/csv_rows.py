"""Reads the rows of a CSV file, as spreadsheets save it and as people type it."""

import csv
import re
import sys
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple, TextIO

from redbroker.base.errors import UsageError
from redbroker.base.units import format_count
from redbroker.cli.csv_doubts import Doubts

SEPARATORS = ",;\t|"
SEPARATOR_LINE = re.compile(r'"?sep=([^"\r\n])"?[,;\t]*\s*', re.IGNORECASE)
"""The first line with which a file can name its separator for Excel."""
UNDECODED_BYTE = re.compile("[\udc80-\udcff]")
"""What the error handler `surrogateescape` makes of a byte that is not UTF-8."""
TEXT_CHARS_MAX = 64 << 20
"""The longest line or cell: larger than a record. It bounds the memory if a quote is never closed."""
HEAD_LINES = 100
"""The header must be within so many lines."""
EXCERPT_CHARS = 200


class Header(NamedTuple):
    """A row that may name the columns. A column without a name has ""."""

    last_line: int
    names: list[str]
    separator: str

    @property
    def width(self) -> int:
        """The number of columns up to the last one with a name."""
        return max(number for number, name in enumerate(self.names, 1) if name)


class CsvTable:
    """A file with a header that has `key_column`. `read_rows` can be called more than once. Raises `UsageError`.

    `file` must be seekable, and open with `newline=""` and `errors="surrogateescape"`. The attribute `key_name` is the
    key's column as the file spells it. With `refuses_doubts`, a file that has two readings is an error.
    """

    def __init__(self, file: TextIO, key_column: str, *, refuses_doubts: bool = True) -> None:
        self._file = file
        self._has_warned_of_spaces = False
        csv.field_size_limit(TEXT_CHARS_MAX)
        head = list(islice(_read_lines(file), HEAD_LINES))
        self._header = _find_header(head, key_column)
        line_number, names, separator = self._header
        # A space after a separator is only layout if the header has it, too.
        self._skips_spaces = head[line_number - 1].count(f"{separator} ") >= self._header.width - 1 > 0
        for name, count in Counter(names).items():
            if name and count > 1:
                raise UsageError(f"line {line_number} has {count} columns named {name!r}; fix: give each its own name")
        self.key_name, *other_names = _match_names(names, key_column)
        if other_names:
            spellings = _format_names([self.key_name, *other_names])
            raise UsageError(f"line {line_number} has the columns {spellings}; fix: spell --key as one of them")
        self._doubts = Doubts(line_number, names, separator) if refuses_doubts else None

    def describe_header(self) -> str:
        """Return a note that says where the records begin. A row of words can look like a header."""
        return f"rows begin below the header in line {self._header.last_line}: {_format_names(self._header.names)}"

    def read_rows(self) -> Iterator[tuple[int, dict[str, str]]]:
        """Yield the line number of each row below the header, and its cells by column. Raises `UsageError`."""
        names = self._header.names
        unnamed_columns = [column for column, name in enumerate(names) if not name]
        filled_unnamed_columns = set()
        cell_count = None
        for line_number, cells in self._split_rows():
            cell_count = cell_count or max(len(cells), self._header.width)
            if len(cells) != cell_count or "".join(cells[len(names) :]).strip():
                raise UsageError(self._explain_cell_count(line_number, cells))
            self._check_is_no_header(line_number, cells)
            row = dict(zip(names, cells, strict=False))
            row.pop("", None)
            for column in unnamed_columns:
                if column < len(cells) and cells[column].strip():
                    filled_unnamed_columns.add(column)
                    row[""] = cells[column]
            if len(filled_unnamed_columns) > 1:
                raise UsageError(f"line {line_number} fills a second column without a name; fix: name it in the header")
            if self._doubts is not None:
                self._doubts.check_row(line_number, cells)
            yield line_number, row
        if self._doubts is not None:
            self._doubts.check_end()
            self._doubts = None  # the file does not change, so later reads are faster

    def _split_rows(self) -> Iterator[tuple[int, list[str]]]:
        """Yield the first line and the cells of each row below the header that is not blank. Raises `UsageError`."""
        line_number = self._header.last_line + 1
        row_lines: list[str] = []

        def read_and_keep_lines() -> Iterator[str]:
            for line in islice(_read_lines(self._file), self._header.last_line, None):
                row_lines.append(line)
                yield line

        lines = read_and_keep_lines()
        rows = csv.reader(lines, delimiter=self._header.separator, skipinitialspace=self._skips_spaces, strict=True)
        try:
            for cells in rows:
                if "".join(cells).strip():
                    self._warn_of_spaces(line_number, cells, "".join(row_lines))
                    yield line_number, cells
                line_number += len(row_lines)
                row_lines.clear()
        except csv.Error as error:
            raise UsageError(
                f"the row in line {line_number} has a wrong quote ({error}); fix: put the whole cell in quotes, and"
                ' write "" for a quote inside it'
            ) from None

    def _explain_cell_count(self, line_number: int, cells: list[str]) -> str:
        """Return the error for a row that is unlike the header, or unlike the first row.

        If only some rows end in a separator, those may have an unquoted separator in a cell, which moves the others.
        """
        separator = self._header.separator
        fix = f"put a cell that contains {separator!r} in quotes, or give the header and all rows as many cells"
        if len(cells) < self._header.width:
            fix = f"add a {separator!r} for each empty cell, or remove the line if it is no row"
        return (
            f"line {line_number} has {format_count(len(cells), 'cell')}, unlike the lines above it, whose header"
            f" has {format_count(len(self._header.names), 'column')}; fix: {fix}"
        )

    def _check_is_no_header(self, line_number: int, cells: list[str]) -> None:
        """Raise `UsageError` for the header of a second file, as after `cat *.csv`. One cell alone proves nothing."""
        names = self._header.names
        if len(cells) == 1 or len(names) == 1 or cells[1].strip() != names[1]:
            return
        if [cell.strip('\ufeff" ') for cell in cells[: len(names)]] == names:
            raise UsageError(f"line {line_number} repeats the header; fix: remove it, or send each file by itself")

    def _warn_of_spaces(self, line_number: int, cells: list[str], text: str) -> None:
        """Warn once of spaces around a cell without quotes: they can be text, or layout."""
        if self._has_warned_of_spaces or " " not in text:
            return
        for cell in cells[: self._header.width]:
            if cell != cell.strip(" ") and '"{}"'.format(cell.replace('"', '""')) not in text:
                print(
                    f"warning: line {line_number} has spaces around {cell[:EXCERPT_CHARS]!r}, which are stored,"
                    " too. If they are meant, put the cell in quotes.",
                    file=sys.stderr,
                )
                self._has_warned_of_spaces = True
                return


def _find_header(head: list[str], key_column: str) -> Header:
    """Return the widest row that has the key's column, and only a title above it. Raises `UsageError`."""
    declared = SEPARATOR_LINE.fullmatch(head[0]) if head else None
    if declared:
        head = ["", *head[1:]]
    rows: list[Header] = []
    for separator in declared[1] if declared else SEPARATORS:
        rows += _list_possible_headers(head, separator)
    if not rows:
        raise UsageError("the input is empty; fix: begin it with the names of the columns")
    headers = [row for row in rows if _match_names(row.names, key_column)]
    if not headers:
        widest = max(rows, key=lambda row: row.width)
        raise UsageError(
            f"line {widest.last_line} has no column {key_column!r}, but {_format_names(widest.names)}; fix: if these"
            " are values, add a first line that names the columns. If they are names, pass one as --key. If they"
            " are a title, remove it"
        )
    # The first line that splits decides on the separator, because a later cell may contain a list.
    split_headers = [row for row in headers if row.width > 1]
    first, *others = sorted(split_headers, key=lambda row: row.last_line) or headers[:1]
    if others and others[0].last_line == first.last_line:
        raise UsageError(
            f"line {first.last_line} can be split at {first.separator!r} or at {others[0].separator!r}; fix: add a"
            f" first line that names the separator, such as sep={first.separator}"
        )
    return max((row for row in headers if row.separator == first.separator), key=lambda row: row.width)


def _list_possible_headers(head: list[str], separator: str) -> Iterator[Header]:
    """Yield each row that fills more cells than all above it. Only then can those be a title, and not data."""
    rows = csv.reader(head, delimiter=separator, skipinitialspace=True)
    filled_max = 0
    for cells in rows:
        names = [cell.strip() for cell in cells]
        filled_count = len(names) - names.count("")
        if filled_count > filled_max:
            filled_max = filled_count
            yield Header(rows.line_num, names, separator)


def _read_lines(file: TextIO) -> Iterator[str]:
    """Yield each line. Raises `UsageError` for another encoding, which is not guessed: most bytes are valid in all."""
    file.seek(0)
    has_utf8_characters = False
    for number, line in enumerate(iter(lambda: file.readline(TEXT_CHARS_MAX), ""), 1):
        if len(line) == TEXT_CHARS_MAX:
            raise UsageError(f"line {number} has no end within {len(line):,} characters; fix: write one row per line")
        if "\0" in line:
            raise UsageError(
                f"line {number} has zero bytes; fix: remove them, or name the encoding, as in --encoding utf-16-le"
            )
        if not line.isascii():
            if UNDECODED_BYTE.search(line):
                if has_utf8_characters:
                    raise UsageError(f"line {number} is not UTF-8, but earlier lines are; fix: save all lines as UTF-8")
                raise UsageError(
                    f"line {number} is not UTF-8; fix: save the file as UTF-8, or name its encoding, as in --encoding"
                    " windows-1252 for Excel in Western Europe and America"
                )
            has_utf8_characters = True
        yield line


def _match_names(names: list[str], column: str) -> list[str]:
    """Return the name that equals `column`, or else those that differ from it only in case."""
    column = column.strip()
    if column in names:
        return [column]
    return [name for name in names if name.casefold() == column.casefold()]


def _format_names(names: list[str]) -> str:
    text = ", ".join(repr(name) for name in names if name)
    return text if len(text) <= EXCERPT_CHARS else f"{text[:EXCERPT_CHARS]}…"
