"""`redbroker bench`: measures appends and reads between this machine and the storage, without a worker.

`make bench` measures the Kafka port with real clients.
"""

from __future__ import annotations

import os
import time
from typing import TYPE_CHECKING, Annotated, Any

import typer

from redbroker.admin.positions import Position, resolve_position
from redbroker.cli.output import progress, show
from redbroker.cli.running import connection_for, run, settings_for
from redbroker.cli.shared import Format, FormatOption, StorageOption
from redbroker.operations.wording import format_size

if TYPE_CHECKING:
    from redbroker.client.producer.producer import Producer
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

SERIAL = 500
"""Appends of one record, one after another, for the latency rows."""


def command(
    records: Annotated[int, typer.Option("--records", "-n", min=1_000, help="Records of the batched run.")] = 200_000,
    record_bytes: Annotated[int, typer.Option("--bytes", "-b", min=1, help="Bytes of one value.")] = 1_024,
    partitions: Annotated[int, typer.Option("--partitions", "-p", min=1)] = 4,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Measure appends and reads on this storage, in a topic that is deleted afterwards."""

    settings = settings_for(storage)

    from redbroker.client.producer.producer import Producer
    from redbroker.engine.interface import on_redis

    async def work() -> list[dict[str, Any]]:
        async with connection_for(settings) as connection, Producer(connection, compression="none") as producer:
            engine = on_redis(connection.engine)
            topics = engine.topics
            topic = await topics.create(f"redbroker-bench-{os.getpid()}-{time.time_ns() % 1_000_000}", partitions)
            try:
                return await measure(engine, producer, topic, records, record_bytes, output)
            finally:
                await topics.delete(topic.name)

    show(run(work()), output)


async def measure(
    engine: Engine, producer: Producer, topic: Topic, records: int, record_bytes: int, output: Format
) -> list[dict[str, Any]]:
    """The rows of the table: batched append, read, serial append."""
    from redbroker.admin.over_redis import OverRedis
    from redbroker.cli.produce import send
    from redbroker.operations.records.reader import Reader
    from redbroker.wire.records import NO_TIMESTAMP, Record

    value = os.urandom(record_bytes)
    record = Record(0, NO_TIMESTAMP, None, value)
    chunk = max(topic.partitions, (1 << 20) // record_bytes)
    began = time.perf_counter()
    with progress("append", total=records) as advance:
        for start in range(0, records, chunk):
            count = min(chunk, records - start)
            await send(producer, topic, [(at % topic.partitions, record) for at in range(count)], [])
            advance(count)
    rows = [_rate("append, batched", records, record_bytes, time.perf_counter() - began, output)]

    cluster = OverRedis(engine)
    partitions = range(topic.partitions)
    ends = await resolve_position(cluster, topic, Position("end"), partitions)
    reader = Reader(cluster, topic, dict.fromkeys(partitions, 0), ends)
    began = time.perf_counter()
    read = 0
    with progress("read", total=records) as advance:
        while not reader.is_done:
            found = len(await reader.read_records())
            read += found
            advance(found)
    rows.append(_rate("read, decoded", read, record_bytes, time.perf_counter() - began, output))

    times_ms = []
    with progress("append one by one", total=SERIAL) as advance:
        for at in range(SERIAL):
            began = time.perf_counter()
            await producer.send(topic.name, value, partition=at % topic.partitions)
            times_ms.append((time.perf_counter() - began) * 1_000)
            advance(1)
    times_ms.sort()
    for name, share in (("p50", 0.5), ("p99", 0.99)):
        rows.append(
            {"measure": f"append one, {name}", "value": f"{times_ms[int(SERIAL * share)]:.2f} ms", "bytes": None}
        )
    return rows


def _rate(measure: str, records: int, record_bytes: int, seconds: float, output: Format) -> dict[str, Any]:
    nbytes = records * record_bytes / seconds
    return {
        "measure": measure,
        "value": f"{records / seconds:,.0f} records/s",
        "bytes": nbytes if output is Format.JSON else f"{format_size(nbytes)}/s",
    }
