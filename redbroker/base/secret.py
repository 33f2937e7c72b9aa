"""Keeps passwords and tokens out of errors: out of their messages, and out of the variables of their tracebacks.

Error trackers send the `repr` of each local variable. So a secret is kept as a `Secret`. A part of one is a plain
string again, so a function that takes secrets apart, or gets them from the user, has the decorator `hide_locals`.
"""

import functools
import re
from collections.abc import Callable
from typing import Any, cast

from redbroker.base.tracebacks import release_frames

ORIGIN = re.compile(r"(https?://)(?:[^?]*@)?((?:[\w.-]+|\[[\da-fA-F:.]+\])(?::\d{1,5})?)(?:/[^@]*)?")

PIECE_LENGTH = 4
USUAL_WORDS = re.compile(
    "err|auth|wrong|invalid|user|password|loading|busy|denied|protected|mode|max|number|clients|connections|reached"
)
"""Servers use these words anyway. To hide one would show that it is a part of the password."""


class Secret(str):
    """A password, a token, or a URL that may have one. It works as any string, but its `repr` hides it."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<secret>"


class SecretBytes(bytes):
    """An encoded password or token, or a message with one. Its `repr` hides it."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<secret>"

    __str__ = __repr__


def hide_locals[F: Callable[..., Any]](function: F) -> F:
    """Decorate a synchronous function, so that the traceback of its error has all lines, but no variables."""

    @functools.wraps(function)
    def call(*args: Any, **keywords: Any) -> Any:
        try:
            return function(*args, **keywords)
        except Exception as error:
            if error.__suppress_context__:  # `from None` has replaced an error whose message may have the secret
                error.__context__ = None
            release_frames(error)
            raise

    return cast(F, call)


def format_origin(url: str) -> str:
    """Return only the scheme, host and port of an HTTP URL. If it is unclear which parts these are, return `…`."""
    match = ORIGIN.fullmatch(url)
    return match[1] + match[2] if match else "…"


def cut_url(text: str) -> str:
    """Return a wrong value for a message. If it is a URL, which belongs somewhere else, only its scheme remains."""
    scheme, separator, _ = text.partition("://")
    return f"{scheme}{separator}…" if separator else text


def hide_password(message: str, password: str) -> str:
    """Return `message` with `***` for each word that contains a piece of `password`.

    It looks for pieces, because a server may shorten or escape what it repeats.
    """
    parts = password.lower().split()
    pieces: set[str] = set()
    for part in parts:
        last_start = max(0, len(part) - PIECE_LENGTH)
        pieces.update(part[start : start + PIECE_LENGTH] for start in range(last_start + 1))

    shown_words = []
    for word in message.split():
        plain_word = word.lower().rstrip(".,:")
        is_usual = USUAL_WORDS.fullmatch(plain_word) and plain_word not in parts
        has_piece = any(piece in word.lower() for piece in pieces)
        shown_words.append("***" if has_piece and not is_usual else word)
    return " ".join(shown_words)
