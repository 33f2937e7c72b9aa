"""Jobs that wait in Redis for the limit of their function or key. `lua/parked_jobs.lua` describes the data.

All calls raise KafkaError. They can be repeated, unless they lock jobs.
"""

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from redbroker.engine.scripts import script
from redbroker.engine.shares.shares import PARK_MS
from redbroker.features.jobs import LUA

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


async def line_up_jobs(
    storage: Storage,
    share: SharePartition,
    member: str,
    jobs: Iterable[tuple[int, str, int]],
    park_ms: int = PARK_MS,
) -> tuple[bool, list[int]]:
    """Add jobs to the lines of their keys. `lua/line_up.lua` describes the arguments and the results."""
    args: list[bytes | str | int] = [share.partition.topic.hex, f"={member}", park_ms]
    for job in sorted(jobs):
        args += job
    is_complete, *offsets = await storage.run(script("line_up", LUA), _list_keys(share), args)
    return bool(is_complete), offsets


async def advance_key_lines(
    storage: Storage,
    share: SharePartition,
    lines: Iterable[tuple[str, int, int, list[int], list[int]]],
    park_ms: int = PARK_MS,
    *,
    member: str,
    lock_ms: int,
    lock_max: int,
) -> tuple[bool, list[tuple[bool, list[int]]]]:
    """Let the next jobs of keys start. `lua/advance_lines.lua` describes the arguments and the results."""
    args: list[bytes | str | int] = [share.partition.topic.hex, park_ms, f"={member}", lock_ms, lock_max]
    for line, size, count, left_offsets, aside_offsets in lines:
        args += line, size, count, " ".join(map(str, left_offsets)), " ".join(map(str, aside_offsets))
    keys = *_list_keys(share), share.keys.free
    are_locked, *results = await storage.run(script("advance_lines", LUA), keys, args, once=lock_max > 0)
    return bool(are_locked), [(bool(has_more), offsets) for has_more, *offsets in results]


def _list_keys(share: SharePartition) -> tuple[bytes, ...]:
    partition_keys = share.partition.keys
    return partition_keys.state, partition_keys.shares, share.keys.held, share.keys.due, share.keys.parked


async def _run_action(
    storage: Storage,
    share: SharePartition,
    action: str,
    items: Iterable[tuple[str, int, int]],
    member: str = "",
    park_ms: int = PARK_MS,
) -> list[Any]:
    """Run parked_jobs.lua, and return its result for each item."""
    args: list[bytes | str | int] = [share.partition.topic.hex, action, f"={member}", park_ms]
    for item in items:
        args += item
    return list(await storage.run(script("parked_jobs", LUA), (*_list_keys(share), share.keys.free), args))
