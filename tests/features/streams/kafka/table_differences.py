"""Where our joins of tables differ from Kafka's on purpose."""

from typing import Any

from tests.features.streams.kafka.catalogue import group


def adjust_table_joins(topology: str, records: list[Any], expected: list[Any]) -> list[Any]:
    """Return what each record puts out here, given what it puts out in Kafka Streams."""
    if topology.startswith("table-table-chain"):
        return _adjust_chain(records, expected)
    if topology.startswith("foreign-key join=inner"):
        return _adjust_removals(records, expected)
    return expected


def _adjust_removals(records: list[Any], expected: list[Any]) -> list[Any]:
    """A row that loses its foreign key leaves the result at its own time. Kafka takes the other row's, if later."""
    steps = []
    for (topic, _, value, time_ms), step in zip(records, expected, strict=True):
        is_removal = topic == "left" and group(value) is None
        steps.append([[key, result, time_ms if is_removal else result_ms] for key, result, result_ms in step])
    return steps


def _adjust_chain(records: list[Any], expected: list[Any]) -> list[Any]:
    """A record of the right table changes both sides of the second join, and has one result.

    Kafka has one for each side. If the second join is an inner one, it has none for a deletion, and keeps the row.
    """
    steps = []
    left_times_ms: dict[str, int] = {}
    joined_keys = set()
    for (topic, key, value, time_ms), step in zip(records, expected, strict=True):
        if topic == "left":
            left_times_ms[key] = 0 if value is None else time_ms
        elif step and step[-1][1] is not None:
            step = [[key, step[-1][1], max(result_ms for _, _, result_ms in step)]]
        elif key in joined_keys:
            step = [[key, None, max(time_ms, left_times_ms.get(key, 0))]]
        else:
            step = []
        for _, result, _ in step:
            if result is None:
                joined_keys.discard(key)
            else:
                joined_keys.add(key)
        steps.append(step)
    return steps
