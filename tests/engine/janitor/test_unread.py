"""Retention stores how many records each group has missed, and none that it has read or did not need."""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import AsyncMock

import pytest

from redbroker.base.errors import ErrorCode, KafkaError, value_or_raise
from redbroker.engine import Engine
from redbroker.engine.erasure.records import erase_records
from redbroker.engine.erasure.selection import Selection
from redbroker.engine.groups import deleted_unread, lag
from redbroker.engine.groups.dead_letter_topics import load_newest_record
from redbroker.engine.groups.due import Evidence, Wanted, decide_due
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.janitor import retention, unread
from redbroker.engine.log.dead_letter_states import store_letter_states
from redbroker.engine.log.log import Append
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.shares.shares import Acknowledgement, ShareLimits
from redbroker.wire.records import Record, build_batch
from tests.support import tiered
from tests.support.engines import either_engine
from tests.support.failures import configured
from tests.support.servers import Server
from tests.support.tiered_shop import SMALL, Shop
from tests.support.transactions import TransactionalProducer
from tests.support.unread import HOUR, commit, fall_behind, join, put

pytestmark = pytest.mark.slow

on_redis = pytest.mark.parametrize("engine", ["valkey"], indirect=True)


@pytest.fixture(params=["memory", "valkey"])
async def engine(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Engine]:
    monkeypatch.setattr(retention, "COMMIT_WAIT_S", 0)
    async with either_engine(request) as engine:
        yield engine


async def retain(engine: Engine) -> dict[str, int]:
    """Run retention, and return the stored count of each group."""
    await engine.janitor.trim()
    counts = await engine.reading.deleted_unread.load(await engine.activity.cluster_now_ms())
    return {missed.group: missed.records for missed in counts}


async def load_bounds(engine: Engine, topic: Topic, partition: int = 0) -> tuple[int, int]:
    [bounds] = map(value_or_raise, await engine.log.bounds([(topic, partition)]))
    return bounds.log_start_offset, bounds.high_watermark


@on_redis
@pytest.mark.parametrize("seed", range(6))
async def test_the_count_is_what_readers_have_really_missed(engine: Engine, seed: int) -> None:
    """Readers read, seek and jump to the log start, while two janitors delete by age and by size."""
    random = Random(seed)
    topic = await engine.topics.create("orders", 2, {"retention.ms": "-1"})
    producer = TransactionalProducer(engine)
    visible: list[set[int]] = [set(), set()]
    positions = {(group, partition): 0 for group in ("billing", "a b") for partition in (0, 1)}
    missed = Counter[str]()

    async def read(group: str, partition: int, count: int) -> None:
        start, end = await load_bounds(engine, topic, partition)
        position = positions[group, partition]
        missed[group] += len(visible[partition].intersection(range(position, start)))
        positions[group, partition] = min(end, max(start, position) + count)
        await commit(engine, positions[group, partition], group, partition)

    for reader in positions:
        await read(*reader, count=0)
    for _ in range(80):
        group, partition = random.choice(list(positions))
        _, end = await load_bounds(engine, topic, partition)
        action = random.choice(["put", "commit", "abort", "read", "read", "retain"])
        if action == "put":
            count = random.randint(1, 70)
            await put(engine, topic, count, random.choice([7_200, 7_200, 60]), partition)
            visible[partition].update(range(end, end + count))
        elif action == "read":
            await read(group, partition, random.choice([0, 3, 40, 1_000]))
        elif action == "retain":
            limits = {"retention.ms": random.choice([1, 3_600_000, -1]), "retention.bytes": random.choice([-1, 9_000])}
            await engine.topics.configure("orders", limits)
            await asyncio.gather(engine.janitor.trim(), engine.janitor.trim())
        else:
            await producer.begin()
            await producer.write(topic, partition, b"1", b"2")
            await producer.end(commit=action == "commit")
            visible[partition].update([end, end + 1] if action == "commit" else [])
            await asyncio.sleep(0.005)  # so that both janitors find the marker older than 1 ms
    await engine.topics.configure("orders", {"retention.ms": -1, "retention.bytes": -1})
    for reader in positions:
        await read(*reader, count=100_000)
    assert await retain(engine) == +missed != {}


async def test_only_a_group_that_was_behind_has_missed_records(engine: Engine) -> None:
    topic = await fall_behind(engine)
    await commit(engine, 100, "up-to-date")
    await engine.offsets.move("in-kafka", [Commit("orders", 0, 10)], [b""], mirrored=True)
    await join(engine, "never-committed")
    assert await retain(engine) == {"billing": 90, "never-committed": 100}
    await commit(engine, 0, "new")
    assert await retain(engine) == {"billing": 90, "never-committed": 100}
    assert await load_bounds(engine, topic) == (100, 100)


