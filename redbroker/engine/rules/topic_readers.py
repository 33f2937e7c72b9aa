"""Remembers which topics a process has read together, to know when its group has left one of them.

A group has left a topic if a process of the same service has taken over another topic of its last reader, without it.
So a group has not left the topics of another service, or of another kind of process, that has merely stopped. If the
session of a reader expires, it may have crashed, and its topics are not left either.

A group whose processes read one topic each stores nothing. No assignment depends on this.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Any, NamedTuple

SETTLE_MS = 30_000
"""A process that starts has so long to subscribe to its other topics."""
UPDATE_MS = 1_800_000
"""Processes that run side by side for longer are of two kinds, and neither replaces the other."""
TOPICS_MAX = 100


class TopicReader(NamedTuple):
    """The last process that has subscribed to a topic, and when another one has replaced it, or 0."""

    service: str
    process: str
    replaced_ms: int = 0


TopicReaders = Mapping[str, TopicReader]


def add_reader(readers: TopicReaders, reader: TopicReader, topics: Collection[str], now_ms: int) -> TopicReaders:
    """Return the last reading process of each topic, after the process `reader` has subscribed to `topics`.

    These are all that it reads in this group. If it takes a topic over from a process of the same service, the other
    topics of that process get `replaced_ms`: the new version may no longer read them. A process with one topic is not
    stored, because it has no other topic to leave behind. Only the newest `TOPICS_MAX` entries are kept.
    """
    predecessors = {readers[topic] for topic in topics if topic in readers} - {reader}
    updated = {}
    for topic, earlier in readers.items():
        if topic not in topics:
            is_replaced = earlier in predecessors and earlier.service == reader.service and not earlier.replaced_ms
            updated[topic] = earlier._replace(replaced_ms=now_ms) if is_replaced else earlier
    if len(topics) > 1:
        updated |= dict.fromkeys(sorted(topics), reader)
    return dict(list(updated.items())[-TOPICS_MAX:])


def remove_reader(readers: TopicReaders, topics: Collection[str], now_ms: int, *, has_expired: bool) -> TopicReaders:
    """Return the last reading process of each topic, after members that read `topics` have gone.

    An entry that stays can make its topic count as no longer read by the service. So it is dropped unless an update can
    have stopped the members: if their session has expired, as in a crash, or if they have run beside their replacement
    for more than `UPDATE_MS`, and so were another kind of process.
    """
    remaining = {}
    for topic, reader in readers.items():
        has_outlasted_update = 0 < reader.replaced_ms < now_ms - UPDATE_MS
        if topic not in topics or not (has_expired or has_outlasted_update):
            remaining[topic] = reader
    return remaining


def select_replaced(readers: TopicReaders, now_ms: int) -> TopicReaders:
    """Return the readers whose successor has had the time to subscribe to their topic."""
    return {topic: reader for topic, reader in readers.items() if 0 < reader.replaced_ms <= now_ms - SETTLE_MS}


def readers_to_json(readers: TopicReaders) -> dict[str, Any]:
    """Return the field to store in a group, if one is needed."""
    return {"readers": [[topic, *reader] for topic, reader in readers.items()]} if readers else {}


def readers_from_json(rows: Sequence[Sequence[Any]]) -> TopicReaders:
    """Return the stored readers. A later version may append items."""
    return {topic: TopicReader(service, process, replaced_ms) for topic, service, process, replaced_ms, *_ in rows}
