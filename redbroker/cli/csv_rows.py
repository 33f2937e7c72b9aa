"""Reads the rows of a CSV file, as spreadsheets save it and as people type it."""

import csv
import re
import sys
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple, TextIO

from redbroker.base.errors import UsageError
from redbroker.base.units import format_count

SEPARATORS = ",;\t|"
SEPARATOR_LINE = re.compile(r'"?sep=([^"\r\n])"?[,;\t]*\s*', re.IGNORECASE)
"""The first line with which a file can name its separator for Excel."""
UNDECODED_BYTE = re.compile("[\udc80-\udcff]")
"""What the error handler `surrogateescape` makes of a byte that is not UTF-8."""
ROW_CHARS_MAX = 64 << 20
"""Larger than a record. It bounds the memory if a quote is never closed."""
EXCERPT_CHARS = 200


class Row(NamedTuple):
    """The cells of a row, its text in the file, and the number of the line where it begins."""

    line_number: int
    cells: list[str]
    text: str


class CsvTable:
    """A file whose first row has the names of its columns. `read_rows` can be called more than once.

    `file` must be seekable, and open with `newline=""` and `errors="surrogateescape"`. Raises `UsageError` unless the
    header has `key_column`. The attribute `key_name` is that column as the file spells it.
    """

    def __init__(self, file: TextIO, key_column: str) -> None:
        self._file = file
        self._has_warned = False
        csv.field_size_limit(ROW_CHARS_MAX)
        self._separator, header = self._find_header(key_column)
        # A space after a separator is only layout if the header has it, too.
        separator_count = len(_list_names(header)) - 1
        self._skips_spaces = header.text.count(f"{self._separator} ") >= separator_count > 0
        self._names = _list_names(header)
        for name, count in Counter(self._names).items():
            if count > 1:
                description = f"named {name!r}" if name else "without a name"
                raise UsageError(
                    f"line {header.line_number} has {count} columns {description}; fix: give each its own name"
                )
        key_names = _match_names(self._names, key_column)
        if len(key_names) > 1:
            raise UsageError(
                f"line {header.line_number} has the columns {_format_names(key_names)}; fix: spell --key as one of them"
            )
        self.key_name = key_names[0]

    def read_rows(self) -> Iterator[tuple[int, dict[str, str]]]:
        """Yield the line number of each row below the header, and its cells by column. Raises `UsageError`."""
        rows = self._split_rows(self._separator, skips_spaces=self._skips_spaces)
        next(rows)  # the header
        first_row = None
        for row in rows:
            first_row = first_row or row
            self._check_cell_count(row, first_row)
            self._check_is_no_header(row)
            self._warn_of_spaces(row)
            yield row.line_number, dict(zip(self._names, row.cells, strict=False))

    def _find_header(self, key_column: str) -> tuple[str, Row]:
        """Return the separator with which the first row has the key's column, and that row. Raises `UsageError`."""
        self._file.seek(0)
        declared = SEPARATOR_LINE.fullmatch(self._file.readline(EXCERPT_CHARS))
        headers: dict[str, Row] = {}
        errors = []
        for separator in declared[1] if declared else SEPARATORS:
            try:
                with suppress(StopIteration):
                    headers[separator] = next(self._split_rows(separator, skips_spaces=True))
            except UsageError as error:  # quoted names can be read only with the right separator
                errors.append(error)
        if not headers:
            raise errors[0] if errors else UsageError("the input is empty; fix: begin it with the names of the columns")
        matching = [separator for separator in headers if _match_names(_list_names(headers[separator]), key_column)]
        if not matching:
            header = max(headers.values(), key=lambda row: len(row.cells))
            raise UsageError(
                f"line {header.line_number} has no column {key_column!r}, but {_format_names(_list_names(header))};"
                " fix: pass one of them as --key, or let the file begin with the names of the columns, without a title"
            )
        splitting = [separator for separator in matching if len(headers[separator].cells) > 1]
        if len(splitting) > 1:
            raise UsageError(
                f"line {headers[splitting[0]].line_number} can be split at {splitting[0]!r} or at {splitting[1]!r};"
                f" fix: add a first line that names the separator, such as sep={splitting[0]}"
            )
        separator = splitting[0] if splitting else matching[0]
        return separator, headers[separator]

    def _split_rows(self, separator: str, *, skips_spaces: bool) -> Iterator[Row]:
        """Yield the rows that are not blank, from the start of the file. Raises `UsageError`."""
        lines = _Lines(self._file)
        try:
            for cells in csv.reader(lines, delimiter=separator, skipinitialspace=skips_spaces, strict=True):
                row = lines.end_row(cells)
                names_separator = row.line_number == 1 and SEPARATOR_LINE.fullmatch(row.text)
                if "".join(cells).strip() and not names_separator:
                    yield row
        except csv.Error as error:
            raise UsageError(
                f"the row in line {lines.row_line_number} has a wrong quote ({error}); fix: put the whole cell in"
                ' quotes, and write "" for a quote inside it'
            ) from None

    def _check_cell_count(self, row: Row, first_row: Row) -> None:
        """Raise `UsageError` unless the row has one cell for each column, and as many empty ones as `first_row`.

        If only some rows end in a separator, those may have an unquoted separator in a cell, which moves the others.
        """
        column_count = len(self._names)
        fits_header = len(row.cells) >= column_count and not "".join(row.cells[column_count:]).strip()
        if fits_header and len(row.cells) == len(first_row.cells):
            return
        if len(row.cells) < column_count:
            fix = f"add a {self._separator!r} for each empty cell, or remove the line if it is no row"
        elif fits_header:
            raise UsageError(
                f"line {row.line_number} has {format_count(len(row.cells), 'cell')}, but line {first_row.line_number}"
                f" has {len(first_row.cells)}; fix: put a cell that contains {self._separator!r} in quotes, or end all"
                " rows alike"
            )
        else:
            fix = f"put a cell that contains {self._separator!r} in quotes, or name each column"
        raise UsageError(
            f"line {row.line_number} has {format_count(len(row.cells), 'cell')}, but the header names"
            f" {format_count(column_count, 'column')}; fix: {fix}"
        )

    def _check_is_no_header(self, row: Row) -> None:
        """Raise `UsageError` for the header of a second file, as after `cat *.csv`. One cell alone proves nothing."""
        if len(self._names) == 1 or row.cells[1].strip() != self._names[1]:
            return
        if [cell.strip('\ufeff" ') for cell in row.cells[: len(self._names)]] == self._names:
            raise UsageError(f"line {row.line_number} repeats the header; fix: remove it, or send each file by itself")

    def _warn_of_spaces(self, row: Row) -> None:
        """Warn once of spaces around a cell without quotes: they can be text, or layout."""
        if self._has_warned or " " not in row.text:
            return
        for cell in row.cells[: len(self._names)]:
            if cell != cell.strip(" ") and '"{}"'.format(cell.replace('"', '""')) not in row.text:
                print(
                    f"warning: line {row.line_number} has spaces around {cell[:EXCERPT_CHARS]!r}, which are stored,"
                    " too. If they are meant, put the cell in quotes.",
                    file=sys.stderr,
                )
                self._has_warned = True
                return


