"""Whose work is in a topic, and how much of it is done. `admin/effects.py` turns this into sentences."""

from __future__ import annotations

import re
from collections import Counter
from typing import TYPE_CHECKING, Any

from redbroker.admin.reports.applications import applications_with
from redbroker.admin.reports.topics import known_topic, records_in_ranges, require_ranges
from redbroker.base.errors import raised
from redbroker.base.retry_topics import STEM_TOPIC_LENGTH, may_be_stem, retry_stems
from redbroker.base.types import TopicPartition
from redbroker.engine.log.offset_ranges import load_resent
from redbroker.engine.metadata.configs import DLQ, queue_of
from redbroker.machines.share_group import ShareGroup
from redbroker.security.permissions import Permission

if TYPE_CHECKING:
    from redbroker.admin.reports import Question
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

NUMBERS = ("open", "done", "cancelled", "delayed", "schedules")


async def work(engine: Engine, asked: Question) -> list[dict[str, Any]]:
    """{kind, owner, begins_at_end} of each owner, with the `NUMBERS` of the ranges. A hidden one has only its kind.

    `delayed` jobs, also due ones, and `schedules` wait outside of the topic. They count for the whole partition.
    """
    topic = await known_topic(engine, asked)
    found = list[dict[str, Any]]()
    require_ranges(topic, asked)
    for kind, owner in await _owners(engine, topic.name):
        if not asked.sees_group(owner):
            found.append({"kind": kind, "owner": None})
            continue
        counts = Counter[str]()
        configs = engine.topics.configs
        bounds = await engine.log.bounds([(topic, number) for number, _, _ in asked.ranges], fail_fast=True)
        for (number, start, end), log in zip(asked.ranges, map(raised, bounds), strict=True):
            span = max(start, log.log_start_offset), min(end, log.high_watermark)
            counts.update(await _count(engine, kind, owner, topic, number, *span))
        at_end = configs.group_settings(owner).group_share_auto_offset_reset == "latest" and not configs.is_queue(owner)
        found.append({"kind": kind, "owner": owner, "begins_at_end": at_end} | {each: counts[each] for each in NUMBERS})
    return found


async def hidden_retries(engine: Engine, asked: Question) -> dict[str, int]:
    """The records that wait in retry topics of a group and the option `topic`, and that its members may not read."""
    source = asked.options.get("topic", "")
    found = Counter[str]()
    stems = retry_stems(source, asked.name) if asked.allows(Permission.READ_TOPIC, source) else ()
    for name, topic in list(engine.topics.all().items()):
        if name.rpartition(".retry-")[0] in stems and not asked.allows(Permission.READ_TOPIC, name):
            bounds = await engine.log.bounds([(topic, number) for number in range(topic.partitions)])
            for number, log in enumerate(map(raised, bounds)):
                span = log.log_start_offset, log.high_watermark
                found[name] += (await _count(engine, "retries", asked.name, topic, number, *span))["open"]
    return dict(+found)


async def queue_with(engine: Engine, topic: str) -> str | None:
    """The queue whose jobs are in a topic, also if its group was deleted."""
    names = dict.fromkeys((topic, queue_of(topic)))
    if configured := next(filter(engine.topics.configs.is_queue, names), None):
        return configured
    for name in names:
        group = await engine.groups.get(name)
        if isinstance(group, ShareGroup) and (topic == name or topic in group.read_topics):
            return name
    return None


async def _owners(engine: Engine, topic: str) -> list[tuple[str, str]]:
    found = [
        ("internal" if any(topic in part.internal for part in each.parts) else "source", each.id)
        for each in await applications_with(engine, topic)
    ]
    if queue := await queue_with(engine, topic):
        found.append(("jobs", queue))
    elif topic.endswith(".dlq") and (queue := await queue_with(engine, topic.removesuffix(".dlq"))):
        found.append(("letters", queue))
    elif retry := re.fullmatch(r"(.+)\.retry-[0-9]+", topic):
        sources = [each for each in engine.topics.all() if retry[1].startswith(f"{each[:STEM_TOPIC_LENGTH]}.")]
        names = {each.name for each in await engine.groups.list()}
        possible = [each for each in engine.topics.all() if may_be_stem(retry[1], each)]
        names = {name for name in names for each in possible if retry[1] in retry_stems(each, name)}
        found += [("retries", name) for name in sorted(names) or [retry[1][len(each) + 1 :] for each in sources[:1]]]
    elif not found and topic.endswith(("-changelog", "-repartition")):  # of Kafka Streams
        names = {each.name for each in await engine.groups.list() if topic.startswith(f"{each.name}-")}
        found += [("internal", name) for name in sorted(names, key=len)[-1:]]
    configs = engine.topics.configs
    keys = (DLQ, "errors.deadletterqueue.topic.name")
    named = [("letters", name) for name in configs.groups() if topic in map(configs.of_group(name).get, keys)]
    return [*dict.fromkeys(found + named)]


async def _count(
    engine: Engine, kind: str, owner: str, topic: Topic, number: int, start: int, end: int
) -> dict[str, int]:
    if kind == "letters":
        resent = (await load_resent(engine.storage, engine.log.partitions.get(topic, number))).count(start, end)
        return {"open": sum(await records_in_ranges(engine, topic, [(number, start, end)])) - resent}
    share = engine.shares.of(topic, number, owner)
    at = TopicPartition(topic.name, number)
    if kind == "jobs":
        next_offset = (state := await share.describe()).next_offset
    else:
        next_offset = max((each.offset for each in (await engine.offsets.fetch(owner, [at])).values()), default=0)
    ranges = [(number, start, min(end, next_offset)), (number, max(start, next_offset), end)]
    read, new = await records_in_ranges(engine, topic, ranges)
    if kind != "jobs":
        return {"open": new, "done": read}
    held = sum(max(0, min(last + 1, end) - max(first, start)) for first, last in await share.all_held())
    cancelled = await share.count_cancelled(start, end - 1)
    passed = cancelled and await share.count_cancelled(start, min(end, next_offset) - 1)
    return {
        "open": max(0, held + new - cancelled + passed),
        "done": max(0, read - held - passed),
        "cancelled": cancelled,
        "delayed": state.later + state.late,
        "schedules": 0 if number else await engine.delayed.count_schedules(topic),
    }
