"""Reads text files as editors save them."""

from __future__ import annotations

import codecs
import contextlib
import re

MARKS = {codecs.BOM_UTF8: "utf-8", codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}
"""Byte order marks, and the encoding of the text after them."""
QUOTES = ('""', "''", "“”", "„“", "””", "‘’", "’’", "«»")


def as_utf8(content: bytes) -> bytes:
    """Return the content of a text file as UTF-8 without a byte order mark.

    Notepad can write this mark, and PowerShell writes UTF-16. Other content stays as it is.
    """
    for mark, encoding in MARKS.items():
        if content.startswith(mark):
            with contextlib.suppress(UnicodeError):
                return content[len(mark) :].decode(encoding).encode()
    return content


def without_quotes(value: str) -> str:
    """Return `a` for `"a"` and `'a'`, also with the quotes of word processors."""
    return value[1:-1] if value[:1] + value[1:][-1:] in QUOTES else value


def env_value(value: str) -> str:
    """Return the value of a line in an `.env` file: some programs pass on its quotes, comment and line end."""
    value = value.strip()
    bare = without_quotes(value)
    return bare if bare != value else without_quotes(re.sub(r"\s+#\s[^@]*\Z", "", value))


def password_in(content: bytes) -> bytes:
    """Return the password in a file, without the line end and empty lines after it."""
    return re.sub(rb"[\r\n]\s*\Z", b"", as_utf8(content))
