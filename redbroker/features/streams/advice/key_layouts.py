"""Notices that two joined topics write the same JSON keys differently: with spaces, or in another field order."""

from itertools import combinations
from typing import TYPE_CHECKING, NamedTuple

import orjson

from redbroker.base.advice import Advice
from redbroker.features.streams.advice.partitioners import encode_again

if TYPE_CHECKING:
    from collections.abc import Sequence

    from redbroker.base.types import ConsumerRecord
    from redbroker.features.streams.plan.nodes import Node, Source, Subtopology

KEY_LAYOUTS_DIFFER = Advice(
    __name__,
    "{left} and {right} write their keys differently, with spaces or in another field order, so their join"
    " misses records.",
    fix="declare one dataclass as key= of both, call .repartition() on the streams, read tables as"
    " app.stream(…).repartition().to_table(), and reset the app.",
    needs_reset=True,
)


class KeyLayout(NamedTuple):
    """How a JSON object is written."""

    fields: tuple[str, ...]
    has_spaces: bool


class KeyLayoutCheck:
    """Compares the first keys that a task reads of the topics that it joins."""

    def __init__(self, subtopology: Subtopology, partition_count: int) -> None:
        self._is_partitioned = partition_count > 1
        self._pairs = _list_joined_topics(subtopology)
        self._unseen_topics = {topic for pair in self._pairs for topic in pair}
        self._layouts: dict[str, list[KeyLayout | None]] = {}  # by topic

    def check(self, source: Source, records: Sequence[ConsumerRecord]) -> None:
        """Remember how the first key of a topic is written, and warn if that of a joined topic differs."""
        if source.topic not in self._unseen_topics:
            return
        key = next((record.key for record in records if record.key), None)
        if key is None:
            return
        self._unseen_topics.remove(source.topic)
        # Stores compare a key as the app encodes it. The producer's bytes only choose the partition.
        encodings = [encode_again(source.key, key)]
        if self._is_partitioned:
            encodings.append(key)
        self._layouts[source.topic] = list(map(_find_layout, encodings))
        for left, right in self._pairs:
            if any(map(_differ, self._layouts.get(left, ()), self._layouts.get(right, ()))):
                KEY_LAYOUTS_DIFFER.about(left=left, right=right).remind()


def _list_joined_topics(subtopology: Subtopology) -> set[tuple[str, str]]:
    """Return the pairs of the application's topics whose records meet by key, in a join or a store."""
    topics_by_node: dict[Node, set[str]] = {
        source.node: {source.topic} for source in subtopology.sources if not source.internal
    }
    pairs: set[tuple[str, str]] = set()
    for node in subtopology.nodes:
        topics = topics_by_node.setdefault(node, set())
        for parent in node.parents:
            topics.update(topics_by_node.get(parent, ()))
        if node.stores or node.operation in ("join", "table_lookup"):
            pairs.update(combinations(sorted(topics), 2))
    return pairs


def _find_layout(key: bytes) -> KeyLayout | None:
    """Return how a key is written; None if it is no JSON object."""
    try:
        fields = orjson.loads(key)
    except ValueError:
        return None
    if not isinstance(fields, dict):
        return None
    return KeyLayout(tuple(fields), has_spaces=b'": ' in key)


def _differ(left: KeyLayout | None, right: KeyLayout | None) -> bool:
    """Return whether two keys have the same fields, and are written differently."""
    if left is None or right is None:
        return False
    return left != right and set(left.fields) == set(right.fields)
