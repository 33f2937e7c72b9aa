"""Reports about job queues. A queue is a share group that reads the topic with its name.

A queue with priorities also reads `NAME.high` and `NAME.low`. Jobs that failed for the last time are in `NAME.dlq`.

The modules of jobs are imported only when a report needs them. Otherwise, each worker and command would load pydantic.
"""

import codecs
import contextlib
import time
from collections.abc import Collection
from typing import TYPE_CHECKING, Final, NotRequired, TypedDict, cast

from redbroker.admin.reports import ReportRequest, groups
from redbroker.admin.reports.groups import GroupSnapshot
from redbroker.admin.reports.outages import OutageRow
from redbroker.admin.reports.topics import count_records_in_ranges
from redbroker.base.errors import ErrorCode, KafkaError, UsageError, value_or_raise
from redbroker.base.logs import to_string_or_base64
from redbroker.base.types import split_into_chunks
from redbroker.engine.log.dead_letter_states import load_partition_letter_states
from redbroker.engine.log.log import gather_results
from redbroker.engine.metadata.configs import list_queue_topics
from redbroker.engine.shares.delayed import RecordLocation
from redbroker.features.jobs.admin.limit_reports import LimitRow, count_running, load_limits
from redbroker.features.jobs.admin.set_reports import SetRow, list_sets
from redbroker.features.jobs.storage.finished import FinishedJobs
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.security.permissions import Permission
from redbroker.wire.records import iter_records

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

QUEUES_AT_ONCE = 50
DELAYED_JOBS_MAX = 10
"""A snapshot has so many of the next delayed jobs."""
DELAYED_JOB_BYTES_MAX = 65_536
"""A worker sends so many bytes of the key, and of the value, of a delayed job."""
SHORT_JOB_BYTES = 1_000
"""Enough of a key or value for a row of a table."""
WHOLE_JOB_BYTES = 1 << 30
"""More than any job has."""
BEFORE_VALUE_BYTES = 2_000
"""Enough for what usually comes before the value in the batch of a job: the header of the batch, and the key."""
NUMBER_KEYS: Final = ("waiting", "running", "retrying", "delayed", "dead_letters", "workers", "oldest_s")
"""The keys of a `QueueRow` that have numbers."""


class QueueRow(TypedDict):
    """The numbers of a queue. If a partition cannot be read, they are None, and `error` has the reason."""

    queue: str
    waiting: int | None
    running: int | None
    retrying: int | None
    delayed: int | None
    dead_letters: int | None
    """Those that were resent or dismissed do not count. None if the reader may not see their topic."""
    workers: int | None
    """The number of processes that work on the queue."""
    oldest_s: float | None
    """The age of the oldest job that is not finished."""
    paused: bool
    limits: list[LimitRow]
    outages: list[OutageRow]
    """What its processes wait for now."""
    error: str | None


class ScheduleRow(TypedDict):
    """A schedule that sends jobs to a topic of a queue."""

    name: str
    topic: str
    every: str
    """A cron expression, or an interval such as `900000ms`."""
    tz: str
    next_ms: int


class FunctionRow(TypedDict):
    """The attempts of a job function in the last hour (`redbroker/features/jobs/storage/activity.py`)."""

    function: str
    per_minute: float
    succeeded: int
    failed: int
    expired: int
    """Jobs that were dropped because they did not start in time."""
    mean_s: float
    longest_s: float


class DelayedJobRow(TypedDict):
    """A job that waits for its time. A key or value that is not UTF-8 has the form `{"base64": …}`."""

    due_ms: int
    id: str
    unique: str | None
    key: str | dict[str, str] | None
    value: str | dict[str, str] | None
    is_cut: NotRequired[bool]
    """True if the row has only the beginning of a large key or value."""


class QueueSnapshot(GroupSnapshot, QueueRow):
    """The current state of a queue: the snapshot of its group, its row, and more details."""

    schedules: list[ScheduleRow]
    functions: list[FunctionRow]
    configs: dict[str, str] | None
    """The configs of the group, which limit workers with Kafka's clients. None without the permission to see them."""
    next_delayed: list[DelayedJobRow] | None
    """None unless the reader may read all topics of the queue."""
    sets: list[SetRow] | None
    """None unless it was asked for, and the reader may read all topics."""
    has_more_sets: bool
    held_by: list[str | None] | None
    """The other groups that keep finished jobs beyond `keep`, because they have not read them.

    A name is None if the reader may not see the group. The list is None if it cannot be loaded.
    """


