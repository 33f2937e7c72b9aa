"""Loads the evidence that a lag is not due (`due.py`). If some cannot be read in time, that lag is due."""

import asyncio
import contextlib
import time
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import KafkaError
from redbroker.base.retry_topics import RETRY_TOPIC
from redbroker.base.types import TopicPartition, split_into_chunks
from redbroker.engine.groups.due import NO_EVIDENCE, Evidence, Unfinished, Wanted
from redbroker.engine.groups.first_positions import load_first_offsets
from redbroker.engine.groups.group_types import find_left_topics, find_partition_owners
from redbroker.engine.groups.lag_types import GroupLag, Lag, compute_age_s
from redbroker.engine.groups.offsets import NO_COMMIT
from redbroker.engine.health.status import AT_ONCE
from redbroker.engine.log.log import Read, gather_results
from redbroker.engine.reports.service_reports import FRESH_MS, load_reports
from redbroker.engine.rules.done_records import PREFIX as DONE_PREFIX
from redbroker.engine.rules.reservation import is_placeholder
from redbroker.wire.records import iter_records, read_header

if TYPE_CHECKING:
    from redbroker.engine.groups.group_positions import GroupPositions
    from redbroker.engine.groups.renames import Renames
    from redbroker.engine.health.status import ClusterStatus
    from redbroker.engine.log.log import Log, ReadResult
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.reports.activity import Activity

WAIT_S = 2.0
RETRY_READ_BYTES = 16_384
RETRIES_MAX = 100
"""So many retries of a partition are examined. If they are all due, the later ones count as due, too."""
CHUNK_BYTES_MAX = 32 << 20


