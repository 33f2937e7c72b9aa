"""Measures the time from a confluent-kafka producer to a waiting consumer, with the default fetch.wait.max.ms (500).

The producer sends at a constant rate, and writes its time into each record. The consumer is a thread of the same
process. Returns the median after a warm-up.
"""

import struct
import threading
import time
from typing import Any

from confluent_kafka import Consumer, Producer, TopicPartition

from bench.clients import PARTITIONS, create_topic, percentile, run

TOPIC = "paced"
WARM_UP = 100
RECORDS_PER_S = 200
STAMP = struct.Struct(">d")


def receive(consumer: Consumer, wanted: int, times_ms: list[float]) -> None:
    """Store the age of each record, until `wanted` records have arrived, or none for ten seconds."""
    while len(times_ms) < wanted:
        message = consumer.poll(10.0)
        now = time.perf_counter()
        if message is None:
            return
        if message.error():
            raise RuntimeError(str(message.error()))
        times_ms.append((now - STAMP.unpack_from(message.value() or b"")[0]) * 1e3)


def end_to_end(bootstrap: str, records: int, rate: int = RECORDS_PER_S) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    create_topic(bootstrap, TOPIC)
    consumer = Consumer({"bootstrap.servers": bootstrap, "group.id": "bench", "enable.auto.commit": False})
    consumer.assign([TopicPartition(TOPIC, partition, 0) for partition in range(PARTITIONS)])
    producer = Producer({"bootstrap.servers": bootstrap, "acks": "all", "linger.ms": 0, "socket.nagle.disable": True})
    wanted = WARM_UP + records
    times_ms = list[float]()
    receiver = threading.Thread(target=receive, args=(consumer, wanted, times_ms))
    receiver.start()
    padding = b"x" * (100 - STAMP.size)
    cpu = time.process_time()
    due = time.perf_counter()
    for turn in range(wanted):
        due += 1 / rate
        time.sleep(max(0.0, due - time.perf_counter()))
        producer.produce(TOPIC, STAMP.pack(time.perf_counter()) + padding, partition=turn & 3)
        producer.poll(0)
    producer.flush(10)
    receiver.join(30)
    consumer.close()
    if len(times_ms) != wanted:
        raise TimeoutError(f"{len(times_ms)} of {wanted} records arrived")
    cpu_us = (time.process_time() - cpu) / wanted * 1e6
    return {"p50_ms": percentile(times_ms[WARM_UP:], 0.50), "cpu_us": cpu_us, "served": wanted}


if __name__ == "__main__":
    run(end_to_end)
