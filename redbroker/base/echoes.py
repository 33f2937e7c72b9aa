"""Removes a password from the error message of a server, so that the rest can be shown."""

import re

PIECE_LENGTH = 4
USUAL_WORDS = re.compile(
    "err|auth|wrong|invalid|user|password|loading|busy|denied|protected|mode|max|number|clients|connections|reached"
)
"""Servers use these words anyway. To hide one would show that it is a part of the password."""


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
