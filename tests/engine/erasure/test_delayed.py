"""Erasure of records that wait for their time, also while a mover or a commit moves them."""

import asyncio
import itertools
from typing import Any

import pytest

from redbroker.engine import Engine
from redbroker.engine.erasure.delayed import count_delayed, erase_delayed
from redbroker.engine.erasure.records import erase_records
from redbroker.engine.erasure.selection import Selection
from redbroker.engine.log.delayed_events import DelayedEvent
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.shares.delayed import new_id
from redbroker.wire.records import Record, build_batch
from tests.support.delayed_events import HOUR_MS, count_waiting, store
from tests.support.erasure import find_in_redis, read_stored
from tests.support.servers import Server
from tests.support.waiting import until

ANN = b"ann-4711"
BOB = b"bob-0815"


@pytest.fixture
async def topic(engine: Engine) -> Topic:
    return await engine.topics.create("t", 1, {"retention.ms": "-1"})


def event_of(key: bytes, delay_ms: int = HOUR_MS) -> DelayedEvent:
    return DelayedEvent(0, delay_ms, build_batch([Record(0, 1, key, b"a reminder" * 20)], "zstd"))


async def erase(engine: Engine, topic: Topic) -> int:
    delayed = await erase_delayed(engine, topic, 0, Selection(ANN))
    return delayed.count + await erase_records(engine, topic, 0, Selection(ANN), delayed.end_offset)


@pytest.mark.parametrize("commits", [True, False])
async def test_waiting_and_staged_events_go_and_the_others_stay(
    engine: Engine, valkey: Server, topic: Topic, commits: bool
) -> None:
    producer = await engine.transactions.init_producer("billing", 60_000)
    await store(engine, topic, [event_of(ANN), event_of(BOB)] * 150)
    await store(engine, topic, [event_of(ANN), event_of(BOB)], transaction=("billing", producer))
    assert find_in_redis(valkey, ANN) == [ANN]
    assert await count_delayed(engine, topic, 0, Selection(ANN)) == 151
    assert await erase(engine, topic) == 151
    assert find_in_redis(valkey, ANN) == []

    await engine.transactions.end("billing", producer, commit=commits)
    await engine.movers.deliver_due()
    assert await count_waiting(engine, topic) == 150 + commits
    assert await count_delayed(engine, topic, 0, Selection(BOB)) == 150 + commits
    assert not [field for field in valkey.command("HKEYS", "rb:{t:0}:state") if field.startswith(b"staged")]


async def test_a_job_frees_its_unique_key_and_is_not_stored_again(engine: Engine, valkey: Server, topic: Topic) -> None:
    async def add(key: bytes, job_id: str) -> str:
        batch = event_of(key).batch
        return await engine.delayed.add(topic, 0, "g", batch, 0, delay_ms=HOUR_MS, id=job_id, unique=key.decode())

    ann_id, bob_id, later_id = new_id(), new_id(), new_id()
    await add(ANN, ann_id)
    await add(BOB, bob_id)
    assert await erase(engine, topic) == 1
    await add(ANN, ann_id)  # the same call, sent again
    assert find_in_redis(valkey, ANN) == []
    assert await add(ANN, later_id) == later_id
    assert await add(BOB, new_id()) == bob_id


@pytest.mark.parametrize("step", range(12))
async def test_no_event_slips_between_the_steps(engine: Engine, valkey: Server, topic: Topic, step: int) -> None:
    producer = await engine.transactions.init_producer("billing", 60_000)
    events = [event_of(ANN, 0), event_of(ANN), event_of(BOB, 0)] * 70
    await store(engine, topic, events, transaction=("billing", producer))
    storage: Any = engine.storage
    call = storage.call
    steps = itertools.count()
    moved = asyncio.Event()

    async def commit_and_move() -> None:
        moved.set()
        await engine.transactions.end("billing", producer, commit=True)
        await engine.movers.deliver_due()

    async def move_and_call(*words: Any) -> Any:
        await commit_and_move()
        return await call(*words)

    def maybe_move(*words: Any, **options: Any) -> Any:
        if words[1] == "HSCAN" and next(steps) == step:
            return move_and_call(*words)
        return call(*words, **options)

    storage.call = maybe_move
    await erase(engine, topic)
    if not moved.is_set():
        await commit_and_move()
    assert find_in_redis(valkey, ANN) == []
    await until(lambda: len(read_stored(valkey)["t", 0].records) == 70)


@pytest.mark.virtual_time
async def test_the_server_in_memory_erases_events(engine: Engine, topic: Topic) -> None:
    await store(engine, topic, [event_of(ANN), event_of(BOB)])
    assert await erase(engine, topic) == 1
    assert await count_waiting(engine, topic) == 1
