"""Which rows refer to each foreign key: one sorted set in Redis per foreign key, with the rows and their hashes.

    customer c1 ──► 0x3f… order 7    0x81… order 2    0xe0… order 9

So a change of one customer reads only the orders of this customer, in parts. Sorted sets of up to 128 short members are
one block of memory in Redis.
"""

from collections import defaultdict
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from redbroker.features.streams.storage.stored_task import Changes, StateReads


Reference = tuple[int, bytes]
"""The hash of a row, and what identifies it. Rows are read in this order."""
HASH_COLLISIONS_MAX = 16
"""More rows of one foreign key than can have equal hashes."""
MISSING: Any = object()


class References:
    """The references of a store. `get_redis_key` returns the Redis key for a foreign key.

    Only changes are in memory, until Redis has them. They are added to what is read.
    """

    __slots__ = ("_changed", "_get_redis_key", "_pending", "_reads", "_sent", "_undo")

    def __init__(self, reads: StateReads, get_redis_key: Callable[[bytes], bytes]) -> None:
        self._reads = reads
        self._get_redis_key = get_redis_key
        self._pending: defaultdict[bytes, dict[bytes, int | None]] = defaultdict(dict)  # by foreign key and row
        self._undo: dict[tuple[bytes, bytes], Any] = {}
        self._changed: set[tuple[bytes, bytes]] = set()
        self._sent: set[tuple[bytes, bytes]] = set()

    def put(self, foreign_key: bytes, row: bytes, digest: int | None) -> None:
        """Note that a row with the hash `digest` refers to a foreign key; with None, that it does not any more."""
        pending_rows = self._pending[foreign_key]
        if (foreign_key, row) not in self._undo:
            self._undo[foreign_key, row] = pending_rows.get(row, MISSING)
        pending_rows[row] = digest

    async def read(self, foreign_key: bytes, after: Reference, max_count: int) -> list[Reference]:
        """Return the next references to a foreign key, sorted, from Redis and from the changes that are not stored yet.

        A reference is (hash of the referring row, its identity), and the hash is its score in Redis. At most
        `max_count` references are returned, all greater than `after`. For the first page, pass `after=(-1, b"")`.
        """
        pending = dict(self._pending.get(foreign_key, {}))  # Redis may not have these when it runs the command
        # Read extra members: pending changes replace some, and those with the hash of `after` may come again.
        limit = max_count + len(pending) + HASH_COLLISIONS_MAX
        key = self._get_redis_key(foreign_key)
        after_digest, _ = after
        reply = await self._reads.call(key, "ZRANGEBYSCORE", key, after_digest, "+inf", "WITHSCORES", "LIMIT", 0, limit)
        stored = [(int(float(score)), row) for row, score in zip(reply[::2], reply[1::2], strict=True)]
        references = [(digest, row) for digest, row in stored if row not in pending]
        references += [(digest, row) for row, digest in pending.items() if digest is not None]
        if len(stored) == limit:  # Redis may have more, which come before the later pending ones
            references = [reference for reference in references if reference <= stored[-1]]
        return sorted(reference for reference in references if reference > after)[:max_count]

    # --- batches and commits: see `State` ------------------------------------------------------------------------

    def accept(self) -> None:
        """Keep the changes of a successful batch for the next commit."""
        self._changed.update(self._undo)
        self._undo.clear()

    def roll_back(self) -> None:
        """Undo the changes of a batch that has failed."""
        for (foreign_key, row), digest in self._undo.items():
            if digest is MISSING:
                self._drop_pending(foreign_key, row)
            else:
                self._pending[foreign_key][row] = digest
        self._undo.clear()

    def save(self, changes: Changes) -> None:
        """Add the accepted changes to a commit: a ZADD and a ZREM for each foreign key that needs them."""
        added: defaultdict[bytes, list[Any]] = defaultdict(list)
        removed: defaultdict[bytes, list[bytes]] = defaultdict(list)
        for foreign_key, row in self._changed:
            digest = self._pending[foreign_key][row]
            if digest is None:
                removed[foreign_key].append(row)
            else:
                added[foreign_key] += digest, row
        for foreign_key, scores_and_rows in added.items():
            changes.add("ZADD", self._get_redis_key(foreign_key), scores_and_rows, step=2)
        for foreign_key, rows in removed.items():
            changes.add("ZREM", self._get_redis_key(foreign_key), rows)
        self._sent = self._changed
        self._changed = set()

    def saved(self) -> None:
        """Drop the changes from memory that Redis has stored, unless they were changed again since."""
        for foreign_key, row in self._sent - self._changed - self._undo.keys():
            self._drop_pending(foreign_key, row)
        self._sent = set()

    def _drop_pending(self, foreign_key: bytes, row: bytes) -> None:
        """Remove the pending change of one reference from memory. Redis is not changed."""
        rows = self._pending[foreign_key]
        del rows[row]
        if not rows:
            del self._pending[foreign_key]
