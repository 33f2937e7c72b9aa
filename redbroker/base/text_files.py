"""Reads text files as editors save them."""

from __future__ import annotations

import codecs
import contextlib
import re
from typing import Any

MARKS = {codecs.BOM_UTF8: "utf-8", codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}
"""Byte order marks, and the encoding of the text after them."""
QUOTES = ('""', "''", "“”", "„“", "””", "‘’", "’’", "«»")
DOTTED = r"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){40}"""
"""A name in TOML with very many parts. `tomllib` needs time and memory by the square of their number."""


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
    # a password can contain " # "
    bare = without_quotes(value)
    login, at, rest = value.rpartition("@")
    return bare if bare != value else without_quotes(login + at + re.split(r"\s#\s", rest)[0].rstrip())


def password_in(content: bytes) -> bytes:
    """Return the password in a file, without the line end and empty lines after it."""
    text = as_utf8(content)
    end = len(text.rstrip())
    return text[:end] + re.split(rb"[\r\n]", text[end:])[0]


def toml_of(text: str) -> dict[str, Any]:
    """Return the values in TOML. Raises ValueError, or RecursionError for too many levels."""
    import tomllib  # most processes read no such file

    if re.search(DOTTED, text):
        raise RecursionError("a name has too many dots")
    return tomllib.loads(text)
