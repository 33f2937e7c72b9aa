"""Stores how many records of a topic retention has deleted before a group has read them, and similar losses.

The counts belong to the cluster, so that they outlast a group whose offsets expire. A count ends 7 days after its last
loss, or when a user deletes the topic, the group, or its offsets in the topic. `janitor/unread.py` counts.
"""

import contextlib
import re
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING, NamedTuple, Protocol
from urllib.parse import quote, unquote

from redbroker.base.errors import KafkaError
from redbroker.base.units import AtMost
from redbroker.engine.keys import MetaKeys
from redbroker.engine.reports.activity import CLUSTER_LIMITS
from redbroker.engine.scripts import script

if TYPE_CHECKING:
    from redbroker.base.types import TopicPartition
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.reports.activity import Activity
    from redbroker.engine.storage import Storage

KEEP_MS, COUNTS_MAX = CLUSTER_LIMITS["unread"]
SUMMARY = re.compile(rb"(\w+) (\d+) (\d+) (\d) (\d)")
"""The beginning of a report, see add_unread.lua."""

# What a count is about:
UNREAD = "unread"  # retention has deleted records that the group had not read
UNCOMMITTED = "uncommitted"  # the same, but its members have no known position there, and may not need the records
LEFT = "left"  # the same, but the group had left the topic. It is harmless unless the group returns
SKIPPED = "skipped"  # a member has begun at the end, after records that the member before it wanted
DEAD_LETTERS = "dead-letters"  # retention has deleted open dead letters. The group is ""
EXPIRED = "expired"  # the offsets of the group have expired while records were due


class UnreadRange(NamedTuple):
    """Offsets of a partition, and how many `records` among them a group has not committed or finished.

    Unless `is_exact`, the group may miss fewer: for example, a member may have fetched some already. It
    `has_members` if one of them is subscribed to the topic.
    """

    group: str
    start: int
    end: int
    records: int
    is_exact: bool
    has_members: bool
    loss: str = UNREAD


class MissedRecords(NamedTuple):
    """The sum of the deleted `UnreadRange`s of a group in a topic, and the times of the first and the last one.

    It `had_members` if a member was subscribed to the topic at any of these times.
    """

    group: str
    topic: str
    records: int
    is_exact: bool
    had_members: bool
    since_ms: int
    last_ms: int
    loss: str = UNREAD


class DueCounter(Protocol):
    """What the expiry of offsets needs of `janitor/unread.py`."""

    async def count_due(self, group: str, names: Collection[TopicPartition]) -> dict[Partition, UnreadRange]:
        """Return the records that are due for a group whose offsets in these partitions are about to expire."""

    async def store(self, partition: Partition, ranges: Sequence[UnreadRange], deleted_end: int) -> None:
        """Store the parts of the ranges before `deleted_end`."""


class DeletedUnread:
    """The stored counts: `engine.reading.deleted_unread`."""

    def __init__(self, storage: Storage, activity: Activity, topics: Topics, key_prefix: str) -> None:
        self._storage = storage
        self._activity = activity
        self._topics = topics
        self._keys = MetaKeys(key_prefix).activity("unread")

    async def add(self, partition: Partition, unread: UnreadRange) -> None:
        """Add a deleted range, as far as it is not counted yet, also if Redis is full. Raises KafkaError."""
        topic = partition.topic
        subject = (f"{quote(unread.group, safe='')} {topic.name} {unread.loss}", topic.hex, partition.name.partition)
        is_exact = unread.is_exact and not isinstance(unread.records, AtMost)
        flags = (int(is_exact), int(unread.has_members))
        args = (KEEP_MS, COUNTS_MAX, *subject, unread.start, unread.end, int(unread.records), *flags)
        await self._storage.run(script("add_unread"), self._keys, args)

    async def load(self, now_ms: int) -> list[MissedRecords]:
        """Return how many records each group has lost in each topic, and in which way. Raises KafkaError.

        A count is left out if its last loss is older than `KEEP_MS`, or if its topic was deleted, also if another topic
        has that name now.
        """
        counts = []
        for field, report in (await self._activity.read_cluster_reports("unread")).items():
            group, topic_name, loss = _parse_field(field)
            topic = self._topics.get(topic_name)
            summary = SUMMARY.match(report.text)
            if summary is None or topic is None or now_ms - report.time_ms > KEEP_MS:
                continue
            topic_id, since_ms, records, is_exact, had_members = summary.groups()
            if topic_id == topic.hex:
                missed = MissedRecords(
                    group=group,
                    topic=topic_name,
                    records=int(records),
                    is_exact=is_exact == b"1",
                    had_members=had_members == b"1",
                    since_ms=int(since_ms),
                    last_ms=report.time_ms,
                    loss=loss,
                )
                counts.append(missed)
        return counts

    async def forget(self, group: str, topics: Collection[str] | None) -> None:
        """Delete the counts of the records that a group has lost unread in these topics, or in all.

        An error is ignored, because a user can still dismiss the counts.
        """
        _, times_key = self._keys
        with contextlib.suppress(KafkaError):
            for field in await self._storage.call(times_key, "ZRANGE", times_key, 0, -1):
                owner, topic, loss = _parse_field(field.decode())
                if owner == group and (topics is None or topic in topics):
                    # An empty report deletes the stored one.
                    await self._activity.store_cluster_report("unread", group, f"{topic} {loss}", b"")


def _parse_field(field: str) -> tuple[str, str, str]:
    """Return the group, the topic, and what was lost."""
    quoted_group, _, rest = field.partition(" ")
    topic, _, loss = rest.partition(" ")
    return unquote(quoted_group), topic, loss