class JobRow(TypedDict):
    """An unfinished job (`redbroker/features/jobs/storage/listing.py`). What is unknown, or does not apply, is None."""

    name: str
    id: str
    unique: str | None
    function: str | None
    arguments: str | None
    priority: str
    record: str | None
    state: str
    sent_ms: int | None
    due_ms: int | None
    attempt: int
    process: str | None
    running_s: float | None
    error: str | None


class JobPage(TypedDict):
    """A page of the jobs in one state."""

    jobs: list[JobRow]
    next: str | None
    """The option `after` for the next page, or None on the last one."""


async def is_queue(engine: Engine, name: str) -> bool:
    """Reload the topics, and return whether both a topic and a share group have this name."""
    await engine.topics.reload()  # an app may have just created it
    if not engine.topics.get(name):
        return False
    group = await engine.groups.get(name)
    return group is not None and group.type == "share"


async def load_all_rows(engine: Engine, request: ReportRequest) -> list[QueueRow]:
    """Return a row for each queue whose group and topic the reader may see, sorted by name."""
    await engine.topics.reload()
    share_groups = await engine.groups.list(types=("share",))
    names = [group.name for group in share_groups if engine.topics.get(group.name)]
    visible_names = [name for name in names if request.sees_group(name) and request.sees_topic(name)]
    return await load_rows(engine, sorted(visible_names), request)


async def load_rows(engine: Engine, names: Collection[str], request: ReportRequest) -> list[QueueRow]:
    """Return a row for each of these queues. One that cannot be read has a row with the error."""
    rows: list[QueueRow] = []
    for chunk in split_into_chunks(list(names), QUEUES_AT_ONCE):
        results = await gather_results(_load_row(engine, name, request) for name in chunk)
        for name, result in zip(chunk, results, strict=True):
            if isinstance(result, KafkaError):
                rows.append(_build_error_row(engine, name, request.redact_error(str(result))))
            else:
                rows.append(result)
    return rows


async def _load_row(engine: Engine, name: str, request: ReportRequest) -> QueueRow:
    """Return the row of a queue. Raises `KafkaError` if it is gone, or if the reader may not see all its topics."""
    if not all(map(request.sees_topic, list_queue_topics(engine.topics.all(), name))):
        raise KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED, "You may not describe the topics of its priorities.")
    group_snapshot = await groups.load_snapshot(engine, request._replace(name=name))
    if group_snapshot is None:
        raise KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, "It was just deleted.")
    return await _summarize_group(engine, group_snapshot, request)


def _build_error_row(engine: Engine, name: str, error: str) -> QueueRow:
    return {
        "queue": name,
        "waiting": None,
        "running": None,
        "retrying": None,
        "delayed": None,
        "dead_letters": None,
        "workers": None,
        "oldest_s": None,
        "paused": engine.topics.configs.is_paused(name),
        "limits": [],
        "outages": [],
        "error": error,
    }


async def _summarize_group(engine: Engine, group_snapshot: GroupSnapshot, request: ReportRequest) -> QueueRow:
    """Return the row of a queue: add up the partitions in the snapshot of its group, and count its dead letters."""
    name = group_snapshot["group"]
    partitions = group_snapshot["partitions"]
    dead_letter_topic = engine.topics.configs.get_dead_letter_topic(name)
    dead_letters = None
    if request.sees_topic(dead_letter_topic):
        dead_letters = await _count_dead_letters(engine, dead_letter_topic)
    limits = await load_limits(engine, name)
    locked_count = sum(row["running"] or 0 for row in partitions)
    running_count = count_running(locked_count, limits)
    unlocked_count = sum(row["waiting"] or 0 for row in partitions)
    return {
        "queue": name,
        "waiting": unlocked_count + locked_count - running_count,
        "running": running_count,
        "retrying": sum(row["retrying"] or 0 for row in partitions),
        "delayed": sum(row["delayed"] or 0 for row in partitions),
        "dead_letters": dead_letters,
        "workers": len(group_snapshot["members"]),
        "oldest_s": group_snapshot["lag_s"],
        "paused": engine.topics.configs.is_paused(name),
        "limits": limits,
        "outages": group_snapshot["outages"],
        "error": None,
    }


