"""The log on a real Valkey: appends, reads, trims, lookups by time, leader epochs."""

import asyncio
import re
import uuid
from typing import Any

import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log.log import Append, Appended, Bounds, EpochEnd, Log, Read, ReadResult, gather_results
from redbroker.engine.log.partition import LogState, Partition
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.slots import key_slot
from tests.engine.log.logs import a_batch, a_topic, calls, get, log_at, log_on, put
from tests.support.clusters import Cluster
from tests.support.errors import code_of
from tests.support.lua_files import all_scripts
from tests.support.repetitions import in_long
from tests.support.rewriting_proxy import error as failing
from tests.support.rewriting_proxy import proxy_to
from tests.support.servers import Server
from tests.support.storages import opened


async def fail_over(storage: RedisStorage) -> None:
    """Change partition 0 as if another master had written it."""
    await storage.call(b"x", "HSET", "rb:{orders:0}:state", "rid", "0" * 40)


async def test_offsets_have_no_gaps_and_a_read_returns_the_batches_unchanged(topic: Topic, log: Log) -> None:
    batches = [a_batch(count) for count in (1, 10, 3)]
    results = [await put(log, topic, batch) for batch in batches]
    assert [result.base_offset for result in results if isinstance(result, Appended)] == [0, 1, 11]
    result = await get(log, topic, 0)
    assert [stored.batch for stored in result.batches] == batches
    assert [stored.base_offset for stored in result.batches] == [0, 1, 11]
    assert (result.log_start_offset, result.high_watermark, result.nbytes) == (0, 14, sum(map(len, batches)))


async def test_partitions_are_grouped_by_their_master(cluster: Cluster) -> None:
    async with log_at(cluster) as log:
        topic = a_topic(partitions=20)
        partitions = [(topic, number) for number in range(20)]
        groups = log.group_by_master(partitions)
        masters = [
            {cluster.master_of(key_slot(b"rb:{orders:%d}:log" % number)) for _, number in group} for group in groups
        ]
        assert len(groups) == 3
        assert [len(master) for master in masters] == [1, 1, 1]
        assert sorted((each for group in groups for each in group), key=lambda each: each[1]) == partitions


