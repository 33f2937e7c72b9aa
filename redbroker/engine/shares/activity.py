"""What the processes of a queue report to operators: `engine.activity`. `redbroker/jobs/activity.py` reads the texts.

No job depends on it. So it has limits, expires, is not stored while Redis is too full, and a failover may lose it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.base.types import split_into_chunks
from redbroker.engine.keys import GroupKeys
from redbroker.engine.loads import loaded
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.storage import Storage

log = logging.getLogger(__name__)

Part = Literal["functions", "running", "errors"]
LIMITS: Mapping[Part, tuple[int, int]] = {
    "functions": (3_900_000, 1_000),
    "running": (3_900_000, 1_000),
    "errors": (7 * 86_400_000, 5_000),
}
"""For how many ms a part keeps a text, and how many it keeps."""
AT_ONCE: Mapping[Part, int] = {"functions": 10, "running": 100, "errors": 1_000}
READ_BYTES_MAX = 16 << 20


class Report(NamedTuple):
    """A text, and when Redis has stored it."""

    time_ms: int
    text: bytes


class Activity:
    """Texts by queue, part and name. All calls can be repeated, and raise KafkaError."""

    def __init__(self, storage: Storage, pressure: Pressure, prefix: str) -> None:
        self._storage = storage
        self._pressure = pressure
        self._prefix = prefix

    async def store(self, queue: str, part: Part, texts: Mapping[str, bytes]) -> None:
        """Store texts, and delete those that are empty."""
        keys = GroupKeys(self._prefix, queue)
        if any(texts.values()) and (rejection := self._pressure.rejection(keys.head)):
            raise rejection
        words = (*LIMITS[part], *(word for each in texts.items() for word in each))
        await self._storage.run(script("store_activity"), (keys.head, *keys.activity(part)), words)

    async def read(self, queue: str, part: Part, names: Sequence[str] | None = None) -> dict[str, Report]:
        """The texts with these names, or all. Beyond `READ_BYTES_MAX`, the last or oldest ones are missing."""
        key, times = GroupKeys(self._prefix, queue).activity(part)
        values = list[bytes | None]()
        if names is None:
            names = [each.decode() for each in await self._storage.call(key, "ZRANGE", times, 0, -1)][::-1]
        for some in split_into_chunks(names, AT_ONCE[part]):
            if sum(len(each or b"") for each in values) > READ_BYTES_MAX:
                log.warning("Queue %r: only %d of %d reports on %s are read", queue, len(values), len(names), part)
                break
            values += loaded(await self._storage.call(key, "HMGET", key, *some))
        parts = {name: value.partition(b" ") for name, value in zip(names, values, strict=False) if value}
        return {name: Report(int(time_ms), text) for name, (time_ms, _, text) in parts.items()}

    async def now_ms(self, queue: str) -> int:
        """The time of the Redis server that has the texts."""
        seconds, microseconds = map(int, await self._storage.call(GroupKeys(self._prefix, queue).head, "TIME"))
        return seconds * 1000 + microseconds // 1000
