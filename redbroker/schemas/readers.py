"""Decodes records by the id of their schema. It requests each schema once."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable
from itertools import islice
from typing import Any
from uuid import UUID

from redbroker.schemas.registry import Registry, RejectedError, UnreadableError, Written
from redbroker.schemas.schema import Reader
from redbroker.wire.schema_ids import head_of

UNKNOWN_S = 5.0
"""After this time, an id that the registry did not know is requested again."""
UNKNOWN_MAX = 10_000
WRONG_IDS = 3
WRONG_S = 600.0
"""After so many unknown ids in this time, no further one is waited for. Other data can begin with a zero, too."""


class Readers:
    """`load` waits for the registry, and `read` never does. `reader_of` is called in a thread, once per schema.

    subject   that of the records. Each context of a registry counts its own ids
    lag_s     for this time, an unknown id counts as a failure of the registry: a server may not have it yet
    """

    def __init__(
        self,
        registry: Registry,
        reader_of: Callable[[Written], Reader],
        now_s: Callable[[], float] = time.monotonic,
        subject: str | None = None,
        lag_s: float = 0,
    ) -> None:
        self._registry = registry
        self._reader_of = reader_of
        self._now_s = now_s
        self._subject = subject
        self._known: dict[bytes, Callable[..., Any]] = {}  # by magic byte and id
        self._unknown: dict[bytes, tuple[str, float]] = {}  # why, and since when
        self._lag_s = lag_s
        self._awaited: dict[bytes, float] = {}  # unknown ids, and until when they are waited for

    def is_missing(self, data: Any) -> bool:
        """Whether a key or value needs `load` before `read`."""
        if not isinstance(data, bytes) or not (head := head_of(data)) or head in self._known:
            return False
        return head not in self._unknown or self._now_s() - self._unknown[head][1] > UNKNOWN_S

    async def load(self, data: bytes) -> bool:
        """Request the schema of a key or value, and return whether it exists. Raises `UnavailableError`."""
        head = head_of(data)
        try:
            self._known[head] = await self._registry.call(lambda: self._reader(_id_of(head)))
        except RejectedError as error:
            if self._may_lag(head):
                raise self._registry.unavailable(f"it does not know the id {_id_of(head)} yet") from None
            if self._lag_s and (known := list(self._known)[-WRONG_IDS:]):
                await self._registry.call(lambda: self._expect_one_of(known))
            self.give_up(data, f"is not in the registry {self._registry.name}: {error}")
            return False
        self._unknown.pop(head, None)
        self._awaited.pop(head, None)
        return True

    def give_up(self, data: bytes, why: str) -> None:
        """For some time, `read` raises for the schema of this key or value."""
        self._unknown.pop(head := head_of(data), None)
        self._awaited.pop(head, None)
        if len(self._unknown) >= UNKNOWN_MAX:
            del self._unknown[next(iter(self._unknown))]
        self._unknown[head] = why, self._now_s()

    def read(self, data: bytes, **options: bool) -> Any:
        """Decode a key or value. Raises if its schema is unknown, or if it does not match that."""
        if (reader := self._known.get(head := head_of(data))) is not None:
            return reader(data[len(head) :], **options)
        if not head:
            raise ValueError("it does not begin with the magic byte 0 and a schema id")
        why = self._unknown[head][0] if head in self._unknown else "is not loaded"
        raise ValueError(f"its schema {_id_of(head)} {why}")

    def _expect_one_of(self, known: list[bytes]) -> None:
        """A registry that lacks the ids that it has had says nothing about others."""
        for head in known:
            with contextlib.suppress(RejectedError):
                self._registry.written(_id_of(head), self._subject)
                return
        raise self._registry.unavailable("it has lost schemas that it had. Fix: restore them")

    def _may_lag(self, head: bytes) -> bool:
        now_s = self._now_s()
        if head not in self._awaited:
            newest = islice(reversed(self._unknown.values()), WRONG_IDS)
            if head in self._unknown or sum(now_s - since_s < WRONG_S for _, since_s in newest) == WRONG_IDS:
                return False
        return now_s < self._awaited.setdefault(head, now_s + self._lag_s)

    def _reader(self, id: int | str) -> Reader:
        try:
            written = self._registry.written(id, self._subject)
        except UnreadableError as error:
            why = str(error)
        else:
            try:
                return self._reader_of(written)
            except ImportError:
                raise
            except Exception as error:
                why = str(error) if isinstance(error, ValueError) else f"{type(error).__name__}: {error}"
        raise UnreadableError(f"The schema {id} of the registry {self._registry.name} cannot be used ({why})")


def _id_of(head: bytes) -> int | str:
    return str(UUID(bytes=head[1:])) if head[0] else int.from_bytes(head)
