"""The inputs of `redbroker produce`: lines, which are sent as they arrive, and CSV, which is first read to its end."""

import asyncio
import os
import stat
from collections.abc import AsyncIterator
from typing import Protocol, TextIO

import orjson

from redbroker.base.errors import UsageError
from redbroker.cli.csv_rows import CsvTable
from redbroker.cli.json_records import Headers
from redbroker.cli.line_input import READ_BYTES, read_line_chunks, read_utf8_chunks
from redbroker.cli.line_records import LineParser
from redbroker.cli.output import Progress
from redbroker.wire.records import NO_TIMESTAMP, Record

Chunk = list[tuple[int | None, Record]]
"""Records, each with its partition if it names one. The offset of a record is its line number."""

JSON_BYTES_PER_BYTE_MAX = 6
"""Bytes of JSON per byte of a value: `\\u0041`."""


class Input(Protocol):
    """Records from a file, a pipe or a terminal."""

    @property
    def next_record_line(self) -> int:
        """The number of the line after the chunks that were read."""

    @property
    def has_end(self) -> bool:
        """Whether it can be read to its end before anything is sent, and then again. A pipe may never end."""

    def are_limits_checked_first(self, *, topic_exists: bool) -> bool:
        """Return whether all records are checked against the limits of the topic before one is sent."""

    def read_chunks(self, record_bytes_max: int, advance: Progress) -> AsyncIterator[Chunk]:
        """Yield the records from the start of the input. Raises `UsageError` for a wrong line."""

    def format_resume_advice(self, line_number: int) -> str:
        """Return a sentence that says how to send the input from this line on."""


class LineInput:
    """Lines of text or JSON. `advance` counts their bytes."""

    def __init__(self, descriptor: int, parser: LineParser) -> None:
        self._descriptor = descriptor
        self._parser = parser
        is_file = stat.S_ISREG(os.fstat(descriptor).st_mode)
        # A shell may have read the first lines of standard input already.
        self._start = os.lseek(descriptor, 0, os.SEEK_CUR) if is_file else None

    @property
    def next_record_line(self) -> int:
        return self._parser.next_record_line

    @property
    def has_end(self) -> bool:
        return self._start is not None

    def are_limits_checked_first(self, *, topic_exists: bool) -> bool:
        """Return True for a file that would create a topic."""
        return self.has_end and not topic_exists

    async def read_chunks(self, record_bytes_max: int, advance: Progress) -> AsyncIterator[Chunk]:
        parser = self._parser
        parser.restart()
        if self._start is not None:
            os.lseek(self._descriptor, self._start, os.SEEK_SET)
        encoded_bytes_max = record_bytes_max * JSON_BYTES_PER_BYTE_MAX if parser.json else record_bytes_max
        line_bytes_max = max(READ_BYTES, encoded_bytes_max)
        separator = None if parser.json else parser.separator
        async for lines in read_line_chunks(self._descriptor, line_bytes_max, advance, separator=separator):
            yield list(parser.parse(lines))
        parser.require_complete()

    def format_resume_advice(self, line_number: int) -> str:
        return f"To continue with line {line_number}: tail -n +{line_number} FILE."


class CsvInput:
    """The rows of a CSV file, each as a JSON object of strings. `advance` counts them."""

    has_end = True

    def __init__(self, table: CsvTable, headers: Headers, partition: int | None) -> None:
        self.next_record_line = 1
        self._table = table
        self._headers = headers
        self._partition = partition

    def are_limits_checked_first(self, *, topic_exists: bool) -> bool:
        return True

    async def read_chunks(self, record_bytes_max: int, advance: Progress) -> AsyncIterator[Chunk]:
        chunk: Chunk = []
        chunk_bytes = 0
        for line_number, cells in self._table.read_rows():
            self.next_record_line = line_number
            if chunk_bytes >= READ_BYTES:
                yield chunk
                advance(len(chunk))
                chunk = []
                chunk_bytes = 0
                await asyncio.sleep(0)  # lets Ctrl-C end a long check
            key = cells[self._table.key_name].encode()
            value = orjson.dumps(cells)
            chunk.append((self._partition, Record(line_number, NO_TIMESTAMP, key, value, self._headers)))
            chunk_bytes += len(value)
        yield chunk
        advance(len(chunk))

    def format_resume_advice(self, line_number: int) -> str:
        return f"To continue, keep the header, and remove the rows before line {line_number}."


async def copy_as_utf8(descriptor: int, copy: TextIO, encoding: str) -> None:
    """Copy the whole input to a temporary file, which can be read twice, and does not change in between."""
    async for content in read_utf8_chunks(descriptor, lambda _nbytes: None, encoding):
        try:
            copy.buffer.write(content)
            copy.buffer.flush()
        except OSError as error:
            raise UsageError(
                f"cannot write a temporary copy of the input: {error.strerror}; fix: set TMPDIR to a folder with space"
            ) from None
