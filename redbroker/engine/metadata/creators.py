"""Who created the groups, topics and transactional ids, so that no user takes all of them.

Up to the limit of a list, any client may add to it. Then there is a reserve for users with few entries: `limit_for`.
Only then are the creators counted. Older workers do not store them, and the SDK does not use the reserve.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from operator import itemgetter
from typing import TYPE_CHECKING, TypeVar

from redbroker.base.earlier_names import logger_name
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.storage import parse_hash

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage


T = TypeVar("T")
log = logging.getLogger(logger_name(__name__))

COUNT_S = 10.0
"""How often the creators are counted while a list is full."""
DELETED_AT_ONCE = 1_000


CREATOR: ContextVar[tuple[str, bool]] = ContextVar("redbroker_creator", default=("", False))
"""The `Session.holder` of the client whose request a worker handles, and whether it is a super user."""


def limit_for(most: int, own: int, *, super_user: bool = False) -> int:
    """Return how many entries a list may have before a user with `own` entries is rejected, if its limit is `most`.

    The reserve is a tenth. A user may use it while it has fewer entries than are left, so at most half of that. Super
    users have as much again.
    """
    reserve = (most // 10 + 10) * (2 if super_user else 1)
    return max(most, most + reserve - own)


class Creators:
    """The creators of one list. `listed` and `key` are the hashes of its entries and of their creators.

    `setting` limits the list to `most`.
    """

    def __init__(self, storage: Storage, listed: bytes, key: bytes, setting: str, most: int) -> None:
        self._storage = storage
        self._listed = listed
        self._key = key
        self._setting = setting
        self._most = most
        self._counts: Counter[str] = Counter()
        self._counted_s = -math.inf
        self._counting = asyncio.Lock()

    async def create(self, name: str, store: Callable[[int], Awaitable[T]]) -> T:
        """Call `store` with the limit of the list, and remember the client if it stores an entry.

        If it raises POLICY_VIOLATION, call it again with the limit for this client.
        """
        creator, super_user = CREATOR.get()
        try:
            stored = await store(self._most)
        except KafkaError as error:
            if not creator or error.code is not ErrorCode.POLICY_VIOLATION:
                raise
            stored = await self._create_in_reserve(creator, super_user, store)
        if creator and stored:
            self._send("HSET", name, creator)
        return stored

    def forget(self, name: str) -> None:
        """An entry was deleted."""
        self._send("HDEL", name)

    async def _create_in_reserve(self, creator: str, super_user: bool, store: Callable[[int], Awaitable[T]]) -> T:
        await self._count()
        own = self._counts[creator]
        self._counts[creator] += 1  # before the others that this client creates at the same time
        try:
            return await store(limit_for(self._most, own, super_user=super_user))
        except KafkaError as error:
            self._counts[creator] -= 1
            if error.code is ErrorCode.POLICY_VIOLATION:
                error.message = (
                    f"{self._setting} ({self._most}) is reached, and {creator} has created {own} of them. fix:"
                    f" delete some that are not needed, or increase {self._setting}."
                )
            raise

    async def _count(self) -> None:
        """Count the entries of each creator, unless that was done a moment ago."""
        async with self._counting:
            now_s = asyncio.get_running_loop().time()
            if now_s - self._counted_s < COUNT_S:
                return
            creators = parse_hash(await self._storage.call(self._key, "HGETALL", self._key))
            listed = {name.decode() for name in await self._storage.call(self._listed, "HKEYS", self._listed)}
            for deleted in split_into_chunks([*creators.keys() - listed], DELETED_AT_ONCE):  # by an older worker
                self._send("HDEL", *deleted)
            self._counts = Counter(creator.decode() for name, creator in creators.items() if name in listed)
            self._counted_s = now_s
            holder, most = max(self._counts.items(), key=itemgetter(1), default=("", 0))
            log.warning(
                "%s (%d) is reached; %s has created most: %d. fix: delete some that are not needed, or increase %s.",
                self._setting,
                self._most,
                holder or "no known user",
                most,
                self._setting,
            )

    def _send(self, command: str, *words: str) -> None:
        """Change the creators. No client waits for this. If it fails, an entry counts for no user."""
        sent = self._storage.call(self._key, command, self._key, *words)
        sent.add_done_callback(lambda done: done.cancelled() or done.exception())
