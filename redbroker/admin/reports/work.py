"""Reports about whose work is in a topic, and how much of it is done. `admin/effects.py` turns this into sentences."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Literal, NamedTuple, NotRequired, TypedDict
from urllib.parse import unquote

from redbroker.admin.reports.dead_letters import count_open_letters
from redbroker.admin.reports.last_services import find_last_services
from redbroker.admin.reports.topics import (
    count_records_in_ranges,
    load_reading_applications,
    require_topic,
    require_valid_ranges,
)
from redbroker.base.errors import KafkaError, value_or_raise
from redbroker.base.retry_topics import STEM_TOPIC_LENGTH, list_retry_stems, may_be_stem, read_retry_source
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.lag import find_owed_topics
from redbroker.engine.janitor.open_letters import keeps_letters_from
from redbroker.engine.log.dead_letter_states import load_partition_letter_states
from redbroker.engine.metadata.configs import DLQ, queue_of
from redbroker.engine.rules.share_group import ShareGroup
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import PartitionRange, ReportRequest
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag_types import GroupLag
    from redbroker.engine.metadata.topic import Topic

WorkKind = Literal["jobs", "letters", "retries", "source", "internal", "records", "failures"]
"""What the records of a topic are to their owner: the jobs or dead letters of a queue, the retries of a group, or the
source topic or an internal topic of a stream application. With the option `all_readers`, there are also the records
that any other group reads, and the failures of handlers, which are their dead letters."""


class WorkRow(TypedDict):
    """The work that a queue, group or stream application has in some ranges of a topic.

    If the reader may not see the owner, it is None, and the row has no other key but `kind`.
    """

    kind: WorkKind
    owner: str | None
    """It is empty for dead letters whose group is not known."""
    service: NotRequired[str]
    owed: NotRequired[int]
    """Those of the open records that the default retention keeps. It needs the option `all_readers`."""
    begins_at_end: NotRequired[bool]
    """Whether a share group with this name would skip the existing records if it had no offsets."""
    open: NotRequired[int]
    """The records that are not finished, not read, or open dead letters."""
    done: NotRequired[int]
    cancelled: NotRequired[int]
    delayed: NotRequired[int]
    """The delayed jobs, also due ones. They wait outside of the topic, so they count for the whole partition."""
    schedules: NotRequired[int]
    """The schedules of the topic. They wait outside of it, too, and count for partition 0."""


class _Counts(NamedTuple):
    """The numbers of a `WorkRow` for one partition."""

    open: int
    done: int = 0
    cancelled: int = 0
    delayed: int = 0


async def load_work(engine: Engine, extensions: ReportExtensions, request: ReportRequest) -> list[WorkRow]:
    """Return a row for each queue, group or application that has work in a topic, counted in the requested ranges."""
    topic = await require_topic(engine, request)
    require_valid_ranges(topic, request.ranges)
    owners = await _find_owners(engine, extensions, topic.name)
    if not owners and "all_readers" not in request.options:
        return []
    ranges = await _limit_to_logs(engine, topic, request.ranges)
    rows: list[WorkRow] = []
    for kind, owner in owners:
        rows.append(await _load_row(engine, extensions, kind, owner, topic, ranges))
    if "all_readers" in request.options:
        rows = await _add_all_readers(engine, topic, ranges, rows, await _list_groups(engine, request, rows))
    return [
        row if not row["owner"] or request.sees_group(row["owner"]) else {"kind": row["kind"], "owner": None}
        for row in rows
    ]


async def _limit_to_logs(engine: Engine, topic: Topic, ranges: Sequence[PartitionRange]) -> list[PartitionRange]:
    """Return the ranges with only the offsets that consumers can read."""
    results = await engine.log.bounds([(topic, partition) for partition, _, _ in ranges], fail_fast=True)
    stored_ranges = []
    for (partition, start, end), bounds in zip(ranges, map(value_or_raise, results), strict=True):
        stored_ranges.append((partition, max(start, bounds.log_start_offset), min(end, bounds.high_watermark)))
    return stored_ranges


async def _list_groups(engine: Engine, request: ReportRequest, own_rows: Sequence[WorkRow]) -> list[str]:
    """Return all groups, or only those in the option `groups` and the owners of these rows."""
    if "groups" not in request.options:
        return sorted(group.name for group in await engine.groups.list())
    owners = {row["owner"] for row in own_rows if row["owner"]}
    return sorted(owners.union(map(unquote, request.options["groups"].split())))


async def _add_all_readers(
    engine: Engine, topic: Topic, ranges: Sequence[PartitionRange], own_rows: Sequence[WorkRow], names: Sequence[str]
) -> list[WorkRow]:
    """Return the rows and those of all other groups with unhandled records, each with `owed` and `service`."""
    group_lags = dict(zip(names, map(value_or_raise, await engine.lags.read(names)), strict=True))
    rows = list(own_rows)
    counted_groups = {row["owner"] for row in own_rows if row["kind"] != "letters"}
    for name, group_lag in group_lags.items():
        if name not in counted_groups and (count := await _count_unhandled(engine, name, group_lag, topic, ranges)):
            rows.append({"kind": "records", "owner": name, "open": count})
    if not any(row["kind"] in ("jobs", "letters", "retries") for row in own_rows):
        rows += await _load_failure_rows(engine, topic, ranges)
    for row in rows:
        _add_group_facts(engine, row, topic.name, group_lags)
    return rows


def _add_group_facts(engine: Engine, row: WorkRow, topic: str, group_lags: Mapping[str, GroupLag]) -> None:
    """Add `owed` and `service` to a row, in place."""
    owner = row["owner"] or ""
    group_lag = group_lags.get(owner)
    if row["kind"] == "letters" and keeps_letters_from(engine.topics, owner):
        row["owed"] = row["open"]
    if group_lag is None or group_lag.group is None:
        return
    if row["kind"] not in ("letters", "failures") and topic in find_owed_topics(group_lag):
        row["owed"] = row["open"]
    services = find_last_services(group_lag.group)
    row["service"] = services.get(topic) or min(services.values(), default="")


async def _count_unhandled(
    engine: Engine, name: str, group_lag: GroupLag, topic: Topic, ranges: Sequence[PartitionRange]
) -> int:
    """Count the records in these ranges that a group has yet to handle. It is 0 if the group has left the topic."""
    kind: WorkKind = "jobs" if isinstance(group_lag.group, ShareGroup) else "records"
    count = 0
    for partition, start, end in ranges:
        lag = group_lag.partitions.get(TopicPartition(topic.name, partition))
        if isinstance(lag, KafkaError):
            raise lag
        if lag is None or not lag.records or lag.not_due in ("left", "renamed"):
            continue
        first_needed = max(start, lag.first_offset, lag.wanted_from)
        if first_needed < end:
            count += (await _count_work(engine, kind, name, topic, (partition, first_needed, end))).open
    return count


async def _load_failure_rows(engine: Engine, topic: Topic, ranges: Sequence[PartitionRange]) -> list[WorkRow]:
    """Return a row for each group whose handlers have open dead letters in these ranges."""
    rows: dict[str, WorkRow] = {}
    for failure, count in (await count_open_letters(engine, topic, ranges)).items():
        group = failure.group if failure else ""
        row = rows.setdefault(group, {"kind": "failures", "owner": group, "open": 0, "owed": 0})
        row["open"] += count
        if failure and keeps_letters_from(engine.topics, failure.source):
            row["owed"] += count
    return [rows[group] for group in sorted(rows)]


async def _load_row(
    engine: Engine,
    extensions: ReportExtensions,
    kind: WorkKind,
    owner: str,
    topic: Topic,
    ranges: Sequence[PartitionRange],
) -> WorkRow:
    """Count the unfinished and the finished records of one queue, group or application in these ranges of a topic."""
    configs = engine.topics.configs
    all_counts = [await _count_work(engine, kind, owner, topic, offsets) for offsets in ranges]
    # Schedules belong to the whole topic, so they are counted only once, for partition 0.
    schedule_count = 0
    if kind == "jobs" and any(partition == 0 for partition, _, _ in ranges):
        schedule_count = await extensions.count_schedules(engine, topic)
    resets_to_latest = configs.group_settings(owner).group_share_auto_offset_reset == "latest"
    return {
        "kind": kind,
        "owner": owner,
        "begins_at_end": resets_to_latest and not configs.is_queue(owner),
        "open": sum(counts.open for counts in all_counts),
        "done": sum(counts.done for counts in all_counts),
        "cancelled": sum(counts.cancelled for counts in all_counts),
        "delayed": sum(counts.delayed for counts in all_counts),
        "schedules": schedule_count,
    }


async def count_hidden_retries(engine: Engine, request: ReportRequest) -> dict[str, int]:
    """Count the waiting records in those retry topics of a group that the requesting user may not read.

    A member of the group asks for this, because it cannot look into these topics itself. `request.name` is the group,
    and the option `topic` names the topic whose records are retried. The result is empty unless the user may read that
    topic, and it omits retry topics in which nothing waits.
    """
    source_topic = request.options.get("topic", "")
    if not request.allows(Permission.READ_TOPIC, source_topic):
        return {}
    stems = list_retry_stems(source_topic, request.name)  # the names of its retry topics, without `.retry-N`
    waiting = Counter[str]()
    for name, topic in list(engine.topics.all().items()):
        stem, _, _ = name.rpartition(".retry-")
        if stem not in stems or request.allows(Permission.READ_TOPIC, name):
            continue
        results = await engine.log.bounds([(topic, partition) for partition in range(topic.partitions)])
        for partition, bounds in enumerate(map(value_or_raise, results)):
            whole_log = (partition, bounds.log_start_offset, bounds.high_watermark)
            counts = await _count_work(engine, "retries", request.name, topic, whole_log)
            waiting[name] += counts.open
    return {name: count for name, count in waiting.items() if count > 0}


async def find_queue_of_topic(engine: Engine, topic: str) -> str | None:
    """Return the name of the queue whose jobs are in a topic, also if its group was deleted. None if there is none."""
    candidates = dict.fromkeys((topic, queue_of(topic)))  # `mails.high` can be a queue, or a priority of `mails`
    for name in candidates:
        if engine.topics.configs.is_queue(name):
            return name
    for name in candidates:
        group = await engine.groups.get(name)
        if isinstance(group, ShareGroup) and (topic == name or topic in group.read_topics):
            return name
    return None


async def _find_owners(engine: Engine, extensions: ReportExtensions, topic: str) -> list[tuple[WorkKind, str]]:
    """Return each queue, group and stream application that uses a topic, as (kind, its name).

    The kind says what the topic is to it: its jobs, dead letters or retries, a source, or an internal topic.
    """
    owners: list[tuple[WorkKind, str]] = []
    for application in await load_reading_applications(engine, extensions, topic):
        is_internal = topic in application.internal_topics
        owners.append(("internal" if is_internal else "source", application.name))

    if queue := await find_queue_of_topic(engine, topic):
        owners.append(("jobs", queue))
    elif queue := await _find_queue_of_dead_letters(engine, topic):
        owners.append(("letters", queue))
    elif retry_match := re.fullmatch(r"(.+)\.retry-[0-9]+", topic):
        groups = await _find_retrying_groups(engine, stem=retry_match[1])
        owners += [("retries", group) for group in groups]
    elif not owners and topic.endswith(("-changelog", "-repartition")):
        group = await _find_kafka_streams_group(engine, topic)
        if group is not None:
            owners.append(("internal", group))

    configs = engine.topics.configs
    # The configs of a group can make any topic its dead letter topic.
    for group in configs.groups():
        group_configs = configs.get_group_configs(group)
        if topic in (group_configs.get(DLQ), group_configs.get("errors.deadletterqueue.topic.name")):
            owners.append(("letters", group))
    return list(dict.fromkeys(owners))


async def _find_queue_of_dead_letters(engine: Engine, topic: str) -> str | None:
    """Return the name of the queue if a topic is called `QUEUE.dlq`, else None."""
    if not topic.endswith(".dlq"):
        return None
    return await find_queue_of_topic(engine, topic.removesuffix(".dlq"))


async def _find_retrying_groups(engine: Engine, stem: str) -> list[str]:
    """Return the groups whose retry topics are called `STEM.retry-N`. A stem is made of a topic and a group.

    If no existing group has this stem, the group may have been deleted. Then its name is guessed: the stem is read as
    `TOPIC.GROUP`, with the first existing topic that it begins with.
    """
    prefix_topics = [topic for topic in engine.topics.all() if stem.startswith(f"{topic[:STEM_TOPIC_LENGTH]}.")]
    group_names = {group.name for group in await engine.groups.list()}
    possible_topics = [topic for topic in engine.topics.all() if may_be_stem(stem, topic)]

    def has_stem(group: str) -> bool:
        return any(stem in list_retry_stems(topic, group) for topic in possible_topics)

    retrying_groups = sorted(filter(has_stem, group_names))
    if not retrying_groups:  # their topic may have been deleted
        retrying_groups = sorted(group for group in group_names if read_retry_source(stem, group))
    if not retrying_groups and prefix_topics:
        group_start = len(prefix_topics[0]) + len(".")
        return [stem[group_start:]]
    return retrying_groups


async def _find_kafka_streams_group(engine: Engine, topic: str) -> str | None:
    """Return the group that owns an internal topic of Kafka Streams, or None.

    Such topics are called `GROUP-…`. If the names of several groups fit, the longest one is taken.
    """
    names = [group.name for group in await engine.groups.list() if topic.startswith(f"{group.name}-")]
    return max(names, key=len, default=None)


async def _count_work(engine: Engine, kind: WorkKind, owner: str, topic: Topic, offsets: PartitionRange) -> _Counts:
    """Count the unfinished and the finished records of a queue, group or application in a range of one partition.

    Jobs are counted by their state. A dead letter is unfinished while it is open. Other records are counted by
    the position of the group `owner`.
    """
    if kind == "jobs":
        return await _count_jobs(engine, owner, topic, offsets)
    partition, start, end = offsets
    if kind == "letters":
        letter_states = await load_partition_letter_states(engine.storage, engine.log.partitions.get(topic, partition))
        [stored_count] = await count_records_in_ranges(engine, topic, [offsets])
        return _Counts(open=stored_count - letter_states.closed.count(start, end))
    key = TopicPartition(topic.name, partition)
    commits = await engine.offsets.fetch(owner, [key])
    open_records = await engine.positions.load_open(owner, key, commits[key], start, end)
    read_count, unread_count = await _count_around(engine, topic, offsets, open_records.rest_start)
    listed_count = min(open_records.listed_count, read_count)  # compaction may have deleted some
    return _Counts(open=listed_count + unread_count, done=read_count - listed_count)


async def _count_jobs(engine: Engine, queue: str, topic: Topic, offsets: PartitionRange) -> _Counts:
    """Count the jobs of a queue in a range of one partition, by their state.

    The share group has not yet handed out the jobs from its `next_offset` on, so they are open. Earlier jobs are done,
    except the held ones: those that run, or wait for another attempt. Cancelled jobs are neither open nor done.
    """
    partition, start, end = offsets
    share = engine.shares.of(topic, partition, queue)
    state = await share.describe()
    acquired_count, new_count = await _count_around(engine, topic, offsets, state.next_offset)
    held_count = 0
    for first_held, last_held in await share.load_all_held_offsets():
        overlap = min(last_held + 1, end) - max(first_held, start)
        held_count += max(0, overlap)
    cancelled_count = await share.count_cancelled(start, end - 1)
    cancelled_acquired = 0
    if cancelled_count:
        cancelled_acquired = await share.count_cancelled(start, min(end, state.next_offset) - 1)
    cancelled_new = cancelled_count - cancelled_acquired
    return _Counts(
        open=max(0, held_count + new_count - cancelled_new),
        done=max(0, acquired_count - held_count - cancelled_acquired),
        cancelled=cancelled_count,
        delayed=state.later + state.late,  # those that are not due yet, and due ones that are not in the log yet
    )


async def _count_around(engine: Engine, topic: Topic, offsets: PartitionRange, split_offset: int) -> tuple[int, int]:
    """Return how many records of a range are before `split_offset`, and how many are at or after it."""
    partition, start, end = offsets
    range_before = (partition, start, min(end, split_offset))
    range_after = (partition, max(start, split_offset), end)
    count_before, count_after = await count_records_in_ranges(engine, topic, [range_before, range_after])
    return count_before, count_after
