"""The topology of a streams group: which topics its subtopologies read and write, and the rules for a valid one.

Two topologies are equal if their epochs and their subtopologies are equal. As in Kafka, the order of the subtopologies
does not count, but the order of each list in a subtopology does.
"""

import re
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.later_fields import extract_unknown_fields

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
        """The names of the topics that it reads, with its repartition topics."""
        repartition_names = tuple(topic.name for topic in self.repartition_sources)
        return (*self.source_topics, *repartition_names)


@dataclass(frozen=True, slots=True)
class Topology:
    """What a member sends when it joins. The subtopologies are sorted by id."""

    epoch: int
    subtopologies: tuple[Subtopology, ...]
    extra: Mapping[str, Any] = field(default_factory=dict, compare=False, repr=False)

    def __post_init__(self) -> None:
        by_id = tuple(sorted(self.subtopologies, key=lambda subtopology: subtopology.id))
        object.__setattr__(self, "subtopologies", by_id)  # the class is frozen

    @property
    def sources(self) -> frozenset[str]:
        """The topics that the members read."""
        names: set[str] = set()
        for subtopology in self.subtopologies:
            names.update(subtopology.sources)
        return frozenset(names)

    @property
    def internal_topics(self) -> frozenset[str]:
        """The topics that the coordinator creates: repartition topics, and changelogs that are not source topics."""
        names: set[str] = set()
        for subtopology in self.subtopologies:
            names.update(topic.name for topic in (*subtopology.repartition_sources, *subtopology.changelogs))
        for subtopology in self.subtopologies:
            names.difference_update(subtopology.source_topics)
        return frozenset(names)

    @property
    def topics(self) -> frozenset[str]:
        """The topics whose partitions matter: the sources and the changelogs."""
        return self.sources | self.internal_topics

    @property
    def all_topic_names(self) -> frozenset[str]:
        """All topics, also those that are only written. A member needs the permission to describe them."""
        sinks = (subtopology.repartition_sinks for subtopology in self.subtopologies)
        return self.topics.union(*sinks)

    def to_json(self) -> dict[str, Any]:
        return {"epoch": self.epoch, "subtopologies": list(map(subtopology_to_json, self.subtopologies)), **self.extra}


def subtopology_to_json(subtopology: Subtopology) -> dict[str, Any]:
    """Return the value to store for a subtopology."""

    def topic_to_json(topic: InternalTopic) -> dict[str, Any]:
        return {
            "name": topic.name,
            "partitions": topic.partitions,
            "replication_factor": topic.replication_factor,
            "configs": list(map(list, topic.configs)),
            **topic.extra,
        }

    def copartition_to_json(copartition: Copartition) -> dict[str, Any]:
        return {
            "source_topics": list(copartition.source_topics),
            "source_patterns": list(copartition.source_patterns),
            "repartition_sources": list(copartition.repartition_sources),
            **copartition.extra,
        }

    return {
        "id": subtopology.id,
        "source_topics": list(subtopology.source_topics),
        "source_patterns": list(subtopology.source_patterns),
        "changelogs": list(map(topic_to_json, subtopology.changelogs)),
        "repartition_sinks": list(subtopology.repartition_sinks),
        "repartition_sources": list(map(topic_to_json, subtopology.repartition_sources)),
        "copartitions": list(map(copartition_to_json, subtopology.copartitions)),
        **subtopology.extra,
    }


def topology_from_json(value: Mapping[str, Any]) -> Topology:
    """Build a topology from its stored value, also one of a newer version."""
    subtopologies = tuple(map(_subtopology_from_json, value["subtopologies"]))
    return Topology(value["epoch"], subtopologies, _read_extra(value, Topology))


def _subtopology_from_json(stored: Mapping[str, Any]) -> Subtopology:
    return Subtopology(
        id=stored["id"],
        source_topics=tuple(stored["source_topics"]),
        source_patterns=tuple(stored["source_patterns"]),
        changelogs=tuple(map(_internal_topic_from_json, stored["changelogs"])),
        repartition_sinks=tuple(stored["repartition_sinks"]),
        repartition_sources=tuple(map(_internal_topic_from_json, stored["repartition_sources"])),
        copartitions=tuple(map(_copartition_from_json, stored["copartitions"])),
        extra=_read_extra(stored, Subtopology),
    )


def _internal_topic_from_json(stored: Mapping[str, Any]) -> InternalTopic:
    return InternalTopic(
        name=stored["name"],
        partitions=stored["partitions"],
        replication_factor=stored["replication_factor"],
        configs=tuple((name, value) for name, value, *_ in stored["configs"]),
        extra=_read_extra(stored, InternalTopic),
    )


