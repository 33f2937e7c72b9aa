"""Counts the messages of the topics that a page shows. The samples of `history.py` only have offsets.

Transaction markers and the messages of aborted transactions have offsets, too, but no consumer receives them.
"""

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from redbroker.engine.metadata.topic import Topic

if TYPE_CHECKING:
    from redbroker.console.context import Console


WAIT_S = 1.0
PARTITIONS_MAX = 1_000
"""After so many partitions, the other topics of the page keep the number of their offsets, as an `AtMost`."""


async def correct_message_counts(console: Console, rows: Sequence[dict[str, Any]], topic_field: str) -> None:
    """Replace `messages` in each row by the count of its records, in place.

    The rows come with an upper limit: the number of offsets. `topic_field` is the key under which a row has the name of
    its topic. If Redis does not reply within `WAIT_S`, the rows stay as they are.
    """
    ranges = list[tuple[Topic, int, int, int]]()  # topic, partition, start and end offset
    row_of_each_range = list[dict[str, Any]]()
    for row in rows:
        topic = console.engine.topics.get(row[topic_field])
        logs = console.history.logs.get(row[topic_field], ())
        if topic is None or row["messages"] is None or len(ranges) + len(logs) > PARTITIONS_MAX:
            continue
        for partition, log in enumerate(logs):
            if log:
                ranges.append((topic, partition, log.log_start_offset, log.log_end_offset))
                row_of_each_range.append(row)
    try:
        async with asyncio.timeout(WAIT_S):
            counts = await console.engine.status.count_or_bound_records(ranges)
    except TimeoutError:  # a master hangs
        return
    for row in row_of_each_range:
        row["messages"] = 0
    for row, count in zip(row_of_each_range, counts, strict=True):
        row["messages"] += count
