"""The list of stream applications: a hash in Redis, with a description of each (`state/description.py`).

applications = Applications(storage, durability, key_prefix)
description = await applications.read("fraud")         # None if it never ran
await applications.change("fraud", lambda before: ...)
"""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.keys import MetaKeys
from redbroker.engine.storage import parse_hash
from redbroker.features.streams import LUA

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
        """Return the descriptions of all applications, by application id."""
        return parse_hash(await self._storage.call(self._key, "HGETALL", self._key))

    async def read(self, application_id: str) -> bytes | None:
        """Return the description of one application, or None if there is none."""
        description: bytes | None = await self._storage.call(self._key, "HGET", self._key, application_id)
        return description

    async def change(self, application_id: str, change: Callable[[bytes | None], bytes | Awaitable[bytes]]) -> None:
        """Replace the description of an application by the result of `change`, with compare and set.

        `change` gets the stored description or None, and may be async. It is called again if another process was
        faster.
        """
        for _ in range(ATTEMPTS):
            before = await self.read(application_id)
            result = change(before)
            after = result if isinstance(result, bytes) else await result
            if after == before:
                return
            args = (application_id, before or b"", after)
            if await self._durability.write(self._storage, "swap_application", (self._key,), args, folder=LUA):
                return
        raise KafkaError(
            ErrorCode.REQUEST_TIMED_OUT, f"The application {application_id} is started too often at once. Retry later."
        )

    async def delete(self, application_id: str) -> None:
        """Remove an application from the list."""
        await self._storage.call(self._key, "HDEL", self._key, application_id)
