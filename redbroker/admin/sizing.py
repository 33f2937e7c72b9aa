"""How much memory and storage the records of a topic need, and what that costs. Pure arithmetic."""

from math import ceil
from typing import NamedTuple

DAY_MS = 86_400_000
MONTH_MS = 365 * DAY_MS / 12
GIB = 1 << 30

MEMORY_PER_BYTE = 1.12
"""Redis memory for a byte of a batch, measured for batches of 200 bytes to 900 kB: 1.08 to 1.12 with jemalloc."""
MEMORY_PER_OBJECT = 200
"""Redis memory for the name of an object, measured."""
FILLED_SHARE = 0.85
"""Above this share of `maxmemory`, producers are slowed down (`Pressure`)."""
FILLED_SHARE_TIERED = 0.75
"""Above this share of `maxmemory`, records that are copied to the bucket leave Redis early (`Pressure`)."""
MAXMEMORY_SHARE = 0.65
"""`maxmemory` as a share of the machine's memory. Redis needs the rest when it rewrites its append-only file."""

MOVABLE_BYTES_MAX = 256_000_000
"""The largest key that every Redis Cluster moves. It is the limit of ElastiCache; MIGRATE fails above 512 MiB."""
PLANNED_BYTES_MAX = 200_000_000
"""The size to plan for such a partition. The rest is room for uneven keys and busy days."""

OBJECT_BYTES = 32 << 20
"""The size of a full object in the bucket."""
UPLOAD_MS = 3_600_000
"""The longest time that a record waits until its object is written, also if that is not full."""
GET_BYTES = 4 << 20
"""The bytes that one request reads from the bucket."""
READS_PER_OBJECT = 2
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
    puts: float = 5.0  # a million requests that write
    gets: float = 0.4  # a million requests that read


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
    movable_partitions: int  # so many are small enough to move key by key

    @property
    def cost(self) -> float:
        """The sum of all costs."""
        return self.memory_cost + self.storage_cost + self.requests_cost


def estimate_need(load: Load, keep_ms: int, local_ms: int | None = None, prices: Prices | None = None) -> Need:
    """Estimate the memory, storage, requests and costs of a topic that keeps its records for `keep_ms`.

    `local_ms` turns on tiered storage: Redis has the records of the last `local_ms`, and the bucket has all.
    """
    prices = prices or Prices()
    if local_ms is None:
        in_redis_ms = keep_ms
        filled_share = FILLED_SHARE
        objects_per_ms = 0.0
        gets_per_ms = 0.0
        bucket_bytes = 0.0
    else:
        in_redis_ms = local_ms
        filled_share = FILLED_SHARE_TIERED
        objects_per_ms, gets_per_ms = _estimate_bucket_requests(load, local_ms)
        bucket_bytes = load.bytes_per_day * keep_ms / DAY_MS
    bytes_in_redis = load.bytes_per_day * in_redis_ms / DAY_MS
    memory_for_records = bytes_in_redis * MEMORY_PER_BYTE
    memory_for_object_names = objects_per_ms * keep_ms * MEMORY_PER_OBJECT
    maxmemory = (memory_for_records + memory_for_object_names) / filled_share
    machine_memory = maxmemory / MAXMEMORY_SHARE * load.copies
    puts = objects_per_ms * MONTH_MS
    gets = gets_per_ms * MONTH_MS
    return Need(
        keep_ms=keep_ms,
        local_ms=local_ms,
        maxmemory=maxmemory,
        memory=machine_memory,
        bucket=bucket_bytes,
        puts=puts,
        gets=gets,
        memory_cost=machine_memory / GIB * prices.memory,
        storage_cost=bucket_bytes / GIB * prices.storage,
        requests_cost=(puts * prices.puts + gets * prices.gets) / 1e6,
        movable_partitions=count_partitions(bytes_in_redis),
    )


def count_partitions(bytes_in_redis: float) -> int:
    """Return how many partitions a topic needs, so that each can move key by key."""
    return max(1, ceil(bytes_in_redis / PLANNED_BYTES_MAX))


def _estimate_bucket_requests(load: Load, local_ms: int) -> tuple[float, float]:
    """Return two rates per millisecond for a tiered topic: the objects written, and the GET requests for them."""
    bytes_per_ms = load.bytes_per_day / DAY_MS
    # A partition writes an object when it is full, or when its first record has waited long enough.
    longest_wait_ms = min(UPLOAD_MS, local_ms / 2)
    objects_per_ms = max(bytes_per_ms / OBJECT_BYTES, load.partitions / longest_wait_ms)
    gets_per_read = ceil(bytes_per_ms / objects_per_ms / GET_BYTES)
    return objects_per_ms, objects_per_ms * gets_per_read * READS_PER_OBJECT
