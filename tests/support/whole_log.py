"""Reads all records of some topics with confluent-kafka, to compare two clusters."""

import time
from collections import defaultdict
from collections.abc import Mapping
from typing import Any, NamedTuple

from confluent_kafka import Consumer, KafkaError, TopicPartition

READ_S = 30.0
FIRST = -2  # the log start offset


class WholeLog(NamedTuple):
    """`records` has (offset, timestamp, key, value, headers) by topic and partition; `ends` the next offsets."""

    records: dict[tuple[str, int], list[tuple[Any, ...]]]
    ends: dict[tuple[str, int], int]

    def count(self) -> int:
        return sum(map(len, self.records.values()))


def read_all(server: int | Mapping[str, str], *topics: str) -> WholeLog:
    """All records that consumers with read_committed can read now. `server`: its port, or librdkafka's options."""
    options = {"bootstrap.servers": f"127.0.0.1:{server}"} if isinstance(server, int) else server
    reader = Consumer(
        {
            **options,
            "group.id": "reader",
            "enable.auto.commit": False,
            "enable.partition.eof": True,
            "auto.offset.reset": "earliest",
        }
    )
    known = reader.list_topics(timeout=READ_S).topics
    partitions = [TopicPartition(topic, number, FIRST) for topic in topics for number in known[topic].partitions]
    reader.assign(partitions)
    found = WholeLog(defaultdict(list), {})
    deadline_s = time.monotonic() + READ_S
    while len(found.ends) < len(partitions):
        assert time.monotonic() < deadline_s, f"only these partitions were read to their end: {found.ends}"
        for message in reader.consume(5_000, 0.5):
            at = (message.topic() or "", message.partition() or 0)
            error = message.error()
            if error is None:
                _, ms = message.timestamp()
                found.records[at].append((message.offset(), ms, message.key(), message.value(), message.headers()))
            else:
                assert error.code() == KafkaError._PARTITION_EOF, error
                found.ends[at] = message.offset() or 0
    reader.close()
    return found
