"""Kafka's features, and their levels that all workers support (KIP-584).

A client that uses a feature may send its requests to any worker. So during a rolling upgrade, a new level must wait
until the last worker of an older version is gone. Each worker publishes its levels when it registers.
"""

from collections.abc import Iterable

from redbroker.engine.metadata.level import FEATURE, LEVEL

Levels = tuple[tuple[str, int], ...]

FEATURES: Levels = (("group.version", 1), ("share.version", 2), ("streams.version", 1), ("transaction.version", 2))
"""The highest level of each feature in this version.

`share.version` 2 includes dead letters (KIP-1191). `transaction.version` 2 is the second protocol (KIP-890).
"""
ABILITIES: Levels = (("redbroker.audit", 1), ("redbroker.events", 1), ("redbroker.rules", 1))
"""Not features of Kafka, and every worker has them. Processes of 0.12.0 take a worker without them for too old."""
PUBLISHED_LEVELS: Levels = tuple(sorted((*FEATURES, *ABILITIES, (FEATURE, LEVEL))))
"""The levels that each worker publishes. `FEATURE` is the level of the stored data that it can open (level.py)."""
TIER = "redbroker.tier"
"""Not a feature of Kafka: the worker can use the bucket of tiered topics. The level is a checksum of its URL."""

CERTIFICATE = "redbroker.certificate"
"""Not a feature of Kafka: the worker uses TLS. The level is the end of its certificate, in Unix time."""
LOSSES = "redbroker.losses"
"""Not a feature of Kafka: how often the worker has seen Redis lose all topics. A console may start only later."""
RANK = "redbroker.rank"
"""Not a feature of Kafka: a worker with listeners ranks above all that were live when it joined."""


def common_levels(levels_of_workers: Iterable[Levels]) -> Levels:
    """Return the highest level of each feature that this version and all these workers support."""
    workers = [dict(levels) for levels in levels_of_workers]
    common = []
    for name, own_level in FEATURES:
        worker_levels = [levels.get(name, 0) for levels in workers]
        common.append((name, min([own_level, *worker_levels])))
    return tuple(common)
