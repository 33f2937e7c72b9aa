"""Jobs that wait in Redis for the limit of their function or key. `lua/parked_jobs.lua` describes the data.

All calls can be repeated, and raise KafkaError.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from redbroker.engine.scripts import script
from redbroker.engine.shares.shares import PARK_MS

if TYPE_CHECKING:
    from redbroker.engine.shares.shares import SharePartition
    from redbroker.engine.storage import Storage

NONE_PARKED = -1
"""In place of the first offset that is parked."""
LISTED_KEYS_MAX = 200


async def park_jobs(
    storage: Storage, share: SharePartition, member: str, function: str, offsets: Iterable[int], park_ms: int = PARK_MS
) -> int:
    """Park those of these jobs that the member has locked, and return their number. They lose no attempt."""
    ranges = list[tuple[str, int, int]]()
    for offset in sorted(set(offsets)):
        first_offset = offset
        if ranges and ranges[-1][2] == offset - 1:
            _, first_offset, _ = ranges.pop()
        ranges.append((function, first_offset, offset))
    return sum(await _run_action(storage, share, "park", ranges, member, park_ms))


async def wake_parked(storage: Storage, share: SharePartition, counts: Mapping[str, int]) -> list[tuple[int, int]]:
    """Let members acquire the oldest parked jobs of each function in `counts`, at most so many.

    Returns for each function how much of its count is used, and the first offset that is still parked.
    """
    results = await _run_action(storage, share, "wake", [(function, count, 0) for function, count in counts.items()])
    return [(used_count, first_offset) for used_count, first_offset in results]


async def count_parked(storage: Storage, share: SharePartition, function: str) -> int:
    """Count the parked jobs of a function. Beyond some thousand separate ranges, each counts as one job."""
    return sum(await _run_action(storage, share, "count", [(function, 0, 0)]))


async def list_parked_keys(storage: Storage, share: SharePartition, after: str) -> list[str]:
    """Return the next `LISTED_KEYS_MAX` names of keys under which jobs may be parked. `after` is empty at first."""
    [names] = await _run_action(storage, share, "keys", [(after, LISTED_KEYS_MAX, 0)])
    return [name.decode() for name in names]


async def _run_action(
    storage: Storage,
    share: SharePartition,
    action: str,
    items: Iterable[tuple[str, int, int]],
    member: str = "",
    park_ms: int = PARK_MS,
) -> list[Any]:
    """Run parked_jobs.lua, and return its result for each item."""
    partition = share.partition
    keys = partition.keys.state, partition.keys.shares, share.keys.held, share.keys.due, share.keys.parked
    args: list[bytes | str | int] = [partition.topic.hex, action, f"={member}", park_ms]
    for item in items:
        args += item
    return list(await storage.run(script("parked_jobs"), (*keys, share.keys.free), args))
