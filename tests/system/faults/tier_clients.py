"""Consumers that read old records again and again. If topics are tiered, these are in the bucket.

They begin at the log start offset or at a random one, read some thousand records, and begin again.
"""

import asyncio
import random
from collections import defaultdict
from typing import Any

from redbroker.engine.log.log import Bounds, Read, ReadResult
from redbroker.settings.config import Settings
from redbroker.wire.records import iter_records, read_header
from tests.support.any_release import open_engine
from tests.system.faults.history import value_of
from tests.system.faults.place import QUIET, RETRY_S, Place

RECORDS = 3_000
READ_S = 20.0
PAUSE_S = 2.0


def start_of(low: int, high: int) -> int:
    """Where to begin."""
    return random.choice((low, random.randint(low, max(low, high))))


def confluent_rereads(place: Place) -> None:
    """librdkafka, from all partitions at once."""
    from confluent_kafka import Consumer, KafkaException, TopicPartition

    place.reads()
    settings = {"bootstrap.servers": place.bootstrap, "group.id": place.name, "enable.auto.commit": False}
    limits = {"check.crcs": True, "fetch.wait.max.ms": 100, "reconnect.backoff.max.ms": 500}
    consumer = Consumer({**settings, **limits, "auto.offset.reset": "earliest"}, logger=QUIET)
    while not place.stop.is_set():
        try:
            parts = [TopicPartition(place.topic, each) for each in range(place.partitions)]
            for each in parts:
                each.offset = start_of(*consumer.get_watermark_offsets(each, timeout=10))
                place.history.add("jump", "info", log=place.log(each.partition), why="again")
            consumer.assign(parts)
        except KafkaException as error:
            place.history.add("error", "info", error=str(error))
            continue
        count = 0
        rounds = 0
        while count < RECORDS and rounds < READ_S / 0.1 and not place.stop.is_set():
            records: dict[int, list[Any]] = defaultdict(list)
            rounds += 1
            for message in consumer.consume(1_000, timeout=0.1):
                if error := message.error():
                    place.history.add("error", "info", error=str(error))
                    continue
                epoch = message.leader_epoch()
                value = value_of(message.value())
                records[message.partition() or 0].append((message.offset(), -1 if epoch is None else epoch, value))
            for partition, some in records.items():
                place.history.add("poll", "ok", log=place.log(partition), records=some)
                count += len(some)
        place.stop.wait(PAUSE_S)
    consumer.close()


async def engine_rereads(place: Place) -> None:
    """The engine without access to the bucket, from one partition after the other."""
    place.reads()
    async with open_engine(Settings(storage_url=place.storage, replicas=1)) as engine:
        topic = await engine.topics.ensure(place.topic)
        while not place.stop.is_set():
            partition = random.randrange(place.partitions)
            [bounds] = await engine.log.bounds([(topic, partition)])
            if not isinstance(bounds, Bounds):
                await asyncio.sleep(RETRY_S)
                continue
            offset = start_of(bounds.log_start_offset, bounds.high_watermark)
            end = bounds.high_watermark
            end = min(end, offset + RECORDS)
            place.history.add("jump", "info", log=place.log(partition), why="again")
            while offset < end and not place.stop.is_set():
                [result] = await engine.log.read([Read(topic, partition, offset, 100_000)], max_bytes=100_000)
                if not isinstance(result, ReadResult):
                    place.history.add("error", "info", error=str(result))
                    break
                records = []
                for each in result.batches:
                    first = each.base_offset - read_header(each.batch).base_offset
                    records += [
                        (first + record.offset, each.leader_epoch, value_of(bytes(record.value or b"")))
                        for record in iter_records(each.batch)
                        if first + record.offset >= offset
                    ]
                if not records:
                    break
                place.history.add("poll", "ok", log=place.log(partition), records=records)
                offset = records[-1][0] + 1
            await asyncio.sleep(PAUSE_S / 2)
