"""Deleted topics whose logs are not all dropped yet.

`delete_topic.lua` removes a topic from the list and notes it in the hash `deleted`. The worker then drops the logs and
removes the note. If it dies before that, or a Redis master is unreachable, another worker finishes the deletion.
"""

import time
from collections.abc import Awaitable, Callable, Mapping
from typing import TYPE_CHECKING
from uuid import UUID

import orjson

from redbroker.engine.metadata.topic import Topic

if TYPE_CHECKING:
    from redbroker.engine.keys import MetaKeys
    from redbroker.engine.storage import Storage

ABANDONED_S = 60.0
"""After this time, an unfinished deletion has lost its worker, and another worker finishes it."""

DropPartitions = Callable[[Topic], Awaitable[None]]


class Deletions:
    """Drops the logs of deleted topics."""

    def __init__(self, storage: Storage, keys: MetaKeys, drop_partitions: DropPartitions) -> None:
        self._storage = storage
        self._key = keys.deleted
        self._drop_partitions = drop_partitions
        self._unfinished: dict[UUID, tuple[Topic, float]] = {}  # by topic id: the topic, and when it was first seen

    async def drop(self, topic: Topic) -> None:
        """Drop all logs of a deleted topic, then remove it from the hash of unfinished deletions."""
        await self._drop_partitions(topic)
        await self._storage.call(self._key, "HDEL", self._key, topic.hex)

    def track_unfinished(self, deleted: Mapping[str, bytes]) -> None:
        """Remember the unfinished deletions that Redis lists, and since when each is known."""
        now = time.monotonic()
        unfinished = {}
        for hex_id, stored in deleted.items():
            topic_id = UUID(hex_id)
            value = orjson.loads(stored)
            if topic_id in self._unfinished:
                unfinished[topic_id] = self._unfinished[topic_id]
            else:
                topic = Topic(value["name"], topic_id, value["partitions"], configs={}, created_ms=value["created_ms"])
                unfinished[topic_id] = topic, now
        self._unfinished = unfinished

    async def finish_abandoned(self) -> None:
        """Drop the logs of topics whose deletion is unfinished for `ABANDONED_S`.

        The worker that began it has probably died. Redis is asked first whether another one has finished it since.
        """
        now = time.monotonic()
        for topic_id, (topic, since) in list(self._unfinished.items()):
            if now - since > ABANDONED_S:
                if await self._storage.call(self._key, "HEXISTS", self._key, topic.hex):
                    await self.drop(topic)
                self._unfinished.pop(topic_id, None)  # a reload may have replaced the list meanwhile
