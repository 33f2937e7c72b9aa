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

import heapq
from collections import ChainMap
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum

from redbroker.engine.rules.streams_groups.topology import (
    InternalTopic,
    Subtopology,
    Topology,
    build_topology_error,
    format_names,
)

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
        """Whether all topics exist with the partitions that they need, so that tasks can be assigned."""
        return self.problem is None


class PartitionsError(Exception):
    """The numbers of partitions do not fit the topology."""


def configure(topology: Topology, partitions: Mapping[str, int]) -> Configured:
    """Apply a topology that has passed `check_topology` to the existing topics, given as `partitions` by name.

    Missing topics and wrong numbers of partitions become the `problem` of the result. Raises STREAMS_INVALID_TOPOLOGY
    if the source topics exist, but do not determine all partitions.
    """
    missing_sources: list[str] = []
    for subtopology in topology.subtopologies:
        missing_sources.extend(name for name in subtopology.source_topics if name not in partitions)
    if missing_sources:
        message = f"Source topics are missing: {format_names(missing_sources)}. fix: create them"
        return Configured(subtopologies=None, tasks={}, problem=(Status.MISSING_SOURCE_TOPICS, message))
    existing = {name: partitions[name] for name in topology.topics if name in partitions}
    try:
        return decide_partitions(topology, existing)
    except PartitionsError as error:
        return Configured(subtopologies=None, tasks={}, problem=(Status.INCORRECTLY_PARTITIONED_TOPICS, str(error)))


def decide_partitions(topology: Topology, existing: dict[str, int]) -> Configured:
    """Decide the partitions of all internal topics and the numbers of tasks, and find the topics to create.

    `existing` has the partitions of the topics that exist, which include all source topics. Raises `PartitionsError` if
    they do not fit the topology, or STREAMS_INVALID_TOPOLOGY.
    """
    # Kafka Streams numbers the subtopologies from the sources on, so "9" comes before "10".
    ordered = sorted(topology.subtopologies, key=lambda subtopology: (len(subtopology.id), subtopology.id))
    decided = decide_repartition_counts(ordered, existing)
    counts = ChainMap(existing, decided)  # a view: it follows the changes of `decided`
    align_copartitions(ordered, counts, decided)
    for subtopology in ordered:
        if not subtopology.sources:
            raise build_topology_error(
                f"Subtopology {format_names([subtopology.id])} reads no topic. fix: give it a source, or remove it"
            )

    def count_tasks(subtopology: Subtopology) -> int:
        return max(counts[name] for name in subtopology.sources)

    def fill_in_partitions(topics: Iterable[InternalTopic]) -> tuple[InternalTopic, ...]:
        return tuple(replace(topic, partitions=topic.partitions or decided[topic.name]) for topic in topics)

    changelog_counts = {}
    for subtopology in ordered:
        task_count = count_tasks(subtopology)
        for changelog in subtopology.changelogs:
            changelog_counts[changelog.name] = task_count
    decided.update(changelog_counts)

    subtopologies = []
    tasks = {}
    used_partitions = 0
    for subtopology in topology.subtopologies:
        changelogs = fill_in_partitions(subtopology.changelogs)
        repartition_sources = fill_in_partitions(subtopology.repartition_sources)
        subtopologies.append(replace(subtopology, changelogs=changelogs, repartition_sources=repartition_sources))
        tasks[subtopology.id] = count_tasks(subtopology)
        used_partitions += tasks[subtopology.id] * (len(subtopology.sources) + len(changelogs))
    if used_partitions > PARTITIONS_MAX:
        raise PartitionsError(
            f"The tasks would use {used_partitions} partitions, but the limit of a group is {PARTITIONS_MAX}."
            " fix: use topics with fewer partitions, or split the application"
        )
    if missing := find_missing_topics(subtopologies, existing):
        message = f"Internal topics are missing: {format_names(topic.name for topic in missing)}."
        return Configured(tuple(subtopologies), tasks, missing, problem=(Status.MISSING_INTERNAL_TOPICS, message))
    return Configured(tuple(subtopologies), tasks)


