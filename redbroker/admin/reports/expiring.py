"""Loads which due records of a group have used up three quarters of their retention, by age or by size.

They are `Expiring`, unless the group owes them and the default retention will keep them: then they are `Held`.
"""

import math
from collections.abc import Collection
from typing import TYPE_CHECKING, Literal, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.types import split_into_chunks
from redbroker.engine.groups.lag import find_owed_topics
from redbroker.engine.health.status import AT_ONCE
from redbroker.engine.log.log import gather_results

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag import GroupLag, Lag
    from redbroker.engine.health.status import PartitionStatus
    from redbroker.engine.metadata.topic import Topic

USED_SHARE = 0.75
WAIT_S_MIN = 30.0
"""Younger records may only wait for the next commit of a healthy reader."""


class Expiring(NamedTuple):
    """The due records in the partitions of a topic that will lose some soon.

    The first can be deleted in `left_s`, because of `config`. It passed `USED_SHARE` about `warned_s` ago.
    `raised_limit` is a value of that config of which it has used at most half.
    """

    records: int
    left_s: float
    warned_s: float
    config: Literal["retention.ms", "retention.bytes"]
    raised_limit: int


class Held(NamedTuple):
    """The records of a topic that stay for a group beyond their age, their estimated size, and the age of the first."""

    records: int
    nbytes: int
    age_s: float


def find_kept_topics(engine: Engine, group_lag: GroupLag) -> frozenset[str]:
    """Return the topics in which no record is deleted by age before this group has handled it."""
    topics = filter(None, map(engine.topics.get, find_owed_topics(group_lag)))
    return frozenset(topic.name for topic in topics if engine.topics.configs.has_default_retention(topic))


async def load_held(engine: Engine, group_lag: GroupLag, kept_topics: Collection[str]) -> dict[str, Held]:
    """Return what stays for a group in each of its `kept_topics`, if the oldest record has used `USED_SHARE`."""
    lags_by_topic: dict[str, dict[int, Lag]] = {}
    for (name, index), lag in group_lag.partitions.items():
        if name in kept_topics and not isinstance(lag, KafkaError) and lag.due:
            lags_by_topic.setdefault(name, {})[index] = lag
    held = {}
    for name, lags in lags_by_topic.items():
        topic = engine.topics.get(name)
        age_s = max(lag.due_s for lag in lags.values())
        if topic and topic.deleting and _is_old(topic, age_s):
            statuses = await engine.status.load_partitions([(topic, index) for index in lags])
            nbytes = sum(map(_estimate_unread_bytes, statuses, lags.values()))
            held[name] = Held(sum(lag.due for lag in lags.values()), round(nbytes), age_s)
    return held


async def load_expiring(engine: Engine, group_lag: GroupLag, now_ms: int) -> dict[str, Expiring]:
    """Return, by topic, the unread records of a group that retention will delete soon, by age or by size.

    This reads nothing for partitions in which the group keeps up.
    """
    kept_topics = find_kept_topics(engine, group_lag)
    late_partitions = []
    for (name, index), lag in group_lag.partitions.items():
        if isinstance(lag, KafkaError) or lag.seconds < WAIT_S_MIN or not _count_wanted(lag):
            continue
        topic = engine.topics.get(name)
        if topic and topic.deleting and (topic.retention_bytes >= 0 or _is_old(topic, lag.seconds)):
            late_partitions.append((topic, index, lag))

    by_topic: dict[str, Expiring] = {}
    for chunk in split_into_chunks(late_partitions, AT_ONCE):
        by_age = await gather_results(_check_age(engine, *partition, now_ms, kept_topics) for partition in chunk)
        by_size = await gather_results(_check_size(engine, *partition) for partition in chunk)
        for (topic, _, lag), *results in zip(chunk, by_age, by_size, strict=True):
            candidates = [result for result in results if isinstance(result, Expiring)]
            if not candidates:
                continue
            records = _count_wanted(lag)
            if earlier := by_topic.get(topic.name):
                candidates.append(earlier)
                records += earlier.records
            first = min(candidates, key=lambda expiring: expiring.left_s)
            by_topic[topic.name] = first._replace(records=records)
    return by_topic


