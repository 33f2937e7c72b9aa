"""Decodes records by the id of their schema. It requests each schema once."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from redbroker.schemas.registry import Registry, RejectedError, UnavailableError, Written
from redbroker.schemas.schema import HEAD_BYTES, Reader

__all__ = ["Readers"]

UNKNOWN_S = 5.0
"""After this time, an id that the registry did not know is requested again."""
UNKNOWN_MAX = 10_000


class Readers:
    """`load` waits for the registry, and `read` never does. `reader_of` is called in a thread, once per schema."""

    def __init__(
        self, registry: Registry, reader_of: Callable[[Written], Reader], now_s: Callable[[], float] = time.monotonic
    ) -> None:
        self._registry, self._reader_of, self._now_s = registry, reader_of, now_s
        self._known: dict[bytes, Reader] = {}  # by magic byte and id
        self._unknown: dict[bytes, tuple[str, float]] = {}  # why, and since when

    def is_missing(self, data: Any) -> bool:
        """Whether a key or value needs `load` before `read`."""
        if not isinstance(data, bytes) or (head := data[:HEAD_BYTES]) in self._known or not _has_id(head):
            return False
        return head not in self._unknown or self._now_s() - self._unknown[head][1] > UNKNOWN_S

    async def load(self, data: bytes) -> bool:
        """Request the schema of a key or value, and return whether it is usable. Raises `UnavailableError`."""
        head = data[:HEAD_BYTES]
        found = await self._registry.call(lambda: self._reader(int.from_bytes(head)))
        self._unknown.pop(head, None)
        if not isinstance(found, str):
            self._known[head] = found
            return True
        if len(self._unknown) >= UNKNOWN_MAX:
            del self._unknown[next(iter(self._unknown))]
        self._unknown[head] = found, self._now_s()
        return False

    def read(self, data: bytes) -> Any:
        """Decode a key or value. Raises if its schema is unknown, or if it does not match that."""
        head = data[:HEAD_BYTES]
        if (reader := self._known.get(head)) is not None:
            return reader(data[HEAD_BYTES:])
        if not _has_id(head):
            raise ValueError("it does not begin with the magic byte 0 and a schema id")
        why = self._unknown[head][0] if head in self._unknown else "is not loaded"
        raise ValueError(f"its schema {int.from_bytes(head)} {why}")

    def _reader(self, id: int) -> Reader | str:
        """The reader of a schema, or why there is none."""
        try:
            written = self._registry.written(id)
        except RejectedError as error:
            return f"is not in the registry {self._registry.name}: {error}"
        try:
            return self._reader_of(written)
        except UnavailableError as error:
            raise self._registry.unavailable(str(error)) from None
        except ImportError:
            raise
        except Exception as error:
            return f"cannot be used: {error}"


def _has_id(head: bytes) -> bool:
    """Ids are below 2**31. A registry would respond to others as to a wrong URL, and the record would wait forever."""
    return len(head) == HEAD_BYTES and head[0] == 0 and head[1] < 0x80
