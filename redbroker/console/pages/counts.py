"""Counts the messages of the topics that a page shows. The samples of `history.py` only have offsets.

Transaction markers and the messages of aborted transactions have offsets, too, but no consumer receives them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from redbroker.base.timeouts import timeout
from redbroker.engine.metadata.topic import Topic

if TYPE_CHECKING:
    from redbroker.console.context import Console


WAIT_S = 1.0
PARTITIONS_MAX = 1_000
"""After so many partitions, the other topics of the page keep the number of their offsets."""


async def count_messages(console: Console, rows: Sequence[dict[str, Any]], name: str) -> None:
    """Correct `messages` in rows of topics. `name` is the field with the topic."""
    wanted = list[tuple[Topic, int, int, int]]()
    places = list[int]()
    for place, row in enumerate(rows):
        topic = console.engine.topics.get(row[name])
        logs = console.history.logs.get(row[name], ())
        if topic is None or row["messages"] is None or len(wanted) + len(logs) > PARTITIONS_MAX:
            continue
        known = [(topic, number, log.log_start_offset, log.log_end_offset) for number, log in enumerate(logs) if log]
        wanted += known
        places += [place] * len(known)
    try:
        async with timeout(WAIT_S):
            counts = await console.engine.status.count(wanted)
    except TimeoutError:  # a master hangs
        return
    hidden = [0] * len(rows)
    for place, (*_, start, end), found in zip(places, wanted, counts, strict=True):
        hidden[place] += end - start - found.records if found and start < end else 0
    for row, count in zip(rows, hidden, strict=True):
        if count:
            row["messages"] -= count
