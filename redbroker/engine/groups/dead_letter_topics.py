"""Recognises dead letters and their topics. Such a topic can have any name, so its newest record decides."""

from collections.abc import Iterator
from typing import TYPE_CHECKING, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.base.retry_topics import USUAL_DEAD_LETTER_TOPIC
from redbroker.engine.log.log import Log, Read, ReadResult
from redbroker.engine.metadata.configs import queue_of
from redbroker.engine.shares.dead_letters import PREFIX as KAFKA_PREFIX
from redbroker.wire.records import Record, iter_records, read_header

if TYPE_CHECKING:
    from redbroker.engine.log.partition import Partition
    from redbroker.engine.metadata.topic import Topic
    from redbroker.engine.metadata.topics import Topics
    from redbroker.engine.storage import Storage

MARKERS_MAX = 8
"""How many transaction markers may follow the newest record."""
FILLERS_MAX = 10_000
"""The same in a topic with an erasure, which leaves an empty batch for each dead letter."""


class Failure(NamedTuple):
    """Which group has given up on a record, and in which topic it has read it."""

    group: str
    source: str


def has_jobs(topics: Topics, topic: str) -> bool:
    """Return whether a topic is that of a queue, or of one of its priorities."""
    configs = topics.configs
    queue = queue_of(topic)
    return configs.is_queue(topic) or (configs.is_queue(queue) and configs.is_priority_topic(topic, queue))


def has_dead_jobs(topics: Topics, topic: str) -> bool:
    """Return whether a topic is the own dead-letter topic of a queue."""
    queue = topic.removesuffix(".dlq")
    return topics.configs.is_queue(queue) and topics.configs.get_dead_letter_topic(queue) == topic


async def load_newest_record(storage: Storage, log: Log, partition: Partition, offsets: range) -> Record | None:
    """Return the first record of the newest batch. That takes one command, and one for each marker after it.

    If Redis has none, the last of `offsets` is read from the bucket, but only if the topic's name suggests dead
    letters: each such read can take seconds.
    """
    topic = partition.topic
    key = partition.keys.log
    last_id = b"+"
    for _ in range(FILLERS_MAX if topic.erased_ms else MARKERS_MAX):
        entries = await storage.call(key, "XREVRANGE", key, last_id, "-", "COUNT", 1, fail_fast=True)
        if not entries:
            break
        [(entry_id, (_, batch, *_))] = entries
        for record in decode_records(batch):
            return record
        # The batch had no record, as a transaction marker. Go on with the entry before it.
        last_id = b"(" + entry_id
    if topic.tiered and USUAL_DEAD_LETTER_TOPIC.search(topic.name):
        for offset in reversed(offsets[-MARKERS_MAX:]):
            [result] = await log.read([Read(topic, partition.name.partition, offset, max_bytes=1)], max_bytes=1)
            if isinstance(result, KafkaError):  # such as a bucket that this process cannot read
                break
            for stored in result.batches:
                for record in decode_records(stored.batch):
                    return record
    return None


def decode_records(batch: bytes | memoryview, base_offset: int = 0) -> Iterator[Record]:
    """Yield the records of a batch. A transaction marker has none, and a damaged batch ends at the damage."""
    try:
        header = read_header(batch)
        if not header.control:
            for record in iter_records(batch):  # their offsets are those that the producer has sent
                yield record._replace(offset=record.offset - header.base_offset + base_offset)
    except KafkaError:
        return


def decode_committed(result: ReadResult) -> Iterator[Record]:
    """Yield the records of a read, without those of aborted transactions."""
    for stored in result.batches:
        is_aborted = any(
            transaction.first_offset <= stored.base_offset < transaction.marker
            and transaction.producer_id == read_header(stored.batch).producer_id
            for transaction in result.aborted
        )
        if not is_aborted:
            yield from decode_records(stored.batch, stored.base_offset)


def parse_failure(topic: Topic, record: Record) -> Failure | None:
    """Return what the headers of a dead letter say (`client/failure_headers.py`), or None for another record.

    A dead letter that was sent back to the topic it came from keeps these headers, but is an ordinary record again.
    """
    headers = {name: bytes(value or b"").decode(errors="replace") for name, value in record.headers}
    if KAFKA_PREFIX + "topic" in headers:  # from a share group of Kafka
        origin = headers[KAFKA_PREFIX + "topic"]
        failure = Failure(headers.get(KAFKA_PREFIX + "group", ""), origin)
    elif "redbroker-attempt" in headers and "redbroker-due-ms" not in headers:  # only a retry is due
        origin, _, _ = headers.get("redbroker-origin", topic.name).partition("/")
        failure = Failure(headers.get("redbroker-group", ""), headers.get("redbroker-source", origin))
    else:
        return None
    was_sent_again = origin == topic.name
    return None if was_sent_again else failure
