"""The last release reads, checks and recovers a bucket in which an erasure has replaced objects."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest
from confluent_kafka import Consumer, TopicPartition

from tests.support.servers import Server
from tests.support.tiered import LOCAL_NOTHING, tiered_engine, write_snapshot
from tests.support.tiered_shop import Shop
from tests.support.worker_process import WorkerProcess

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]


def consume(port: int, offset: int, last_offset: int) -> list[tuple[int, bytes]]:
    """The offsets and values from `offset` to `last_offset`, as a Kafka client gets them."""
    consumer = Consumer({"bootstrap.servers": f"127.0.0.1:{port}", "group.id": "g", "auto.offset.reset": "error"})
    consumer.assign([TopicPartition("orders", 0, offset)])
    records = []
    while not records or records[-1][0] < last_offset:
        message = consumer.poll(60)
        assert message is not None
        assert message.error() is None
        records.append((message.offset(), message.value()))
    consumer.close()
    return records


async def test_the_last_release_uses_rewritten_objects(valkey: Server, tmp_path: Path, old_folder: Path) -> None:
    bucket_url = f"file://{tmp_path}/bucket"

    def run_old_command(*words: str) -> str:
        command = [sys.executable, "-m", "redbroker", *words, "--storage", valkey.url]
        return subprocess.run(command, cwd=old_folder, capture_output=True, text=True, check=True).stdout

    async with tiered_engine(valkey.url, bucket_url, tier_object_bytes=400_000) as engine:
        shop = Shop(engine, await engine.topics.create("orders", configs=LOCAL_NOTHING))
        await shop.fill(5_000)
        await shop.copy_all()
        await write_snapshot(engine)
        await engine.workers.deregister()
        # Its cache is too small for the objects, so it keeps their old names and heads, but not their records.
        with WorkerProcess(valkey.url, old_folder, tier_cache_bytes=str(1 << 20)) as worker:
            port = await asyncio.to_thread(worker.wait_ready)
            await asyncio.to_thread(consume, port, 0, shop.end_offset - 1)
            await shop.erase()
            expected = [(record.offset, record.value) for record in shop.expected]
            last_offset = shop.expected[-1].offset
            assert await asyncio.to_thread(consume, port, 0, last_offset) == expected
            assert "bucket" not in worker.log().partition("WARNING")[2]
    assert "0 problems" in run_old_command("tier", "check", "--read")
    valkey.flush()
    run_old_command("tier", "recover", bucket_url, "--yes")
    with WorkerProcess(valkey.url, old_folder) as worker:
        assert consume(worker.wait_ready(), 0, last_offset) == expected
