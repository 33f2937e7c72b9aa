"""Creates partitions in steps. After each, it repeats a Metadata request for all topics.

The results are those of the last step: `create_ms` is the time until all partitions have leaders, and `metadata_ms` the
median of the requests. The other steps are the warm-up.
"""

import socket
import time
from itertools import pairwise
from statistics import median
from typing import Any

from confluent_kafka.admin import AdminClient, NewTopic  # type: ignore[attr-defined]

from bench.clients import run
from bench.frames import flexible_request, receive

STEPS = (100, 1_000, 5_000)
PER_TOPIC = 100
METADATA = flexible_request(3, 12, b"\0\0\0")  # of all topics
CREATE_SECONDS_MAX = 60.0


def create(admin: AdminClient, first: int, last: int) -> None:
    """Create the topics with these numbers, and wait until all partitions have leaders."""
    topics = [NewTopic(f"many-{number}", PER_TOPIC, 1) for number in range(first, last)]
    for created in admin.create_topics(topics).values():
        created.result(CREATE_SECONDS_MAX)
    deadline = time.monotonic() + CREATE_SECONDS_MAX
    while time.monotonic() < deadline:
        found = [p for topic in admin.list_topics(timeout=60).topics.values() for p in topic.partitions.values()]
        if len(found) >= last * PER_TOPIC and all(p.leader >= 0 for p in found):
            return
        time.sleep(0.01)
    raise TimeoutError(f"not all partitions had leaders after {CREATE_SECONDS_MAX:g} s")


def metadata_ms(port: int, seconds: float) -> float:
    """Repeat the request. Returns the median of the second half of the time."""
    times_ms: list[float] = []
    with socket.create_connection(("127.0.0.1", port)) as connection:
        warm = time.perf_counter() + seconds / 2
        ends = time.perf_counter() + seconds
        while not times_ms or time.perf_counter() < ends:
            time.sleep(0.005)
            began = time.perf_counter()
            connection.sendall(METADATA)
            receive(connection)
            if (now := time.perf_counter()) > warm:
                times_ms.append((now - began) * 1e3)
    return median(times_ms)


def many_partitions(bootstrap: str, seconds: float) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    admin = AdminClient({"bootstrap.servers": bootstrap})
    port = int(bootstrap.rpartition(":")[2])
    for before, count in pairwise((0, *STEPS)):
        began = time.perf_counter()
        create(admin, before // PER_TOPIC, count // PER_TOPIC)
        found = {"create_ms": (time.perf_counter() - began) * 1e3, "metadata_ms": metadata_ms(port, seconds)}
    return found


if __name__ == "__main__":
    run(many_partitions)