class EvidenceLoader:
    """Loads the evidence for one reading of lags."""

    def __init__(
        self,
        group_lags: Mapping[str, GroupLag],
        *,
        positions: GroupPositions,
        topics: Topics,
        logs: Log,
        status: ClusterStatus,
        renames: Renames,
        activity: Activity,
    ) -> None:
        self._group_lags = group_lags
        self._positions = positions
        self._topics = topics
        self._logs = logs
        self._status = status
        self._renames = renames
        self._activity = activity
        self._now_ms = round(time.time() * 1000)
        self._evidence: dict[tuple[str, TopicPartition], Evidence] = {}

    async def load(self) -> dict[tuple[str, TopicPartition], Evidence]:
        """Return the reasons why records of a lag may not wait for their group now, by group and partition.

        A partition without such evidence is left out. So is evidence that cannot be loaded within `WAIT_S`.
        """
        for name, group_lag in self._group_lags.items():
            if self._topics.configs.is_paused(name):
                for partition in group_lag.partitions:
                    self._add(name, partition, is_paused=True)
        loads = (self._add_renames, self._add_left_topics, self._add_first_positions)
        await asyncio.gather(self._add_unfinished_and_retries(), *map(_try_in_time, loads))
        return self._evidence

    def _add(self, name: str, partition: TopicPartition, **fields: Any) -> None:
        self._evidence[name, partition] = self._evidence.get((name, partition), NO_EVIDENCE)._replace(**fields)

    async def _add_renames(self) -> None:
        """Add the new name of a renamed group, for the partitions that no member reads under the old name."""
        unowned = [(name, key) for name, group_lag in self._group_lags.items() for key in _list_unowned(group_lag)]
        if not unowned:
            return
        new_names = {(rename["old"], rename["topic"]): rename["new"] for rename in await self._renames.load()}
        for name, partition in unowned:
            if new_name := new_names.get((name, partition.topic)):
                self._add(name, partition, renamed_to=new_name)

    async def _add_left_topics(self) -> None:
        """Mark the topics that a group has left: a new version of its service no longer subscribes to them.

        A topic is not marked while a running or failed app of the SDK reports a handler for it in this group.
        """
        candidates = []
        for name, group_lag in self._group_lags.items():
            if left_topics := find_left_topics(group_lag.group, self._now_ms):
                candidates += [(name, key) for key in group_lag.partitions if key.topic in left_topics]
        if not candidates:
            return
        # An app also reports the handlers that have not joined yet, however long their start takes.
        now_ms = await self._activity.cluster_now_ms()
        declared = set[tuple[str, str]]()
        for seen in await load_reports(self._activity, "processes"):
            is_running = not seen.report.has_stopped and now_ms - seen.time_ms <= FRESH_MS
            has_failed = seen.report.run is not None and seen.report.run.has_failed  # it has left its groups, too
            if seen.report.kind == "sdk" and (is_running or has_failed):
                declared.update((flow.group, flow.topic) for flow in seen.report.rates)
        for name, partition in candidates:
            if (name, partition.topic) not in declared:
                self._add(name, partition, is_left=True)

    async def _add_unfinished_and_retries(self) -> None:
        await _try_in_time(self._add_all_unfinished)
        await _try_in_time(self._add_retries)  # it reads at the offsets that the first step has found

    async def _add_all_unfinished(self) -> None:
        """Add what is unfinished in each partition whose commit says that records after its offset are done."""
        partly_done_lags = []
        for name, group_lag in self._group_lags.items():
            for partition, lag in _select_unread(group_lag).items():
                if DONE_PREFIX in lag.committed.metadata:
                    partly_done_lags.append((name, partition, lag))
        for chunk in split_into_chunks(partly_done_lags, AT_ONCE):
            await gather_results(self._add_unfinished(*partly_done) for partly_done in chunk)

    async def _add_unfinished(self, name: str, partition: TopicPartition, lag: Lag) -> None:
        """Add how many records of a lag are not done, and the age of the first one; nothing if counting fails.

        Before `rest_start`, the commit lists the records that are not done. From there on, all records count, and the
        log has their number. `first_range` is the first listed record, for its age; it is empty if none is listed.
        """
        topic = self._topics.get(partition.topic)
        if topic is None:
            return
        end = lag.high_watermark
        open_records = await self._positions.load_open(name, partition, lag.committed, lag.first_offset, end)
        first_offset = open_records.first_offset
        first_range = (topic, partition.partition, first_offset, min(first_offset + 1, open_records.rest_start))
        rest_range = (topic, partition.partition, open_records.rest_start, end)
        first, rest = await self._status.count_records([first_range, rest_range])
        if first is not None and rest is not None:
            seconds = compute_age_s(first if first.records else rest, self._now_ms)
            unfinished = Unfinished(open_records, open_records.listed_count + rest.records, seconds)
            self._add(name, partition, unfinished=unfinished)

    async def _add_retries(self) -> None:
        """Read the first unread records of each retry topic with a lag, and add for how long they have been due.

        If records after the committed offset are done, read at two offsets: at the first record that is not done, and
        at `rest_start`, from where on none is known to be done.
        """
        reads = []
        for name, group_lag in self._group_lags.items():
            for partition, lag in _select_unread(group_lag).items():
                topic = self._topics.get(partition.topic)
                if not (topic and RETRY_TOPIC.fullmatch(topic.name)):
                    continue
                offsets = {lag.first_offset}
                if unfinished := self._evidence.get((name, partition), NO_EVIDENCE).unfinished:
                    offsets = {unfinished.open_records.first_offset, unfinished.open_records.rest_start}
                reads += [(name, partition, Read(topic, partition.partition, at, RETRY_READ_BYTES)) for at in offsets]
        for chunk in split_into_chunks(reads, AT_ONCE):
            results = await self._logs.read([read for _, _, read in chunk], max_bytes=CHUNK_BYTES_MAX)
            for (name, partition, read), result in zip(chunk, results, strict=True):
                if not isinstance(result, KafkaError):
                    with contextlib.suppress(KafkaError):  # a damaged batch
                        self._add_overdue(name, partition, read.offset, result)

    def _add_overdue(self, name: str, partition: TopicPartition, offset: int, result: ReadResult) -> None:
        """Add for how long the retries in `result`, which were read at `offset`, have been due.

        Normally, these are the first retries that the group has not read. But a read before `rest_start` begins at a
        retry that was read and is not done yet. That only corrects how long the unfinished records have waited.
        """
        overdue_s = _list_overdue_s(name, offset, result, self._now_ms)
        unfinished = self._evidence.get((name, partition), NO_EVIDENCE).unfinished
        if unfinished is None or offset == unfinished.open_records.rest_start:
            self._add(name, partition, overdue_s=overdue_s)
        elif overdue_s:  # a retry waits from its planned time on, and not from when it was written
            self._add(name, partition, unfinished=unfinished._replace(seconds=max(0.0, overdue_s[0])))

    async def _add_first_positions(self) -> None:
        for chunk in split_into_chunks(list(self._group_lags.items()), AT_ONCE):
            await gather_results(self._add_wanted(name, group_lag) for name, group_lag in chunk)

    async def _add_wanted(self, name: str, group_lag: GroupLag) -> None:
        """Add which records a group wants in the partitions without a commit: those from where it has begun.

        This applies if its consumer is known to have begun at the end of the log, and so will never read earlier
        records.
        """
        lags = {key: lag for key, lag in _select_unread(group_lag).items() if lag.committed is NO_COMMIT}
        if not lags or group_lag.group is None:
            return
        topics = self._topics.all()
        offsets = await load_first_offsets(self._activity, name, group_lag.group, list(lags), topics)
        ranges = {}
        for partition, offset in offsets.items():
            lag = lags[partition]
            if offset <= lag.high_watermark:  # otherwise the log has lost records
                start = max(offset, lag.first_offset)
                ranges[partition] = (topics[partition.topic], partition.partition, start, lag.high_watermark)
        counts = await self._status.count_records(list(ranges.values()))
        for partition, count in zip(ranges, counts, strict=True):
            if count is not None:
                wanted = Wanted(offsets[partition], count.records, compute_age_s(count, self._now_ms))
                self._add(name, partition, wanted=wanted)


