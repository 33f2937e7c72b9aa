"""Reads text files, and the values in them. They are UTF-8, with or without a byte order mark."""

import re

CONTROL_BYTES = re.compile(rb"[\x00-\x08\x0e-\x1a\x1c-\x1f]")
"""Bytes that no text contains. Coloured log lines contain ESC, and some text files form feeds."""
QUOTES = ('""', "''", "“”", "„“", "””", "‘’", "’’", "«»")


class NotUtf8Error(ValueError):
    """A file has another encoding. The message continues "FILE is …". It shows no content, which can be a secret."""

    def __init__(self) -> None:
        super().__init__("not UTF-8; fix: save it as UTF-8")


def decode_text(content: bytes) -> str:
    """Return the content of a UTF-8 file, without its byte order mark. Raises `NotUtf8Error` for other encodings."""
    if b"\0" in content:  # UTF-16 without a byte order mark would decode, with a NUL beside each ASCII character
        raise NotUtf8Error
    try:
        return content.decode("utf-8-sig")
    except UnicodeDecodeError:
        raise NotUtf8Error from None


def extract_password(content: bytes) -> str:
    """Return the password in a file, without the line end and empty lines after it. Spaces at its end are kept.

    Raises `NotUtf8Error`.
    """
    text = decode_text(content)
    stripped = text.rstrip(" \t\r\n\v\f")
    whitespace = text[len(stripped) :]
    spaces_before_line_end = re.split(r"[\r\n]", whitespace)[0]
    return stripped + spaces_before_line_end


def strip_quotes(value: str) -> str:
    """Return `a` for `"a"` and `'a'`, also with the quotes of word processors."""
    is_quoted = len(value) >= 2 and (value[0] + value[-1]) in QUOTES  # pairs of opening and closing quote
    return value[1:-1] if is_quoted else value


def clean_env_value(value: str) -> str:
    """Remove the quotes, comment and line end from a variable's value.

    `docker run --env-file` passes them on from `.env` files. A `key_prefix` or a folder with them would silently name
    other data.
    """
    value = value.strip()
    unquoted = strip_quotes(value)
    if unquoted != value:
        return unquoted
    # The password in a URL can contain " # ", so a comment begins only after the last @.
    login, at_sign, rest = value.rpartition("@")
    uncommented = re.split(r"\s#\s", rest)[0].rstrip()
    return strip_quotes(login + at_sign + uncommented)
