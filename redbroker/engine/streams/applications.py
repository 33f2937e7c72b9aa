"""The list of stream applications: a hash in Redis, with a description of each (`streams/description.py`).

applications = Applications(storage, durability, key_prefix)
text = await applications.read("fraud")                # None if it never ran
await applications.change("fraud", lambda before: ...)
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.keys import MetaKeys
from redbroker.engine.storage import parse_hash

if TYPE_CHECKING:
    from redbroker.engine.metadata.durability import Durability
    from redbroker.engine.storage import Storage


ATTEMPTS = 20


class Applications:
    """The stream applications of a key space. Descriptions are bytes here."""

    def __init__(self, storage: Storage, durability: Durability, key_prefix: str) -> None:
        self._storage = storage
        self._durability = durability
        self._key = MetaKeys(key_prefix).streams

    async def all(self) -> dict[str, bytes]:
        """The descriptions by application id."""
        return parse_hash(await self._storage.call(self._key, "HGETALL", self._key))

    async def read(self, application_id: str) -> bytes | None:
        """The description of one application. None if there is none."""
        found: bytes | None = await self._storage.call(self._key, "HGET", self._key, application_id)
        return found

    async def change(self, application_id: str, change: Callable[[bytes | None], bytes | Awaitable[bytes]]) -> None:
        """Replace a description by what `change` makes of it. It is called again if another process was faster."""
        for _ in range(ATTEMPTS):
            before = await self.read(application_id)
            after = made if isinstance(made := change(before), bytes) else await made
            words = (application_id, before or b"", after)
            if after == before or await self._durability.write(self._storage, "swap_application", (self._key,), words):
                return
        raise KafkaError(
            ErrorCode.REQUEST_TIMED_OUT, f"The application {application_id} is started too often at once. Retry later."
        )

    async def delete(self, application_id: str) -> None:
        """Remove an application from the list."""
        await self._storage.call(self._key, "HDEL", self._key, application_id)
