"""The engine as a client of a run, without the SDK: it repeats a batch until it is stored, and reads with epochs."""

import asyncio
import time
from typing import Any

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.log import Append, Appended, Read, ReadResult
from redbroker.settings.config import Settings
from redbroker.wire.records import build_batch, iter_records, read_header
from tests.support.any_release import open_engine
from tests.system.faults.history import payload, value_of
from tests.system.faults.place import DELIVERY_S, RETRY_S, Place


async def engine_writes(place: Place) -> None:
    """The engine: one batch per partition in flight, which is sent again until it succeeds."""

    async def one(partition: int) -> None:
        sequence = 0
        producer_id = engine.new_producer_id()
        turn = 0
        while not place.stop.is_set():
            count = 1 if (turn := turn + 1) % 5 else 5
            values = place.next_values(partition, count)
            now_ms = int(time.time() * 1_000)
            records = [(index, now_ms, None, payload(value), ()) for index, value in enumerate(values)]
            batch = build_batch(records, producer_id=producer_id, producer_epoch=0, base_sequence=sequence)
            began = time.monotonic()
            answer = None
            while time.monotonic() - began < DELIVERY_S:
                (answer,) = await engine.log.append([Append.of(topic, partition, batch)], acks=-1, timeout_ms=5_000)
                if isinstance(answer, Appended) or not answer.retriable:
                    break
                await asyncio.sleep(RETRY_S)
            log = place.log(partition)
            if isinstance(answer, Appended):
                offsets = list(range(answer.base_offset, answer.base_offset + count))
                epochs: dict[str, Any] = {} if answer.duplicate else {"epochs": [answer.leader_epoch] * count}
                place.history.add("send", "ok", log=log, values=values, offsets=offsets, **epochs)
                sequence += count
            else:
                place.history.add("send", "info", log=log, values=values, error=repr(answer))
                sequence = 0
                producer_id = engine.new_producer_id()
            await asyncio.sleep(place.partitions / place.rate)

    place.writes(acks=-1, idempotent=True)
    async with open_engine(Settings(storage_url=place.storage, replicas=1)) as engine:
        topic = await engine.topics.ensure(place.topic)
        await asyncio.gather(*(one(partition) for partition in range(place.partitions)))


async def engine_reads(place: Place) -> None:
    """The engine: sends its leader epoch with each read, and seeks back after a loss (KIP-320)."""

    async def one(partition: int) -> None:
        offset = 0
        epoch = -1
        while not place.stop.is_set():
            read = Read(topic, partition, offset, 1 << 20, epoch)
            (result,) = await engine.log.read([read], max_bytes=1 << 20)
            if isinstance(result, ReadResult):
                records = []
                for batch in result.batches:
                    sent_base = read_header(batch.batch).base_offset
                    for record in iter_records(batch.batch):
                        at = batch.base_offset + record.offset - sent_base
                        if at >= offset:
                            records.append((at, batch.leader_epoch, value_of(bytes(record.value or b""))))
                if records:
                    offset = records[-1][0] + 1
                    epoch = records[-1][1]
                    place.history.add("poll", "ok", log=place.log(partition), records=records)
                else:
                    await engine.log.wait([(read, result)], 1, 0.2)
                continue
            if result.code in (ErrorCode.FENCED_LEADER_EPOCH, ErrorCode.OFFSET_OUT_OF_RANGE):
                (end,) = await engine.log.epoch_end([(topic, partition, epoch)])
                if not isinstance(end, KafkaError):
                    offset = min(offset, end.end_offset if end.end_offset >= 0 else 0)
                    epoch = end.leader_epoch
                    place.history.add("cut", "info", log=place.log(partition), offset=offset, epoch=epoch)
            await asyncio.sleep(RETRY_S)

    place.reads()
    async with open_engine(Settings(storage_url=place.storage, replicas=1)) as engine:
        topic = await engine.topics.ensure(place.topic)
        await asyncio.gather(*(one(partition) for partition in range(place.partitions)))
