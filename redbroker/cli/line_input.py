"""Reads lines from a file, a pipe or a terminal, as editors and other programs write them."""

import codecs
import os
import stat
from collections.abc import AsyncIterator, Callable

from redbroker.base.errors import UsageError

READ_BYTES = 1 << 20
"""Maximum bytes read from the input at once; bounds the records in flight."""
BYTE_ORDER_MARKS = {codecs.BOM_UTF8: "utf-8", codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}
"""Byte order marks, and the encoding of the text after them. Spreadsheets export tables in each of these."""
CR_FIX = r"tr -s '\r' '\n' < FILE"
FIX_BY_FILE_SIGNATURE = {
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
    descriptor: int, line_bytes_max: int, advance: Callable[[int], None], *, separator: bytes | None = None
) -> AsyncIterator[list[bytes]]:
    """Yield lists of complete lines from a file descriptor, as soon as they arrive.

    A blank line waits for the next other line, so those at the end are left out. `advance` is called with the number
    of bytes of each read, for a progress bar.

    Raises `UsageError` for a line that is too long, before it is read to its end. If the lines have a `separator`
    between key and value, also raises it for an input whose lines all end in only a CR.
    """
    line_number = 1
    pending = b""  # blank lines, and the start of a line
    async for chunk in read_utf8_chunks(descriptor, advance):
        pending += chunk
        complete_lines, _, _ = pending.rpartition(b"\n")
        if text_bytes := len(complete_lines.rstrip()):
            end = pending.index(b"\n", text_bytes)
            lines = pending[:end].split(b"\n")
            pending = pending[end + 1 :]
            line_number += len(lines)
            yield lines
        if len(pending) > line_bytes_max:
            fix = "one record per line"
            if b"\r" in pending[:-1]:  # a CR at the very end can be the first half of a CRLF
                fix += f" (if they end in CR: {CR_FIX})"
            raise UsageError(
                f"line {line_number} has more than {line_bytes_max:,} bytes, and the topic does not accept such"
                f" records; fix: write {fix}, or raise max.message.bytes with `redbroker topic config`"
            )
    if separator and line_number == 1 and pending.endswith(b"\r"):
        _, _, after_first_cr = pending.partition(b"\r")
        if separator in after_first_cr:
            raise UsageError(f"the lines end in CR, so they would be one record; fix: {CR_FIX}, or use --json")
    if pending.strip():
        yield pending.split(b"\n")


async def read_utf8_chunks(
    descriptor: int, advance: Callable[[int], None], encoding: str = "utf-8"
) -> AsyncIterator[bytes]:
    """Yield the input in chunks of UTF-8, and call `advance` with the number of bytes of each read.

    A byte order mark, as Notepad and PowerShell write it, is removed, and overrides `encoding`. UTF-8 is not checked.
    Raises `UsageError` if the input begins like a compressed or binary file.
    """
    chunk = await _read_first_chunk(descriptor)
    for signature, fix in FIX_BY_FILE_SIGNATURE.items():
        if chunk.startswith(signature):
            raise UsageError(f"the input is not text, but a compressed or binary file; fix: {fix}")
    mark = next((mark for mark in BYTE_ORDER_MARKS if chunk.startswith(mark)), b"")  # empty if there is none
    encoding = BYTE_ORDER_MARKS.get(mark, encoding)
    decoder = None if encoding == "utf-8" else codecs.getincrementaldecoder(encoding)()
    content = chunk[len(mark) :]
    try:
        while chunk:
            advance(len(chunk))
            yield decoder.decode(content).encode() if decoder else content
            chunk = await _read_chunk(descriptor)
            content = chunk
        if decoder:
            decoder.decode(b"", final=True)  # raises if the input ends within a character
    except UnicodeError as error:
        name = "UTF-16" if encoding.startswith("utf-16") else encoding
        raise UsageError(f"the input begins as {name}, but is not: {error}; fix: convert it to UTF-8") from None


async def _read_first_chunk(descriptor: int) -> bytes:
    """Read the start of the input: enough bytes to see whether it has a byte order mark or a file signature."""
    signatures = (*BYTE_ORDER_MARKS, *FIX_BY_FILE_SIGNATURE)
    chunk = await _read_chunk(descriptor)
    # Read on while the bytes so far are only the beginning of a signature.
    while chunk and any(len(chunk) < len(signature) and signature.startswith(chunk) for signature in signatures):
        next_chunk = await _read_chunk(descriptor)
        if not next_chunk:
            break
        chunk += next_chunk
    return chunk


async def _read_chunk(descriptor: int) -> bytes:
    """Read the available bytes, at most `READ_BYTES`, or none at the end of the input.

    Waiting for a pipe or a terminal can be cancelled.
    """
    import anyio

    mode = os.fstat(descriptor).st_mode
    if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode) or os.isatty(descriptor):
        await anyio.wait_readable(descriptor)
        return os.read(descriptor, READ_BYTES)
    return await anyio.to_thread.run_sync(os.read, descriptor, READ_BYTES)
