"""Turns the bytes of a text file into a string. Such files are UTF-8, with or without a byte order mark."""

import re

CONTROL_BYTES = re.compile(rb"[\x00-\x08\x0e-\x1a\x1c-\x1f]")
"""Bytes that no text contains. Coloured log lines contain ESC, and some text files form feeds."""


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
