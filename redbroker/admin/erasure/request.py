"""What a command or `Admin` asks to erase, and the result."""

import re
from dataclasses import dataclass
from typing import Any
from uuid import UUID

import orjson

from redbroker.client.serializers import make_serializer

UUID_TEXT = re.compile(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}")


@dataclass(frozen=True, slots=True)
class Erasure:
    """How many records of a key were erased, or would be. `total` is 0 if no record has the key.

    `unhandled` counts the records by the groups that had not handled them; `hidden_groups` is the number of further
    groups, which the caller may not see. `remaining` describes the copies that an erasure cannot reach.
    """

    records: int
    retries: int
    dead_letters: int
    delayed_events: int
    unhandled: dict[str, int]
    hidden_groups: int
    remaining: list[str]

    @property
    def total(self) -> int:
        """The number of all records and copies."""
        return self.records + self.retries + self.dead_letters + self.delayed_events

    @classmethod
    def _parse(cls, json: bytes) -> Erasure:
        """Parse the response of a worker. A later one may add fields."""
        fields = orjson.loads(json)
        return cls(**{name: fields[name] for name in cls.__dataclass_fields__})


def encode_key(key: Any) -> list[bytes]:
    """Return the bytes as which records can have a key. Raises ValueError if it is None or empty.

    That is how a topic with the type of the key stores it. A UUID has two forms: with and without quotes.
    """
    if isinstance(key, str | UUID):
        data = str(key).encode(errors="surrogateescape")  # a shell passes bytes that are no UTF-8 as surrogates
        if UUID_TEXT.fullmatch(str(key)):
            return [data, b'"%b"' % data.lower()]
    else:
        data = b"" if key is None else make_serializer(type(key)).encode(key) or b""
    if not data:
        raise ValueError("The key to erase is empty. Fix: pass the key that the records have.")
    return [data]