class _Lines:
    """Gives the lines of a file to `csv.reader`, from its start, and keeps those of the current row."""

    def __init__(self, file: TextIO) -> None:
        self.row_line_number = 1
        self._file = file
        self._row_lines: list[str] = []
        self._row_chars = 0
        self._has_utf8_characters = False

    def __iter__(self) -> Iterator[str]:
        """Yield each line. Raises `UsageError` if it is not text, or if its row is too long."""
        self._file.seek(0)
        while line := self._file.readline(ROW_CHARS_MAX + 1):
            self._check_encoding(line)
            self._row_lines.append(line)
            self._row_chars += len(line)
            if self._row_chars >= ROW_CHARS_MAX:
                raise UsageError(
                    f"the row in line {self.row_line_number} has no end within {ROW_CHARS_MAX:,} characters; fix: close"
                    " its quote, or write one row per line"
                )
            yield line

    def end_row(self, cells: list[str]) -> Row:
        """Return the row that the reader has made of the lines since the last call, and begin the next one."""
        row = Row(self.row_line_number, cells, "".join(self._row_lines))
        self.row_line_number += len(self._row_lines)
        self._row_lines = []
        self._row_chars = 0
        return row

    def _check_encoding(self, line: str) -> None:
        """Raise `UsageError` for another encoding. It is not guessed, because most bytes are valid in all of them."""
        line_number = self.row_line_number + len(self._row_lines)
        if "\0" in line:
            raise UsageError(
                f"line {line_number} has zero bytes; fix: remove them, or name the encoding, as in --encoding utf-16-le"
            )
        if line.isascii():
            return
        if not UNDECODED_BYTE.search(line):
            self._has_utf8_characters = True
        elif self._has_utf8_characters:
            raise UsageError(f"line {line_number} is not UTF-8, but earlier lines are; fix: save all lines as UTF-8")
        else:
            raise UsageError(
                f"line {line_number} is not UTF-8; fix: save the file as UTF-8, or name its encoding, as in --encoding"
                " windows-1252 for Excel in Western Europe and America"
            )


def _list_names(header: Row) -> list[str]:
    """Return the names of the columns, without spaces around them. Separators at the end begin no column."""
    names = [cell.strip() for cell in header.cells]
    while not names[-1]:
        names.pop()
    return names


def _match_names(names: list[str], column: str) -> list[str]:
    """Return the name that equals `column`, or else those that differ from it only in case."""
    column = column.strip()
    if column in names:
        return [column]
    return [name for name in names if name.casefold() == column.casefold()]


def _format_names(names: list[str]) -> str:
    text = ", ".join(repr(name) for name in names)
    return text if len(text) <= EXCERPT_CHARS else f"{text[:EXCERPT_CHARS]}…"
