"""The fields of a task's hash that say how far it has read its event topics, and for which partition it waits.

If a stored task lacks these fields, or they are behind its offsets, the time of the whole task is used.
"""

from collections.abc import Mapping

from redbroker.features.streams.state.silence import Partition, Reading

WAIT_FIELD = "awaits"
Fields = Mapping[str, bytes | None]


def encode_wait(awaited: Partition | None) -> dict[str, str]:
    """Return the field that says for which partition a task waits."""
    return {WAIT_FIELD: "" if awaited is None else "{}:{}".format(*awaited)}


def list_reading_fields(topic: str) -> list[str]:
    """Return the names of the fields that `decode_reading` needs."""
    return [f"read {topic}", f"in {topic}", "seen"]


def encode_reading(topic: str, reading: Reading, processed_ms: int) -> dict[str, str]:
    """Return the field of an event topic. `processed_ms` is the largest time among its processed records."""
    return {
        f"read {topic}": f"{reading.offset} {reading.time_ms} {reading.resumed_ms} {reading.good_end} {processed_ms}"
    }


def decode_reading(fields: Fields, topic: str) -> Reading:
    """Return how far a task had read a topic at its last commit."""
    reading, _ = _decode(fields, topic)
    return reading


def decode_topic_ms(fields: Fields, topic: str) -> int:
    """Return the largest time among the records of a topic that a task has processed; -1 if there is none."""
    _, processed_ms = _decode(fields, topic)
    return processed_ms


def _decode(fields: Fields, topic: str) -> tuple[Reading, int]:
    processed_offset = int(fields.get(f"in {topic}") or 0)
    if stored := fields.get(f"read {topic}"):
        offset, time_ms, resumed_ms, good_end, processed_ms = map(int, stored.split())
        if offset >= processed_offset:
            return Reading(offset, time_ms, resumed_ms, good_end), processed_ms
    seen_ms = int(fields.get("seen") or -1) if processed_offset else -1
    return Reading(processed_offset, seen_ms), seen_ms
