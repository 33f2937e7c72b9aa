"""The copy that a process has of the list of groups, or of transactional ids.

All workers read these lists every few seconds. In a large cluster, they read only the entries that have changed.

A failover can undo changes. So the whole list is read if its size differs from that of the copy, and as often as
`whole_list_s` allows. In a small cluster, that is each time.
"""

import asyncio
import random
from collections.abc import Callable
from time import monotonic
from typing import TYPE_CHECKING

from redbroker.base.types import split_into_chunks
from redbroker.engine.metadata.follower import Follower, apply_changes, parse_changes
from redbroker.engine.poll_interval import compute_interval_multiplier
from redbroker.engine.scripts import script
from redbroker.engine.storage import parse_hash

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage

ENTRIES_PER_S = 20_000
"""How many entries all workers together read per second, if nothing requires it. Hundreds of workers read fewer."""
SMALL_S = 1.0
"""If `ENTRIES_PER_S` allows a read at this interval, the list is always read."""
SPREAD = 0.5, 1.0
"""Each process uses such a share of the interval, so that those that have started together read at different times."""
WORDS_AT_ONCE = 4_000


def whole_list_s(size: int, readers: int) -> float:
    """Return the longest time between two full reads of a list with `size` entries that `readers` workers follow."""
    return size * max(1, readers) / ENTRIES_PER_S * compute_interval_multiplier(readers)


class ListCopy(Follower):
    """A local copy of the Redis hash `listed`.

    `changed` is the key of the journal of its latest changes. `workers` is the key of the hash of workers: the more
    workers there are, the less often each reads the whole list.
    """

    def __init__(
        self, storage: Storage, listed: bytes, changed: bytes, workers: bytes, clock: Callable[[], float] = monotonic
    ) -> None:
        super().__init__(storage, "read_list_changes", (listed, changed, workers))
        self._keys = (listed, changed)
        self._clock = clock
        self._entries: dict[str, bytes] = {}
        self._full_read_s = 0.0  # when the whole list was read
        self._spread = random.uniform(*SPREAD)

    async def read(self) -> dict[str, bytes]:
        """Return the current entries: the same object until one of them changes. Do not modify it."""
        await self._catch_up(self._read)
        return self._entries

    async def store(self, name: str, value: bytes) -> None:
        """Add or replace an entry in Redis."""
        await self._storage.run(script("change_list"), self._keys, (name, value))

    async def remove(self, name: str) -> None:
        """Remove an entry from Redis."""
        await self.store(name, value=b"")  # the script deletes an entry whose value is empty

    async def _read(self) -> None:
        """Apply the latest changes to the copy. Read the whole list if that is due, or if changes may be missing.

        The whole list is read regularly because a failover can undo changes without a trace in their journal. The
        interval grows with the `size` of the list and with the number of workers that read it.
        """
        position, journal_has_gap, size, readers, changes = await self._read_journal()
        entries = self._entries
        if changes:
            entries = apply_changes(dict(entries), parse_changes(changes))
        interval_s = whole_list_s(size, readers)
        is_full_read_due = interval_s <= SMALL_S or self._clock() - self._full_read_s >= interval_s * self._spread
        if is_full_read_due or journal_has_gap or len(entries) != size:
            entries = await self._read_all()
        with self._moving_to(position):
            # Keep the old dict if the content is equal, because callers notice changes by comparing with `is`.
            if entries is not self._entries and entries != self._entries:
                self._entries = entries

    async def _read_all(self) -> dict[str, bytes]:
        """Read the whole hash, and decode it in chunks so that other tasks can run."""
        key, _ = self._keys
        reply = await self._storage.call(key, "HGETALL", key)
        entries: dict[str, bytes] = {}
        for index, chunk in enumerate(split_into_chunks(reply, WORDS_AT_ONCE)):
            if index > 0:
                await asyncio.sleep(0)
            entries |= parse_hash(chunk)
        self._full_read_s = self._clock()
        return entries
