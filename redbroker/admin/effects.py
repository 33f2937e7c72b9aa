"""Says what a change of a topic or group does to jobs, retries and the state of streams. Every tool asks here first."""

from __future__ import annotations

import time
from collections.abc import AsyncIterator, Collection, Mapping
from typing import TYPE_CHECKING, Any, Literal

from redbroker.admin.groups import offsets_of
from redbroker.admin.lookups import find_topic
from redbroker.admin.positions import Position, resolve
from redbroker.admin.reports.queues import topic_names
from redbroker.admin.topics import deletion_warnings
from redbroker.base.errors import KafkaError
from redbroker.base.units import counted

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.base.types import TopicPartition
    from redbroker.engine.metadata.topic import Topic

Change = Literal["delete topic", "trim", "configure", "add partitions", "delete group", "seek"]
END = 2**53
WORDS = {
    "jobs": ("Queue", "unfinished job"),
    "letters": ("Queue", "dead letter"),
    "retries": ("Group", "unfinished retry record"),
    "source": ("The stream application", "unread record"),
    "internal": ("The stream application", "unread record"),
}
HIDDEN = "A queue, group or application that you may not see can lose work in {}."


async def effects(
    cluster: Cluster,
    change: Change,
    name: str,
    offsets: Mapping[TopicPartition, int] | None = None,
    *,
    emptied: Collection[TopicPartition] = (),
    after: Topic | None = None,
) -> list[str]:
    """The sentences for a change of the topic or group with this name. An error becomes one, and prevents no change.

    `offsets` are those of a trim or seek, and `emptied` its partitions with "end". `after` has the new configs,
    if they are known.
    """
    found: list[str] = []
    try:
        if change == "delete topic":
            found += await deletion_warnings(cluster, name)
        if change == "add partitions":
            readers = [each["id"] for each in await cluster.report("topic.applications", name) if each["has_state"]]
            return [f"Keys leave their state, so the stream application {each} needs a reset." for each in readers]
        if offsets is not None:
            names = {at.topic for at in offsets}
        elif change == "delete group":
            names = {at.topic for at in await offsets_of(cluster, name)} | {*topic_names(cluster.topics(), name)}
        else:
            names = {name}
        for each in sorted(names & cluster.topics().keys()):
            topic = await find_topic(cluster, each)
            cut = {at.partition: offset for at, offset in (offsets or {}).items() if at.topic == each}
            ends = [at.partition for at in emptied if at.topic == each]
            if change == "configure":
                found += [sentence async for sentence in _of_configs(cluster, topic, after)]
            else:
                found += [sentence async for sentence in _of_topic(cluster, change, name, topic, cut, ends)]
    except KafkaError as error:
        found.append(f"It is unknown what this does to jobs or streams: {error.message}")
    return found


async def work_in(
    cluster: Cluster, topic: Topic, spans: Mapping[int, tuple[int, int]] | None = None
) -> dict[tuple[str, str | None], Any]:
    """The report `topic.work` by kind and owner, which is None if it is hidden. Without `spans`, of the whole topic."""
    spans = dict.fromkeys(range(topic.partitions), (0, END)) if spans is None else spans
    found = await cluster.report("topic.work", topic.name, [(number, *span) for number, span in spans.items()])
    sees = cluster.caller.sees_group
    return {(each["kind"], each["owner"] if each["owner"] and sees(each["owner"]) else None): each for each in found}


async def _of_topic(
    cluster: Cluster, change: Change, name: str, topic: Topic, cut: Mapping[int, int], emptied: Collection[int]
) -> AsyncIterator[str]:
    of_group = change in ("seek", "delete group")
    before = {number: (0, to) for number, to in cut.items()}
    for (kind, owner), work in (await work_in(cluster, topic, before or None)).items():
        if of_group and (kind, owner) == ("source", name):
            yield f"The stream application {name} ignores this: its offsets of {topic.name} are stored with its state."
        if of_group and (owner != name or kind not in ("jobs", "retries")):
            continue
        if owner is None:
            yield HIDDEN.format(topic.name)
            continue
        who = f"{WORDS[kind][0]} {owner}"
        noun = WORDS[kind][1]
        lost = work["open"]
        again = 0
        if change == "seek":
            rest = await work_in(cluster, topic, {number: (to, END) for number, to in cut.items()})
            again = rest[kind, owner]["done"]
        elif change == "delete group" and not (kind == "jobs" and work["begins_at_end"]):
            lost = 0
            again = work["done"]
        outside = work if change == "delete topic" else {"delayed": 0, "schedules": 0}
        if emptied and kind == "jobs":
            outside = (await work_in(cluster, topic, dict.fromkeys(emptied, (0, 0))))[kind, owner]
        delayed = outside["delayed"] if change == "delete topic" or cluster.removes_delayed else 0
        if lost + delayed:
            yield f"{who} {'skips' if of_group else 'loses'} {_some(lost, delayed, noun, topic)}."
        if outside["delayed"] > delayed:
            kept = _some(outside["delayed"], 0, "delayed job", topic)
            fix = f"queue empty {owner}"
            yield f"{who} keeps {kept}, which Kafka's requests cannot remove. Fix: redbroker {fix}"
        if outside["schedules"]:
            yield f"{who} {'keeps' if cut else 'loses'} {_some(outside['schedules'], 0, 'schedule', topic)}."
        if change == "delete group" and kind == "jobs" and not work["begins_at_end"]:
            also = f", and up to {work['cancelled']:,} cancelled ones" if work["cancelled"] else ""
            jobs = _some(again, 0, "finished job", topic)
            yield f"The workers of {owner} run all jobs again that are still in the topic: {jobs}{also}."
        elif again:
            yield f"{who} runs {_some(again, 0, noun.removeprefix('un'), topic)} again."
        if kind == "internal":
            yield f"{topic.name} belongs to the state of {owner}, whose results can be wrong until it is reset."


async def _of_configs(cluster: Cluster, topic: Topic, after: Topic | None) -> AsyncIterator[str]:
    is_unknown = after is None
    after = after or topic
    (old_ms, old_bytes), (time_ms, nbytes) = (
        (each.retention_ms, each.retention_bytes) if each.deleting else (-1, -1) for each in (topic, after)
    )
    by_time = time_ms not in (-1, old_ms)
    by_size = nbytes not in (-1, old_bytes)
    by_key = after.compacted and not topic.compacted
    for (kind, owner), work in (
        await work_in(cluster, topic) if is_unknown or by_time or by_size or by_key else {}
    ).items():
        if owner is None:
            yield HIDDEN.format(topic.name)
            continue
        has = f"{WORDS[kind][0]} {owner} has {_some(work['open'], work['delayed'], WORDS[kind][1], topic)}."
        if is_unknown:
            yield f"{has} Retention and compaction delete these, too."
        if by_time:
            limit = Position("time", max(0, time.time_ns() // 1_000_000 - time_ms))
            cut = await resolve(cluster, topic, limit, range(topic.partitions))
            old = (await work_in(cluster, topic, {number: (0, to) for number, to in cut.items()}))[kind, owner]["open"]
            yield f"{has} retention.ms={time_ms} deletes {old:,} of them now, and later each one that waits so long."
        if by_size:
            yield f"{has} retention.bytes={nbytes} deletes the oldest ones whenever a partition is larger."
        if by_key:
            yield f"{has} Compaction deletes each one whose key comes again{', and no app starts' * (kind == 'jobs')}."


def _some(count: int, delayed: int, noun: str, topic: Topic) -> str:
    return f"{counted(count + delayed, noun)} of {topic.name}" + f", {delayed:,} of them delayed" * bool(delayed)
