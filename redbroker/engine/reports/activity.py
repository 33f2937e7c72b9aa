"""What processes report to operators, about a queue, a group or themselves: `engine.activity`.

The other modules of this folder, and `features/jobs/storage/activity.py`, read it.

No job depends on it. So it has limits, expires, is not stored while Redis is too full, and a failover may lose it.
"""

import logging
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple
from urllib.parse import quote

from redbroker.base.background import run_all
from redbroker.base.types import split_into_chunks
from redbroker.engine.keys import GroupKeys, MetaKeys
from redbroker.engine.loads import count_reply
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.engine.health.pressure import Pressure
    from redbroker.engine.storage import Storage

log = logging.getLogger(__name__)

Part = Literal["functions", "running", "errors", "limits", "expired"]
"""What a process of the queue may report."""
GroupPart = Literal["outages"]
"""What a member of any group may report."""
StoredPart = Part | GroupPart | Literal["emptied", "given_up", "key_requests", "first_positions", "stamps"]
"""`queue empty` notes in "emptied" which jobs it has removed. `group give-up` leaves its request for one record in
"given_up". For "key_requests", see `key_requests.py`, and for "stamps", `features/outbox/queue_watch.py`."""
LIMITS: Mapping[StoredPart, tuple[int, int]] = {
    "functions": (3_900_000, 1_000),
    "running": (3_900_000, 1_000),
    "errors": (7 * 86_400_000, 5_000),
    "limits": (3_900_000, 2_000),
    "expired": (3_900_000, 1_000),
    "outages": (600_000, 1_000),
    "given_up": (60_000, 1_000),
    "key_requests": (86_400_000, 20),
    "first_positions": (365 * 86_400_000, 10_000),
    "emptied": (30 * 86_400_000, 5_000),
    "stamps": (30 * 86_400_000, 1_000),
}
"""For each part: for how many ms it keeps a report, and how many reports it keeps."""
LAST_OUTAGES_MS = 7 * 86_400_000
"""The last "outages" of a group stay for so long, because they have the errors of keys that wait for its restart."""
ClusterPart = Literal["processes", "starting", "unread", "services", "dismissed", "declarations", "shapes", "senders"]
"""What belongs to no group. "dismissed" has the problems that an operator has accepted."""
CLUSTER_LIMITS: Mapping[ClusterPart, tuple[int, int]] = {
    "starting": (30_000, 500),
    "processes": (1_800_000, 2_000),
    "unread": (7 * 86_400_000, 2_000),  # see groups/deleted_unread.py
    "services": (7 * 86_400_000, 1_000),
    "dismissed": (3_650 * 86_400_000, 5_000),
    "declarations": (365 * 86_400_000, 1_000),  # see declarations.py
    "shapes": (3_650 * 86_400_000, 5_000),
    "senders": (90 * 86_400_000, 5_000),
}
SMALL_BYTES = 2_048
"""Reports of the cluster up to this size are stored even while records are rejected: then operators need them most."""
AT_ONCE: Mapping[StoredPart | ClusterPart, int] = {
    "unread": 500,
    "processes": 100,
    "services": 100,
    "dismissed": 1_000,
    "declarations": 10,
    "shapes": 50,
    "senders": 1_000,
    "functions": 10,
    "running": 100,
    "errors": 1_000,
    "limits": 100,
    "expired": 10,
    "outages": 100,
    "given_up": 1_000,
    "key_requests": 5,
    "first_positions": 1_000,
    "starting": 500,
    "emptied": 1_000,
    "stamps": 1_000,
}
"""For each part: how many reports one command reads."""
READ_BYTES_MAX = 16 << 20


class Report(NamedTuple):
    """The content of a report, and when Redis has stored it."""

    time_ms: int
    text: bytes


