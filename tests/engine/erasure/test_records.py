"""Erasure from the log, judged by a search in a snapshot of Redis and by kafka-python's reader."""

import asyncio
import contextlib
import itertools
import random
from collections.abc import AsyncIterator, Sequence
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.engine import Engine
from redbroker.engine.erasure.delayed import erase_delayed
from redbroker.engine.erasure.records import Erasure, erase_records, find_offsets
from redbroker.engine.erasure.selection import Selection
from redbroker.engine.janitor.compaction import Compaction
from redbroker.engine.janitor.stats import JanitorStats
from redbroker.engine.log import reading
from redbroker.engine.log.log import Append, Appended, Read
from redbroker.engine.metadata.topic import Topic
from redbroker.wire.records import Record, build_batch, build_batch_from_payload
from tests.support.engines import engine_on
from tests.support.erasure import Stored, decode_records, find_batches, find_in_redis, read_stored, without
from tests.support.log_transactions import LogWriter, read_committed
from tests.support.servers import Server, wait_until

ANN = b"ann-4711"
SECRET = b"Ann Smith, 12 Mill Lane"
BOB = b"bob-0815"
CODECS = ["none", "gzip", "lz4", "zstd", "snappy"]
SETTINGS = {"compaction_cpu_share": 1}
timestamps = itertools.count(1_000)


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    async with engine_on(valkey, **SETTINGS) as engine:
        yield engine


async def create(engine: Engine, **configs: str) -> Topic:
    return await engine.topics.create("t", 1, {"retention.ms": "-1", **configs})


def pair(key: bytes | None) -> tuple[bytes | None, bytes]:
    """A record of Ann has her secret. One of another key mentions neither."""
    return key, SECRET * 3 if key == ANN else b"an order"


def build(keys: Sequence[bytes | None], codec: str = "none", **producer: int) -> bytes:
    batch_records = [Record(i, next(timestamps), *pair(key), [("n", b"%d" % i)]) for i, key in enumerate(keys)]
    return build_batch(batch_records, codec, **producer)


async def append(engine: Engine, topic: Topic, batch: bytes, acks: int = 1) -> Appended:
    [result] = await engine.log.append([Append.of(topic, 0, batch)], acks=acks, timeout_ms=30_000)
    return value_or_raise(result)


async def erase(engine: Engine, topic: Topic, key: bytes = ANN) -> int:
    delayed = await erase_delayed(engine, topic, 0, Selection(key))
    return await erase_records(engine, topic, 0, Selection(key), delayed.end_offset)


def without_ann(stored: Stored) -> Stored:
    return without(stored, lambda topic, record: record.key == ANN)


