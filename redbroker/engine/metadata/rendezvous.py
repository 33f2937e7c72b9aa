"""Spread partitions and groups over the workers by rendezvous hashing.

Every process computes the same owner for a key. When a worker leaves, only its own keys move.
"""

import hashlib
from array import array
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from redbroker.engine.metadata.features import PUBLISHED_LEVELS, Levels
from redbroker.wire.weights import find_heaviest, is_heaviest

SEEDS_MAX = 20_000


class Worker(NamedTuple):
    """A worker and the address that clients connect to.

    `listeners` has the name, host and port of each listener, and `settings` a hash of each setting that must be the
    same in all workers. Without listeners, all clients use `host` and `port`. `features`: see features.py.
    """

    node_id: int
    host: str
    port: int
    rack: str | None = None
    listeners: tuple[tuple[str, str, int], ...] = ()
    settings: tuple[tuple[str, str], ...] = ()
    features: Levels = PUBLISHED_LEVELS

    def __str__(self) -> str:
        """The address that clients connect to; with several listeners, each with its name."""
        if len(self.listeners) < 2:
            return f"{self.host}:{self.port}"
        return " ".join(f"{name}={host}:{port}" for name, host, port in self.listeners)

    def for_listener(self, listener: str) -> Worker | None:
        """Return the worker with its address for clients of this listener, or None if it does not have the listener."""
        if not self.listeners:
            return self
        for name, host, port in self.listeners:
            if name == listener:
                return self._replace(host=host, port=port)
        return None


class Rendezvous:
    """A set of workers. The owner of a key is the worker with the highest weight for it."""

    __slots__ = ("_indexes", "_seeds", "workers")

    def __init__(self, workers: Iterable[Worker]) -> None:
        self.workers: tuple[Worker, ...] = tuple(sorted(workers))
        self._indexes = {worker.node_id: index for index, worker in enumerate(self.workers)}
        self._seeds = array("Q", [_seed(worker.node_id) for worker in self.workers]).tobytes()

    def owner(self, key: str) -> Worker:
        """Return the worker that owns a key. There must be at least one worker."""
        if len(self.workers) == 1:
            return self.workers[0]
        return self.workers[find_heaviest(_hash(key), self._seeds)]

    def owns(self, node_id: int, key: str) -> bool:
        """Return whether this node owns a key. With many workers, this is faster than `owner`."""
        index = self._indexes.get(node_id)
        return index is not None and (len(self.workers) == 1 or is_heaviest(_hash(key), self._seeds, index))


@lru_cache(maxsize=SEEDS_MAX)
def _seed(node_id: int) -> int:
    """Return the number that is combined with the hash of a key to get this worker's weight for it."""
    return _hash(f"worker:{node_id}")


def _hash(key: str) -> int:
    """Return a 64-bit hash that is the same in all processes."""
    return int.from_bytes(hashlib.blake2b(key.encode(), digest_size=8).digest(), "big")
