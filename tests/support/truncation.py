"""Truncates a log in one step, as if a replica that was behind had become the master."""

from redbroker.base.types import TopicPartition
from redbroker.engine.keys import PartitionKeys
from redbroker.engine.storage import Storage
from redbroker.settings.config import Settings

SAVE = """
for i = 1, 3 do
  redis.call('DEL', KEYS[i + 3])
  redis.call('COPY', KEYS[i], KEYS[i + 3])
end
"""
TRUNCATE = """
local epoch = redis.call('HGET', KEYS[2], 'epoch')
for i = 1, 3 do
  redis.call('DEL', KEYS[i])
  redis.call('COPY', KEYS[i + 3], KEYS[i])
end
redis.call('HSET', KEYS[2], 'rid', string.rep('f', 40), 'epoch', epoch)
"""


async def save_log(storage: Storage, partition: TopicPartition) -> None:
    """Save the current log for `truncate_log`."""
    await _run(storage, partition, SAVE)


async def truncate_log(storage: Storage, partition: TopicPartition) -> None:
    """Restore the saved log on another master. The next leader epoch is a new one."""
    await _run(storage, partition, TRUNCATE)


async def start_epoch(storage: Storage, partition: TopicPartition) -> None:
    """Move the whole log to another master: the next access starts a new leader epoch."""
    state = _keys_of(storage, partition).state
    await storage.call(state, "HSET", state, "rid", "f" * 40)


def _keys_of(storage: Storage, partition: TopicPartition) -> PartitionKeys:
    settings = getattr(storage, "settings", Settings())  # a storage in memory has none
    return PartitionKeys(settings.key_prefix, partition)


async def _run(storage: Storage, partition: TopicPartition, source: str) -> None:
    keys = _keys_of(storage, partition)
    names = (keys.log, keys.state, keys.epochs)
    await storage.call(keys.log, "EVAL", source, 6, *names, *(name + b":saved" for name in names))
