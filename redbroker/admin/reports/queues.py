"""Reports about job queues. A queue is a share group that reads the topic with its name.

A queue with priorities also reads `NAME.high` and `NAME.low`. Jobs that failed for the last time are in `NAME.dlq`.
Reports about one queue are None if it does not exist.

    row        {queue, waiting, delayed, running, retrying, dead_letters, workers, oldest_s, paused, error}
    snapshot   a row, the snapshot of the group (groups.py), and {schedules: [{name, topic, every, tz, next_ms}],
               next_delayed: [{due_ms, id, unique, key, value}], configs: {name: value},
               functions: [{function, per_minute, succeeded, failed, mean_s, longest_s}]}

`workers` is the number of processes, and `oldest_s` the age of the oldest job that is not finished. Dead letters that
were resent do not count. `configs` are those of the group, which limit workers with Kafka's clients. If a partition
cannot be read, `error` has the reason, and the numbers are None. Without the right to them, `dead_letters`,
`next_delayed` and `configs` are None. A worker returns only the beginning of a large job, with `is_cut`.

The modules of jobs are imported when a report needs them: each worker and command would load pydantic.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

from redbroker.admin.reports import Question, groups
from redbroker.admin.reports.topics import records_in_ranges
from redbroker.base.errors import ErrorCode, KafkaError, UsageError, raised
from redbroker.base.logs import text_or_base64
from redbroker.base.types import split_into_chunks
from redbroker.engine.log.log import values
from redbroker.engine.log.offset_ranges import load_resent
from redbroker.security.permissions import Permission
from redbroker.wire.records import iter_records

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

AT_ONCE = 50
DELAYED_SHOWN = 10
SHOWN_BYTES = 65_536
NUMBERS = (*groups.BACKLOG, "dead_letters", "workers", "oldest_s")


def topic_names(topics: Collection[str], queue: str) -> list[str]:
    """The topic of a queue, and those of its priorities that are among `topics`. A right on a queue needs them all."""
    return [queue, *(each for each in (f"{queue}.high", f"{queue}.low") if each in topics)]


async def exists(engine: Engine, name: str) -> bool:
    """Whether there is a queue with this name."""
    await engine.topics.reload()  # an app may have just created it
    group = await engine.groups.get(name) if engine.topics.get(name) else None
    return group is not None and group.type == "share"


async def rows(engine: Engine, asked: Question) -> list[dict[str, Any]]:
    """One row for each visible queue."""
    await engine.topics.reload()
    names = [each.name for each in await engine.groups.list(types=("share",)) if engine.topics.get(each.name)]
    return await rows_of(engine, sorted(filter(asked.sees_topic, filter(asked.sees_group, names))), asked)


async def rows_of(engine: Engine, names: Collection[str], asked: Question) -> list[dict[str, Any]]:
    """One row for each of these queues."""

    async def row(name: str) -> dict[str, Any]:
        if not all(map(asked.sees_topic, topic_names(engine.topics.all(), name))):
            raise KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED, "You may not describe the topics of its priorities.")
        if (seen := await groups.snapshot(engine, asked._replace(name=name))) is None:
            raise KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, "It was just deleted.")
        return await _row(engine, seen, asked)

    rows: list[dict[str, Any]] = []
    for some in split_into_chunks(list(names), AT_ONCE):
        for name, found in zip(some, await values(map(row, some)), strict=True):
            known = {"queue": name} | dict.fromkeys(NUMBERS) | {"paused": engine.topics.configs.is_paused(name)}
            rows.append(known | {"error": asked.shown(str(found))} if isinstance(found, KafkaError) else found)
    return rows


async def snapshot(engine: Engine, asked: Question) -> dict[str, Any] | None:
    """The current state of a queue."""
    from redbroker.jobs.activity import functions_of
    from redbroker.jobs.changes import QueueChanges
    from redbroker.jobs.timetable import times_of

    name = asked.name
    if not await exists(engine, name) or (seen := await groups.snapshot(engine, asked)) is None:
        return None
    topics = QueueChanges(engine, name).topics
    schedules = [
        {"name": key, "topic": topic.name, "every": every, "tz": tz, "next_ms": each.next_ms}
        for topic in topics
        for key, each in sorted((await engine.delayed.schedules(topic)).items())
        for every, tz in [times_of(each.text)]
    ]
    reads = all(asked.allows(Permission.READ_TOPIC, topic.name) for topic in topics)
    configs = dict(sorted(engine.topics.configs.of_group(name).items()))
    return (
        seen
        | await _row(engine, seen, asked)
        | {
            "schedules": schedules,
            "functions": await functions_of(engine, name),
            "configs": configs if asked.allows(Permission.DESCRIBE_CONFIGS_GROUP, name) else None,
            "next_delayed": await _next_delayed(engine, topics) if reads else None,
        }
    )


async def jobs(engine: Engine, asked: Question) -> dict[str, Any] | None:
    """A page of `redbroker/jobs/listing.py`, for the options `state`, `after` and `limit`. Raises `UsageError`."""
    from redbroker.jobs.listing import list_jobs

    state, after, limit = (asked.options.get(name, "") for name in ("state", "after", "limit"))
    if not (limit.isdecimal() and len(limit) < 10):
        raise UsageError(f"a page cannot have {limit[:20] or 'no number of'} jobs")
    is_queue = await exists(engine, asked.name)
    if not all(asked.allows(Permission.READ_TOPIC, each) for each in topic_names(engine.topics.all(), asked.name)):
        raise KafkaError(ErrorCode.TOPIC_AUTHORIZATION_FAILED, "You may not read all topics of the queue.")
    return await list_jobs(engine, asked.name, state, after=after, limit=int(limit)) if is_queue else None


async def _next_delayed(engine: Engine, topics: Collection[Topic]) -> list[dict[str, Any]]:
    """The first jobs that wait for their time. Only these are loaded, because jobs can be large."""
    partitions = [(topic, number) for topic in topics for number in range(topic.partitions)]
    times = await values(engine.delayed.after(*each, 0, "", DELAYED_SHOWN) for each in partitions)
    known = [(at, some) for at, some in enumerate(times) if not isinstance(some, KafkaError)]
    first = sorted((job, at, skip) for at, some in known for skip, job in enumerate(some))[:DELAYED_SHOWN]
    rows = list[dict[str, Any]]()
    most = SHOWN_BYTES if engine.workers.node_id >= 0 else None
    for (_, id), at, skip in first:
        with contextlib.suppress(KafkaError):
            rows += [
                {"due_ms": each.due_ms, "id": each.id, "unique": each.unique or None}
                | {"key": text_or_base64(key and key[:most]), "value": text_or_base64(value and value[:most])}
                | ({"is_cut": True} if most and max(len(key or b""), len(value or b"")) > most else {})
                for each in await engine.delayed.next(*partitions[at], 1, skip)
                if each.id == id  # otherwise the queue has just changed
                for _, _, key, value, _ in iter_records(each.batch)
            ]
    return rows


async def _row(engine: Engine, seen: Mapping[str, Any], asked: Question) -> dict[str, Any]:
    """The row of a queue, from the snapshot of its group."""
    name = seen["group"]
    dlq = engine.topics.configs.letters_of(name)
    return {
        "queue": name,
        **{state: sum(row[state] for row in seen["partitions"]) for state in groups.BACKLOG},
        "dead_letters": await _dead_letters(engine, dlq) if asked.sees_topic(dlq) else None,
        "workers": len(seen["members"]),
        "oldest_s": seen["lag_s"],
        "paused": engine.topics.configs.is_paused(name),
        "error": None,
    }


async def _dead_letters(engine: Engine, name: str) -> int:
    """The records of a topic that were not resent."""
    if (topic := engine.topics.get(name)) is None:
        return 0
    bounds = map(raised, await engine.log.bounds([(topic, number) for number in range(topic.partitions)]))
    ranges = [(number, each.log_start_offset, each.high_watermark) for number, each in enumerate(bounds)]
    resent = [(await load_resent(engine.storage, engine.log.partitions.get(topic, n))).count(*at) for n, *at in ranges]
    return sum(await records_in_ranges(engine, topic, ranges)) - sum(resent)
