"""What a later version might do with stored JSON: each object gets one more field, and each tuple one more element.

stored = add_fields(value)                 # by the later version
assert not [*lost_fields(stored, changed)] # after a change by this one

before = update(server)                    # the same for everything in Redis
assert not lost_in(server, before)
"""

import json
from collections.abc import Iterator
from typing import Any

from tests.support.servers import Server

FIELD = "added_later"
VALUE = {"by": ["a", "later", "version"]}
OBJECTS = "objects"
VALUES = "values"
MAPS = {
    "members": OBJECTS,
    "stores": OBJECTS,
    **dict.fromkeys(
        (
            "assigned",
            "configs",
            "in_sync",
            "later",
            "matches",
            "orders",
            "partitions",
            "pending",
            "redis_elections",
            "revoking",
            "skipped",
            "originals",
            "starts",
            "loaded",
            "tags",
            "target",
            "topics",
            "voters",
        ),
        VALUES,
    ),
}
"""Objects whose keys are names, not fields, and what they contain."""
TUPLES = {"before", "endpoint", "marker", "producer"}
ROWS = {"end_offsets", "events", "later", "protocols", "since", "slots"}
"""Lists of tuples. So is the object `topics` of a group."""


def add_fields(value: Any, name: str = "") -> Any:
    """Return stored JSON with an unknown field in each object. `name` is the field that has the value."""
    if isinstance(value, list) and name in TUPLES:
        return [*value, VALUE]
    if isinstance(value, list):
        return [[*each, VALUE] if name in ROWS else add_fields(each, name) for each in value]
    if isinstance(value, dict) and name == "topics":
        return {key: [*each, VALUE] for key, each in value.items()}
    if not isinstance(value, dict) or value == VALUE or MAPS.get(name) == VALUES:
        return value
    if MAPS.get(name) == OBJECTS:
        return {key: add_fields(each) for key, each in value.items()}
    return {key: add_fields(each, key) for key, each in value.items()} | {FIELD: VALUE}


def lost_fields(before: Any, after: Any, path: str = "") -> Iterator[str]:
    """Yield the path of each object that both have, and that has lost the field."""
    if isinstance(before, dict) and isinstance(after, dict):
        if FIELD in before and after.get(FIELD) != VALUE:
            yield path or "the object itself"
        for key in before.keys() & after.keys():
            yield from lost_fields(before[key], after[key], f"{path}.{key}")
    if isinstance(before, list) and isinstance(after, list):
        for place, (one, two) in enumerate(zip(before, after, strict=False)):
            yield from lost_fields(one, two, f"{path}[{place}]")


class LaterVersion:
    """Adds fields to a group or transaction after each step of this version, which must keep those of the last one."""

    def __init__(self) -> None:
        self.stored: Any = None

    def follow(self, group: Any, load: Any) -> Any:
        """Check what has changed, and return it as the later version stores it."""
        if group is None:
            self.stored = None
            return None
        stored = group.to_json()
        if self.stored and self.stored.get("type") == stored.get("type"):
            assert not [*lost_fields(self.stored, stored)]
        self.stored = add_fields(stored)
        return load(self.stored)


# --- everything in Redis -----------------------------------------------------------------------------------------

Places = dict[tuple[bytes, bytes], bytes]
"""Values by key and field. A string has no field."""
WORDS = (b":shares", b":transactional_ids")
"""The ends of keys whose values are words, to which a later version can append some."""
COMPUTED = (b":workers", b":groups")
"""The ends of keys whose values each process writes as a whole."""


def stored(server: Server) -> Places:
    """All values in strings and hashes."""
    found = {}
    for key in server.command("KEYS", "rb*"):
        kind = server.command("TYPE", key)
        if kind in (b"string", "string"):
            found[key, b""] = server.command("GET", key)
        if kind in (b"hash", "hash"):
            flat = server.command("HGETALL", key)
            found |= {(key, field): value for field, value in zip(flat[::2], flat[1::2], strict=True)}
    return found


def read(value: bytes) -> Any:
    """The JSON object in a value, or None."""
    try:
        found = json.loads(value)
    except ValueError:
        return None
    return found if isinstance(found, dict) else None


def update(server: Server) -> Places:
    """Change all values as a later version might do, and return them."""
    changed = {}
    for (key, field), value in stored(server).items():
        if (fields := read(value)) and not key.endswith(COMPUTED):
            changed[key, field] = json.dumps(add_fields(fields)).encode()
        elif key.endswith(WORDS):
            changed[key, field] = value + b" later"
    for (key, field), value in changed.items():
        server.command(*(("HSET", key, field, value) if field else ("SET", key, value)))
        if key.endswith((b":state", b":transaction")):  # processes load a group or transaction with another version
            server.command("HINCRBY", key.replace(b":state", b":head"), "version", 1)
    return changed


def lost_in(server: Server, before: Places) -> list[str]:
    """Where something is lost that `update` has added."""
    after = stored(server)
    lost = []
    for (key, field), value in before.items():
        place = f"{key.decode()} {field.decode()}"
        now = after.get((key, field), b"")
        if fields := read(value):
            lost += [f"{place}: {path}" for path in lost_fields(fields, read(now))]
        elif not now.endswith(b" later"):
            lost.append(place)
    return lost
