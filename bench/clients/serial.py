"""Measures the time that confluent-kafka needs to produce one record, with acks=all and one record in flight.

Returns the median after a warm-up.
"""

import time
from collections.abc import Callable
from typing import Any

from confluent_kafka import Producer

from bench.clients import create_topic, percentile, run

TOPIC = "serial"
WARM_UP = 300


def open_sender(bootstrap: str) -> Callable[[int], None]:
    """Create the topic, and return a function that produces the record with a number, and waits for the response."""
    create_topic(bootstrap, TOPIC)
    producer = Producer({"bootstrap.servers": bootstrap, "acks": "all", "linger.ms": 0, "socket.nagle.disable": True})
    value = b"x" * 100
    outcomes: list[object] = []

    def note_outcome(error: object, _message: object) -> None:
        outcomes.append(error)

    def send(number: int) -> None:
        producer.produce(TOPIC, value, partition=number & 3, on_delivery=note_outcome)
        while not outcomes:
            producer.poll(1.0)
        if (error := outcomes.pop()) is not None:
            raise RuntimeError(str(error))

    return send


def serial(bootstrap: str, records: int) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    send = open_sender(bootstrap)
    times_ms = []
    cpu = time.process_time()
    for turn in range(WARM_UP + records):
        started = time.perf_counter()
        send(turn)
        times_ms.append((time.perf_counter() - started) * 1e3)
    cpu_us = (time.process_time() - cpu) / len(times_ms) * 1e6
    return {"p50_ms": percentile(times_ms[WARM_UP:], 0.50), "cpu_us": cpu_us, "served": len(times_ms)}


if __name__ == "__main__":
    run(serial)
