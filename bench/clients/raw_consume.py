"""Reads a topic again and again over raw sockets, at a limited rate, and looks only at the headers of the batches.

Each partition has its own connection and thread, with one Fetch request in flight and the limits of librdkafka. Offsets
without gaps and the log end offsets are checked.
"""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from confluent_kafka import TopicCollection
from confluent_kafka.admin import AdminClient  # type: ignore[attr-defined]

from bench.clients import PARTITIONS, READY_SECONDS_MAX, run
from bench.frames import fetch_request, fetched, receive

RECORDS_PER_S = 5_000
"""Of each partition."""


def topic_id(bootstrap: str, topic: str) -> bytes:
    """The id of a topic, as in Fetch requests."""
    admin = AdminClient({"bootstrap.servers": bootstrap})
    uuid = admin.describe_topics(TopicCollection([topic]))[topic].result(READY_SECONDS_MAX).topic_id
    halves = uuid.get_most_significant_bits(), uuid.get_least_significant_bits()
    return b"".join(half.to_bytes(8, "big", signed=half < 0) for half in halves)


def read(port: int, topic: bytes, partition: int, seconds: float) -> int:
    """Read a partition from its beginning for some seconds. Returns how many records it has."""
    with socket.create_connection(("127.0.0.1", port)) as connection:
        began = time.perf_counter()
        ends = began + seconds
        offset = 0
        records = 0
        while time.perf_counter() < ends:
            connection.sendall(fetch_request(topic, partition, offset))
            end, after = fetched(receive(connection), offset)
            records += after - offset
            offset = after if after < end else 0
            time.sleep(max(0.0, began + records / RECORDS_PER_S - time.perf_counter()))
    return end


def raw_consume(bootstrap: str, topic: str, records: int, seconds: float) -> dict[str, Any]:
    """Run the load with a topic that has `records` records; see the module."""
    port = int(bootstrap.rpartition(":")[2])
    id_ = topic_id(bootstrap, topic)
    with ThreadPoolExecutor(PARTITIONS) as pool:
        found = sum(pool.map(lambda partition: read(port, id_, partition, seconds), range(PARTITIONS)))
    if found != records:
        raise RuntimeError(f"the topic has {found} of {records} records")
    return {}


if __name__ == "__main__":
    run(raw_consume)
