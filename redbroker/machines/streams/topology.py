"""The topology of a streams group: which topics its subtopologies read and write, and the rules for a valid one.

Two topologies are equal if their epochs and their subtopologies are equal. As in Kafka, the order of the subtopologies
does not count, but the order of each list in a subtopology does.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.later_fields import later_fields

TOPIC_NAME = re.compile(r"(?!\.{1,2}\Z)[A-Za-z0-9._-]{1,249}")
ID_CHARACTERS_MAX = 50
"""The longest id of a subtopology: it is stored with each task. Kafka Streams uses numbers."""
RESERVED_TOPICS = frozenset({"__consumer_offsets", "__transaction_state", "__share_group_state"})


@dataclass(frozen=True, slots=True)
class InternalTopic:
    """A repartition topic or a changelog. If `partitions` or `replication_factor` is 0, the coordinator decides it."""

    name: str
    partitions: int = 0
    replication_factor: int = 0
    configs: tuple[tuple[str, str], ...] = ()
    extra: Mapping[str, Any] = field(default_factory=dict, compare=False, repr=False)  # see later_fields.py


@dataclass(frozen=True, slots=True)
class Copartition:
    """Topics that need equal numbers of partitions, as indexes into the lists of the subtopology."""

    source_topics: tuple[int, ...] = ()
    source_patterns: tuple[int, ...] = ()
    repartition_sources: tuple[int, ...] = ()
    extra: Mapping[str, Any] = field(default_factory=dict, compare=False, repr=False)


@dataclass(frozen=True, slots=True)
class Subtopology:
    """A part of a topology. It has one task for each partition of the largest topic that it reads."""

    id: str
    source_topics: tuple[str, ...] = ()
    source_patterns: tuple[str, ...] = ()
    changelogs: tuple[InternalTopic, ...] = ()
    repartition_sinks: tuple[str, ...] = ()
    repartition_sources: tuple[InternalTopic, ...] = ()
    copartitions: tuple[Copartition, ...] = ()
    extra: Mapping[str, Any] = field(default_factory=dict, compare=False, repr=False)

    @property
    def sources(self) -> tuple[str, ...]:
        """The topics that it reads."""
        return *self.source_topics, *(topic.name for topic in self.repartition_sources)


@dataclass(frozen=True, slots=True)
class Topology:
    """What a member sends when it joins. The subtopologies are sorted by id."""

    epoch: int
    subtopologies: tuple[Subtopology, ...]
    extra: Mapping[str, Any] = field(default_factory=dict, compare=False, repr=False)

    def __post_init__(self) -> None:
        object.__setattr__(self, "subtopologies", tuple(sorted(self.subtopologies, key=lambda each: each.id)))

    @property
    def sources(self) -> frozenset[str]:
        """The topics that the members read."""
        return frozenset(name for each in self.subtopologies for name in each.sources)

    @property
    def internal(self) -> frozenset[str]:
        """The topics that the coordinator creates. A source topic that also serves as a changelog is none of them."""
        parts = self.subtopologies
        named = frozenset(topic.name for each in parts for topic in (*each.repartition_sources, *each.changelogs))
        return named.difference(*(each.source_topics for each in parts))

    @property
    def topics(self) -> frozenset[str]:
        """The topics whose partitions matter: the sources and the changelogs."""
        return self.sources | self.internal

    @property
    def names(self) -> frozenset[str]:
        """All topics, also those that are only written. A member needs the right to describe them."""
        return self.topics | {name for each in self.subtopologies for name in each.repartition_sinks}

    def to_json(self) -> dict[str, Any]:
        return {"epoch": self.epoch, "subtopologies": list(map(subtopology_to_json, self.subtopologies)), **self.extra}


def subtopology_to_json(subtopology: Subtopology) -> dict[str, Any]:
    def topic(each: InternalTopic) -> dict[str, Any]:
        return {
            "name": each.name,
            "partitions": each.partitions,
            "replication_factor": each.replication_factor,
            "configs": list(map(list, each.configs)),
            **each.extra,
        }

    def copartition(each: Copartition) -> dict[str, Any]:
        return {
            "source_topics": list(each.source_topics),
            "source_patterns": list(each.source_patterns),
            "repartition_sources": list(each.repartition_sources),
            **each.extra,
        }

    return {
        "id": subtopology.id,
        "source_topics": list(subtopology.source_topics),
        "source_patterns": list(subtopology.source_patterns),
        "changelogs": list(map(topic, subtopology.changelogs)),
        "repartition_sinks": list(subtopology.repartition_sinks),
        "repartition_sources": list(map(topic, subtopology.repartition_sources)),
        "copartitions": list(map(copartition, subtopology.copartitions)),
        **subtopology.extra,
    }


def topology_from_json(value: Mapping[str, Any]) -> Topology:
    def extra(stored: Mapping[str, Any], kind: type[Any]) -> Mapping[str, Any]:
        return later_fields(stored, kind.__dataclass_fields__.keys() - {"extra"})

    def topic(each: Mapping[str, Any]) -> InternalTopic:
        configs = tuple((config[0], config[1]) for config in each["configs"])
        return InternalTopic(
            each["name"], each["partitions"], each["replication_factor"], configs, extra(each, InternalTopic)
        )

    def copartition(each: Mapping[str, Any]) -> Copartition:
        return Copartition(
            tuple(each["source_topics"]),
            tuple(each["source_patterns"]),
            tuple(each["repartition_sources"]),
            extra(each, Copartition),
        )

    def subtopology(each: Mapping[str, Any]) -> Subtopology:
        return Subtopology(
            each["id"],
            tuple(each["source_topics"]),
            tuple(each["source_patterns"]),
            tuple(map(topic, each["changelogs"])),
            tuple(each["repartition_sinks"]),
            tuple(map(topic, each["repartition_sources"])),
            tuple(map(copartition, each["copartitions"])),
            extra(each, Subtopology),
        )

    return Topology(value["epoch"], tuple(map(subtopology, value["subtopologies"])), extra(value, Topology))


def check(topology: Topology) -> None:
    """Raise the error for a topology that no group can have, whichever topics exist. The order is Kafka's."""
    check_names(topology)
    if patterns := [pattern for each in topology.subtopologies for pattern in each.source_patterns]:
        raise KafkaError(
            ErrorCode.INVALID_REQUEST,
            f"Streams groups cannot read topics by a pattern: {listed(patterns)}."
            " fix: name the topics, or set group.protocol=classic",
        )
    if fixed := [topic.name for each in topology.subtopologies for topic in each.changelogs if topic.partitions]:
        raise invalid(f"A changelog has one partition for each task. fix: send 0 as the partitions of {listed(fixed)}")
    # Kafka returns UNKNOWN_SERVER_ERROR for the rest.
    if topology.epoch < 0:
        raise invalid(f"The topology has the epoch {topology.epoch}. fix: send 0 or more")
    check_unique((each.id for each in topology.subtopologies), "The topology", "subtopology")
    for each in topology.subtopologies:
        check_subtopology(each)


