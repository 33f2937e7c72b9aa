"""The records that Redis has lost, as processes have reported them: for `redbroker doctor` and the console.

Each process reports what it knows (log/loss_watch.py), so one truncation can have several entries with different
counts. A reader keeps the largest. The entries are in the sorted set `losses` (keys.py).
"""

import time
from collections.abc import Callable, Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from redbroker.engine.keys import EMPTIED, MetaKeys

if TYPE_CHECKING:
    from redbroker.engine.storage import Storage

ENTRIES_MAX = 2_000
SHOWN_DAYS = 7
"""How long a loss is reported unless an operator forgets it: longer than a weekend."""
SHOWN_MS = SHOWN_DAYS * 86_400_000
FORGOTTEN = "forgotten"


class Loss(NamedTuple):
    """A log was truncated to `offset`, and has lost at least so many offsets (`records`).

    `time_ms` is when the partition was first used after the restart or failover.
    """

    topic: str
    partition: int
    offset: int
    records: int
    time_ms: int


def merge_entries(entries: Iterable[tuple[str, int]]) -> list[Loss]:
    """Return one loss for each truncation that is not forgotten, the newest first. An entry is a member and its time.

    The entries must be sorted by time. Those with an unknown form are skipped, because a later version has stored them.

    An entry is `<topic> <partition> <offset> <lost records>`. Several processes can report the same truncation, and the
    largest count wins. `FORGOTTEN` in place of the count says that an operator has dismissed it.
    """
    losses: dict[tuple[str, ...], Loss] = {}
    for member, time_ms in entries:
        match member.split(" "):
            case [topic, partition, offset, mark] if mark == FORGOTTEN:
                losses.pop((topic, partition, offset), None)
            case [topic, partition, offset, count] if (partition + offset + count).isdecimal():
                known = losses.get((topic, partition, offset))
                records = max(int(count), 0 if known is None else known.records)
                losses[topic, partition, offset] = Loss(topic, int(partition), int(offset), records, time_ms)
    return sorted(losses.values(), key=lambda loss: (-loss.time_ms, loss))


class Losses:
    """The reported losses of one key prefix: `engine.log.losses`. All methods raise `KafkaError` if Redis fails."""

    def __init__(self, storage: Storage, prefix: str, now_s: Callable[[], float] = time.time) -> None:
        self._storage = storage
        self._key = MetaKeys(prefix).losses
        self._now_s = now_s

    async def add(self, losses: Sequence[Loss]) -> None:
        """Store losses. If there are more than `ENTRIES_MAX` entries then, the oldest are removed."""
        await self._store({_format_member(loss, loss.records): loss.time_ms for loss in losses[:ENTRIES_MAX]})

    async def read(self) -> list[Loss]:
        """Return the losses of the last `SHOWN_DAYS` that are not forgotten, the newest first."""
        since_ms = int(self._now_s() * 1000) - SHOWN_MS
        reply = await self._storage.call(self._key, "ZRANGE", self._key, since_ms, "+inf", "BYSCORE", "WITHSCORES")
        members = [member.decode() for member in reply[::2]]
        times_ms = [int(float(score)) for score in reply[1::2]]
        return merge_entries(zip(members, times_ms, strict=True))

    async def read_emptied_ms(self) -> int | None:
        """Return when Redis has lost all topics, if that was within `SHOWN_DAYS`."""
        score = await self._storage.call(self._key, "ZSCORE", self._key, EMPTIED)
        if score is None or float(score) < self._now_s() * 1000 - SHOWN_MS:
            return None
        return int(float(score))

    async def has(self, loss: Loss) -> bool:
        """Return whether this truncation is stored with at least as many records, also if it is forgotten."""
        members = await self._storage.call(self._key, "ZRANGE", self._key, loss.time_ms, "+inf", "BYSCORE")
        prefix = _format_member(loss, count_or_mark="").encode()
        counts = [member.removeprefix(prefix) for member in members if member.startswith(prefix)]
        return any(count.isdigit() and int(count) >= loss.records for count in counts)

    async def forget(self, until_ms: int | None = None) -> list[Loss]:
        """Stop reporting the present losses, or those up to a time, and return them.

        Each gets a mark instead of being deleted, because another process may report it again. The mark has the time
        of the loss, and Redis sorts it after the counts with that time.
        """
        losses = [loss for loss in await self.read() if until_ms is None or loss.time_ms <= until_ms]
        await self._store({_format_member(loss, FORGOTTEN): loss.time_ms for loss in losses})
        return losses

    async def _store(self, times_by_member: dict[str, int]) -> None:
        """Add members with their times to the sorted set, and remove the oldest ones beyond `ENTRIES_MAX`."""
        if not times_by_member:
            return
        key = self._key
        arguments: list[int | str] = []
        for member, time_ms in times_by_member.items():
            arguments += (time_ms, member)
        await self._storage.call(key, "ZADD", key, "GT", *arguments)
        if surplus := await self._storage.call(key, "ZRANGE", key, 0, -ENTRIES_MAX - 1):
            await self._storage.call(key, "ZREM", key, *surplus)


def _format_member(loss: Loss, count_or_mark: int | str) -> str:
    return f"{loss.topic} {loss.partition} {loss.offset} {count_or_mark}"