@pytest.mark.parametrize(
    ("evidence", "expected"),
    [
        (Evidence(is_left=True), {"billing": 90}),
        (Evidence(renamed_to="invoicing"), {}),
        (Evidence(wanted=Wanted(100, 0, 0.0)), {}),
        (Evidence(wanted=Wanted(95, 5, 1.0)), {"billing": 5}),
        (Evidence(overdue_s=[-60.0]), {"billing": 90}),
    ],
)
async def test_only_wanted_records_count(
    engine: Engine, evidence: Evidence, expected: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    await fall_behind(engine)
    monkeypatch.setattr(lag, "decide_due", lambda undecided, _: decide_due(undecided, evidence))
    assert await retain(engine) == expected


@pytest.mark.parametrize(("offset", "expected"), [(100, {}), (70, {"billing": 30})])
async def test_a_member_can_commit_what_it_has_handled(
    engine: Engine, offset: int, expected: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    topic = await fall_behind(engine)
    await join(engine)
    run_steps = engine.janitor.retention._run_steps

    async def go_on_during_the_wait(partitions: Any, this_round: retention.Round) -> None:
        if this_round.waiting:
            await commit(engine, offset)
            await put(engine, topic, 5)
        await run_steps(partitions, this_round)

    monkeypatch.setattr(engine.janitor.retention, "_run_steps", go_on_during_the_wait)
    assert await retain(engine) == expected
    assert await load_bounds(engine, topic) == (100, 105)


@on_redis
async def test_absent_groups_beyond_the_limit_take_turns_and_hide_no_running_one(
    engine: Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(unread, "ABSENT_GROUPS_MAX", 2)
    topic = await fall_behind(engine)
    await join(engine)
    offsets = {f"pod-{offset}": offset for offset in (20, 30, 40, 50)}
    for group, offset in offsets.items():
        await commit(engine, offset, group)
    counts = await retain(engine)
    assert (counts.pop("billing"), len(counts)) == (90, 2)

    for end in range(101, 160):
        await put(engine, topic, 1)
        earlier_counts = counts
        counts = await retain(engine)
        assert counts.pop("billing") == end - 10
        changed_counts = dict(counts.items() - earlier_counts.items())
        assert len(changed_counts) == 2
        assert changed_counts == {group: end - offsets[group] for group in changed_counts}
    assert counts.keys() == offsets.keys()


@on_redis
async def test_markers_and_aborted_records_are_no_loss(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 1, {"retention.ms": "1"})
    producer = TransactionalProducer(engine)
    for is_committed in (True, False):
        await producer.begin()
        await producer.write(topic, 0, b"1")
        await producer.end(commit=is_committed)
    await commit(engine, 1)
    await asyncio.sleep(0.01)
    assert await retain(engine) == {}
    assert await load_bounds(engine, topic) == (4, 4)


async def test_compaction_and_a_requested_deletion_are_no_loss(engine: Engine) -> None:
    topic = await fall_behind(engine, configs={**HOUR, "cleanup.policy": "compact"})
    assert await engine.janitor.compact_one(engine.log.partitions.get(topic, 0))
    assert await retain(engine) == {}
    await engine.log.trim([(topic, 0, 100)])
    assert await retain(engine) == {}


@pytest.mark.parametrize(
    ("keys", "expected"), [("baa", {}), ("bbaa", {"billing": 1}), ("baab", {"billing": 1}), ("babab", {"billing": 2})]
)
async def test_erased_records_are_no_loss(engine: Engine, keys: str, expected: dict[str, int]) -> None:
    topic = await engine.topics.create("orders", 1, HOUR)
    for batch_keys in (keys, "aa"):
        batch = build_batch([Record(index, 1, key.encode(), b"") for index, key in enumerate(batch_keys)])
        await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=30_000)
    await erase_records(engine, topic, 0, Selection(b"a"), end_offset=len(keys) + 2)
    await commit(engine, 1)
    assert await retain(engine) == expected


async def test_erased_dead_letters_do_not_hide_the_loss_of_an_open_one(engine: Engine) -> None:
    topic = await engine.topics.create("orders.dlq", 1, HOUR)
    for key in (b"a", b"a", b"b"):
        batch = build_batch([Record(0, 1, key, b"", [("__dlq.errors.topic", b"orders")])])
        await engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=30_000)
    await store_letter_states(engine.storage, engine.log, topic, [(0, 0), (0, 1)], "dismissed")
    await erase_records(engine, topic, 0, Selection(b"a"), end_offset=3)
    assert await retain(engine) == {"": 1}


async def test_a_share_group_misses_what_it_has_not_finished(engine: Engine) -> None:
    topic = await engine.topics.create("orders", 1, HOUR)
    await put(engine, topic, 20)
    for group, acquired, accepted in (("slow", 10, (3, 7)), ("done", 20, (0, 19))):
        await engine.share_offsets.create(group, ["orders"])
        share = engine.shares.of(topic, 0, group)
        await share.acquire("ann", ShareLimits(), end=acquired, max_records=acquired, begin=0)
        await share.acknowledge("ann", ShareLimits(), [Acknowledgement("accept", *accepted)])
    assert await retain(engine) == {"slow": 15}
    await engine.share_offsets.forget("slow", [topic])
    assert await retain(engine) == {}


@pytest.mark.parametrize("has_erasure", [False, True])
async def test_a_loss_in_the_bucket_is_only_an_upper_limit_after_an_erasure(
    valkey: Server, tmp_path: Path, has_erasure: bool
) -> None:
    async with tiered.tiered_engine(valkey.url, tmp_path, **SMALL) as engine:
        shop = Shop(engine, await engine.topics.create("orders", configs=tiered.LOCAL_NOTHING))
        await shop.fill(30)
        await commit(engine, 0)
        await shop.copy_all()
        if has_erasure:
            assert await shop.erase()
            await engine.topics.mark_erased(shop.topic, await engine.activity.cluster_now_ms())
        await engine.topics.configure("orders", {"retention.ms": "1"})
        assert (await retain(engine))["billing"] >= len(shop.expected)
        [missed] = await engine.reading.deleted_unread.load(await engine.activity.cluster_now_ms())
        assert missed.is_exact == (missed.records == len(shop.expected)) == (not has_erasure)


async def test_tiered_records_are_missed_only_when_they_leave_the_bucket(valkey: Server, tmp_path: Path) -> None:
    async with tiered.tiered_engine(valkey.url, tmp_path) as engine:
        topic = await engine.topics.create("orders", configs=tiered.LOCAL_NOTHING)
        await tiered.put(engine, topic, 50)
        await commit(engine, 10)
        await tiered.copy(engine, topic)
        assert await retain(engine) == {}
        await engine.topics.configure("orders", HOUR)
        assert await retain(engine) == {"billing": 90}


@on_redis
async def test_a_full_redis_stores_the_count(engine: Engine, valkey: Server) -> None:
    await fall_behind(engine)
    with configured(valkey, "maxmemory", "1"):
        assert await retain(engine) == {"billing": 90}


@pytest.mark.parametrize("hangs", [False, True])
async def test_unreadable_groups_do_not_stop_retention(
    engine: Engine, hangs: bool, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def fail(name: str) -> None:
        await asyncio.sleep(60 if hangs else 0)
        raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE)

    topic = await fall_behind(engine)
    monkeypatch.setattr(unread, "TIMEOUT_S", 0.1)
    monkeypatch.setattr(engine.offsets, "load_entries", fail)
    assert await retain(engine) == {}
    assert await load_bounds(engine, topic) == (100, 100)
    assert "cannot check whether groups have read" in caplog.text


@pytest.mark.parametrize("method", ["load_entries", "fetch"])
async def test_one_unreadable_group_does_not_hide_the_loss_of_others(
    engine: Engine, method: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    load = getattr(engine.offsets, method)

    async def fail_for_audit(name: str, *args: Any) -> Any:
        if name == "audit":
            raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE)
        return await load(name, *args)

    await fall_behind(engine)
    await commit(engine, 0, "audit")
    monkeypatch.setattr(engine.offsets, method, fail_for_audit)
    assert await retain(engine) == {"billing": 90}


@pytest.mark.parametrize(("offset", "expected"), [(1, 0), (0, 1)])
async def test_an_ordinary_topic_is_examined_once_and_only_if_it_is_unread(
    engine: Engine, offset: int, expected: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    load = AsyncMock(wraps=load_newest_record)
    monkeypatch.setattr(unread, "load_newest_record", load)
    topic = await engine.topics.create("orders", 3, HOUR)
    for partition in range(3):
        await put(engine, topic, 1, partition=partition)
        await commit(engine, offset, partition=partition)
    assert "" not in await retain(engine)
    assert load.call_count == expected


async def test_counting_does_not_make_a_process_maintain_the_group(engine: Engine) -> None:
    await fall_behind(engine)
    engine.groups.forget("billing")
    assert await retain(engine) == {"billing": 90}
    assert not engine.groups.is_cached("billing")


async def test_the_counts_are_limited_in_number_and_age(engine: Engine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deleted_unread, "COUNTS_MAX", 2)
    await fall_behind(engine)
    for group in "abc":
        await commit(engine, 0, group)
    assert len(await retain(engine)) == 2
    later_ms = await engine.activity.cluster_now_ms() + deleted_unread.KEEP_MS + 1
    assert await engine.reading.deleted_unread.load(later_ms) == []