async def _count_dead_letters(engine: Engine, topic_name: str) -> int:
    """Count the records of a topic that are neither resent nor dismissed. A topic that does not exist has none."""
    topic = engine.topics.get(topic_name)
    if topic is None:
        return 0
    results = await engine.log.bounds([(topic, partition) for partition in range(topic.partitions)])
    ranges = [
        (partition, bounds.log_start_offset, bounds.high_watermark)
        for partition, bounds in enumerate(map(value_or_raise, results))
    ]
    closed_count = 0
    for partition, start, end in ranges:
        letter_states = await load_partition_letter_states(engine.storage, engine.log.partitions.get(topic, partition))
        closed_count += letter_states.closed.count(start, end)
    stored_count = sum(await count_records_in_ranges(engine, topic, ranges))
    return stored_count - closed_count


async def load_snapshot(engine: Engine, request: ReportRequest) -> QueueSnapshot | None:
    """Return the current state of the requested queue, or None if it does not exist.

    Options leave out what the caller does not show. With `schedules="none"` or `next_delayed="none"`, that list is
    empty. With `next_delayed="short"`, it has only the beginning of each job. Job sets are only listed with
    `sets="first"`.
    """
    from redbroker.features.jobs.storage.activity import load_function_stats
    from redbroker.features.jobs.storage.changes import QueueChanges

    name = request.name
    if not await is_queue(engine, name):
        return None
    group_snapshot = await groups.load_snapshot(engine, request)
    if group_snapshot is None:
        return None
    topics = QueueChanges(engine, name).topics
    schedules = [] if request.options.get("schedules") == "none" else await _load_schedules(engine, topics)
    may_read_jobs = all(request.allows(Permission.READ_TOPIC, topic.name) for topic in topics)
    configs = dict(sorted(engine.topics.configs.get_group_configs(name).items()))
    row = await _summarize_group(engine, group_snapshot, request)
    functions = cast("list[FunctionRow]", await load_function_stats(engine, name))
    may_see_configs = request.allows(Permission.DESCRIBE_CONFIGS_GROUP, name)
    next_delayed = await _load_next_delayed(engine, topics, request) if may_read_jobs else None
    sets = None
    has_more_sets = False
    if may_read_jobs and request.options.get("sets") == "first":  # with the id of a set, a sender can add members
        sets, has_more_sets = await list_sets(engine, name, topics)
    held_by = None
    with contextlib.suppress(KafkaError):  # the master of any group can be unreachable
        holding_groups = await _find_holding_groups(engine, name, topics)
        held_by = [group if request.sees_group(group) else None for group in holding_groups]
    return {
        **group_snapshot,
        **row,
        "schedules": schedules,
        "functions": functions,
        "configs": configs if may_see_configs else None,
        "next_delayed": next_delayed,
        "sets": sets,
        "has_more_sets": has_more_sets,
        "held_by": held_by,
    }


async def _find_holding_groups(engine: Engine, queue: str, topics: Collection[Topic]) -> list[str]:
    """Return the other groups that have not read jobs of a queue that are older than its `keep`, sorted by name."""
    keep_rule = engine.topics.configs.find_queue_retention(queue)
    if keep_rule is None:
        return []
    _, keep_ms = keep_rule
    now_ms = int(time.time() * 1000)
    find_groups_behind = engine.part(FinishedJobs).find_groups_behind
    holding_groups = set()
    for topic in topics:
        for partition in range(topic.partitions):
            share = engine.shares.of(topic, partition, queue)
            end_offset, positions = await find_groups_behind(share, keep_ms, now_ms)
            # Count the records, because a group may only be behind by a marker.
            ranges = [(partition, position.offset, end_offset) for position in positions]
            counts = await count_records_in_ranges(engine, topic, ranges)
            holding_groups |= {position.group for position, count in zip(positions, counts, strict=True) if count}
    return sorted(holding_groups)


async def _load_schedules(engine: Engine, topics: Collection[Topic]) -> list[ScheduleRow]:
    """Return the schedules of these topics. Those of one topic are sorted by name."""
    from redbroker.features.jobs.rules.timetable import split_timetable

    rows: list[ScheduleRow] = []
    for topic in topics:
        schedules = await engine.part(JobParts).schedules.load_all(topic)
        for name, schedule in sorted(schedules.items()):
            every, tz = split_timetable(schedule.text)
            rows.append({"name": name, "topic": topic.name, "every": every, "tz": tz, "next_ms": schedule.next_ms})
    return rows


