"""`redbroker bench`: measures appends and reads between this machine and the storage, without a worker.

`make bench` measures the Kafka port with real clients.
"""

import os
import time
from typing import TYPE_CHECKING, Annotated, TypedDict

import typer

from redbroker.admin.positions import Position, resolve_position
from redbroker.admin.wording import format_size
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.cli.output import print_rows, show_progress
from redbroker.cli.running import build_connection, load_redis_settings, run
from redbroker.cli.shared import Format, FormatOption, StorageOption

if TYPE_CHECKING:
    from redbroker.client.producer.producer import Producer
    from redbroker.engine import Engine
    from redbroker.engine.metadata.topic import Topic

SINGLE_APPEND_COUNT = 500
"""Appends of one record, one after another, for the latency rows."""


class BenchRow(TypedDict):
    """One measurement. `bytes` is the throughput per second, or None for a latency."""

    measure: str
    value: str
    bytes: float | str | None


def command(
    records: Annotated[int, typer.Option("--records", "-n", min=1_000, help="Records of the batched run.")] = 200_000,
    record_bytes: Annotated[int, typer.Option("--bytes", "-b", min=1, help="Bytes of one value.")] = 1_024,
    partitions: Annotated[int, typer.Option("--partitions", "-p", min=1)] = 4,
    storage: StorageOption = None,
    output: FormatOption = Format.TEXT,
) -> None:
    """Measure appends and reads on this storage, in a topic that is deleted afterwards."""

    settings = load_redis_settings(storage, storage_disposable=True)  # its records are deleted anyway

    from redbroker.client.producer.producer import Producer
    from redbroker.engine.interface import require_redis

    async def measure_in_new_topic() -> list[BenchRow]:
        async with build_connection(settings) as connection, Producer(connection, compression="none") as producer:
            engine = require_redis(connection.engine)
            topics = engine.topics
            topic = await topics.create(f"redbroker-bench-{os.getpid()}-{time.time_ns() % 1_000_000}", partitions)
            try:
                return await measure(engine, producer, topic, records=records, record_bytes=record_bytes, output=output)
            finally:
                await topics.delete(topic.name)

    print_rows(run(measure_in_new_topic()), output)


async def measure(
    engine: Engine, producer: Producer, topic: Topic, *, records: int, record_bytes: int, output: Format
) -> list[BenchRow]:
    """Measure batched appends, reads and single appends in an empty topic. Return the rows of the table."""
    value = os.urandom(record_bytes)
    append_s = await _time_batched_appends(producer, topic, value, records)
    read_count, read_s = await _time_reads(engine, topic, records)
    latencies_ms = sorted(await _time_single_appends(producer, topic, value))
    rows = [
        _build_rate_row("append, batched", records, record_bytes, append_s, output),
        _build_rate_row("read, decoded", read_count, record_bytes, read_s, output),
    ]
    for name, quantile in (("p50", 0.5), ("p99", 0.99)):
        latency_ms = latencies_ms[int(SINGLE_APPEND_COUNT * quantile)]
        rows.append({"measure": f"append one, {name}", "value": f"{latency_ms:.2f} ms", "bytes": None})
    return rows


async def _time_batched_appends(producer: Producer, topic: Topic, value: bytes, count: int) -> float:
    """Append `count` records, in chunks of about 1 MiB over all partitions. Return how many seconds that took."""
    from redbroker.cli.produce import send
    from redbroker.wire.records import NO_TIMESTAMP, Record

    record = Record(offset=0, timestamp=NO_TIMESTAMP, key=None, value=value)
    records_per_chunk = max(topic.partitions, (1 << 20) // len(value))
    started_s = time.perf_counter()
    with show_progress("append", total=count) as advance:
        for start in range(0, count, records_per_chunk):
            chunk_size = min(records_per_chunk, count - start)
            chunk: list[tuple[int | None, Record]] = [(index % topic.partitions, record) for index in range(chunk_size)]
            await send(producer, topic, chunk, deliveries=[])
            advance(chunk_size)
    return time.perf_counter() - started_s


async def _time_reads(engine: Engine, topic: Topic, expected_count: int) -> tuple[int, float]:
    """Read and decode the whole topic. Return the number of records, and how many seconds that took."""
    from redbroker.admin.over_redis import OverRedis
    from redbroker.admin.records.reader import Reader

    cluster = OverRedis(engine, ADMIN_EXTENSIONS)
    partitions = range(topic.partitions)
    starts = dict.fromkeys(partitions, 0)
    ends = await resolve_position(cluster, topic, Position("end"), partitions)
    reader = Reader(cluster, topic, starts, ends)
    started_s = time.perf_counter()
    read_count = 0
    with show_progress("read", total=expected_count) as advance:
        while not reader.is_done:
            chunk_size = len(await reader.read_records())
            read_count += chunk_size
            advance(chunk_size)
    return read_count, time.perf_counter() - started_s


async def _time_single_appends(producer: Producer, topic: Topic, value: bytes) -> list[float]:
    """Append `SINGLE_APPEND_COUNT` records, each after the previous one is stored. Return the latencies in ms."""
    latencies_ms = []
    with show_progress("append one by one", total=SINGLE_APPEND_COUNT) as advance:
        for index in range(SINGLE_APPEND_COUNT):
            started_s = time.perf_counter()
            await producer.send(topic.name, value, partition=index % topic.partitions)
            latencies_ms.append((time.perf_counter() - started_s) * 1_000)
            advance(1)
    return latencies_ms


def _build_rate_row(label: str, count: int, record_bytes: int, seconds: float, output: Format) -> BenchRow:
    """Return a row with the records and the bytes per second. The bytes are a number only for JSON."""
    bytes_per_s = count * record_bytes / seconds
    return {
        "measure": label,
        "value": f"{count / seconds:,.0f} records/s",
        "bytes": bytes_per_s if output is Format.JSON else f"{format_size(bytes_per_s)}/s",
    }
