"""Decides the partitions of a topology's internal topics, and the number of its tasks. The rules are Kafka's:

1. All source topics must exist.
2. A repartition topic has the partitions that the topology sets. Otherwise it has as many as the largest topic that its
   first writer reads.
3. The repartition topics of a copartition group get the partitions of the group's source topics, or else of its largest
   topic.
4. A subtopology has one task for each partition of the largest topic that it reads, and so have its changelogs.
5. An internal topic that exists must have the partitions that these rules give it.

The time is about linear in the size of the topology, and does not depend on the numbers of partitions.
"""

from __future__ import annotations

import heapq
from collections import ChainMap
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum

from redbroker.machines.streams.topology import InternalTopic, Subtopology, Topology, invalid, listed

PARTITIONS_MAX = 100_000
"""If its tasks use more partitions, a topology is never ready. A small request could occupy a worker for minutes."""


class Status(IntEnum):
    """What a heartbeat reports about the group. The numbers are Kafka's."""

    STALE_TOPOLOGY = 0
    MISSING_SOURCE_TOPICS = 1
    INCORRECTLY_PARTITIONED_TOPICS = 2
    MISSING_INTERNAL_TOPICS = 3
    SHUTDOWN_APPLICATION = 4
    ASSIGNMENT_DELAYED = 5
    MISSING_CLIENT_TAGS = 6


@dataclass(frozen=True, slots=True)
class Configured:
    """A topology, applied to the topics that exist."""

    subtopologies: tuple[Subtopology, ...] | None
    """Sorted by id, with the partitions of their internal topics. None if those cannot be decided."""
    tasks: Mapping[str, int]
    """The number of tasks by subtopology id."""
    missing: tuple[InternalTopic, ...] = ()
    """The internal topics to create."""
    problem: tuple[Status, str] | None = None

    @property
    def ready(self) -> bool:
        return self.problem is None


class PartitionsError(Exception):
    """The numbers of partitions do not fit the topology."""


def configure(topology: Topology, partitions: Mapping[str, int]) -> Configured:
    """Apply a topology that has passed `check` to the existing topics, whose `partitions` are given by name.

    Raises STREAMS_INVALID_TOPOLOGY if the source topics exist, but do not determine all partitions.
    """
    if absent := [name for each in topology.subtopologies for name in each.source_topics if name not in partitions]:
        message = f"Source topics are missing: {listed(absent)}. fix: create them"
        return Configured(None, {}, problem=(Status.MISSING_SOURCE_TOPICS, message))
    try:
        return decide(topology, {name: partitions[name] for name in topology.topics if name in partitions})
    except PartitionsError as error:
        return Configured(None, {}, problem=(Status.INCORRECTLY_PARTITIONED_TOPICS, str(error)))


def decide(topology: Topology, existing: dict[str, int]) -> Configured:
    # Kafka Streams numbers the subtopologies from the sources on, so "9" comes before "10".
    ordered = sorted(topology.subtopologies, key=lambda each: (len(each.id), each.id))
    decided = repartition_counts(ordered, existing)
    counts = ChainMap(existing, decided)
    copartition(ordered, counts, decided)
    if idle := [each.id for each in ordered if not each.sources]:
        raise invalid(f"Subtopology {listed(idle[:1])} reads no topic. fix: give it a source, or remove it")

    def tasks_of(subtopology: Subtopology) -> int:
        return max(counts[name] for name in subtopology.sources)

    def sized(topics: Iterable[InternalTopic]) -> tuple[InternalTopic, ...]:
        return tuple(replace(topic, partitions=topic.partitions or decided[topic.name]) for topic in topics)

    sizes = [tasks_of(each) for each in ordered]
    decided.update((topic.name, size) for each, size in zip(ordered, sizes, strict=True) for topic in each.changelogs)
    subtopologies = tuple(
        replace(each, changelogs=sized(each.changelogs), repartition_sources=sized(each.repartition_sources))
        for each in topology.subtopologies
    )
    tasks = {each.id: tasks_of(each) for each in subtopologies}
    total = sum(tasks[each.id] * (len(each.sources) + len(each.changelogs)) for each in subtopologies)
    if total > PARTITIONS_MAX:
        raise PartitionsError(
            f"The tasks would use {total} partitions, but the limit of a group is {PARTITIONS_MAX}."
            " fix: use topics with fewer partitions, or split the application"
        )
    if missing := missing_topics(subtopologies, existing):
        message = f"Internal topics are missing: {listed(topic.name for topic in missing)}."
        return Configured(subtopologies, tasks, missing, (Status.MISSING_INTERNAL_TOPICS, message))
    return Configured(subtopologies, tasks)


