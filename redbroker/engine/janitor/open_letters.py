"""Finds the open dead letters among expired records. The default retention keeps them until they are closed.

The 30 days that apps write on their dead-letter topics count as the default, too. But a retention that a user has set
on the topic of the failed record may be a duty to erase, so such a dead letter is not kept.
"""

import time
from collections import defaultdict
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from redbroker.base.errors import value_or_raise
from redbroker.base.retry_topics import DEAD_LETTER_RETENTION_MS, RETRY_TOPIC, USUAL_DEAD_LETTER_TOPIC
from redbroker.engine.groups.dead_letter_topics import (
    decode_committed,
    has_dead_jobs,
    has_jobs,
    load_newest_record,
    parse_failure,
)
from redbroker.engine.log.dead_letter_states import load_partition_letter_states
from redbroker.engine.log.log import Read
from redbroker.engine.rules.done_records import DoneRecords
from redbroker.engine.rules.group_position import GroupPosition
from redbroker.engine.rules.ranges import collect_ranges, subtract_ranges

if TYPE_CHECKING:
    from redbroker.engine.log.log import Log
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.storage import Storage

READ_BYTES = 1 << 20
READS_MAX = 16
"""Of one partition in one round. The records behind them stay until a later round has read them."""
SCAN_KEPT_S = 86_400
"""Then all is read again, because a restore of Redis can put other records at the same offsets."""


@dataclass
class Scan:
    """The dead letters of a partition before `next_offset`, by the topic in which their records have failed."""

    next_offset: int = 0
    offsets_by_source: defaultdict[str, list[int]] = field(default_factory=lambda: defaultdict(list))


class OpenLetters:
    """Finds the dead letters that retention must keep. It remembers what it has read, because they stay for long."""

    def __init__(self, storage: Storage, logs: Log, topics: Topics) -> None:
        self._storage = storage
        self._logs = logs
        self._topics = topics
        self._scans: dict[Partition, Scan] = {}
        self._cleared_s = time.monotonic()

    async def load_hold(self, partition: Partition, end: int) -> GroupPosition | None:
        """Return a position in which only the dead letters that must stay are open, or None if none is before `end`.

        Raises KafkaError if that is unknown.
        """
        topic = partition.topic
        if not has_default_letter_retention(self._topics, topic) or not await self._has_letters(partition, end):
            return None
        [bounds_or_error] = await self._logs.bounds([(topic, partition.name.partition)])
        start = value_or_raise(bounds_or_error).log_start_offset
        scan = await self._continue_scan(partition, start, end)
        kept_offsets = []
        for source, offsets in scan.offsets_by_source.items():
            if keeps_letters_from(self._topics, source):
                kept_offsets += [offset for offset in offsets if offset < end]
        kept_ranges = collect_ranges(sorted(kept_offsets))
        if scan.next_offset < end:
            kept_ranges.append((scan.next_offset, end))
        letter_states = await load_partition_letter_states(self._storage, partition)
        open_ranges = subtract_ranges(kept_ranges, letter_states.closed.list_ranges())
        if not open_ranges:
            return None
        first_open, _ = open_ranges[0]
        done = DoneRecords(end, leader_epoch=-1, open_ranges=open_ranges, open_names={}, open_types={})
        return GroupPosition(first_open, done)

    async def _has_letters(self, partition: Partition, end: int) -> bool:
        """Return whether a partition may have dead letters, so that the records of ordinary topics need not be read.

        Queues and retry topics have none, although their records can have the same headers.
        """
        topic = partition.topic
        if has_jobs(self._topics, topic.name) or RETRY_TOPIC.fullmatch(topic.name):
            return False
        if "retention.ms" in topic.configs and USUAL_DEAD_LETTER_TOPIC.search(topic.name):
            return True
        if has_dead_jobs(self._topics, topic.name):
            return True
        record = await load_newest_record(self._storage, self._logs, partition, range(end))
        return record is not None and parse_failure(topic, record) is not None

    async def _continue_scan(self, partition: Partition, start: int, end: int) -> Scan:
        """Read the records from `start` to before `end` that earlier rounds have not read, up to `READS_MAX` times."""
        if time.monotonic() - self._cleared_s > SCAN_KEPT_S:
            self._scans.clear()
            self._cleared_s = time.monotonic()
        scan = self._scans.setdefault(partition, Scan())
        for offsets in scan.offsets_by_source.values():
            offsets[:] = [offset for offset in offsets if offset >= start]
        scan.next_offset = max(scan.next_offset, start)
        topic = partition.topic
        for _ in range(READS_MAX):
            first_offset = scan.next_offset
            if first_offset >= end:
                break
            read = Read(topic, partition.name.partition, first_offset, READ_BYTES, committed=True)
            [result_or_error] = await self._logs.read([read], max_bytes=READ_BYTES)
            result = value_or_raise(result_or_error)
            if (
                not result.batches or scan.next_offset != first_offset
            ):  # a transaction is open, or another call has read
                break
            for record in decode_committed(result):
                failure = parse_failure(topic, record)
                if failure is not None and record.offset >= first_offset:
                    scan.offsets_by_source[failure.source].append(record.offset)
            scan.next_offset = result.batches[-1].next_offset
        return scan


def has_default_letter_retention(topics: Topics, topic: Topic) -> bool:
    """Return whether a dead-letter topic has the cluster's default retention, or the one that apps give it."""
    return topics.configs.has_default_retention(topic) or (
        topic.configs.get("retention.ms") == str(DEAD_LETTER_RETENTION_MS)
    )


def keeps_letters_from(topics: Topics, source_name: str) -> bool:
    """Return whether the dead letters from a topic stay while open: unless a user has limited that topic's age."""
    source = topics.all().get(source_name)
    return source is None or source.retention_ms < 0 or topics.configs.has_default_retention(source)
