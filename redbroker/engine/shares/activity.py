"""What the processes of a queue or a group report to operators: `engine.activity`.

`redbroker/jobs/activity.py` and `redbroker/engine/groups/outage_reports.py` read it.

No job depends on it. So it has limits, expires, is not stored while Redis is too full, and a failover may lose it.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.base.types import split_into_chunks
from redbroker.engine.keys import GroupKeys
from redbroker.engine.loads import count_reply
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.storage import Storage

log = logging.getLogger(__name__)

Part = Literal["functions", "running", "errors", "limits"]
"""What a process of the queue may report."""
GroupPart = Literal["outages"]
"""What a member of any group may report."""
StoredPart = Part | GroupPart | Literal["emptied"]
"""`queue empty` notes in "emptied" which jobs it has removed."""
LIMITS: Mapping[StoredPart, tuple[int, int]] = {
    "functions": (3_900_000, 1_000),
    "running": (3_900_000, 1_000),
    "errors": (7 * 86_400_000, 5_000),
    "limits": (3_900_000, 2_000),
    "outages": (60_000, 1_000),
    "emptied": (30 * 86_400_000, 5_000),
}
"""For each part: for how many ms it keeps a report, and how many reports it keeps."""
AT_ONCE: Mapping[StoredPart, int] = {
    "functions": 10,
    "running": 100,
    "errors": 1_000,
    "limits": 100,
    "outages": 100,
    "emptied": 1_000,
}
"""For each part: how many reports one command reads."""
READ_BYTES_MAX = 16 << 20


class Report(NamedTuple):
    """The content of a report, and when Redis has stored it."""

    time_ms: int
    text: bytes


class Activity:
    """Reports by queue or group, part and name. All calls can be repeated, and raise KafkaError."""

    def __init__(self, storage: Storage, pressure: Pressure, prefix: str) -> None:
        self._storage = storage
        self._pressure = pressure
        self._prefix = prefix

    async def store(self, queue: str, part: StoredPart, reports: Mapping[str, bytes]) -> None:
        """Store reports by name, and delete those whose value is empty.

        While Redis is too full, this raises a KafkaError, unless it only deletes reports.
        """
        keys = GroupKeys(self._prefix, queue)
        if any(reports.values()):
            rejection = self._pressure.get_rejection(keys.head)
            if rejection:
                raise rejection
        args: list[int | str | bytes] = [*LIMITS[part]]  # for how many ms, and how many reports are kept
        needs_group = part != "emptied"  # a queue can be emptied before its first process has started
        args.append(int(needs_group))
        for name, report in reports.items():
            args += (name, report)
        await self._storage.run(script("store_activity"), (keys.head, *keys.activity(part)), args)

    async def read(self, queue: str, part: StoredPart, names: Sequence[str] | None = None) -> dict[str, Report]:
        """Return the reports with these names, or all reports with the newest first.

        Reading stops with a warning after about `READ_BYTES_MAX` bytes, and the remaining reports are left out.
        """
        reports_key, times_key = GroupKeys(self._prefix, queue).activity(part)
        if names is None:
            oldest_first = await self._storage.call(reports_key, "ZRANGE", times_key, 0, -1)
            names = [name.decode() for name in reversed(oldest_first)]
        values: list[bytes | None] = []
        for chunk in split_into_chunks(names, AT_ONCE[part]):
            if sum(len(value or b"") for value in values) > READ_BYTES_MAX:
                log.warning("Queue %r: only %d of %d reports on %s are read", queue, len(values), len(names), part)
                break
            values += count_reply(await self._storage.call(reports_key, "HMGET", reports_key, *chunk))
        reports = {}
        for name, value in zip(names, values, strict=False):
            if value:
                time_ms, _, content = value.partition(b" ")
                reports[name] = Report(int(time_ms), content)
        return reports

    async def now_ms(self, queue: str) -> int:
        """Return the time of the Redis server that has the reports of a queue."""
        key = GroupKeys(self._prefix, queue).head
        seconds, microseconds = map(int, await self._storage.call(key, "TIME"))
        return seconds * 1000 + microseconds // 1000
