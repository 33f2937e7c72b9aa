"""Measures the time that confluent-kafka needs to produce one record, with acks=all and one record in flight.

Returns the median after a warm-up.
"""

from __future__ import annotations

import time
from typing import Any

from confluent_kafka import Producer

from bench.clients import create_topic, percentile, run

TOPIC = "serial"
WARM_UP = 300


def serial(bootstrap: str, records: int) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    create_topic(bootstrap, TOPIC)
    producer = Producer({"bootstrap.servers": bootstrap, "acks": "all", "linger.ms": 0, "socket.nagle.disable": True})
    value = b"x" * 100
    failures = []
    delivered = 0

    def acknowledged(error: object, _message: object) -> None:
        nonlocal delivered
        delivered += 1
        if error is not None:
            failures.append(str(error))

    times_ms = []
    cpu = time.process_time()
    for turn in range(WARM_UP + records):
        started = time.perf_counter()
        producer.produce(TOPIC, value, partition=turn & 3, on_delivery=acknowledged)
        while delivered <= turn:
            producer.poll(1.0)
        times_ms.append((time.perf_counter() - started) * 1e3)
    if failures:
        raise RuntimeError(failures[0])
    cpu_us = (time.process_time() - cpu) / len(times_ms) * 1e6
    return {"p50_ms": percentile(times_ms[WARM_UP:], 0.50), "cpu_us": cpu_us, "served": len(times_ms)}


if __name__ == "__main__":
    run(serial)