def repartition_counts(subtopologies: Sequence[Subtopology], existing: Mapping[str, int]) -> dict[str, int]:
    """Rule 2. The subtopologies take turns, in rounds. Each decides in its first turn in which one source is known."""
    decided = {
        topic.name: topic.partitions for each in subtopologies for topic in each.repartition_sources if topic.partitions
    }
    readers: dict[str, list[int]] = {}
    turns: list[tuple[int, int]] = []  # a heap of (round, place)
    for place, each in enumerate(subtopologies):
        for topic in each.repartition_sources:
            readers.setdefault(topic.name, []).append(place)
        if each.source_topics or any(topic.name in decided for topic in each.repartition_sources):
            turns.append((0, place))
    done = set()
    while turns:
        lap, place = heapq.heappop(turns)
        if place in done:
            continue
        done.add(place)
        each = subtopologies[place]
        known = [existing[name] for name in each.source_topics]
        count = max(known + [decided.get(topic.name, 0) for topic in each.repartition_sources])
        for name in each.repartition_sinks:
            if name not in decided:
                decided[name] = count
                for reader in readers.get(name, ()):
                    heapq.heappush(turns, (lap + (reader < place), reader))
    sinks = {name for each in subtopologies for name in each.repartition_sinks}
    if unknown := (sinks | readers.keys()) - decided.keys():
        raise invalid(
            f"No source topic leads to the repartition topics {listed(unknown)}, so their partitions are unknown."
            " fix: write to them from a subtopology with a source topic, or set their partitions"
        )
    return decided


def copartition(subtopologies: Sequence[Subtopology], counts: Mapping[str, int], decided: dict[str, int]) -> None:
    """Rule 3. It changes `decided`. `counts` has the partitions of a topic if it exists, or else those of `decided`."""
    repartitions = {topic.name for each in subtopologies for topic in each.repartition_sources}
    fixed = {topic.name for each in subtopologies for topic in each.repartition_sources if topic.partitions}
    fixed_count = 0
    for each in subtopologies:
        for group in each.copartitions:
            names = {each.source_topics[index] for index in group.source_topics}
            names |= {each.repartition_sources[index].name for index in group.repartition_sources}
            if not names:
                continue
            if sources := names - repartitions:
                count = common_count(sources | (names & fixed), counts)
            elif fixed:  # as in Kafka: those of the whole topology, not only of this group
                count = fixed_count = fixed_count or common_count(fixed, counts)
            else:
                count = max(counts[name] for name in names)
            decided.update(dict.fromkeys(names & repartitions, count))


def common_count(names: Iterable[str], counts: Mapping[str, int]) -> int:
    """The number of partitions that all these topics must have."""
    ordered = sorted((counts[name], name) for name in names)
    least, smallest = ordered[0]
    most, largest = ordered[-1]
    if least != most:
        raise PartitionsError(
            f"Topics must be co-partitioned, but '{smallest}' has {least} partitions and '{largest}' has {most}."
            " fix: give them the same number of partitions"
        )
    return most


def missing_topics(subtopologies: Iterable[Subtopology], existing: Mapping[str, int]) -> tuple[InternalTopic, ...]:
    """Rule 5. Returns the internal topics that do not exist, sorted by name."""
    needed = {topic.name: topic for each in subtopologies for topic in (*each.repartition_sources, *each.changelogs)}
    topics = [needed[name] for name in sorted(needed)]
    for topic in topics:
        if existing.get(topic.name, topic.partitions) != topic.partitions:
            raise PartitionsError(
                f"Internal topic '{topic.name}' has {existing[topic.name]} partitions, but needs {topic.partitions}."
                " fix: reset the application, or use a new application.id"
            )
    return tuple(topic for topic in topics if topic.name not in existing)
