"""Repeats a step of an erasure until one master has done all of it, and its replicas have the result."""

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.janitor.rewrite import LeaseLost

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.log.partition import Partition

ATTEMPTS_MAX = 5


async def run_confirmed(engine: Engine, partition: Partition, erase: Callable[[], Awaitable[int]]) -> int:
    """Run `erase`, and return how many records it has erased. Raises KafkaError if a failover could bring them back.

    It also waits for the replicas if nothing was erased: an earlier erasure may have stopped before they had it.
    """
    partitions = engine.log.partitions
    count = 0
    for _ in range(ATTEMPTS_MAX):
        before = await partitions.load_state(partition)
        try:
            count = max(count, await erase())  # after a failover, it may find the same records again
        except LeaseLost:
            continue
        await engine.durability.write(engine.storage, "confirm_erasure", (partition.keys.state,), (), required=True)
        after = await partitions.load_state(partition)
        if after.leader_epoch == before.leader_epoch:
            return count
    raise KafkaError(
        ErrorCode.REQUEST_TIMED_OUT,
        f"{partition.name}: the erasure is not complete, because Redis has failed over or paused {ATTEMPTS_MAX} times."
        " Fix: repeat it.",
    )