def _copartition_from_json(stored: Mapping[str, Any]) -> Copartition:
    return Copartition(
        source_topics=tuple(stored["source_topics"]),
        source_patterns=tuple(stored["source_patterns"]),
        repartition_sources=tuple(stored["repartition_sources"]),
        extra=_read_extra(stored, Copartition),
    )


def _read_extra(stored: Mapping[str, Any], stored_class: type[Any]) -> Mapping[str, Any]:
    """Return the stored fields that this dataclass does not have: a later version has added them."""
    return extract_unknown_fields(stored, stored_class.__dataclass_fields__.keys() - {"extra"})


def check_topology(topology: Topology) -> None:
    """Raise `KafkaError` for a topology that no group can have, whichever topics exist. The order is Kafka's."""
    check_names(topology)
    patterns: list[str] = []
    sized_changelogs: list[str] = []
    for subtopology in topology.subtopologies:
        patterns.extend(subtopology.source_patterns)
        sized_changelogs.extend(topic.name for topic in subtopology.changelogs if topic.partitions)
    if patterns:
        raise KafkaError(
            ErrorCode.INVALID_REQUEST,
            f"Streams groups cannot read topics by a pattern: {format_names(patterns)}."
            " fix: name the topics, or set group.protocol=classic",
        )
    if sized_changelogs:
        raise build_topology_error(
            f"A changelog has one partition for each task."
            f" fix: send 0 as the partitions of {format_names(sized_changelogs)}"
        )
    # Kafka returns UNKNOWN_SERVER_ERROR for the rest.
    if topology.epoch < 0:
        raise build_topology_error(f"The topology has the epoch {topology.epoch}. fix: send 0 or more")
    check_unique((subtopology.id for subtopology in topology.subtopologies), subject="The topology", noun="subtopology")
    for subtopology in topology.subtopologies:
        check_subtopology(subtopology)


def check_names(topology: Topology) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if the topology has a reserved or invalid topic name.

    This is the first part of `check_topology`. Kafka checks the permissions for the topics after it, and before the
    other parts.
    """
    names = topology.all_topic_names
    if reserved := names & RESERVED_TOPICS:
        raise build_topology_error(
            f"A topology cannot use Kafka's own topics: {format_names(reserved)}. fix: use other topics"
        )
    if invalid_names := [name for name in names if not TOPIC_NAME.fullmatch(name)]:
        raise build_topology_error(
            f"The topology has invalid topic names: {format_names(invalid_names)}."
            " fix: use 1 to 249 letters, digits, '.', '_' or '-'"
        )


def check_subtopology(subtopology: Subtopology) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY for too long an id, a repeated name, negative partitions or an invalid index."""
    subject = f"Subtopology {format_names([subtopology.id])}"
    if len(subtopology.id) > ID_CHARACTERS_MAX:
        raise build_topology_error(f"{subject} has too long an id. fix: use at most {ID_CHARACTERS_MAX} characters")
    check_unique((topic.name for topic in subtopology.changelogs), subject, noun="changelog")
    check_unique((topic.name for topic in subtopology.repartition_sources), subject, noun="repartition topic")
    for topic in (*subtopology.changelogs, *subtopology.repartition_sources):
        check_unique((name for name, _ in topic.configs), f"Topic '{topic.name}'", noun="config")
        if topic.partitions < 0:
            raise build_topology_error(f"Topic '{topic.name}' has {topic.partitions} partitions. fix: send 0 or more")
    for copartition in subtopology.copartitions:
        for noun, indexes, count in (
            ("source topics", copartition.source_topics, len(subtopology.source_topics)),
            ("repartition topics", copartition.repartition_sources, len(subtopology.repartition_sources)),
        ):
            if invalid_indexes := [index for index in indexes if not 0 <= index < count]:
                raise build_topology_error(
                    f"{subject} reads {count} {noun}, but a copartition group has the index {invalid_indexes[0]}."
                    " fix: send indexes of that list, counted from 0"
                )


def check_unique(names: Iterable[str], subject: str, noun: str) -> None:
    """Raise STREAMS_INVALID_TOPOLOGY if a name is repeated. `subject` and `noun` are words for the message."""
    if repeated := [name for name, count in Counter(names).items() if count > 1]:
        raise build_topology_error(
            f"{subject} has the {noun} {format_names(repeated[:1])} more than once. fix: send it once"
        )


def build_topology_error(message: str) -> KafkaError:
    return KafkaError(ErrorCode.STREAMS_INVALID_TOPOLOGY, message)


def format_names(names: Iterable[str]) -> str:
    """Format names for a message of limited length: `'a', 'b', 'c' and 2 more`."""
    ordered = sorted(set(names))
    first_names = ", ".join(f"'{name[:249]}'" for name in ordered[:3])
    return f"{first_names} and {len(ordered) - 3} more" if len(ordered) > 3 else first_names