def _count_wanted(lag: Lag) -> int:
    """Return the records that the group must still read. Retention does not wait for a pause or a planned retry."""
    return lag.records - lag.done if lag.not_due in ("paused", "planned") else lag.due


def _is_old(topic: Topic, age_s: float) -> bool:
    return topic.retention_ms >= 0 and age_s * 1000 >= USED_SHARE * topic.retention_ms


async def _check_age(
    engine: Engine, topic: Topic, index: int, lag: Lag, now_ms: int, kept_topics: Collection[str]
) -> Expiring | None:
    """Return a warning if the first record that the group needs has used `USED_SHARE` of retention.ms, else None."""
    # If the group does not need the first records of its lag, their age does not count.
    age_s = lag.due_s if lag.wanted_from > lag.first_offset else lag.seconds
    if topic.name in kept_topics or not _is_old(topic, age_s):
        return None
    offset = max(lag.first_offset, lag.wanted_from)
    # A result of a stream can have an old timestamp, but ages only from its append.
    age_s = min(age_s, (now_ms - await _load_write_time_ms(engine, topic, index, offset)) / 1000)
    if age_s < WAIT_S_MIN or not _is_old(topic, age_s):
        return None
    if not topic.tiered:  # there, a search could download objects
        cutoff_ms = max(0, now_ms - round(USED_SHARE * topic.retention_ms))
        [first_young] = await engine.log.find_time([(topic, index, cutoff_ms)], fail_fast=True)
        if isinstance(first_young, tuple) and first_young[0] < offset:  # records expire only after all before them
            return None
    retention_s = topic.retention_ms / 1000
    return Expiring(
        records=_count_wanted(lag),
        left_s=max(0.0, retention_s - age_s),
        warned_s=min(age_s, retention_s) - USED_SHARE * retention_s,
        config="retention.ms",
        raised_limit=_raise_limit(topic.retention_ms, used=age_s * 1000),
    )


async def _load_write_time_ms(engine: Engine, topic: Topic, index: int, offset: int) -> int:
    """Return when a stream has appended a record, which ages from then on (`write_times.lua`). Otherwise return 0."""
    key = engine.log.partitions.get(topic, index).keys.state
    entries = await engine.storage.call(key, "HGET", key, "write_times") or b""
    for entry in entries.split():  # the newest first
        first_offset, _, time_ms = entry.split(b":")[:3]
        if int(first_offset) <= offset:
            return int(time_ms)
    return 0


async def _check_size(engine: Engine, topic: Topic, index: int, lag: Lag) -> Expiring | None:
    """Return a warning if the unread records have `USED_SHARE` of retention.bytes, else None.

    It estimates as if the backlog went on growing as it has since its first record.
    """
    if topic.retention_bytes < 0:
        return None
    [status] = await engine.status.load_partitions([(topic, index)])
    unread_bytes = _estimate_unread_bytes(status, lag)
    used_share = unread_bytes / max(1, topic.retention_bytes)
    if used_share < USED_SHARE:
        return None
    filling_s = lag.seconds / used_share
    return Expiring(
        records=_count_wanted(lag),
        left_s=max(0.0, filling_s - lag.seconds),
        warned_s=lag.seconds - USED_SHARE * filling_s,
        config="retention.bytes",
        raised_limit=_raise_limit(topic.retention_bytes, used=unread_bytes),
    )


def _estimate_unread_bytes(status: PartitionStatus | None, lag: Lag) -> float:
    """Return the size of a partition from the first record that a group needs, as if all records had one size."""
    if status is None or status.log_end_offset <= status.log_start_offset:
        return 0
    first_offset = max(lag.first_offset, lag.wanted_from, status.log_start_offset)
    unread_share = (status.log_end_offset - first_offset) / (status.log_end_offset - status.log_start_offset)
    return unread_share * max(status.nbytes, status.bucket_bytes)


def _raise_limit(limit: int, *, used: float) -> int:
    """Return a multiple of a limit, so that the advice does not change every second."""
    unit = max(1, limit)
    return 2 * unit * math.ceil(used / unit)