async def _try_in_time(load: Callable[[], Awaitable[None]]) -> None:
    with contextlib.suppress(KafkaError, TimeoutError):
        async with asyncio.timeout(WAIT_S):
            await load()


def _select_unread(group_lag: GroupLag) -> dict[TopicPartition, Lag]:
    """Return the partitions in which a consumer group has a lag."""
    return {
        partition: lag
        for partition, lag in group_lag.partitions.items()
        if not isinstance(lag, KafkaError) and lag.records and lag.backlog is None
    }


def _list_unowned(group_lag: GroupLag) -> list[TopicPartition]:
    """Return the partitions of a consumer group that no member reads. The placeholder of a rename reads nothing."""
    group = group_lag.group
    if group is None or group.type == "share":
        return []
    owned = {field for field, owner in find_partition_owners(group).items() if not is_placeholder(owner)}
    return [partition for partition in group_lag.partitions if f"{partition.topic}:{partition.partition}" not in owned]


def _list_overdue_s(group: str, offset: int, result: ReadResult, now_ms: int) -> list[float]:
    """Return for how long the records from `offset` on have been due, as far as they are retries of this group.

    The list ends with the first retry whose time has not come, which is negative, or at `RETRIES_MAX`. A retry is not
    due before it was written: one that a user has sent again has an earlier time in its header
    (`client/failure_headers.py`).
    """
    overdue_s: list[float] = []
    for stored in result.batches:
        header = read_header(stored.batch)
        if header.control:
            continue
        for record in iter_records(stored.batch):
            if stored.base_offset + record.offset - header.base_offset < offset:
                continue
            headers = dict(record.headers)
            due_ms = headers.get("redbroker-due-ms") or b""
            if headers.get("redbroker-group") != group.encode() or not due_ms.isdigit() or len(due_ms) > 18:
                return overdue_s
            overdue_s.append((now_ms - max(int(due_ms), min(record.timestamp, now_ms))) / 1000)
            if overdue_s[-1] < 0 or len(overdue_s) == RETRIES_MAX:
                return overdue_s
    return overdue_s
