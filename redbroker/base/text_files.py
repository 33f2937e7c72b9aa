"""Reads text files as editors save them."""

import codecs
import contextlib
import re
from typing import Any

BYTE_ORDER_MARKS = {codecs.BOM_UTF8: "utf-8", codecs.BOM_UTF16_LE: "utf-16-le", codecs.BOM_UTF16_BE: "utf-16-be"}
"""Byte order marks, and the encoding of the text after them."""
CONTROL_BYTES = re.compile(rb"[\x00-\x08\x0e-\x1a\x1c-\x1f]")
"""Bytes that no text contains. Coloured log lines contain ESC, and some text files form feeds."""
QUOTES = ('""', "''", "“”", "„“", "””", "‘’", "’’", "«»")
DEEPLY_DOTTED_KEY = r"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){40}"""
"""A name in TOML with very many parts. `tomllib` needs time and memory by the square of their number."""


def to_utf8(content: bytes) -> bytes:
    """Return the content of a text file as UTF-8 without a byte order mark.

    Notepad can write this mark, and PowerShell writes UTF-16. Other content stays as it is.
    """
    for mark, encoding in BYTE_ORDER_MARKS.items():
        if content.startswith(mark):
            with contextlib.suppress(UnicodeError):
                return content[len(mark) :].decode(encoding).encode()
    return content


def strip_quotes(value: str) -> str:
    """Return `a` for `"a"` and `'a'`, also with the quotes of word processors."""
    is_quoted = len(value) >= 2 and (value[0] + value[-1]) in QUOTES  # pairs of opening and closing quote
    return value[1:-1] if is_quoted else value


def clean_env_value(value: str) -> str:
    """Remove the quotes, comment and line end from a variable's value: some programs pass them on from `.env` files."""
    value = value.strip()
    unquoted = strip_quotes(value)
    if unquoted != value:
        return unquoted
    # The password in a URL can contain " # ", so a comment begins only after the last @.
    login, at_sign, rest = value.rpartition("@")
    uncommented = re.split(r"\s#\s", rest)[0].rstrip()
    return strip_quotes(login + at_sign + uncommented)


def extract_password(content: bytes) -> bytes:
    """Return the password in a file, without the line end and empty lines after it. Spaces at its end are kept."""
    utf8 = to_utf8(content)
    stripped = utf8.rstrip()
    whitespace = utf8[len(stripped) :]
    spaces_before_line_end = re.split(rb"[\r\n]", whitespace)[0]
    return stripped + spaces_before_line_end


def parse_toml(text: str) -> dict[str, Any]:
    """Parse a TOML document. Raises ValueError, or RecursionError if it has too many levels."""
    import tomllib  # most processes read no such file

    if re.search(DEEPLY_DOTTED_KEY, text):
        raise RecursionError("a name has too many dots")
    return tomllib.loads(text)
