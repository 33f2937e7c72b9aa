"""Measures how fast a new consumer group gets its first record, and how long a rebalance takes.

`first_ms`: from the creation of a consumer in a new group to its first record. `join_ms`: from the moment when a second
member joins with the KIP-848 protocol, until the partitions are assigned again. The heartbeat interval is part of it: a
setting of the broker, which must be 100 ms. Both are the medians of some tries.
"""

import time
from contextlib import closing
from statistics import median
from typing import Any

from confluent_kafka import Consumer, Producer

from bench.clients import PARTITIONS, create_topic, run

TOPIC = "groups"
SETTLE_S = 30.0


def first_ms(config: dict[str, str]) -> float:
    """The time until a new group has its first record."""
    began = time.perf_counter()
    with closing(Consumer({**config, "group.id": f"first-{time.time_ns()}"})) as consumer:
        consumer.subscribe([TOPIC])
        if consumer.poll(SETTLE_S) is None:
            raise TimeoutError("no record")
        return (time.perf_counter() - began) * 1e3


def settle(*members: Consumer) -> None:
    """Poll until these members own all partitions."""
    deadline = time.perf_counter() + SETTLE_S
    while time.perf_counter() < deadline:
        for member in members:
            member.poll(0.002)
        held = [len(member.assignment()) for member in members]
        if sum(held) == PARTITIONS and all(held):
            return
    raise TimeoutError(f"the group did not settle: {held}")


def join_ms(config: dict[str, str], first: Consumer) -> float:
    """The time until a second member shares the partitions with the first."""
    settle(first)
    with closing(Consumer(config)) as second:
        began = time.perf_counter()
        second.subscribe([TOPIC])
        settle(first, second)
        return (time.perf_counter() - began) * 1e3


def groups(bootstrap: str, tries: int) -> dict[str, Any]:
    """Run the benchmark; see the module."""
    create_topic(bootstrap, TOPIC)
    producer = Producer({"bootstrap.servers": bootstrap})
    for partition in range(PARTITIONS):
        producer.produce(TOPIC, b"first", partition=partition)
    producer.flush(10)
    config = {"bootstrap.servers": bootstrap, "auto.offset.reset": "earliest"}
    firsts = [first_ms(config) for _ in range(tries)]
    config |= {"group.id": f"joins-{time.time_ns()}", "group.protocol": "consumer"}
    with closing(Consumer(config)) as first:
        first.subscribe([TOPIC])
        joins = [join_ms(config, first) for _ in range(tries)]
    return {"first_ms": median(firsts), "join_ms": median(joins)}


if __name__ == "__main__":
    run(groups)
