"""All that Redis holds, entry by entry, and the changes between two moments."""

import time
from typing import Any, NamedTuple

from tests.support.virtual_redis import VirtualRedis

EXPIRY = "(expiry)"
"""The name of the entry that has the time at which its key expires, in seconds."""
Contents = dict[str, dict[str, Any]]
"""The entries of each key: the fields of a hash, the members of a sorted set, the ids of a stream, and so on."""


class Change(NamedTuple):
    """An entry that was added, removed or changed. None stands for a missing entry."""

    key: str
    entry: str
    old: Any
    new: Any

    def __repr__(self) -> str:
        return f"{self.key} {self.entry!r}: {repr(self.old)[-80:]} -> {repr(self.new)[-80:]}"


def load_contents(redis: VirtualRedis) -> Contents:
    """Read every key. Call this in the event loop, which has the clock of Redis."""
    contents = {}
    for key in redis.command("KEYS", "*"):
        entries = {name.decode("latin-1"): value for name, value in _load_entries(redis, key)}
        remaining_ms = redis.command("PTTL", key)
        if remaining_ms >= 0:
            entries[EXPIRY] = (time.time_ns() // 1_000_000 + remaining_ms) / 1000
        contents[key.decode()] = entries
    return contents


def _load_entries(redis: VirtualRedis, key: bytes) -> list[tuple[bytes, Any]]:
    match redis.command("TYPE", key):
        case b"string":
            return [(b"", redis.command("GET", key))]
        case b"list":
            return [(item, b"") for item in redis.command("LRANGE", key, 0, -1)]
        case b"set":
            return [(member, b"") for member in redis.command("SMEMBERS", key)]
        case b"stream":
            return [(entry_id, b"".join(fields)) for entry_id, fields in redis.command("XRANGE", key, "-", "+")]
        case b"hash":
            words = redis.command("HGETALL", key)
        case _:
            words = redis.command("ZRANGE", key, 0, -1, "WITHSCORES")
    return list(zip(words[::2], words[1::2], strict=True))


def list_changes(before: Contents, after: Contents, now_s: float) -> list[Change]:
    """Return the entries that differ. A key or an id that was due to expire anyway is no change."""
    changes = []
    for key in sorted(before.keys() | after.keys()):
        old_entries = before.get(key, {})
        new_entries = after.get(key, {})
        if not new_entries and old_entries.get(EXPIRY, now_s) < now_s:
            continue
        for entry in sorted(old_entries.keys() | new_entries.keys()):
            change = Change(key, entry, old_entries.get(entry), new_entries.get(entry))
            is_rounding = entry == EXPIRY and abs((change.old or 0) - (change.new or 0)) < 0.01
            if change.old != change.new and not is_rounding and not _is_expired_id(change, now_s):
                changes.append(change)
    return changes


def _is_expired_id(change: Change, now_s: float) -> bool:
    """Return whether a change removes the id of a job that has been in its log for two minutes: see lib/delayed.lua."""
    if not change.key.endswith(":delayed") or change.entry == EXPIRY or change.new is not None:
        return False
    appended_ms = float(change.old) - 1e15  # negative while the job is delayed
    return 0 <= appended_ms <= 1_000 * (now_s - 120)
