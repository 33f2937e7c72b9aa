"""Lines are read from pipes and files in any encoding that editors and shells write."""

import bz2
import codecs
import contextlib
import gzip
import lzma
import os
import threading
from typing import Any

import pytest

from redbroker.base.errors import UsageError
from redbroker.cli.line_input import read_line_chunks

TEXT = "naïve:first\n👍:second\n"


async def read(content: bytes, *, step: int = 1 << 16, line_bytes_max: int = 100) -> list[bytes]:
    """The lines of a pipe that gets the content in steps."""
    source, target = os.pipe()

    def write() -> None:
        with open(target, "wb", buffering=0) as pipe, contextlib.suppress(BrokenPipeError):
            for start in range(0, len(content), step):
                pipe.write(content[start : start + step])

    writing = threading.Thread(target=write)
    writing.start()
    advanced: list[int] = []
    try:
        found = [
            line async for portion in read_line_chunks(source, line_bytes_max, advanced.append) for line in portion
        ]
        assert sum(advanced) == len(content)
        return found
    finally:
        os.close(source)
        writing.join()


@pytest.mark.parametrize("step", [1, 1 << 16])
@pytest.mark.parametrize(
    ("mark", "encoding"),
    [
        (b"", "utf-8"),
        (codecs.BOM_UTF8, "utf-8"),
        (codecs.BOM_UTF16_LE, "utf-16-le"),
        (codecs.BOM_UTF16_BE, "utf-16-be"),
    ],
)
async def test_all_encodings_give_the_same_lines(mark: bytes, encoding: str, step: int) -> None:
    for text in (TEXT, TEXT.rstrip()):
        assert await read(mark + text.encode(encoding), step=step) == TEXT.encode().splitlines()


@pytest.mark.parametrize("step", [1, 1 << 16])
@pytest.mark.parametrize("end", [b"", b"\n", b"\n\n\n", b"\n\r\n", b"\n \n\t"])
async def test_blank_lines_are_left_out_only_at_the_end(end: bytes, step: int) -> None:
    log = b"\nstarted\n\n \r\n\r\nstopped "
    assert await read(log + end, step=step) == log.split(b"\n")


async def test_binary_lines_stay_as_they_are() -> None:
    assert await read(b"\xef\xbb\n\xfe\x00\n") == [b"\xef\xbb", b"\xfe\x00"]
    assert await read(b"\xff") == [b"\xff"]
    assert await read(b"") == []


async def test_wrong_text_is_rejected_with_the_reason() -> None:
    with pytest.raises(UsageError, match=r"line 3 has more than 100 bytes.*fix: write one record per line"):
        await read(b"a\nb\n" + b"x" * 300, step=50)
    with pytest.raises(UsageError, match="begins as UTF-16, but is not"):
        await read(codecs.BOM_UTF16_LE + b"abc")


@pytest.mark.parametrize("step", [1, 1 << 16])
@pytest.mark.parametrize(("module", "fix"), [(gzip, "gunzip"), (bz2, "bunzip2"), (lzma, "xz")])
async def test_a_compressed_file_is_rejected_with_the_fix(module: Any, fix: str, step: int) -> None:
    with pytest.raises(UsageError, match=f"compressed or binary file; fix: {fix} -d?c FILE"):
        await read(module.compress(TEXT.encode()), step=step)
