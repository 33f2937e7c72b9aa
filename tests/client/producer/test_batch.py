"""Batches that shrink are compressed."""

import json
import random
from typing import Any

import pytest

from redbroker import Producer
from redbroker.wire.compression import GZIP, NONE
from redbroker.wire.records import iter_records, read_header
from tests.support.engines import read_partition
from tests.support.servers import Server


@pytest.mark.parametrize("kind", ["json", "random", "small"])
async def test_a_producer_compresses_batches_that_shrink(valkey: Server, kind: str) -> None:
    lines = [json.dumps({"id": number, "status": "paid", "city": "Berlin"}).encode() for number in range(500)]
    values: Any = {"json": lines, "random": [random.Random(7).randbytes(20_000)], "small": lines[:3]}[kind]
    async with Producer(valkey.unix_url, num_partitions=1) as producer:
        for value in values:
            producer.send_nowait("t", value)
        await producer.flush()
        topic = producer._engine.topics.all()["t"]
        read = await read_partition(producer._engine, topic)
    assert [record.value for each in read.batches for record in iter_records(each.batch)] == values
    assert {read_header(each.batch).codec for each in read.batches} == {GZIP if kind == "json" else NONE}
    if kind == "json":
        assert read.nbytes < sum(map(len, values)) / 5
