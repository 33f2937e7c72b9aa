"""Produces batches with confluent-kafka, as fast as possible, without keys and with acks=all.

Measures records per second from the first call to the end of flush, after a warm-up. `consume.py` then reads all
`served` records, so a lost record fails the run. Log end offsets cannot show this, because tansu returns the first
offset of the last batch.
"""

import time
from itertools import cycle, islice
from random import Random
from typing import Any

from confluent_kafka import Producer

from bench.clients import create_topic, run

CONFIG = {
    "acks": "all",
    "linger.ms": 5,
    "queue.buffering.max.messages": 1_000_000,
    "queue.buffering.max.kbytes": 1_048_576,
    "delivery.report.only.error": True,
}


def various(record_bytes: int) -> list[bytes]:
    """Values that a codec can compress to less than half, as JSON or text. Equal values would almost vanish."""
    random = Random(1)
    words = ["".join(random.choices("abcdefghijklmnopqrstuvwxyz", k=random.randint(3, 10))) for _ in range(2_000)]
    return [" ".join(random.choices(words, k=record_bytes // 4))[:record_bytes].encode() for _ in range(1_000)]


def send(producer: Producer, topic: str, values: list[bytes], records: int) -> None:
    """Produce `records` records with these values in turn. Waits while the client's queue is full."""
    produce = producer.produce
    for value in islice(cycle(values), records):
        try:
            produce(topic, value)
        except BufferError:
            while producer.poll(0.01) or len(producer) > 900_000:
                pass
            produce(topic, value)
    if producer.flush(60) > 0:
        raise TimeoutError("records were not acknowledged within 60 s")


def produce(bootstrap: str, topic: str, records: int, record_bytes: int, **config: Any) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    create_topic(bootstrap, topic, **config)
    failures: list[str] = []

    def failed(error: object, _message: object) -> None:
        failures.append(str(error))

    producer = Producer({**CONFIG, **config, "bootstrap.servers": bootstrap, "on_delivery": failed})
    values = various(record_bytes) if "compression.type" in config else [b"x" * record_bytes]
    warm_up = max(1_000, records // 100)
    send(producer, topic, values, warm_up)
    started = time.perf_counter()
    cpu = time.process_time()
    send(producer, topic, values, records)
    seconds = time.perf_counter() - started
    cpu_s = time.process_time() - cpu
    if failures:
        raise RuntimeError(f"{len(failures)} records failed: {failures[0]}")
    return {"records_per_s": records / seconds, "cpu_us": cpu_s / records * 1e6, "served": records + warm_up}


if __name__ == "__main__":
    run(produce)
