"""Reads lines from a file, a pipe or a terminal, as editors and other programs write them."""

from __future__ import annotations

import codecs
import os
import stat
from collections.abc import AsyncIterator, Callable

from redbroker.base.errors import UsageError
from redbroker.base.text_files import MARKS

READ_BYTES = 1 << 20
"""Maximum bytes read from the input at once; bounds the records in flight."""
CR_FIX = r"tr -s '\r' '\n' < FILE"
NOT_TEXT = {
    b"\x1f\x8b\x08": "gunzip -c FILE",
    b"PK\x03\x04": "unzip -p FILE, or if it is a spreadsheet, save it as text",
    b"\x28\xb5\x2f\xfd": "zstd -dc FILE",
    b"BZh91AY&SY": "bunzip2 -c FILE",
    b"\xfd7zXZ\0": "xz -dc FILE",
    b"PAR1\x15": "convert it from Parquet to JSON",
    b"Obj\x01": "convert it from Avro to JSON",
}
"""How files begin that have no lines, and how to get some."""


async def read_line_chunks(
    source: int, line_bytes_max: int, advance: Callable[[int], None]
) -> AsyncIterator[list[bytes]]:
    """Yield the lines of a file descriptor in portions, as soon as they are there. `advance` gets the bytes read.

    Raises `UsageError` for a line that is too long, before it is read to its end.
    """
    number = 1
    rest = bytearray()
    async for text in _texts(source, advance):
        whole, newline, tail = text.rpartition(b"\n")
        if newline:
            lines = bytes(rest + whole).split(b"\n")
            number += len(lines)
            yield lines
            rest = bytearray()
        rest += tail
        if len(rest) > line_bytes_max:
            fix = f"one record per line (if they end in CR: {CR_FIX})" if b"\r" in rest[:-1] else "one record per line"
            raise UsageError(
                f"line {number} has more than {line_bytes_max:,} bytes, and the topic does not accept such records;"
                f" fix: write {fix}, or raise max.message.bytes with `redbroker topic config`"
            )
    if rest:
        yield [bytes(rest)]


async def _texts(source: int, advance: Callable[[int], None]) -> AsyncIterator[bytes]:
    """Yield the input in UTF-8 without a byte order mark. PowerShell writes UTF-16, and Notepad may write the mark."""
    chunk = await _chunk(source)
    while chunk and any(len(chunk) < len(mark) and mark.startswith(chunk) for mark in (*MARKS, *NOT_TEXT)):
        if not (more := await _chunk(source)):
            break
        chunk += more
    for start, fix in NOT_TEXT.items():
        if chunk.startswith(start):
            raise UsageError(f"the input is not text, but a compressed or binary file; fix: {fix}")
    mark = next((mark for mark in MARKS if chunk.startswith(mark)), b"")
    encoding = MARKS.get(mark, "utf-8")
    decoder = None if encoding == "utf-8" else codecs.getincrementaldecoder(encoding)()
    text = chunk[len(mark) :]
    while chunk:
        advance(len(chunk))
        yield _utf8(decoder, text) if decoder else text
        text = chunk = await _chunk(source)
    if decoder:
        _utf8(decoder, b"", final=True)


def _utf8(decoder: codecs.IncrementalDecoder, text: bytes, *, final: bool = False) -> bytes:
    try:
        return decoder.decode(text, final).encode()
    except UnicodeError as error:
        raise UsageError(f"the input begins as UTF-16, but is not: {error}; fix: convert it to UTF-8") from None


async def _chunk(source: int) -> bytes:
    """The available bytes, at most READ_BYTES; empty at the end. Waiting for a pipe or a terminal can be cancelled."""
    import anyio

    mode = os.fstat(source).st_mode
    if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or os.isatty(source):
        await anyio.wait_readable(source)
        return os.read(source, READ_BYTES)
    return await anyio.to_thread.run_sync(os.read, source, READ_BYTES)
