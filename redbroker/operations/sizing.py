"""How much memory and storage the records of a topic need, and what that costs. Pure arithmetic."""

from __future__ import annotations

from math import ceil
from typing import NamedTuple

DAY_MS = 86_400_000
MONTH_MS = 365 * DAY_MS / 12

MEMORY_PER_BYTE = 1.12
"""Redis memory for a byte of a batch, measured for batches of 200 bytes to 900 kB: 1.08 to 1.12 with jemalloc."""
MEMORY_PER_OBJECT = 200
"""Redis memory for the name of an object, measured."""
FILLED_SHARE = 0.85
FILLED_SHARE_TIERED = 0.75
"""Above this share of `maxmemory`, producers are slowed down; copied records leave Redis early (`Pressure`)."""
MAXMEMORY_SHARE = 0.65
"""`maxmemory` as a share of the machine's memory. Redis needs the rest when it rewrites its append-only file."""

OBJECT_BYTES = 32 << 20
UPLOAD_MS = 3_600_000
GET_BYTES = 4 << 20
READS = 2
"""How often an object is read: after the copy to verify it, and once by a consumer."""


class Load(NamedTuple):
    """What is produced, as Kafka's log counts it: whole batches, compressed. `copies` includes the master's."""

    bytes_per_day: float
    partitions: int
    copies: int


class Prices(NamedTuple):
    """Prices in dollars. The defaults are list prices of AWS in us-east-1: EC2 r7g and S3 Standard."""

    memory: float = 4.89  # a GiB of a machine's memory, for a month
    storage: float = 0.023  # a GiB in the bucket, for a month
    puts: float = 5.0  # a million requests
    gets: float = 0.4


PRICES_DATE = "October 2026"


class Need(NamedTuple):
    """What a topic needs. Sizes are in bytes, requests and costs for a month. `local_ms` is None without tiering."""

    keep_ms: int
    local_ms: int | None
    maxmemory: float  # of all masters together; their replicas need the same
    memory: float  # of all machines, replicas included
    bucket: float
    puts: float
    gets: float
    memory_cost: float
    storage_cost: float
    requests_cost: float

    @property
    def cost(self) -> float:
        """The sum of all costs."""
        return self.memory_cost + self.storage_cost + self.requests_cost


def need(load: Load, keep_ms: int, local_ms: int | None = None, prices: Prices | None = None) -> Need:
    """Return what a topic needs that keeps its records for `keep_ms`.

    With tiered storage, Redis has those of the last `local_ms`, and the bucket has all.
    """
    prices = prices or Prices()
    records = load.bytes_per_day * (keep_ms if local_ms is None else local_ms) / DAY_MS * MEMORY_PER_BYTE
    objects_per_ms = 0.0
    gets_per_ms = 0.0
    bucket = 0.0
    if local_ms is not None:
        bytes_per_ms = load.bytes_per_day / DAY_MS
        # A partition writes an object when it is full, or when its first record has waited long enough.
        objects_per_ms = max(bytes_per_ms / OBJECT_BYTES, load.partitions / min(UPLOAD_MS, local_ms / 2))
        gets_per_ms = objects_per_ms * ceil(bytes_per_ms / objects_per_ms / GET_BYTES) * READS
        bucket = load.bytes_per_day * keep_ms / DAY_MS
    maxmemory = (records + objects_per_ms * keep_ms * MEMORY_PER_OBJECT) / (
        FILLED_SHARE if local_ms is None else FILLED_SHARE_TIERED
    )
    memory = maxmemory / MAXMEMORY_SHARE * load.copies
    puts = objects_per_ms * MONTH_MS
    gets = gets_per_ms * MONTH_MS
    return Need(
        keep_ms,
        local_ms,
        maxmemory,
        memory,
        bucket,
        puts,
        gets,
        memory_cost=memory / (1 << 30) * prices.memory,
        storage_cost=bucket / (1 << 30) * prices.storage,
        requests_cost=(puts * prices.puts + gets * prices.gets) / 1e6,
    )
