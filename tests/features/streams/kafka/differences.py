"""Where our answers differ from Kafka's on purpose."""

import re
from itertools import accumulate, compress, groupby
from typing import Any

from tests.features.streams.kafka.table_differences import adjust_table_joins

WINDOWS = {"hopping", "session", "sliding", "tumbling"}


def is_compared(topology: str) -> bool:
    """Kafka's `suppress` closes sessions and sliding windows 1 ms earlier than `emitStrategy`, and some twice."""
    return not (topology.startswith(("session", "sliding")) and "emit=suppress" in topology)


def adjusted(topology: str, records: list[Any], expected: list[Any]) -> tuple[list[Any], list[Any]]:
    """Records and what they put out, without these differences."""
    kind = topology.split()[0]
    expected = adjust_table_joins(topology, records, expected)
    if kind in WINDOWS:
        # Stream time belongs to the task here. In Kafka, records that an operation skips do not change its time.
        kept = [key is not None and (kind != "sliding" or value is not None) for _, key, value, _ in records]
        records = list(compress(records, kept))
        expected = list(compress(expected, kept))
    if kind == "sliding":
        # A window that begins after one record and ends at another comes out twice.
        expected = [[output for output, _ in groupby(step)] for step in expected]
    if kind == "session" and "emit=close" in topology:
        # Final results are in the order of time, then key. Kafka compares the start before the key.
        expected = [sorted(step, key=lambda output: (output[0][2], output[0][0])) for step in expected]
        size = _first_reopened(expected)
        records = records[:size]
        expected = expected[:size]
    if kind.startswith("stream-stream"):
        expected = _remove_impatient(topology, records, expected)
    if kind == "stream-stream-chain" and "first=inner" not in topology:
        expected = _remove_contradicted(expected)
    if kind in ("stream-stream", "self"):
        size = _first_forgotten(topology, records)
        records = records[:size]
        expected = expected[:size]
    return records, expected


def _read_join_window(topology: str) -> list[int]:
    """Return `before`, `after` and `grace` of a join."""
    return [int(number) for number in re.findall(r"(?:before|after|grace)=(\d+)", topology)]


def _list_ages(records: list[Any]) -> list[int]:
    """Return how far each record is behind the stream time."""
    times_ms = [time_ms for *_, time_ms in records]
    return [now_ms - time_ms for now_ms, time_ms in zip(accumulate(times_ms, max), times_ms, strict=True)]


def _first_forgotten(topology: str, records: list[Any]) -> int:
    """Return the first step with a pair that Kafka can miss: if `before` or `after` is 0, it forgets 1 ms too early."""
    before_ms, after_ms, grace_ms = _read_join_window(topology)
    if before_ms and after_ms:
        return len(records)
    for number, ((topic, key, _, time_ms), age_ms) in enumerate(zip(records, _list_ages(records), strict=True)):
        forgotten_ms = time_ms + age_ms - (before_ms + after_ms + grace_ms)
        reach_ms = before_ms if topic == "left" else after_ms
        for other_topic, other_key, _, other_ms in records[: number + 1]:
            is_other_side = other_topic != topic or topology.startswith("self")
            if is_other_side and other_key == key and time_ms - reach_ms <= other_ms == forgotten_ms:
                return number
    return len(records)


def _remove_impatient(topology: str, records: list[Any], expected: list[Any]) -> list[Any]:
    """Remove results without a partner of records that come after their window, but before the end of its grace.

    Kafka does not wait for their partners. Here they wait, so these results come later, or never.
    """
    before_ms, after_ms, grace_ms = _read_join_window(topology)
    waiting = set()
    for (topic, _, value, _), age_ms in zip(records, _list_ages(records), strict=True):
        window_ms = after_ms if topic == "left" else before_ms
        if window_ms < age_ms <= window_ms + grace_ms:
            waiting.add(str(value))

    def is_impatient(output: Any) -> bool:
        values = output[1].split("+")
        return "null" in values and not waiting.isdisjoint(values)

    return [[output for output in step if not is_impatient(output)] for step in expected]


def _remove_contradicted(expected: list[Any]) -> list[Any]:
    """Remove the second join's results without a partner, if their records are also in a pair.

    In Kafka, the second join does not wait as long as the first one holds records back. So it can have both results.
    """
    outputs = [value.rpartition("+") for step in expected for _, value, _ in step]
    contradicted = {f"{left}+null" for left, _, right in outputs if right != "null"}
    return [[output for output in step if output[1] not in contradicted] for step in expected]


def _first_reopened(expected: list[Any]) -> int:
    """The first step with a session that contains another one. Kafka can continue one whose final result is out.

    So it counts some records twice. Here a closed session stays closed.
    """
    seen: list[Any] = []
    for number, step in enumerate(expected):
        for (key, start, end), _, _ in step:
            if any(key == other and start <= first and last <= end for other, first, last in seen):
                return number
            seen.append((key, start, end))
    return len(expected)
