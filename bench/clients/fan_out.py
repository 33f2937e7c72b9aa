"""Sends a batch every 10 ms, which waiting consumers read over raw sockets at once.

Measures the time from sending a batch until a consumer has it. `served` are the records of all consumers together.
"""

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from bench.clients import create_topic, percentile, run
from bench.clients.raw_consume import topic_id
from bench.frames import fetch_request, fetched, produce_error_at, produce_request, receive, record_batch

INTERVAL_S = 0.01


def follow(port: int, topic: bytes, until: int) -> list[tuple[int, float]]:
    """Read partition 0 until an offset. Returns each next offset with its time."""
    offset = 0
    seen = list[tuple[int, float]]()
    with socket.create_connection(("127.0.0.1", port)) as connection:
        while offset < until:
            connection.sendall(fetch_request(topic, 0, offset))
            _, offset = fetched(receive(connection), offset)
            seen.append((offset, time.perf_counter()))
    return seen


def fan_out(
    bootstrap: str, topic: str, consumers: int, records: int, record_bytes: int, seconds: float
) -> dict[str, Any]:
    """Run the benchmark with `records` records per batch; see the module."""
    create_topic(bootstrap, topic)
    port = int(bootstrap.rpartition(":")[2])
    id_ = topic_id(bootstrap, topic)
    error_at = produce_error_at(topic) - 4
    request = produce_request(topic, 0, record_batch(b"x" * record_bytes, records))
    batches = int(seconds / INTERVAL_S)
    sent = list[float]()
    cpu = time.process_time()
    with ThreadPoolExecutor(consumers) as pool, socket.create_connection(("127.0.0.1", port)) as connection:
        readers = [pool.submit(follow, port, id_, batches * records) for _ in range(consumers)]
        due = time.perf_counter() + 0.1
        for _ in range(batches):
            time.sleep(max(0.0, due - time.perf_counter()))
            due += INTERVAL_S
            sent.append(time.perf_counter())
            connection.sendall(request)
            if (answer := receive(connection))[error_at : error_at + 2] != b"\0\0":
                raise RuntimeError(f"error code {answer[error_at + 1]} in a response")
        seen = [each for reader in readers for each in reader.result()]
    times_ms = [(now - sent[offset // records - 1]) * 1e3 for offset, now in seen if offset]
    served = consumers * batches * records
    cpu_us = (time.process_time() - cpu) / served * 1e6
    return {"p99_ms": percentile(times_ms, 0.99), "cpu_us": cpu_us, "served": served}


if __name__ == "__main__":
    run(fan_out)
