"""Job queues: what waits, runs and has failed. A queue is a share group that reads the topic with its name.

A queue with priorities also reads `NAME.high` and `NAME.low`. Jobs that failed for the last time are in `NAME.dlq`.

    row        {queue, waiting, delayed, running, retrying, dead_letters, workers, oldest_s, error}
    snapshot   a row, with {schedules: [{name, topic, every, tz, next_ms}], configs: {name: value}}, and the snapshot of
               the group (reports/groups.py)

`workers` is the number of processes, and `oldest_s` the age of the oldest job that is not finished. Dead letters that
were resent do not count. `configs` are those of the group, which limit workers with Kafka's clients. If a partition
cannot be read, `error` has the reason, and the numbers are None.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, Any

from redbroker.admin.groups import snapshot
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.reports.groups import BACKLOG
from redbroker.base.errors import ErrorCode, KafkaError, did_you_mean
from redbroker.base.types import portions
from redbroker.engine.log.log import values
from redbroker.engine.metadata.configs import dlq_of
from redbroker.jobs.changes import QueueChanges
from redbroker.jobs.records import level_names
from redbroker.jobs.timetable import times_of
from redbroker.operations.dead_letters.letters import waiting_in
from redbroker.wire.records import iter_records

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.shares.delayed import Schedule

__all__ = ["cancel_job", "dlq_of", "next_delayed", "queue_names", "queue_rows", "queue_snapshot"]

AT_ONCE = 50
DELAYED_SHOWN = 10
NUMBERS = (*BACKLOG, "dead_letters", "workers", "oldest_s")


async def queue_names(cluster: Cluster) -> list[str]:
    """The names of all queues."""
    await cluster.reload_topics()  # an app may have just created one
    shared = await cluster.groups(types=("share",))
    return sorted(each.name for each in shared if each.name in cluster.topics())


async def queue_rows(engine: Engine, names: Collection[str]) -> list[dict[str, Any]]:
    """One row per queue."""

    async def row(name: str) -> dict[str, Any]:
        return await _row(engine, name, await snapshot(OverRedis(engine), name))

    rows: list[dict[str, Any]] = []
    for some in portions(list(names), AT_ONCE):
        for name, found in zip(some, await values(map(row, some)), strict=True):
            unknown = {"queue": name} | dict.fromkeys(NUMBERS) | {"error": str(found)}
            rows.append(unknown if isinstance(found, KafkaError) else found)
    return rows


async def queue_snapshot(engine: Engine, name: str) -> dict[str, Any]:
    """The state of a queue. Raises GROUP_ID_NOT_FOUND, with a similar name if there is one."""
    names = await queue_names(OverRedis(engine))
    if name not in names:
        meant = did_you_mean(name, names, "; `redbroker queue list` shows all queues.")
        raise KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, f"there is no queue {name}{meant}")
    seen = await snapshot(OverRedis(engine), name)
    schedules = [
        _schedule(key, topic.name, each)
        for topic in map(engine.topics.get, sorted({row["topic"] for row in seen["partitions"]}))
        if topic is not None
        for key, each in sorted((await engine.delayed.schedules(topic)).items())
    ]
    configs = dict(sorted(engine.topics.configs.of_group(name).items()))
    return seen | await _row(engine, name, seen) | {"schedules": schedules, "configs": configs}


async def next_delayed(engine: Engine, name: str) -> list[dict[str, Any]]:
    """The first jobs of a queue that wait for their time: {due_ms, id, unique, key, value}, the last two as bytes."""
    partitions = [(topic, number) for topic in _topics(engine, name) for number in range(topic.partitions)]
    found = await values(engine.delayed.next(*each, DELAYED_SHOWN) for each in partitions)
    return [
        {"due_ms": each.due_ms, "id": each.id, "unique": each.unique or None, "key": record.key, "value": record.value}
        for each in sorted(job for some in found if not isinstance(some, KafkaError) for job in some)[:DELAYED_SHOWN]
        for record in iter_records(each.batch)
    ]


async def cancel_job(engine: Engine, name: str, unique: str) -> bool:
    """Delete a schedule of a queue, or cancel a job that does not run. Returns whether there was one."""
    if found := await QueueChanges(engine, name).cancel(unique) == "done":
        await OverRedis(engine).caller.changed("cancel job", queue=name, job=unique)
    return found


def _topics(engine: Engine, name: str) -> list[Topic]:
    """The topics of a queue, one for each priority."""
    return [topic for topic in map(engine.topics.get, level_names(name)) if topic is not None]


def _schedule(name: str, topic: str, schedule: Schedule) -> dict[str, Any]:
    every, tz = times_of(schedule.text)
    return {"name": name, "topic": topic, "every": every, "tz": tz, "next_ms": schedule.next_ms}


async def _row(engine: Engine, name: str, seen: Mapping[str, Any]) -> dict[str, Any]:
    """The row of a queue, from the snapshot of its group."""
    dlq = engine.topics.get(dlq_of(name))
    return {
        "queue": name,
        **{state: sum(row[state] for row in seen["partitions"]) for state in BACKLOG},
        "dead_letters": 0 if dlq is None else (await waiting_in(OverRedis(engine), dlq))[0],
        "workers": len(seen["members"]), "oldest_s": seen["lag_s"], "error": None,
    }  # fmt: skip
