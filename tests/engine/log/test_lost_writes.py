"""A process counts each truncation that takes records that it has sent, and no failover that keeps them."""

from __future__ import annotations

import random

import pytest

from redbroker import Connection, Producer
from redbroker.engine.interface import require_redis
from tests.support.reading import FIRST, append, orders
from tests.support.servers import Server
from tests.support.truncation import save_log, start_epoch, truncate_log

STEPS = {"send": 4, "foreign": 2, "save": 2, "truncate": 2, "failover": 2}
"""The steps of a program, and how often each is drawn."""


@pytest.mark.parametrize("seed", range(8))
async def test_a_loss_is_counted_if_a_list_of_records_has_lost_an_own_one(valkey: Server, seed: int) -> None:
    draw = random.Random(seed)
    writers: list[str] = []  # of each record in the log
    saved_length = 0
    expected_count = 0
    async with Connection(valkey.url) as connection, Connection(valkey.url) as other, Producer(connection) as producer:
        storage = require_redis(other.engine).storage
        topic = await orders(other)
        await save_log(storage, FIRST)
        for step in draw.choices(list(STEPS), weights=list(STEPS.values()), k=25):
            if step == "send":
                await producer.send(topic.name, b"tea", partition=0)
                writers.append("own")
            elif step == "foreign":
                await append(other, topic, b"coffee")
                writers.append("other")
            elif step == "save":
                await save_log(storage, FIRST)
                saved_length = len(writers)
            elif step == "failover":
                await start_epoch(storage, FIRST)
            else:
                await truncate_log(storage, FIRST)
                if "own" in writers[saved_length:]:
                    expected_count += 1
                del writers[saved_length:]
            if step == "truncate" or draw.random() < 0.5:
                assert await connection.engine.lost_writes.check()
                assert connection.engine.lost_writes.counts[topic.name] == expected_count