def decide_repartition_counts(subtopologies: Sequence[Subtopology], existing: Mapping[str, int]) -> dict[str, int]:
    """Return the number of partitions of each repartition topic.

    A topic has the number that the topology sets, or else that of the largest topic that its first writer reads. To
    find the first writer, the subtopologies take turns, in rounds. Each decides the topics that it writes in its first
    turn in which one of its sources is known. Raises STREAMS_INVALID_TOPOLOGY if a topic remains undecided.
    """
    decided: dict[str, int] = {}
    reader_positions: dict[str, list[int]] = {}
    for position, subtopology in enumerate(subtopologies):
        for topic in subtopology.repartition_sources:
            reader_positions.setdefault(topic.name, []).append(position)
            if topic.partitions:
                decided[topic.name] = topic.partitions
    turns: list[tuple[int, int]] = []  # a heap of (round, position)
    for position, subtopology in enumerate(subtopologies):
        if subtopology.source_topics or any(topic.name in decided for topic in subtopology.repartition_sources):
            turns.append((0, position))
    done_positions = set()
    while turns:
        current_round, position = heapq.heappop(turns)
        if position in done_positions:
            continue
        done_positions.add(position)
        subtopology = subtopologies[position]
        source_counts = [existing[name] for name in subtopology.source_topics]
        source_counts += [decided.get(topic.name, 0) for topic in subtopology.repartition_sources]
        largest_count = max(source_counts)
        for name in subtopology.repartition_sinks:
            if name in decided:
                continue
            decided[name] = largest_count
            for reader_position in reader_positions.get(name, ()):
                reader_round = current_round + 1 if reader_position < position else current_round
                heapq.heappush(turns, (reader_round, reader_position))
    repartition_names = set(reader_positions)
    for subtopology in subtopologies:
        repartition_names.update(subtopology.repartition_sinks)
    if undecided := repartition_names - decided.keys():
        raise build_topology_error(
            f"No source topic leads to the repartition topics {format_names(undecided)},"
            " so their partitions are unknown."
            " fix: write to them from a subtopology with a source topic, or set their partitions"
        )
    return decided


def align_copartitions(
    subtopologies: Sequence[Subtopology], counts: Mapping[str, int], decided: dict[str, int]
) -> None:
    """Give the repartition topics of each copartition group the same number of partitions, by changing `decided`.

    That is the number of the group's source topics. Without any, it is the number that the topology sets for its
    repartition topics, or else that of the group's largest topic. `counts` has the partitions of a topic if it exists,
    or else those of `decided`. Raises `PartitionsError` if topics whose number cannot change differ.
    """
    repartition_names: set[str] = set()
    fixed_names: set[str] = set()  # the repartition topics whose partitions the topology sets
    for subtopology in subtopologies:
        repartition_names.update(topic.name for topic in subtopology.repartition_sources)
        fixed_names.update(topic.name for topic in subtopology.repartition_sources if topic.partitions)
    fixed_count: int | None = None
    for subtopology in subtopologies:
        for copartition in subtopology.copartitions:
            names = {subtopology.source_topics[index] for index in copartition.source_topics}
            names |= {subtopology.repartition_sources[index].name for index in copartition.repartition_sources}
            if not names:
                continue
            if source_names := names - repartition_names:
                count = require_equal_counts(source_names | (names & fixed_names), counts)
            elif fixed_names:  # as in Kafka: those of the whole topology, not only of this group
                if fixed_count is None:
                    fixed_count = require_equal_counts(fixed_names, counts)
                count = fixed_count
            else:
                count = max(counts[name] for name in names)
            decided.update(dict.fromkeys(names & repartition_names, count))


def require_equal_counts(names: Iterable[str], counts: Mapping[str, int]) -> int:
    """Return the number of partitions that all these topics have. Raises `PartitionsError` if they differ."""
    ordered = sorted((counts[name], name) for name in names)
    lowest, smallest = ordered[0]
    highest, largest = ordered[-1]
    if lowest != highest:
        raise PartitionsError(
            f"Topics must be co-partitioned, but '{smallest}' has {lowest} partitions and '{largest}' has {highest}."
            " fix: give them the same number of partitions"
        )
    return highest


def find_missing_topics(subtopologies: Iterable[Subtopology], existing: Mapping[str, int]) -> tuple[InternalTopic, ...]:
    """Return the internal topics that do not exist, sorted by name.

    Raises `PartitionsError` if one exists with another number of partitions than it needs.
    """
    needed = {}
    for subtopology in subtopologies:
        for topic in (*subtopology.repartition_sources, *subtopology.changelogs):
            needed[topic.name] = topic
    topics = [needed[name] for name in sorted(needed)]
    for topic in topics:
        if topic.name in existing and existing[topic.name] != topic.partitions:
            raise PartitionsError(
                f"Internal topic '{topic.name}' has {existing[topic.name]} partitions, but needs {topic.partitions}."
                " fix: reset the application, or use a new application.id"
            )
    return tuple(topic for topic in topics if topic.name not in existing)
