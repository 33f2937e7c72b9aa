"""Who created the groups, topics and transactional ids, so that no user takes all of them.

Up to the limit of a list, any client may add to it. Then there is a reserve for users with few entries: `limit_for`.
Only then are the creators counted. An entry can lack one, and the SDK does not use the reserve.
"""

import asyncio
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from operator import itemgetter
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.storage import parse_hash

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage


log = logging.getLogger(__name__)

COUNT_S = 10.0
"""How often the creators are counted while a list is full."""
DELETED_AT_ONCE = 1_000


CREATOR: ContextVar[tuple[str, bool]] = ContextVar("redbroker_creator", default=("", False))
"""The `Session.user_or_machine` of the client whose request a worker handles, and whether it is a super user."""


def limit_for(limit: int, user_count: int, *, super_user: bool = False) -> int:
    """Return how many entries a list may have before a user who has created `user_count` of them is rejected.

    When a list has reached its `limit`, there is a reserve of a tenth of that, plus 10. It is twice as large for super
    users. Each entry that a user has created reduces the reserve for this user by one. So a user who has filled the
    list gets none of it, and a new user can take at most half.
    """
    reserve = (limit // 10 + 10) * (2 if super_user else 1)
    return max(limit, limit + reserve - user_count)


class Creators:
    """The creators of the entries of one list.

    `entries_key` is the hash with the entries, and `creators_key` the hash with their creators. `setting` names the
    setting that limits the list to `limit` entries.
    """

    def __init__(self, storage: Storage, entries_key: bytes, creators_key: bytes, setting: str, limit: int) -> None:
        self._storage = storage
        self._entries_key = entries_key
        self._creators_key = creators_key
        self._setting = setting
        self._limit = limit
        self._counts: Counter[str] = Counter()
        self._counted_s = -math.inf
        self._counting_lock = asyncio.Lock()

    async def create[T](self, name: str, store: Callable[[int], Awaitable[T]]) -> T:
        """Add an entry to the list by calling `store` with the maximum number of entries. Return what `store` returns.

        If `store` raises POLICY_VIOLATION because the list is full, it is called again with a higher maximum, which
        leaves a reserve for users who have created few entries. If its result is truthy, the client of the current
        request is recorded as the creator of `name`.
        """
        creator, super_user = CREATOR.get()
        try:
            stored = await store(self._limit)
        except KafkaError as error:
            if not creator or error.code is not ErrorCode.POLICY_VIOLATION:
                raise
            stored = await self._create_in_reserve(creator, super_user, store)
        if creator and stored:
            self._send_without_waiting("HSET", name, creator)
        return stored

    def forget(self, name: str) -> None:
        """Remove the creator of a deleted entry, without waiting for Redis."""
        self._send_without_waiting("HDEL", name)

    async def _create_in_reserve[T](self, creator: str, super_user: bool, store: Callable[[int], Awaitable[T]]) -> T:
        """Call `store` with a limit above that of the full list: the fewer entries `creator` has, the higher it is."""
        await self._refresh_counts()
        user_count = self._counts[creator]
        self._counts[creator] += 1  # count it now, so that concurrent requests of this client see it
        try:
            return await store(limit_for(self._limit, user_count, super_user=super_user))
        except KafkaError as error:
            self._counts[creator] -= 1
            if error.code is ErrorCode.POLICY_VIOLATION:
                error.message = (
                    f"{self._setting} ({self._limit}) is reached, and {creator} has created {user_count} of them. fix:"
                    f" delete some that are not needed, or increase {self._setting}."
                )
            raise

    async def _refresh_counts(self) -> None:
        """Count the entries of each creator and warn that the list is full, unless that was done a moment ago."""
        async with self._counting_lock:
            now_s = asyncio.get_running_loop().time()
            if now_s - self._counted_s < COUNT_S:
                return
            creators = parse_hash(await self._storage.call(self._creators_key, "HGETALL", self._creators_key))
            stored_names = await self._storage.call(self._entries_key, "HKEYS", self._entries_key)
            entry_names = {name.decode() for name in stored_names}
            deleted_names = list(creators.keys() - entry_names)  # a creator can outlast its entry
            for chunk in split_into_chunks(deleted_names, DELETED_AT_ONCE):
                self._send_without_waiting("HDEL", *chunk)
            self._counts = Counter(creator.decode() for name, creator in creators.items() if name in entry_names)
            self._counted_s = now_s
            top_creator, top_count = max(self._counts.items(), key=itemgetter(1), default=("", 0))
            log.warning(
                "%s (%d) is reached; %s has created most: %d. fix: delete some that are not needed, or increase %s.",
                self._setting,
                self._limit,
                top_creator or "no known user",
                top_count,
                self._setting,
            )

    def _send_without_waiting(self, command: str, *args: str) -> None:
        """Send a command for the hash of creators, and ignore its result. If it fails, an entry counts for no user."""
        sent = self._storage.call(self._creators_key, command, self._creators_key, *args)
        # Retrieve the exception, so that asyncio does not log it.
        sent.add_done_callback(lambda done: done.cancelled() or done.exception())