def record_scripts(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    names: list[str] = []
    run = engine.storage.run

    def note(script: Any, *args: Any, **options: Any) -> Any:
        names.append(script.name)
        return run(script, *args, **options)

    monkeypatch.setattr(engine.storage, "run", note)
    return names


class Crash(BaseException):
    """The process is gone: it sends nothing more."""


async def crash_erasure(server: Server, topic: Topic, step: int) -> None:
    """Let another process erase, and stop it before its script number `step`. Then let its lease end."""
    async with engine_on(server, **SETTINGS) as doomed:
        storage: Any = doomed.storage
        run = storage.run
        steps = itertools.count()

        def run_or_crash(*args: Any, **options: Any) -> Any:
            if asyncio.current_task() is task and next(steps) >= step:
                raise Crash
            return run(*args, **options)

        task = asyncio.current_task()
        storage.run = run_or_crash
        with contextlib.suppress(Crash):
            await erase(doomed, topic)
        storage.run = run
    if server.command("EXISTS", "rb:{t:0}:janitor"):
        server.command("HSET", "rb:{t:0}:janitor", "until", 0)


async def draw_log(engine: Engine, topic: Topic, dice: random.Random, writers: list[LogWriter]) -> None:
    """Append batches of all codecs, and transactions, of which some stay open. Sometimes trim or compact."""
    for _ in range(dice.choice([1, 5, 40, 300])):
        keys = dice.choices([ANN, BOB, b"cy"], [dice.choice([0, 1, 9]), 2, 1], k=dice.randint(1, 5))
        writer = dice.choice(writers)
        kind = dice.random()
        if kind < 0.7:
            await append(engine, topic, build(keys, dice.choice(CODECS)))
        elif kind < 0.9 or not writer.number:
            await writer.write(*map(pair, keys))
        else:
            await writer.end(commit=dice.random() < 0.5)
    partition = engine.log.partitions.get(topic, 0)
    if topic.compacted and dice.random() < 0.5:
        await Compaction(engine.storage, engine.log.partitions, partition, engine.settings, JanitorStats()).run()
    if dice.random() < 0.5:
        end_offset = (await engine.log.partitions.load_state(partition)).log_end_offset
        await engine.log.trim([(topic, 0, dice.choice([dice.randint(0, end_offset), end_offset // 2, end_offset]))])


@pytest.mark.parametrize("seed", [*range(12), *(pytest.param(n, marks=pytest.mark.long) for n in range(12, 200))])
async def test_a_drawn_log_loses_exactly_the_records_of_the_key(engine: Engine, valkey: Server, seed: int) -> None:
    dice = random.Random(seed)
    topic = await create(engine, **{"cleanup.policy": dice.choice(["delete", "compact,delete"])})
    writers = [LogWriter(engine.log, topic, producer_id) for producer_id in (7, 8)]
    for _ in range(3):
        await draw_log(engine, topic, dice, writers)
        before = read_stored(valkey)
        start, end, stored_records = before["t", 0]
        offsets = [record.offset for record in stored_records if record.key == ANN]
        readable = await read_committed(engine.log, topic, start)
        assert await find_offsets(engine, topic, 0, Selection(ANN)) == offsets

        has_crashed = dice.random() < 0.7
        if has_crashed:
            await crash_erasure(valkey, topic, step=dice.randrange(16))
            assert read_stored(valkey) in (before, without_ann(before))
        count = await erase(engine, topic)

        assert count == len(offsets) or (has_crashed and count == 0)
        assert find_in_redis(valkey, ANN, SECRET) == []
        assert read_stored(valkey) == without_ann(before)
        assert await read_committed(engine.log, topic, start) == [row for row in readable if row[0] not in offsets]
        assert valkey.command("EXISTS", "rb:{t:0}:janitor", "rb:{t:0}:compacted") == 0
        kept_offsets = [record.offset for record in stored_records if record.key != ANN]
        if offsets and not topic.compacted:  # a group that has handled the last record has no lag
            [lag] = await engine.status.count_records([(topic, 0, max([start - 1, *kept_offsets]) + 1, end)])
            assert lag is not None and lag.records == 0


@pytest.mark.parametrize("codec", ["none", "zstd"])
async def test_no_range_counts_an_erased_record(engine: Engine, codec: str) -> None:
    topic = await create(engine)
    keys = [ANN, BOB, ANN, ANN, BOB, ANN] * 2
    await append(engine, topic, build(keys[:6], codec))
    await append(engine, topic, build(keys[6:], codec))
    await erase(engine, topic)
    ranges = list(itertools.combinations(range(len(keys) + 1), 2))
    counts = await engine.status.count_records([(topic, 0, start, end) for start, end in ranges])
    assert [count and count.records for count in counts] == [keys[start:end].count(BOB) for start, end in ranges]


@pytest.mark.parametrize("codec", CODECS)
async def test_trimmed_records_leave_the_memory_of_redis(engine: Engine, valkey: Server, codec: str) -> None:
    topic = await create(engine)
    await append(engine, topic, build([ANN], codec))
    await append(engine, topic, build([BOB], codec))
    await engine.log.trim([(topic, 0, 1)])
    assert find_in_redis(valkey, ANN, SECRET) == [ANN, SECRET]  # the referee sees what no command returns
    assert await erase(engine, topic) == 0
    assert find_in_redis(valkey, ANN, SECRET, BOB) == [BOB]


async def test_a_log_without_the_key_and_without_trimmed_bytes_is_only_read(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await create(engine)
    await append(engine, topic, build([ANN]))
    await append(engine, topic, build_batch([Record(0, 1, BOB, b"a gift for cy"), Record(1, 1, b"cyd", None)]))
    await engine.log.trim([(topic, 0, 1)])
    await erase(engine, topic)
    scripts = record_scripts(engine, monkeypatch)
    assert await erase(engine, topic, b"cy") == 0
    assert "erase_swap" not in scripts


async def test_appends_go_on_and_a_later_record_with_the_key_stays(
    engine: Engine, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await create(engine)
    await append(engine, topic, build([ANN, BOB]))
    swap = Erasure._swap

    async def append_first(erasure: Erasure) -> None:
        for _ in range(450):  # more than two calls copy
            await append(engine, topic, build([ANN]))
        await swap(erasure)

    monkeypatch.setattr(Erasure, "_swap", append_first)
    assert await erase(engine, topic) == 1
    assert [record.offset for record in read_stored(valkey)["t", 0].records] == list(range(1, 452))


async def test_a_retried_batch_does_not_bring_a_record_back(engine: Engine, valkey: Server) -> None:
    topic = await create(engine)
    batch = build([ANN], producer_id=5, producer_epoch=0, base_sequence=0)
    await append(engine, topic, batch)
    await erase(engine, topic)
    assert (await append(engine, topic, batch)).duplicate
    assert find_in_redis(valkey, ANN) == []
    next_batch = build([ANN], producer_id=5, producer_epoch=0, base_sequence=1)
    assert (await append(engine, topic, next_batch)).base_offset == 1


async def test_a_batch_that_cannot_be_decoded_fails_the_erasure_until_it_is_trimmed(
    engine: Engine, valkey: Server
) -> None:
    topic = await create(engine)
    await append(engine, topic, build_batch_from_payload(b"no gzip", 1, last_delta=0, first_ms=1, max_ms=1, flags=1))
    await append(engine, topic, build([ANN, BOB]))
    with pytest.raises(KafkaError, match=r"cannot be decoded.*redbroker topic trim t -p 0 --before 1$") as raised:
        await erase(engine, topic)
    assert ANN.decode() not in str(raised.value)
    await engine.log.trim([(topic, 0, 1)])
    assert await erase(engine, topic) == 1
    assert find_in_redis(valkey, ANN, b"no gzip") == []


async def test_a_busy_worker_does_not_send_erased_records_from_its_memory(
    engine: Engine, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reading, "PROVEN_S", 600)  # as if it appended all the time
    topic = await create(engine)
    engine.log.keep_recent(1 << 20)

    async def read_keys(offset: int) -> tuple[list[bytes | None], bool]:
        read = Read(topic, 0, offset, 1 << 20, recent=True)
        [reply] = await engine.log.read([read], max_bytes=1 << 20, after_wait=True)
        result = value_or_raise(reply)
        batches = [batch for part in result.slices for batch in find_batches(bytes(part.batches))]
        batches += [stored.batch for stored in result.batches]
        return [record.key for batch in batches for record in decode_records(batch)], bool(result.slices)

    await append(engine, topic, build([ANN, BOB]))
    await read_keys(0)
    assert await read_keys(0) == ([ANN, BOB], True)
    async with engine_on(valkey) as other:
        await erase(other, topic)
    await append(engine, topic, build([b"cy"]))
    assert await read_keys(0) == ([BOB, b"cy"], False)
    assert await read_keys(2) == ([b"cy"], True)


async def test_the_latest_record_is_found_after_the_latest_was_erased(engine: Engine) -> None:
    topic = await create(engine)
    await append(engine, topic, build_batch([Record(0, 50, BOB, b"")]))
    await append(engine, topic, build_batch([Record(0, 90, ANN, b""), Record(1, 10, BOB, b"")]))
    await erase(engine, topic)
    assert await engine.log.find_max_time([(topic, 0)]) == [(0, 50, 1)]


@pytest.mark.virtual_time
async def test_erasures_and_a_compaction_take_turns(engine: Engine, valkey: Server) -> None:
    topic = await create(engine, **{"cleanup.policy": "compact"})
    for number in range(20):
        await append(engine, topic, build([ANN, BOB, b"%d" % number]))
    await append(engine, topic, build_batch([Record(0, 1, ANN, None)]))
    partition = engine.log.partitions.get(topic, 0)
    compaction = Compaction(engine.storage, engine.log.partitions, partition, engine.settings, JanitorStats())
    await asyncio.gather(compaction.run(), erase(engine, topic), erase(engine, topic, BOB))
    assert [record.key for record in read_stored(valkey)["t", 0].records] == [b"%d" % number for number in range(20)]


@pytest.mark.virtual_time
async def test_the_wait_for_the_lease_is_limited(engine: Engine, valkey: Server) -> None:
    topic = await create(engine)
    valkey.command("HSET", "rb:{t:0}:janitor", "holder", "another", "until", 10**15)
    with pytest.raises(KafkaError, match=r"for 120 seconds\. Fix: repeat the erasure later"):
        await erase(engine, topic)


async def test_a_redis_without_room_for_the_copy_is_not_filled() -> None:
    with Server() as server:
        async with engine_on(server, **SETTINGS) as engine:
            topic = await create(engine)
            await append(engine, topic, build([ANN]))
            for _ in range(100):
                await append(engine, topic, build_batch([Record(0, 1, BOB, bytes(100_000))]))
            used_bytes = int(server.info("used_memory"))
            server.command("CONFIG", "SET", "maxmemory", used_bytes + 8_000_000)
            with pytest.raises(KafkaError, match=r"nothing is erased here.*Fix: raise maxmemory by \d+ MB") as raised:
                await erase(engine, topic)
            assert raised.value.code == ErrorCode.KAFKA_STORAGE_ERROR
            assert server.command("XLEN", "rb:{t:0}:log") == 101
            assert int(server.info("used_memory_peak")) < used_bytes + 6_000_000
            server.command("CONFIG", "SET", "maxmemory", used_bytes + 20_000_000)
            assert await erase(engine, topic) == 1


async def test_it_succeeds_only_if_the_replica_has_the_result() -> None:
    with Server() as master, Server("--replicaof", "127.0.0.1", str(master.port)) as replica:
        wait_until(lambda: replica.info("master_link_status") == "up")
        async with engine_on(master, replicas=1, **SETTINGS) as engine:
            topic = await create(engine)
            await append(engine, topic, build([ANN, BOB]), acks=-1)
            replica.stop()
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(engine.durability, "_timeout_ms", 100)
                for _ in range(2):  # the second one finds nothing to erase
                    with pytest.raises(KafkaError, match="only 0 of 1 replicas"):
                        await erase_records(engine, topic, 0, Selection(ANN), end_offset=2)
            replica.cont()
            await erase(engine, topic)
            assert find_in_redis(replica, ANN, SECRET, BOB) == [BOB]


async def test_what_a_failover_undoes_is_erased_again(
    engine: Engine, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await create(engine)
    await append(engine, topic, build([ANN, BOB]))
    dumps = {key: valkey.command("DUMP", key) for key in ("rb:{t:0}:log", "rb:{t:0}:state")}
    swap = Erasure._swap

    async def swap_and_fail_over(erasure: Erasure) -> None:
        await swap(erasure)
        monkeypatch.undo()
        for key, dump in dumps.items():
            valkey.command("RESTORE", key, 0, dump, "REPLACE")
        valkey.command("HSET", "rb:{t:0}:state", "rid", "f" * 40)

    monkeypatch.setattr(Erasure, "_swap", swap_and_fail_over)
    assert await erase(engine, topic) == 1
    assert find_in_redis(valkey, ANN, BOB) == [BOB]
