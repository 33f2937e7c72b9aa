"""Compares Kafka with its mirror, and lets a group return to Kafka."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine.groups.offsets import MIRRORED, Commit, field
from redbroker.engine.metadata.mirrors import MirrorSigns
from redbroker.operations.mirror.left import records_left

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.operations.mirror.source import Source


async def status(engine: Engine, source: Source) -> dict[str, list[dict[str, Any]]]:
    """The state of each mirrored topic, and of each group that reads one in Kafka.

        topics: [{topic, state: copying|stopped|finished, partitions, records_left}]
        groups: [{group, reads_in: Kafka|RedBroker|both, offsets_left}]

    `stopped` means that no mirror runs. `records_left` are only in Kafka. `offsets_left` is the number of partitions
    whose newest committed offset is not copied. Both are None if Kafka cannot answer at the moment.
    """
    there = await source.topics()
    topics = {name: topic for name, topic in sorted(engine.topics.all().items()) if topic.mirrored_id and name in there}
    left = await records_left(engine, source, {name: there[name] for name in topics})
    alive = await MirrorSigns(engine.storage, engine.settings.key_prefix).alive(list(topics))
    rows = []
    for name, topic in topics.items():
        counts = [count for at, count in left.items() if at.topic == name]
        rows.append(
            {
                "topic": name,
                "state": "finished" if not topic.mirror_source else "copying" if name in alive else "stopped",
                "partitions": topic.partitions,
                "records_left": None if None in counts else sum(filter(None, counts)),
            }
        )
    ends = await source.ends(TopicPartition(name, number) for name in topics for number in range(there[name]))
    committed = await source.committed()
    groups = [await _group(engine, name, committed[name], ends) for name in sorted(committed)]
    return {"topics": rows, "groups": [group for group in groups if group]}


async def _group(
    engine: Engine, name: str, committed: Mapping[TopicPartition, int] | KafkaError, ends: Mapping[TopicPartition, int]
) -> dict[str, Any] | None:
    """The row of a group; None if it reads no mirrored topic."""
    if isinstance(committed, KafkaError):
        return {"group": name, "reads_in": None, "offsets_left": None}
    wanted = {at: min(committed[at], ends[at]) for at in committed.keys() & ends.keys()}
    stored = {at: (entry, offset) for at, entry, (offset, *_) in await engine.offsets.entries(name)}
    found = {at: stored.get(field(at), (MIRRORED, -1)) for at in wanted}
    kafka = {at: offset for at, (entry, offset) in found.items() if entry.endswith(MIRRORED)}
    reads_in = "Kafka" if len(kafka) == len(wanted) else "both" if kafka else "RedBroker"
    missing = sum(offset != wanted[at] for at, offset in kafka.items())
    return {"group": name, "reads_in": reads_in, "offsets_left": missing} if wanted else None


async def return_group(engine: Engine, source: Source, name: str) -> dict[TopicPartition, int]:
    """Let a group continue in Kafka where it stopped here. Returns the offsets that its consumers have committed here.

    The mirror copies later offsets again. Raises NON_EMPTY_GROUP if the group has members here or in Kafka.
    """
    group = await engine.groups.get(name)
    if group is not None and group.members:
        raise KafkaError(ErrorCode.NON_EMPTY_GROUP, f"Group {name} has members here. Stop them first.")
    topics = engine.topics.all()
    known = {at: entry for at, entry, _ in await engine.offsets.entries(name)}
    offsets = {
        at: each.offset
        for at, each in (await engine.offsets.fetch(name)).items()
        if at.topic in topics and topics[at.topic].mirrored_id and not known.get(field(at), MIRRORED).endswith(MIRRORED)
    }
    if not offsets:
        what = f"Group {name} has committed no offsets of mirrored topics here, so Kafka has the newest ones."
        raise KafkaError(ErrorCode.GROUP_ID_NOT_FOUND, what)
    if finished := sorted({at.topic for at in offsets if not topics[at.topic].mirror_source}):
        what = (
            f"Group {name} cannot return: {' '.join(finished)} is finished, and Kafka does not have its newest records."
        )
        raise KafkaError(ErrorCode.INVALID_REQUEST, what)
    try:
        await source.commit(name, offsets)
    except KafkaError as error:
        if error.code not in (ErrorCode.UNKNOWN_MEMBER_ID, ErrorCode.NON_EMPTY_GROUP):
            raise
        what = f"Group {name} has members in Kafka. Stop them first."
        raise KafkaError(ErrorCode.NON_EMPTY_GROUP, what) from None
    commits = [Commit(*at, offset) for at, offset in offsets.items()]
    await engine.offsets.move(name, commits, [known[field(at)] for at in offsets], mirrored=True)
    return offsets
