"""Keeps the records of a file between their check and their sending, because parsing takes as long as sending."""

import marshal
from collections.abc import AsyncIterator
from contextlib import suppress
from itertools import repeat
from tempfile import SpooledTemporaryFile
from typing import Self

from redbroker.cli.output import Progress
from redbroker.cli.produce_input import Chunk, Input
from redbroker.wire.records import Record

MEMORY_BYTES_MAX = 8 << 20
COPY_BYTES_MAX = 1 << 30
"""A larger input is parsed twice. `TMPDIR` may be in memory."""


class ParsedCopy:
    """Reads an input to its end, and then once more: from a copy in a temporary file, if that has had room."""

    def __init__(self, source: Input, record_bytes_max: int) -> None:
        self._source = source
        self._file = SpooledTemporaryFile(MEMORY_BYTES_MAX)  # noqa: SIM115
        self._record_bytes_max = record_bytes_max
        self._chunk_sizes: list[int] = []
        self._is_whole = True

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):  # it tries again to write what has had no room
            self._file.close()

    async def read_first(self) -> AsyncIterator[Chunk]:
        """Yield the records of the input, and copy them."""
        progress_steps: list[int] = []
        async for records in self._source.read_chunks(self._record_bytes_max, progress_steps.append):
            yield records
            if self._is_whole:
                self._append(records, sum(progress_steps))
            progress_steps.clear()

    def _append(self, records: Chunk, progress: int) -> None:
        partitions = [partition for partition, _ in records]
        columns = list(zip(*(record for _, record in records), strict=True))  # much faster than a tuple for each
        data = marshal.dumps((partitions, columns, self._source.next_record_line, progress))
        try:
            self._file.write(data)
            self._file.flush()
        except OSError:
            self._is_whole = False
        else:
            self._chunk_sizes.append(len(data))
            self._is_whole = sum(self._chunk_sizes) <= COPY_BYTES_MAX

    async def read_again(self, advance: Progress) -> AsyncIterator[tuple[Chunk, int]]:
        """Yield each chunk of records, and the number of the line after it."""
        if not self._is_whole:
            async for records in self._source.read_chunks(self._record_bytes_max, advance):
                yield records, self._source.next_record_line
            return
        self._file.seek(0)
        for size in self._chunk_sizes:
            partitions, columns, next_line, progress = marshal.loads(self._file.read(size))
            advance(progress)
            copies = map(tuple.__new__, repeat(Record), zip(*columns, strict=True))
            yield list(zip(partitions, copies, strict=True)), next_line