async def test_leader_epochs_of_many_partitions_need_a_script_only_if_they_have_changed(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(cluster.url, key_prefix=f"t{uuid.uuid4().hex[:12]}") as storage, log_on(storage) as log:
        topics = [a_topic("orders", 12), a_topic("flights", 3)]
        partitions = [(topic, number) for topic in topics for number in range(topic.partitions)]
        for topic in topics[:1]:
            await log.open_partitions(topic)
        state = log.partitions.get(topics[0], 5).keys.state
        await storage.call(state, "HSET", state, "rid", "another master", "epoch", 7)
        asked: list[tuple[Topic, int]] = []
        bounds = log.bounds

        async def slowly(partitions: Any, **options: Any) -> Any:
            asked.extend(partitions)
            return await bounds(partitions, **options)

        monkeypatch.setattr(log, "bounds", slowly)
        groups = log.group_by_master(partitions)
        assert len(groups) == 3
        for turn in range(2):
            found = {
                each: epoch
                for group in groups
                for each, epoch in zip(group, await log.load_leader_epochs(group), strict=True)
            }
            expected = [each.leader_epoch for each in await bounds(partitions)]
            assert [found[each] for each in partitions] == expected
            assert found[topics[0], 0] == 1
            assert found[topics[0], 5] > 7, "a failover begins a new leader epoch"
            new = {(topics[0], 5), *((topics[1], number) for number in range(3))}
            assert set(asked) == (new if turn == 0 else set()), "only these need a call of their own"
            asked.clear()


async def test_batches_submitted_together_share_a_script_call_and_keep_their_order(
    topic: Topic, log: Log, valkey: Server
) -> None:
    await put(log, topic, a_batch())
    before = calls(valkey, "evalsha")
    results = await asyncio.gather(*(put(log, topic, a_batch(i + 1)) for i in range(50)))
    assert [result.base_offset for result in results] == [1 + i * (i + 1) // 2 for i in range(50)]
    assert calls(valkey, "evalsha") == before + 1


async def test_a_duplicate_batch_returns_the_offset_of_the_first(topic: Topic, log: Log) -> None:
    sent = [a_batch(2, producer_id=7, producer_epoch=0, base_sequence=i * 2) for i in range(7)]
    first = [await put(log, topic, batch) for batch in sent]
    again = [await put(log, topic, batch) for batch in sent[2:]]
    assert [a.base_offset for a in again] == [a.base_offset for a in first[2:]]  # type: ignore[union-attr]
    assert all(a.duplicate for a in again)  # type: ignore[union-attr]
    too_old = await put(log, topic, sent[1])
    assert code_of(too_old) is ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert (await get(log, topic, 0)).high_watermark == 14


async def test_a_duplicate_still_writes_so_that_wait_covers_it(topic: Topic, log: Log, storage: RedisStorage) -> None:
    batch = a_batch(producer_id=7, producer_epoch=0, base_sequence=0)
    await put(log, topic, batch)
    await put(log, topic, batch)
    assert await storage.call(b"x", "HGET", "rb:{orders:0}:state", "duplicates") == b"1"


async def test_sequence_numbers_wrap_to_zero_at_two_to_the_31(topic: Topic, log: Log) -> None:
    top = 2**31 - 2
    for first, count, expected in ((top, 1, 0), (top + 1, 3, 1), (2, 1, 4)):
        result = await put(log, topic, a_batch(count, producer_id=9, producer_epoch=0, base_sequence=first))
        assert isinstance(result, Appended), result
        assert result.base_offset == expected


async def test_a_sequence_gap_and_an_old_producer_epoch_are_rejected(topic: Topic, log: Log) -> None:
    async def code(epoch: int, sequence: int) -> ErrorCode | None:
        result = await put(log, topic, a_batch(producer_id=5, producer_epoch=epoch, base_sequence=sequence))
        return result.code if isinstance(result, KafkaError) else None

    assert await code(1, 0) is None
    assert await code(1, 2) == ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert await code(0, 1) == ErrorCode.INVALID_PRODUCER_EPOCH
    assert await code(2, 1) == ErrorCode.OUT_OF_ORDER_SEQUENCE_NUMBER
    assert await code(2, 0) is None
    assert await code(1, 1) == ErrorCode.INVALID_PRODUCER_EPOCH
    assert (await get(log, topic, 0)).high_watermark == 2


async def test_a_negative_producer_id_counts_as_no_producer(topic: Topic, log: Log) -> None:
    odd = a_batch(producer_id=-(2**40), producer_epoch=-1, base_sequence=-1)
    for first_offset in (0, 2, 4):
        batches = [a_batch(), odd]
        results = await log.append([Append.of(topic, 0, b) for b in batches], acks=1, timeout_ms=1000)
        assert [result.base_offset for result in results] == [first_offset, first_offset + 1]  # type: ignore[union-attr]


async def test_a_rejected_batch_does_not_affect_other_batches_of_the_call(topic: Topic, log: Log) -> None:
    good = a_batch(2)
    bad = a_batch(1, producer_id=5, producer_epoch=0, base_sequence=0)
    await put(log, topic, bad)
    gap = a_batch(1, producer_id=5, producer_epoch=0, base_sequence=5)
    results = await log.append(
        [Append.of(topic, 0, batch) for batch in (good, gap, bad, good)], acks=1, timeout_ms=1000
    )
    assert [a.code.name if isinstance(a, KafkaError) else a.base_offset for a in results] == [
        1,
        "OUT_OF_ORDER_SEQUENCE_NUMBER",
        0,
        3,
    ]


async def test_at_most_producers_max_producers_are_stored(valkey: Server, topic: Topic) -> None:
    async with log_at(valkey, producers_max=20) as log:
        for producer in range(60):
            await put(log, topic, a_batch(producer_id=producer, producer_epoch=0, base_sequence=0))
    assert 0 < valkey.command("HLEN", "rb:{orders:0}:producers") <= 20


async def test_reads_with_a_limit_return_all_batches_in_order(topic: Topic, log: Log) -> None:
    for size in (50, 3000, 100, 100, 9000, 50, 50) * 20:
        await put(log, topic, a_batch(1, size=size))
    offset = 0
    seen = []
    while offset < 140:
        result = await get(log, topic, offset, max_bytes=4000)
        assert len(result.batches) == 1 or result.nbytes <= 4000
        seen += [stored.base_offset for stored in result.batches]
        offset = seen[-1] + 1
    assert seen == list(range(140))


async def test_a_read_of_many_small_batches_uses_its_whole_limit(topic: Topic, log: Log) -> None:
    await asyncio.gather(*(put(log, topic, a_batch()) for _ in range(3000)))
    result = await get(log, topic, 0, max_bytes=100_000)
    assert 99_000 < result.nbytes <= 100_000


async def test_only_the_first_partition_with_records_may_exceed_max_bytes(log: Log) -> None:
    topic = a_topic(partitions=5)
    for partition in (1, 2, 3):
        for _ in range(3):
            await put(log, topic, a_batch(1, size=1000), partition)
    size = len(a_batch(1, size=1000))

    async def counts(each: int, together: int) -> list[tuple[int, bool]]:
        results = await log.read([Read(topic, number, 0, each) for number in range(5)], max_bytes=together)
        return [(len(result.batches), result.more) for result in results if isinstance(result, ReadResult)]

    assert await counts(10, size - 1) == [(0, False), (1, True), (0, True), (0, True), (0, False)]
    assert await counts(10, 2 * size) == [(0, False), (1, True), (1, True), (0, True), (0, False)]
    assert await counts(2 * size, 4 * size) == [(0, False), (2, True), (2, True), (0, True), (0, False)]
    assert await counts(3 * size, 9 * size) == [(0, False), (3, False), (3, False), (3, False), (0, False)]


@pytest.mark.parametrize(
    ("offset", "ok"), [(-1, False), (0, False), (4, False), (5, True), (9, True), (10, True), (11, False)]
)
async def test_an_offset_outside_the_log_is_out_of_range(topic: Topic, log: Log, offset: int, ok: bool) -> None:
    for _ in range(10):
        await put(log, topic, a_batch())
    assert await log.trim([(topic, 0, 5)]) == [5]
    result = await get(log, topic, offset)
    assert isinstance(result, ReadResult) if ok else result.code == ErrorCode.OFFSET_OUT_OF_RANGE


async def test_trim_keeps_the_batch_with_the_new_log_start_offset(
    topic: Topic, log: Log, storage: RedisStorage
) -> None:
    for _ in range(300):
        await put(log, topic, a_batch(10))
    assert await log.trim([(topic, 0, 2505)]) == [2505]
    assert await storage.call(b"x", "XLEN", "rb:{orders:0}:log") == 50
    [bounds] = await log.bounds([(topic, 0)])
    assert isinstance(bounds, Bounds)
    assert (bounds.log_start_offset, bounds.high_watermark) == (2505, 3000)
    assert 50 <= bounds.nbytes / len(a_batch(10)) <= 50 + 64
    result = await get(log, topic, 2505)
    assert result.batches[0].base_offset == 2500
    assert await log.trim([(topic, 0, 100)]) == [2505]
    assert await log.trim([(topic, 0, -1)]) == [3000]
    assert await storage.call(b"x", "XLEN", "rb:{orders:0}:log") == 0
    [beyond] = await log.trim([(topic, 0, 3001)])
    assert code_of(beyond) is ErrorCode.OFFSET_OUT_OF_RANGE
    [bounds] = await log.bounds([(topic, 0)])
    assert isinstance(bounds, Bounds)
    assert bounds.nbytes == 0


async def test_find_time_finds_a_record_inside_a_batch(topic: Topic, log: Log) -> None:
    for i in range(200):
        await put(log, topic, a_batch(5, time=1000 + i * 100, step=10, codec="gzip" if i % 2 else "none"))
    wants = [(topic, 0, t) for t in (0, 1000, 1011, 1040, 1041, 10_020, 20_940, 20_941)]
    found = await log.find_time(wants)
    assert [f and f[:2] for f in found] == [  # type: ignore[index]
        (0, 1000),
        (0, 1000),
        (2, 1020),
        (4, 1040),
        (5, 1100),
        (452, 10_020),
        (999, 20_940),
        None,
    ]


async def test_find_time_returns_the_lowest_offset_if_timestamps_are_not_in_order(topic: Topic, log: Log) -> None:
    for i in range(300):
        await put(log, topic, a_batch(1, time=5000 if i == 150 else 1000 + i))

    async def offsets(*times: int) -> list[Any]:
        return [found and found[0] for found in await log.find_time([(topic, 0, time) for time in times])]  # type: ignore[index]

    assert await offsets(1150, 1151, 5001) == [150, 150, None]
    await log.trim([(topic, 0, 200)])
    assert await offsets(1000, 1250, 1300) == [200, 250, None]


async def test_find_max_time_works_after_a_trim(topic: Topic, log: Log) -> None:
    assert await log.find_max_time([(topic, 0)]) == [None]
    for i in range(100):
        await put(log, topic, a_batch(3, time=9000 if i == 50 else 1000 + i, step=-1))
    for start, expected in ((0, (150, 9000)), (151, (151, 8999)), (153, (297, 1099))):
        if start:
            await log.trim([(topic, 0, start)])
        [found] = await log.find_max_time([(topic, 0)])
        assert isinstance(found, tuple) and found[:2] == expected


async def test_find_max_time_ignores_records_before_the_log_start_offset(topic: Topic, log: Log) -> None:
    await log.open_partitions(topic)
    await put(log, topic, a_batch(5, time=2000, step=-10))
    await put(log, topic, a_batch(5, time=1900, step=20))
    assert await log.find_max_time([(topic, 0)]) == [(0, 2000, 1)]
    await log.trim([(topic, 0, 3)])
    assert await log.find_max_time([(topic, 0)]) == [(9, 1980, 1)]


async def test_a_leader_epoch_that_two_masters_used_does_not_confuse_readers(log: Log, storage: RedisStorage) -> None:
    topic = a_topic()
    stem = "rb:{orders:0}:"
    await log.open_partitions(topic)
    for _ in range(2):
        await put(log, topic, a_batch())
    keys = [stem + name for name in ("log", "state", "epochs")]
    copies = [await storage.call(b"x", "DUMP", key) for key in keys]
    await fail_over(storage)
    lost = await put(log, topic, a_batch())
    assert isinstance(lost, Appended) and (await get(log, topic, 2)).nbytes
    for key, copy in zip(keys, copies, strict=True):  # this master failed; the next one used the same epoch later
        await storage.call(b"x", "RESTORE", key, 0, copy, "REPLACE")
    for _ in range(3):
        await put(log, topic, a_batch())
    await storage.call(b"x", "HSET", stem + "state", "epoch", lost.leader_epoch, "since", 5)
    await storage.call(b"x", "ZADD", stem + "epochs", 5, lost.leader_epoch)
    assert [(each.base_offset, each.leader_epoch) for each in (await get(log, topic, 2)).batches] == [
        (2, 1),
        (3, 1),
        (4, 1),
    ]


async def test_a_new_replication_id_starts_a_new_leader_epoch(topic: Topic, log: Log, storage: RedisStorage) -> None:
    await log.open_partitions(topic)
    first = await put(log, topic, a_batch(3))
    assert isinstance(first, Appended)
    assert first.leader_epoch == 1
    await fail_over(storage)
    result = await get(log, topic, 0, epoch=-1)
    bumped = result.leader_epoch
    assert bumped > 10_000_000
    assert [stored.leader_epoch for stored in result.batches] == [1]
    second = await put(log, topic, a_batch(2))
    assert isinstance(second, Appended)
    assert second.leader_epoch == bumped
    result = await get(log, topic, 0)
    assert [(s.base_offset, s.leader_epoch) for s in result.batches] == [(0, 1), (3, bumped)]
    assert (await get(log, topic, 0, epoch=1)).code == ErrorCode.FENCED_LEADER_EPOCH
    assert (await get(log, topic, 0, epoch=bumped + 1)).code == ErrorCode.UNKNOWN_LEADER_EPOCH
    assert isinstance(await get(log, topic, 0, epoch=bumped), ReadResult)
    ends = await log.epoch_end([(topic, 0, e) for e in (-1, 0, 1, 2, bumped, bumped + 1)])
    assert ends == [
        EpochEnd(-1, -1, bumped),
        EpochEnd(0, 0, bumped),
        EpochEnd(1, 3, bumped),
        EpochEnd(1, 3, bumped),
        EpochEnd(bumped, 5, bumped),
        EpochEnd(-1, -1, bumped),
    ]


async def test_epoch_end_knows_an_epoch_whose_records_are_trimmed(
    topic: Topic, log: Log, storage: RedisStorage
) -> None:
    await put(log, topic, a_batch(3))
    await fail_over(storage)
    bumped = (await get(log, topic, 3)).leader_epoch
    assert await log.trim([(topic, 0, 3)]) == [3]
    assert await log.epoch_end([(topic, 0, 1)]) == [EpochEnd(1, 3, bumped)]


async def test_a_new_worker_reads_records_of_old_leader_epochs(topic: Topic, log: Log, storage: RedisStorage) -> None:
    for _ in range(4):
        await put(log, topic, a_batch(3))
        await fail_over(storage)
    async with log_on(storage) as other:
        for offset in (10, 4, 0, 7):
            result = await get(other, topic, offset)
            assert result.batches[0].base_offset == offset // 3 * 3
            assert result.batches[-1].base_offset == 9


async def test_a_topic_that_is_deleted_during_a_read_is_unknown(
    topic: Topic, log: Log, storage: RedisStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    await put(log, topic, a_batch(3))
    await fail_over(storage)
    await put(log, topic, a_batch(3))
    read_state = log.partitions.load_state

    async def state_before_deletion(partition: Partition, fail_fast: bool) -> LogState:
        state = await read_state(partition, fail_fast)
        await log.drop_partitions(topic)
        return state

    monkeypatch.setattr(log.partitions, "load_state", state_before_deletion)
    assert (await get(log, topic, 0)).code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


async def test_a_failover_between_two_requests_of_a_read_hides_no_record(
    topic: Topic, log: Log, storage: RedisStorage, monkeypatch: pytest.MonkeyPatch
) -> None:
    await log.open_partitions(topic)
    await put(log, topic, a_batch(), 1)  # and never read
    await put(log, topic, a_batch())
    assert (await get(log, topic, 0)).high_watermark == 1
    await put(log, topic, a_batch())
    load_epochs = log.partitions.load_epochs

    async def failover_after_loading(partition: Partition, offset: int, fail_fast: bool) -> None:
        """While the epochs of partition 1 are loaded, partition 0 has a failover, and another read notices it."""
        monkeypatch.setattr(log.partitions, "load_epochs", load_epochs)
        await load_epochs(partition, offset, fail_fast)
        await fail_over(storage)
        assert isinstance(await put(log, topic, a_batch()), Appended)
        assert len((await get(log, topic, 2)).batches) == 1

    monkeypatch.setattr(log.partitions, "load_epochs", failover_after_loading)
    moved, other = await log.read([Read(topic, 0, 1, 1 << 20), Read(topic, 1, 0, 1 << 20)], max_bytes=1 << 21)
    assert isinstance(moved, ReadResult) and isinstance(other, ReadResult)
    assert [(stored.base_offset, stored.leader_epoch == 1) for stored in moved.batches] == [(1, True), (2, False)]
    assert [stored.base_offset for stored in other.batches] == [0]


async def test_a_topic_that_is_created_again_has_an_empty_log(log: Log, storage: RedisStorage) -> None:
    old = a_topic()
    await log.open_partitions(old)
    await put(log, old, a_batch(5))
    new = Topic("orders", uuid.uuid4(), 4, {}, old.created_ms + 1000)
    await log.drop_partitions(old)
    gone = await put(log, old, a_batch())
    assert code_of(gone) is ErrorCode.UNKNOWN_TOPIC_ID
    assert await storage.call(b"x", "EXISTS", "rb:{orders:0}:log") == 0
    await log.open_partitions(new)
    stale = await put(log, old, a_batch())
    assert code_of(stale) is ErrorCode.UNKNOWN_TOPIC_ID
    assert (await put(log, new, a_batch())).base_offset == 0  # type: ignore[union-attr]
    await log.drop_partitions(old)
    assert (await get(log, new, 0)).high_watermark == 1


@pytest.mark.parametrize("rejects", ["", "CROSSSLOT Keys in request don't hash to the same slot", "ERR several shards"])
async def test_many_partitions_need_few_calls_unless_a_proxy_rejects_several_slots(
    valkey: Server, rejects: str
) -> None:
    names = {each.sha: each.name for each in all_scripts()}
    called = list[str]()

    def rewrite(words: list[bytes]) -> list[bytes] | None:
        if words[0] != b"EVALSHA":
            return None
        called.append(names[words[1]])
        return failing(rejects) if rejects and len(set(map(key_slot, words[3 : 3 + int(words[2])]))) > 1 else None

    topic = a_topic(partitions=100)
    prefix = f"t{uuid.uuid4().hex[:12]}"
    async with proxy_to(valkey, rewrite) as proxy, log_at(proxy, key_prefix=prefix) as log:
        await log.open_partitions(topic)
        assert called == ["open_new_partitions"] * 2 + ["open_partition"] * (100 if rejects else 0)
        called.clear()
        valkey.command("HSET", log.partitions.get(topic, 7).keys.state, "rid", "another master")
        valkey.command("HSET", log.partitions.get(topic, 8).keys.state, "epoch", 5)
        epochs: list[Any] = await log.load_leader_epochs([(topic, number) for number in range(100)])
        assert epochs.pop(7) > 5 and epochs == [1] * 7 + [5] + [1] * 91
        assert called.count("read_state") == (100 if "ERR" in rejects else 1)
        assert ("read_leader_epochs" in called) is ("CROSSSLOT" not in rejects)


async def test_no_call_creates_the_logs_of_several_masters(cluster: Cluster) -> None:
    async with opened(cluster.url, key_prefix=f"t{uuid.uuid4().hex[:12]}") as storage, log_on(storage) as log:
        storage.mixes_slots = True  # as with voters, whose servers would accept the keys of another master
        await log.open_partitions(a_topic(partitions=50))
        assert storage.mixes_slots, "Redis has replied CROSSSLOT"


async def test_new_logs_inherit_nothing(log: Log, storage: RedisStorage) -> None:
    topic = a_topic(partitions=120)
    left = {7: "rb:{orders:7}:producers", 50: "rb:{orders:50}:schedule_times", 119: "rb:{orders:119}:unique"}
    for key in left.values():  # of a topic whose states are lost
        await storage.call(b"x", "HSET", key, "field", "value")
    held = "rb:{orders:7}:shares:mails:held"
    for key, field in (("rb:{orders:7}:shares", "mails"), (held, "field")):
        await storage.call(b"x", "HSET", key, field, "value")
    await log.open_partitions(topic, 2)
    assert await storage.call(b"x", "EXISTS", held) == 0
    assert await storage.call(b"x", "EXISTS", left[50], left[119], "rb:{orders:1}:state", "rb:{orders:120}:state") == 0
    states = [await storage.call(b"x", "HGETALL", f"rb:{{orders:{number}}}:state") for number in range(2, 120)]
    assert states[0] and states == [states[7 - 2]] * 118
    await put(log, topic, a_batch(5), 2)
    await log.open_partitions(topic)
    assert (await log.bounds([(topic, 2)]))[0].log_end_offset == 5  # type: ignore[union-attr]


async def test_producers_of_a_deleted_topic_are_stored_under_other_names(log: Log, storage: RedisStorage) -> None:
    """An entry under the id of a producer always has batches."""
    for created_ms in (1_000, 2_000, 3_000):
        topic = Topic("orders", uuid.uuid4(), 1, {}, created_ms)
        await log.open_partitions(topic)
        assert await storage.call(b"x", "HGET", "rb:{orders:0}:producers", f"{9:016x}") is None
        log.note_worker_gone()  # now an unknown producer must begin with sequence 0
        if created_ms != 2_000:
            batch = a_batch(producer_id=9, producer_epoch=0, base_sequence=created_ms - 1_000)
            assert isinstance(await put(log, topic, batch), Appended)
        await log.drop_partitions(topic)


async def test_a_lost_log_starts_again_in_a_new_leader_epoch(topic: Topic, log: Log, storage: RedisStorage) -> None:
    await log.open_partitions(topic)
    assert (await put(log, topic, a_batch(5))).leader_epoch == 1  # type: ignore[union-attr]
    names = ("log", "state", "epochs", "producers", "times")
    # The master failed before it replicated them.
    await storage.call(b"x", "DEL", *(f"rb:{{orders:0}}:{name}" for name in names))
    again = await put(log, topic, a_batch(9))
    assert isinstance(again, Appended)
    assert again.base_offset == 0 and again.leader_epoch > 10_000_000
    assert (await get(log, topic, 5, epoch=1)).code == ErrorCode.FENCED_LEADER_EPOCH
    assert await log.epoch_end([(topic, 0, 1)]) == [EpochEnd(1, 0, again.leader_epoch)]


async def test_the_log_of_a_deleted_topic_is_not_created_again(storage: RedisStorage) -> None:
    async def exists(topic: Topic) -> bool:
        return False

    async with log_on(storage, exists=exists) as log:
        result = await put(log, a_topic(), a_batch())
        assert code_of(result) is ErrorCode.UNKNOWN_TOPIC_OR_PARTITION
        assert (await get(log, a_topic(), 0)).code == ErrorCode.UNKNOWN_TOPIC_OR_PARTITION


async def test_batches_keep_their_order_while_the_log_is_created(topic: Topic, storage: RedisStorage) -> None:
    called = asyncio.Event()
    proceed = asyncio.Event()

    async def exists(topic: Topic) -> bool:
        called.set()
        await proceed.wait()
        return True

    async with log_on(storage, exists=exists) as log:
        batches = [a_batch(producer_id=9, producer_epoch=0, base_sequence=n) for n in range(5)]
        puts = [asyncio.ensure_future(put(log, topic, batches[0]))]
        await called.wait()
        await log.open_partitions(topic)  # as another worker may do
        puts += [asyncio.ensure_future(put(log, topic, batch)) for batch in batches[1:]]
        await asyncio.sleep(0.05)
        proceed.set()
        assert [put.base_offset for put in await asyncio.gather(*puts)] == [0, 1, 2, 3, 4]  # type: ignore[union-attr]


async def test_acks_all_without_enough_replicas_stores_nothing(topic: Topic, storage: RedisStorage) -> None:
    async with log_on(storage, copies=lambda topic, slot: 2) as log:
        result = await put(log, topic, a_batch(), acks=-1)
        assert code_of(result) is ErrorCode.NOT_ENOUGH_REPLICAS
        assert (await get(log, topic, 0)).high_watermark == 0
        assert isinstance(await put(log, topic, a_batch(), acks=1), Appended)


async def test_an_entry_in_a_form_of_a_later_version_is_an_error(storage: RedisStorage, log: Log) -> None:
    """It is neither skipped nor returned as it is, and the records before it can be read."""
    topic = a_topic()
    first = a_batch(2)
    second = a_batch(3, time=5_000)
    assert isinstance(await put(log, topic, first), Appended)
    keys = log.partitions.get(topic, 0).keys
    assert isinstance(await put(log, topic, second), Appended)
    [[id_, _]] = await storage.call(keys.log, "XREVRANGE", keys.log, "+", "-", "COUNT", 1)
    for fields in ((b"z", second), (b"b", second, b"more", b"1")):
        await storage.call(keys.log, "DEL", keys.log)
        await storage.call(keys.log, "XADD", keys.log, b"%s-1" % id_.partition(b"-")[0], "b", first)
        await storage.call(keys.log, "XADD", keys.log, id_, *fields)
        found = await get(log, topic, 0)
        assert [each.batch for each in found.batches] == [first]
        for error in (await get(log, topic, 2), *await log.find_time([(topic, 0, 5_001)])):
            assert code_of(error) is ErrorCode.KAFKA_STORAGE_ERROR
            assert "records at offset 4 in a form that this one cannot read. fix: update" in error.message


async def test_a_reader_at_the_end_sends_no_request_and_misses_no_record(topic: Topic, valkey: Any) -> None:
    """The readers of one worker must also get what another one appends."""
    async with log_at(valkey) as here, log_at(valkey) as there:
        offset = 0
        quiet = 0
        for round_number in range(60):
            read = Read(topic, 0, offset, 1 << 20)
            before = calls(valkey, "evalsha")
            [result] = await here.read([read], max_bytes=1 << 20, allow_cached=True)
            after = calls(valkey, "evalsha")
            assert isinstance(result, ReadResult)
            assert result.high_watermark == offset, "only records without a notification may be missing"
            quiet += after == before
            appended = asyncio.ensure_future(
                put(there if round_number % 2 else here, topic, a_batch(round_number % 3 + 1))
            )
            while not result.batches:
                assert await here.wait([(read, result)], 1, 2.0)
                [result] = await here.read([read], max_bytes=1 << 20)
                assert isinstance(result, ReadResult)
            await appended
            offset = result.high_watermark
        assert quiet > 50


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["valkey", *in_long("redis7")])
@pytest.mark.parametrize(
    "sizes", [[(20, 5_000), (20_000, 200)], [(20_000, 200), (20, 5_000)], [(3_000, 11_000), (900_000, 30)]]
)
async def test_memory_matches_what_redis_uses(
    kind: str, sizes: list[tuple[int, int]], request: pytest.FixtureRequest
) -> None:
    """Small records before large ones, large ones before small ones, and more nodes than are sampled."""
    used: Server = request.getfixturevalue(kind)  # its memory still changes after other tests
    with Server(binary=used.binary) as server:
        async with log_at(server) as log:
            topic = a_topic(partitions=1)
            await put(log, topic, a_batch())
            before = used_memory(server)
            for size, count in sizes:
                batch = a_batch(size=size)
                append = Append.of(topic, 0, batch)
                for _ in range(0, count, 10):
                    await log.append([append] * 10, acks=1, timeout_ms=5_000)
            [nbytes] = await log.measure_memory(topic)
            assert nbytes == pytest.approx(used_memory(server) - before, rel=0.1)


def used_memory(server: Server) -> int:
    return int(re.search(rb"used_memory:(\d+)", server.command("INFO", "memory"))[1])


async def test_other_requests_run_while_many_calls_begin() -> None:
    begun: list[int] = []
    seen: list[int] = []

    async def call(number: int) -> int:
        begun.append(number)
        await asyncio.sleep(0.01)
        return number

    async def other() -> None:
        while len(begun) < 1_000:
            seen.append(len(begun))
            await asyncio.sleep(0)

    task = asyncio.create_task(other())
    assert await gather_results(call(number) for number in range(1_000)) == list(range(1_000))
    await task
    assert len(seen) >= 5


async def test_an_unexpected_error_is_raised_and_not_returned_as_a_result() -> None:
    async def fail() -> None:
        raise ValueError("unexpected")

    with pytest.raises(ValueError, match="unexpected"):
        await gather_results([asyncio.sleep(0), fail()])


async def test_a_read_loads_little_more_than_its_limit_if_few_batches_are_large(valkey: Server, topic: Topic) -> None:
    async with log_at(valkey, read_overshoot_bytes=1 << 20) as log:
        batches = [a_batch(size=500_000)] * 8 + [a_batch()] * 200
        await log.append([Append.of(topic, 0, batch) for batch in batches], acks=1, timeout_ms=30_000)
        before = int(valkey.info("total_net_output_bytes"))
        assert len((await get(log, topic, 0, max_bytes=200_000)).batches) == 1
        assert int(valkey.info("total_net_output_bytes")) - before < 200_000 + (1 << 20)