def _format_field(owner: str, name: str) -> str:
    return f"{quote(owner, safe='')} {name}"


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
            self._require_memory(keys.head)
        # The script stores nothing for a group that does not exist, except the record of `queue empty`.
        needs_group = part != "emptied"  # a queue can be emptied before its first process has started
        keep_ms, count_max = LIMITS[part]
        expire_ms = LAST_OUTAGES_MS if part == "outages" else keep_ms
        has_owners = 0
        args: list[int | str | bytes] = [keep_ms, count_max, expire_ms, int(needs_group), has_owners]
        for name, report in reports.items():
            args += (name, report)
        await self._storage.run(script("store_activity"), (keys.head, *keys.activity(part)), args)

    async def store_cluster_report(self, part: ClusterPart, owner: str, name: str, report: bytes) -> None:
        """Store a report that belongs to no group. It replaces only that with the same owner and name.

        While Redis is too full, this raises a KafkaError if the report is larger than `SMALL_BYTES`.
        """
        keys = MetaKeys(self._prefix)
        if len(report) > SMALL_BYTES:
            # An idle process does not poll the memory, so the shortage that it knows of may be long over.
            if self._storage.idleness.is_idle and self._pressure.is_memory_short:
                await self._pressure.check()
            self._require_memory(keys.cluster)
        field = _format_field(owner, name)
        needs_group = 0
        has_owners = 1  # if there are too many reports, the owner with the most loses one
        keep_ms, count_max = CLUSTER_LIMITS[part]
        args = (keep_ms, count_max, keep_ms, needs_group, has_owners, field, report)
        await self._storage.run(script("store_activity"), (keys.cluster, *keys.activity(part)), args)

    async def correct_cluster_report(self, part: ClusterPart, field: str, report: Report) -> None:
        """Replace a report that `read_cluster_reports` has just returned. It keeps its time, and so its age."""
        key, _ = MetaKeys(self._prefix).activity(part)
        await self._storage.call(key, "HSET", key, field, b"%d %b" % report)

    def _require_memory(self, key: bytes) -> None:
        rejection = self._pressure.get_rejection(key)
        if rejection:
            raise rejection

    async def read(self, queue: str, part: StoredPart, names: Sequence[str] | None = None) -> dict[str, Report]:
        """Return the reports with these names, or all reports with the newest first.

        Reading stops with a warning after about `READ_BYTES_MAX` bytes, and the remaining reports are left out.
        """
        return await self._read(f"Queue {queue!r}", GroupKeys(self._prefix, queue).activity(part), part, names)

    async def read_cluster_reports(self, part: ClusterPart, fields: Sequence[str] | None = None) -> dict[str, Report]:
        """Return the reports that belong to no group, the newest first, up to about `READ_BYTES_MAX` bytes."""
        return await self._read("The cluster", MetaKeys(self._prefix).activity(part), part, names=fields)

    async def list_missing_reports(self, part: ClusterPart, owner: str, names: Sequence[str]) -> list[str]:
        """Return those of the names under which an owner has no report. It loads no report."""
        key, _ = MetaKeys(self._prefix).activity(part)
        missing_names = []
        for chunk in split_into_chunks(names, 100):
            calls = [self._storage.call(key, "HEXISTS", key, _format_field(owner, name)) for name in chunk]
            are_stored = await run_all(*calls)
            missing_names += [name for name, is_stored in zip(chunk, are_stored, strict=True) if not is_stored]
        return missing_names

    async def _read(
        self, subject: str, keys: Sequence[bytes], part: StoredPart | ClusterPart, names: Sequence[str] | None
    ) -> dict[str, Report]:
        """Return the stored reports with these names, or with None all of them, the newest first.

        After about `READ_BYTES_MAX`, the rest is left out with a warning, which begins with `subject`.
        """
        reports_key, times_key = keys
        if names is None:
            oldest_first = await self._storage.call(reports_key, "ZRANGE", times_key, 0, -1)
            names = [name.decode() for name in reversed(oldest_first)]
        values: list[bytes | None] = []
        for chunk in split_into_chunks(names, AT_ONCE[part]):
            if sum(len(value or b"") for value in values) > READ_BYTES_MAX:
                log.warning("%s: only %d of %d reports on %s are read", subject, len(values), len(names), part)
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
        return await self._load_time_ms(GroupKeys(self._prefix, queue).head)

    async def cluster_now_ms(self) -> int:
        """Return the time of the Redis server that has the reports that belong to no group."""
        return await self._load_time_ms(MetaKeys(self._prefix).cluster)

    async def _load_time_ms(self, key: bytes) -> int:
        seconds, microseconds = map(int, await self._storage.call(key, "TIME"))
        return seconds * 1000 + microseconds // 1000
