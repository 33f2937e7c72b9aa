"""Consumes a topic from the beginning with confluent-kafka, with four assigned partitions and without a group.

Measures records per second from the first message to the last, without the time to connect.
"""

import time
from typing import Any

from confluent_kafka import Consumer, TopicPartition

from bench.clients import PARTITIONS, run

CONFIG = {
    "group.id": "bench",
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "queued.min.messages": 1_000_000,
    "queued.max.messages.kbytes": 262_144,
    "fetch.queue.backoff.ms": 10,  # a server that fills the queue would otherwise get no request for a second
}
SILENCE_SECONDS_MAX = 20.0


def consume(bootstrap: str, topic: str, records: int, **config: Any) -> dict[str, Any]:
    """Read `records` records."""
    consumer = Consumer({**CONFIG, **config, "bootstrap.servers": bootstrap})
    consumer.assign([TopicPartition(topic, partition, 0) for partition in range(PARTITIONS)])
    first = len(consumer.consume(1, SILENCE_SECONDS_MAX))
    if first == 0:
        raise TimeoutError(f"no record within {SILENCE_SECONDS_MAX:g} s")
    started = time.perf_counter()
    cpu = time.process_time()
    seen = first
    while seen < records:
        messages = consumer.consume(min(10_000, records - seen), 0.2)  # it waits until it has so many
        seen += len(messages)
        if time.perf_counter() - started > 60:
            raise TimeoutError(f"{seen} of {records} records within 60 s")
        for message in messages[:1]:
            if message.error():
                raise RuntimeError(str(message.error()))
    seconds = time.perf_counter() - started
    cpu_s = time.process_time() - cpu
    consumer.close()
    return {"records_per_s": (seen - first) / seconds, "cpu_us": cpu_s / seen * 1e6, "served": seen}


if __name__ == "__main__":
    run(consume)
