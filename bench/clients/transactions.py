"""Writes transactions with confluent-kafka, one after another. It uses the first protocol (EndTxn before v5).

The records are spread over the partitions. A commit is measured after all records are stored. The warm-up is as long as
the measurement. With `offsets`, each commit includes sending the offset of a group.
"""

import time
from typing import Any

from confluent_kafka import Consumer, Producer, TopicPartition

from bench.clients import create_topic, percentile, run

RECORDS = 100
VALUE = b"x" * 100
TIMEOUT_S = 30
CONFIG = {"linger.ms": 0, "on_delivery": lambda error, message: None}
"""Without delivery reports, `flush` checks only every 10 ms whether all records are stored."""


def transactions(bootstrap: str, partitions: int, seconds: float, offsets: bool = False) -> dict[str, Any]:
    """Run the benchmark; see the module. `served` are all transactions."""
    topic = f"transactions-{partitions}"
    served = 0
    create_topic(bootstrap, topic, partitions)
    producer = Producer({**CONFIG, "bootstrap.servers": bootstrap, "transactional.id": topic})
    producer.init_transactions(TIMEOUT_S)
    group = Consumer({"group.id": topic, "log_level": 0}).consumer_group_metadata() if offsets else None
    for _ in ("warm-up", "measurement"):
        began = time.perf_counter()
        cpu = time.process_time()
        times_ms = []
        while time.perf_counter() - began < seconds:
            producer.begin_transaction()
            for number in range(RECORDS):
                producer.produce(topic, VALUE, partition=number % partitions)
            producer.flush(TIMEOUT_S)
            stored = time.perf_counter()
            if group is not None:
                producer.send_offsets_to_transaction([TopicPartition(topic, 0, len(times_ms))], group, TIMEOUT_S)
            producer.commit_transaction(TIMEOUT_S)  # raises if a record was not stored
            times_ms.append((time.perf_counter() - stored) * 1e3)
        served += len(times_ms)
    return {
        "transactions_per_s": len(times_ms) / (time.perf_counter() - began),
        "p50_ms": percentile(times_ms, 0.50),
        "cpu_us": (time.process_time() - cpu) / len(times_ms) * 1e6,
        "served": served,
    }


if __name__ == "__main__":
    run(transactions)