async def _load_next_delayed(engine: Engine, topics: Collection[Topic], request: ReportRequest) -> list[DelayedJobRow]:
    """Return the `DELAYED_JOBS_MAX` delayed jobs of these topics that are due first. Unreadable ones are left out.

    Jobs can be large. So this first lists only the times and ids in each partition, and then loads the earliest jobs.
    """
    extent = request.options.get("next_delayed")
    if extent == "none":
        return []
    is_worker = engine.workers.node_id >= 0  # commands and apps have no node id
    if extent == "short":
        bytes_max = SHORT_JOB_BYTES
    elif is_worker:
        bytes_max = DELAYED_JOB_BYTES_MAX
    else:
        bytes_max = WHOLE_JOB_BYTES
    partitions = [(topic, partition) for topic in topics for partition in range(topic.partitions)]
    # The time 0 and the empty id sort before those of all jobs, so each listing starts at the earliest job.
    listings = await gather_results(
        engine.delayed.list_waiting_after(topic, partition, due_ms=0, id="", count=DELAYED_JOBS_MAX)
        for topic, partition in partitions
    )
    candidates = []
    for partition_index, listing in enumerate(listings):
        if isinstance(listing, KafkaError):
            continue
        for rank, (due_ms, job_id) in enumerate(listing):
            candidates.append((due_ms, job_id, partition_index, rank))
    rows: list[DelayedJobRow] = []
    for _, job_id, partition_index, rank in sorted(candidates)[:DELAYED_JOBS_MAX]:
        topic, partition = partitions[partition_index]
        with contextlib.suppress(KafkaError):
            if row := await _load_delayed_job(engine, topic, partition, rank, job_id, bytes_max=bytes_max):
                rows.append(row)
    return rows


async def _load_delayed_job(
    engine: Engine, topic: Topic, partition: int, rank: int, job_id: str, *, bytes_max: int
) -> DelayedJobRow | None:
    """Load the delayed job `job_id`, and return its row. `rank` is its index in the order of due times.

    The key and the value are cut off after `bytes_max`. The result is None if another job has this rank now, because
    the queue has just changed.
    """
    from redbroker.features.jobs.storage.batches import parse_job_start

    job = await engine.delayed.load_start(topic, partition, rank, start_bytes=bytes_max + BEFORE_VALUE_BYTES)
    if job is None or job.id != job_id:
        return None
    key_and_value = parse_job_start(job.batch, value_bytes=bytes_max + 1)  # one more shows that it is cut
    if key_and_value is None:
        batch = await engine.delayed.load_waiting_batch(RecordLocation(topic, partition, job_id))
        record = next(iter_records(batch), None) if batch else None
        if record is None:
            return None
        key_and_value = (record.key, record.value)
    key, value = key_and_value
    row: DelayedJobRow = {
        "due_ms": job.due_ms,
        "id": job.id,
        "unique": job.unique or None,
        "key": _format_start(key, bytes_max),
        "value": _format_start(value, bytes_max),
    }
    if max(len(key or b""), len(value or b"")) > bytes_max:
        row["is_cut"] = True
    return row


def _format_start(data: bytes | None, bytes_max: int) -> str | dict[str, str] | None:
    """Return up to `bytes_max` of a key or value for JSON. UTF-8 is cut between characters, so it stays a string."""
    if data is None:
        return None
    if len(data) > bytes_max:
        with contextlib.suppress(UnicodeDecodeError):
            return codecs.getincrementaldecoder("utf-8")().decode(data[:bytes_max])
    return to_string_or_base64(data[:bytes_max])


async def load_jobs(engine: Engine, request: ReportRequest) -> JobPage | None:
    """Return the page of a queue's jobs that the options `state`, `after` and `limit` select. None without the queue.

    Raises `UsageError` for a wrong option, and TOPIC_AUTHORIZATION_FAILED unless the reader may read all its topics.
    """
    from redbroker.features.jobs.storage.listing import list_jobs

    state = request.options.get("state", "")
    after = request.options.get("after", "")
    limit = request.options.get("limit", "")
    is_valid_limit = limit.isdecimal() and len(limit) < 10  # at most nine digits
    if not is_valid_limit:
        raise UsageError(f"a page cannot have {limit[:20] or 'no number of'} jobs")
    exists = await is_queue(engine, request.name)  # this reloads the topics, which the next check needs
    topics = list_queue_topics(engine.topics.all(), request.name)
    if not all(request.allows(Permission.READ_TOPIC, topic) for topic in topics):
        raise KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED, "You may not read all topics of the queue.")
    if not exists:
        return None
    return cast(JobPage, await list_jobs(engine, request.name, state, after=after, limit=int(limit)))
