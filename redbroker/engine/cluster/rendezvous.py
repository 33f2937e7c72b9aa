"""Spread partitions and groups over the workers by rendezvous hashing.

Every process computes the same owner for a key. When a worker leaves, only its own keys move.

To find an owner costs one weight for each worker. So results are remembered, also when the workers change.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from functools import lru_cache
from typing import NamedTuple

from redbroker.engine.cluster.features import ANNOUNCED, Levels

MASK = 2**64 - 1
REMEMBERED_MAX = 400_000
"""Keys whose owner or rival is remembered. If there are more, all are computed again."""
SEEDS_MAX = 20_000


class Worker(NamedTuple):
    """A worker and the address that clients connect to.

    `listeners` has the name, host and port of each listener, and `settings` a hash of each setting that must be the
    same in all workers. Both are empty for a worker of an older version. `features`: see features.py.
    """

    node_id: int
    host: str
    port: int
    rack: str | None = None
    listeners: tuple[tuple[str, str, int], ...] = ()
    settings: tuple[tuple[str, str], ...] = ()
    features: Levels = ANNOUNCED

    def __str__(self) -> str:
        """The address that clients connect to; with several listeners, each with its name."""
        if len(self.listeners) < 2:
            return f"{self.host}:{self.port}"
        return " ".join(f"{name}={host}:{port}" for name, host, port in self.listeners)

    def at(self, listener: str) -> Worker | None:
        """Return the worker with its address for clients of this listener, or None if it does not have the listener."""
        if not self.listeners:
            return self
        for name, host, port in self.listeners:
            if name == listener:
                return self._replace(host=host, port=port)
        return None


class Rendezvous:
    """A set of workers. The owner of a key is the worker with the highest weight for it.

    `before` is the set that this one replaces. This one takes over what it remembers, so do not use it any more.
    """

    __slots__ = (
        "_asker", "_change", "_joined", "_newcomers", "_owned", "_owners", "_places", "_rivals", "_seeds", "workers",
    )  # fmt: skip

    def __init__(self, workers: Iterable[Worker], before: Rendezvous | None = None) -> None:
        self.workers: tuple[Worker, ...] = tuple(sorted(workers))
        self._places = {worker.node_id: place for place, worker in enumerate(self.workers)}
        self._seeds = [_seed(worker.node_id) for worker in self.workers]
        self._change: int = before._change + 1 if before else 0
        joined = before._joined if before else {}
        self._joined: dict[int, int] = {node_id: joined.get(node_id, self._change) for node_id in self._places}
        self._newcomers: dict[int, list[int]] = {}  # by change: the places of the workers that have joined after it
        self._owners: dict[str, tuple[int, int]] = before._owners if before else {}  # a node id, and at which change
        self._asker: int = before._asker if before else -1  # the node that the next two are about
        self._rivals: dict[str, int] = before._rivals if before else {}  # by key: a node with a higher weight
        self._owned: set[str] = set()

    def owner(self, key: str) -> Worker:
        """The worker that owns a key. There must be at least one worker."""
        if len(self.workers) == 1:
            return self.workers[0]
        weights = _weights(_hash(key), self._seeds)
        return self.workers[weights.index(max(weights))]

    def remembered_owner(self, key: str) -> Worker:
        """The same, for keys that are needed again. An owner that has stayed is compared only with new workers."""
        if len(self.workers) == 1:
            return self.workers[0]
        node_id, change = self._owners.get(key, (-1, -1))
        place = self._places.get(node_id)
        if place is None:
            if len(self._owners) >= REMEMBERED_MAX:
                self._owners.clear()
            place = self._places[self.owner(key).node_id]
        elif change == self._change or not (newcomers := self._joined_after(change)):
            return self.workers[place]
        else:
            places = [place, *newcomers]
            weights = _weights(_hash(key), [self._seeds[each] for each in places])
            place = places[weights.index(max(weights))]
        self._owners[key] = self.workers[place].node_id, self._change
        return self.workers[place]

    def owns(self, node_id: int, key: str) -> bool:
        """Whether this node owns a key. One worker with a higher weight proves that it does not, until it leaves."""
        if node_id not in self._places or len(self.workers) == 1:
            return node_id in self._places
        if node_id != self._asker or len(self._rivals) + len(self._owned) >= REMEMBERED_MAX:
            self._asker, self._rivals, self._owned = node_id, {}, set()
        if self._rivals.get(key) in self._places:
            return False
        if key not in self._owned:
            rival = self._find_rival(self._places[node_id], _hash(key))
            if rival is not None:
                self._rivals[key] = rival
                return False
            self._owned.add(key)
        return True

    def _find_rival(self, place: int, hashed: int) -> int | None:
        """A node with a higher weight. Each key begins at another place, so that each node is the rival of few."""
        seeds, count = self._seeds, len(self._seeds)
        (own,) = _weights(hashed, seeds[place : place + 1])
        first, left, step = hashed % count, count, 2
        while left > 0:
            weights = _weights(hashed, seeds[first : first + step])
            if (highest := max(weights)) > own:
                return self.workers[first + weights.index(highest)].node_id
            first, left, step = (first + len(weights)) % count, left - len(weights), 2 * step
        return None

    def _joined_after(self, change: int) -> list[int]:
        if change not in self._newcomers:
            self._newcomers[change] = [self._places[node] for node, joined in self._joined.items() if joined > change]
        return self._newcomers[change]


def _weights(hashed: int, seeds: Iterable[int]) -> list[int]:
    # After only one round of multiply and fold, the weights of two workers would be correlated.
    return [
        ((once := (hashed ^ seed) * 0x9E3779B97F4A7C15 & MASK) ^ once >> 32) * 0xD6E8FEB86659FD93 & MASK
        for seed in seeds
    ]


@lru_cache(maxsize=SEEDS_MAX)
def _seed(node_id: int) -> int:
    return _hash(f"worker:{node_id}")


def _hash(key: str) -> int:
    return int.from_bytes(hashlib.blake2b(key.encode(), digest_size=8).digest(), "big")