def check_names(topology: Topology) -> None:
    """The first part of `check`. Kafka checks the permissions for the topics after it, and before the other parts."""
    names = topology.names
    if reserved := names & RESERVED_TOPICS:
        raise invalid(f"A topology cannot use Kafka's own topics: {listed(reserved)}. fix: use other topics")
    if wrong := [name for name in names if not TOPIC_NAME.fullmatch(name)]:
        raise invalid(
            f"The topology has invalid topic names: {listed(wrong)}. fix: use 1 to 249 letters, digits, '.', '_' or '-'"
        )


def check_subtopology(subtopology: Subtopology) -> None:
    subject = f"Subtopology {listed([subtopology.id])}"
    if len(subtopology.id) > ID_CHARACTERS_MAX:
        raise invalid(f"{subject} has too long an id. fix: use at most {ID_CHARACTERS_MAX} characters")
    check_unique((topic.name for topic in subtopology.changelogs), subject, "changelog")
    check_unique((topic.name for topic in subtopology.repartition_sources), subject, "repartition topic")
    for topic in (*subtopology.changelogs, *subtopology.repartition_sources):
        check_unique((name for name, _ in topic.configs), f"Topic '{topic.name}'", "config")
        if topic.partitions < 0:
            raise invalid(f"Topic '{topic.name}' has {topic.partitions} partitions. fix: send 0 or more")
    for group in subtopology.copartitions:
        for kind, indexes, count in (
            ("source topics", group.source_topics, len(subtopology.source_topics)),
            ("repartition topics", group.repartition_sources, len(subtopology.repartition_sources)),
        ):
            if wrong := [index for index in indexes if not 0 <= index < count]:
                raise invalid(
                    f"{subject} reads {count} {kind}, but a copartition group has the index {wrong[0]}."
                    " fix: send indexes of that list, counted from 0"
                )


def check_unique(names: Iterable[str], subject: str, kind: str) -> None:
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        raise invalid(f"{subject} has the {kind} {listed(repeated[:1])} more than once. fix: send it once")


def invalid(message: str) -> KafkaError:
    return KafkaError(ErrorCode.STREAMS_INVALID_TOPOLOGY, message)


def listed(names: Iterable[str]) -> str:
    """Names for a message of limited length: `'a', 'b', 'c' and 2 more`."""
    ordered = sorted(set(names))
    shown = ", ".join(f"'{name[:249]}'" for name in ordered[:3])
    return f"{shown} and {len(ordered) - 3} more" if len(ordered) > 3 else shown
