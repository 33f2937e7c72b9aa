"""Deletes the unique keys and the ids of finished jobs. Each send deletes a few, but a quiet queue has no sends."""

from typing import TYPE_CHECKING

from redbroker.engine.keys import ShareKeys
from redbroker.engine.scripts import script
from redbroker.features.jobs import LUA

if TYPE_CHECKING:
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.shares.shares import Shares

SAMPLES_MAX = 5_000
"""The most samples of a partition in one round of the janitor."""


async def free_unique_keys(shares: Shares, partition: Partition, queue: str) -> None:
    """Delete the keys of finished jobs, until a random sample has none. Raises KafkaError.

    So a round costs one call if there is nothing to delete, even if millions of jobs wait.
    """
    keys = partition.keys
    held = ShareKeys(shares.prefix, partition.name, queue).held
    script_keys = (keys.state, keys.shares, held, keys.delayed, keys.unique)
    for _ in range(SAMPLES_MAX):
        deleted_count = await shares.storage.run(
            script("free_unique_keys", LUA), script_keys, (partition.topic.hex, queue)
        )
        if not deleted_count:
            return
