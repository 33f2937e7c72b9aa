"""Frees what the caches of a worker hold for deleted topics, and for scripts that it no longer calls.

Each cache has a limit, but that is sized for the largest cluster. Without sweeps, a worker whose topics come and go
would fill them all.

A sweep is repeated, and not made once at the deletion, because a request that is still running caches its topic again.
Groups and transactional ids leave their caches when their lists are read: see `refresh_list` of each.
"""

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from redbroker.base.periodic import repeat

if TYPE_CHECKING:
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topic_cache import TopicCache
    from redbroker.engine.storage import Storage

SWEEP_S = 10.0

ForgetDeleted = Callable[[Mapping[bytes, "Topic"]], None]
"""Gets the topics that exist, by `Topic.hex`, and drops what a cache has of all others."""


class CacheSweeper:
    """Sweeps the caches of one process. It sends nothing to Redis."""

    def __init__(self, storage: Storage, topics: TopicCache) -> None:
        self._storage = storage
        self._topics = topics
        self._callbacks: list[ForgetDeleted] = []

    def add(self, *callbacks: ForgetDeleted) -> None:
        """Call these functions in every sweep."""
        self._callbacks += callbacks

    async def run(self) -> None:
        """Sweep every `SWEEP_S`. Never returns."""
        await repeat("The sweep of the caches", self.sweep, SWEEP_S)

    def sweep(self) -> None:
        """Drop from all caches what is no longer needed."""
        existing = {topic.hex: topic for topic in self._topics.all().values()}
        for forget_deleted in self._callbacks:
            forget_deleted(existing)
        self._storage.forget_unused_calls()
