"""Finds a text as a whole word in bytes, which may be JSON that has escaped some of its characters."""

import json
import re
from json.encoder import encode_basestring

ASCII_WORD_BYTE = rb"[0-9A-Za-z_-]"
"""With the hyphen, because otherwise 1042 would be found in many UUIDs."""
WORD_CHARACTER = "[\\w\u0300-\u036f\udc80-\udcff-]"
"""The letters and digits of all scripts, combining accents, and the bytes that are no UTF-8."""
JSON_ESCAPES = re.compile(rb'(?:\\u[0-9A-Fa-f]{4}|\\["\\/bfnrt])+')
"""Neighbours are decoded together, because one character can need two escapes."""
NEVER_ESCAPED = re.compile(r"[0-9A-Za-z_. -]+")
"""The JSON libraries write these characters as they are. Each of them escapes another choice of the rest."""
BACKSLASH = ord("\\")
NEEDLE_CHARS_MIN = 3
"""A shorter part of a text is in most records by chance."""


class Word:
    """A text to look for. Bytes that have it contain at least one of `needles`."""

    def __init__(self, text: str) -> None:
        self.needles = _choose_needles(text)
        # The check of what is before a word comes after the word, because `re` is fast only if a literal comes first.
        literal = re.escape(_encode(text))
        ascii_pattern = b"%s(?<!%s%s)(?!%s)" % (literal, ASCII_WORD_BYTE, literal, ASCII_WORD_BYTE)
        self._find_in_ascii = re.compile(ascii_pattern).search
        string = re.escape(text)
        self._find_in_string = re.compile(f"{string}(?<!{WORD_CHARACTER}{string})(?!{WORD_CHARACTER})").search

    def is_in(self, data: bytes) -> bool:
        """Return whether the bytes have the word, as they are or after the escapes of JSON are decoded."""
        if self._is_written_in(data):
            return True
        may_be_escaped = BACKSLASH in data and any(needle in data for needle in self.needles)
        return may_be_escaped and self._is_written_in(unescape_json(data))

    def _is_written_in(self, data: bytes) -> bool:
        if not self._find_in_ascii(data):
            return False
        return data.isascii() or bool(self._find_in_string(data.decode(errors="surrogateescape")))


def unescape_json(data: bytes) -> bytes:
    """Replace each escape of JSON with its character, in UTF-8. The rest need not be JSON."""
    return JSON_ESCAPES.sub(_decode_escapes, data)


def spell_escapes(character: str) -> set[str]:
    """Return how the escapes of a character can begin in JSON."""
    digits = character.encode("utf-16-be", errors="surrogatepass")[:2].hex()
    short_escape = r"\/" if character == "/" else encode_basestring(character)[1:-1]
    return {short_escape, rf"\u{digits}", rf"\u{digits.upper()}"} - {character}


def locate_in_escaped(data: bytes, position: int) -> int:
    """Return where `data` has the byte at this position of `unescape_json(data)`, or the escapes that include it."""
    for match in JSON_ESCAPES.finditer(data):
        if position < match.start():
            break
        decoded_length = len(_decode_escapes(match))
        if position < match.start() + decoded_length:
            return match.start()
        position += len(match[0]) - decoded_length
    return position


def _decode_escapes(match: re.Match[bytes]) -> bytes:
    characters: str = json.loads(f'"{match[0].decode()}"')
    return characters.encode(errors="surrogatepass")


def _choose_needles(text: str) -> set[bytes]:
    """Return the longest part of a text that is never escaped, or else all spellings of one other character."""
    longest_part = max(NEVER_ESCAPED.findall(text), key=len, default="")
    if longest_part == text or len(longest_part) >= NEEDLE_CHARS_MIN:
        return {longest_part.encode()}
    character = NEVER_ESCAPED.sub("", text)[0]
    return {_encode(spelling) for spelling in (character, *spell_escapes(character))}


def _encode(text: str) -> bytes:
    return text.encode(errors="surrogateescape")
