"""Gives up a waiting record, and waits for the result."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

from redbroker.admin.giving_up import find_waiting_key
from redbroker.admin.groups import load_done_notes, load_offsets, load_snapshot
from redbroker.admin.lookups import find_topic
from redbroker.admin.reports.done import parse_done_rows
from redbroker.base.types import TopicPartition
from redbroker.operations.records.nearest import read_nearest_record

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.admin.reports.waiting_keys import WaitingKeyRow

POLL_S = 0.5


async def give_up_and_wait(cluster: Cluster, group: str, row: WaitingKeyRow, wait_s: float) -> bool:
    """Give up a record. Return whether the group stores within `wait_s` that it is finished, and no longer lists it.

    The list alone is no proof: it also ends when the process dies.
    """
    partition = TopicPartition(row["topic"], row["partition"])
    offset = row["offset"]
    topic = await find_topic(cluster, partition.topic)
    record = await read_nearest_record(cluster, topic, partition.partition, offset, step=1)
    key = None if record is None else record.key
    await cluster.give_up_record(group, *partition, offset)
    for _ in range(round(wait_s / POLL_S)):
        await asyncio.sleep(POLL_S)
        if find_waiting_key(await load_snapshot(cluster, group), *partition, offset):
            continue
        done = parse_done_rows(await load_done_notes(cluster, group)).get(partition)
        offsets = await load_offsets(cluster, group)
        if offset < offsets.get(partition, 0) or (done is not None and done.contains(offset, key)):
            return True
    return False
