"""The high watermark, and the start of a leader epoch, with replicas that are paused and killed."""

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from redbroker import RedBroker
from redbroker.base.background import cancel_and_wait
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.log import watermark
from redbroker.engine.log.log import Append, Appended, EpochEnd, Log, Read, ReadResult
from redbroker.engine.log.watermark import BUSY_ROUND_S, NO_ROUND, ROUND_S
from redbroker.engine.metadata.topic import Topic
from redbroker.features.jobs.storage.changes import QueueChanges
from redbroker.wire.records import Record, build_batch
from tests.engine.log.logs import a_topic, calls, log_at, log_on
from tests.support.clusters import a_master, a_sentinel, in_step
from tests.support.engines import engine_on
from tests.support.errors import code_of
from tests.support.failures import configured, paused
from tests.support.servers import Server, valkey_binary, wait_until
from tests.support.storages import opened
from tests.support.tools import need
from tests.support.waiting import at_best_within, until


@pytest.fixture(scope="module", params=["valkey", pytest.param("redis", marks=pytest.mark.long)])
def shared(request: pytest.FixtureRequest) -> Iterator[tuple[Server, Server]]:
    """A master and its replica, of either kind."""
    binary = valkey_binary() if request.param == "valkey" else need("redis-server")
    with a_master(binary=binary) as (master, replica):
        yield master, replica


@pytest.fixture
def master(shared: tuple[Server, Server]) -> Iterator[Server]:
    """An empty master with its replica in sync, before and after each test."""
    master, replica = shared
    master.flush()
    yield master
    replica.cont()
    in_step(master)


@pytest.fixture
def replica(master: Server, shared: tuple[Server, Server]) -> Server:
    return shared[1]


@pytest.fixture
async def log(master: Server) -> AsyncIterator[Log]:
    """The log of a worker, for which acks=all needs the replica."""
    async with log_at(master, copies=2) as log:
        yield log


async def put(log: Log, topic: Topic, count: int = 1, acks: int = 1, timeout_ms: int = 10_000) -> Appended | KafkaError:
    batch = build_batch([Record(i, 1000 + i, b"k", b"v", []) for i in range(count)])
    [result] = await log.append([Append.of(topic, 0, batch)], acks=acks, timeout_ms=timeout_ms)
    return result


async def get(log: Log, read: Read) -> ReadResult:
    [result] = await log.read([read], max_bytes=1 << 20)
    assert isinstance(result, ReadResult), result
    return result


async def followed(log: Log, read: Read, timeout_s: float = 5.0) -> ReadResult:
    """Read and wait until there are records, as a Fetch does."""
    async with asyncio.timeout(timeout_s):
        while not (result := await get(log, read)).batches:
            await log.wait([(read, result)], 1, timeout_s)
    return result


async def test_records_with_acks_all_can_be_read_at_once(log: Log, topic: Topic) -> None:
    for number in range(20):
        assert isinstance(await put(log, topic, acks=-1), Appended)
        result = await get(log, Read(topic, 0, number, 1 << 20))
        assert (len(result.batches), result.high_watermark) == (1, number + 1)


@pytest.mark.parametrize("committed", [False, True])
async def test_another_process_reads_to_the_last_acknowledged_record_without_waiting(
    log: Log, topic: Topic, master: Server, monkeypatch: pytest.MonkeyPatch, committed: bool
) -> None:
    """Only the writer knows the high watermark of its last append. If it is killed, Redis never gets that one."""
    monkeypatch.setattr(watermark, "STORE_S", 60)
    async with log_at(master, copies=2) as other:
        for offset in range(3):
            assert isinstance(await put(log, topic, acks=-1), Appended)
            result = await get(other, Read(topic, 0, offset, 1 << 20, committed=committed))
            assert [batch.base_offset for batch in result.batches] == [offset]


@contextlib.asynccontextmanager
async def many_readers(master: Server, topic: Topic, count: int = 8) -> AsyncIterator[list[list[int]]]:
    """Let processes follow partition 0 as consumers of the SDK do. Yield the offsets that each has received."""

    async def follow(log: Log, offsets: list[int]) -> None:
        def take(index: int, result: ReadResult) -> bool:
            offsets.extend(batch.base_offset for batch in result.batches)
            return True

        fetches = log.create_fetches()
        while True:
            read = Read(topic, 0, len(offsets), 1 << 20)
            [result] = await fetches.read([read], 1 << 20)
            take(0, result)
            if not result.batches:
                await fetches.wait([(read, result)], 60, take)

    received: list[list[int]] = [[] for _ in range(count)]
    async with contextlib.AsyncExitStack() as stack:
        for offsets in received:
            log = await stack.enter_async_context(log_at(master, copies=2))
            stack.push_async_callback(cancel_and_wait, asyncio.create_task(follow(log, offsets)))
            tail = log.partitions.get(topic, 0).keys.tail
            await until(lambda log=log: log.partitions.get(topic, 0).subscription)
        assert master.command("PUBSUB", "SHARDNUMSUB", tail) == [tail, count]
        yield received


async def test_many_readers_share_the_confirmation_of_the_writer(
    log: Log, topic: Topic, master: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watermark, "PROMISE_S", 60)
    async with many_readers(master, topic) as received:
        earlier_waits = calls(master, "wait")
        earlier_reads = calls(master, "xrange")
        for count in range(1, 21):
            assert isinstance(await put(log, topic, acks=-1), Appended)
            await until(lambda count=count: received == [list(range(count))] * 8)
        # Each would be 160 if all readers asked. One does if it sees the notification apart from the promise.
        assert calls(master, "wait") - earlier_waits < 60
        assert calls(master, "xrange") - earlier_reads < 60


async def test_many_readers_get_no_record_that_the_replica_lacks_and_outlast_a_broken_promise(
    log: Log, topic: Topic, master: Server, replica: Server
) -> None:
    async with many_readers(master, topic) as received:
        assert isinstance(await put(log, topic, acks=-1), Appended)
        await until(lambda: received == [[0]] * 8)
        with paused(replica):
            error = await put(log, topic, acks=-1, timeout_ms=100)
            assert code_of(error) == ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
            await asyncio.sleep(watermark.PROMISE_S + 0.3)
            assert received == [[0]] * 8
        await until(lambda: received == [[0, 1]] * 8)


@pytest.mark.parametrize(("count", "acks"), [(7, -1), (8, 1)], ids=["few readers", "a writer that does not wait"])
async def test_readers_wait_for_no_writer_without_a_promise(
    log: Log, topic: Topic, master: Server, monkeypatch: pytest.MonkeyPatch, count: int, acks: int
) -> None:
    monkeypatch.setattr(watermark, "PROMISE_S", 600)
    async with many_readers(master, topic, count) as received:
        earlier_messages = calls(master, "spublish")
        assert isinstance(await put(log, topic, acks=acks), Appended)
        await until(lambda: received == [[0]] * count)
        assert calls(master, "spublish") - earlier_messages == 1


async def test_another_process_can_cancel_a_job_as_soon_as_it_is_sent(
    master: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watermark, "STORE_S", 60)
    app = RedBroker(master.url, replicas=1)
    mails = app.queue("mails", value=str, partitions=1)
    async with app, engine_on(master, replicas=1) as operator:
        await mails.send("hello")
        await operator.topics.find("mails")
        assert await QueueChanges(operator, "mails").cancel("mails:0:0") == "done"


@pytest.mark.slow
async def test_a_replica_stays_in_sync_when_a_new_second_begins(log: Log, topic: Topic) -> None:
    """Redis then reports a lag of -1 for a moment. Two seconds of continuous appends are enough to hit it."""
    end = time.monotonic() + 2.2
    while time.monotonic() < end:
        assert isinstance(result := await put(log, topic, acks=-1), Appended), result


async def test_a_waiting_reader_gets_records_with_acks_1_as_soon_as_the_replica_has_them(
    topic: Topic, master: Server
) -> None:
    """Also through another worker, and without waiting for the regular acknowledgement of the replica (1 s)."""
    async with log_at(master, copies=2) as here, log_at(master, copies=2) as there:
        assert isinstance(await put(here, topic), Appended)
        await followed(there, Read(topic, 0, 0, 1 << 20))
        took: list[float] = []
        for number in range(1, 21):
            reading = asyncio.ensure_future(followed(there, Read(topic, 0, number, 1 << 20)))
            await asyncio.sleep(0.02)
            begin = time.monotonic()
            assert isinstance(await put(here if number % 2 else there, topic), Appended)
            assert (await reading).high_watermark == number + 1
            took.append(time.monotonic() - begin)
        assert sorted(took)[10] < 0.1


async def test_a_high_watermark_of_another_worker_wakes_waiting_readers(topic: Topic, master: Server) -> None:
    """A read finds the high watermark that another worker has stored. Other readers that wait must wake, too."""
    async with log_at(master, copies=2) as here, log_at(master, copies=2) as there:
        await put(here, topic, acks=-1)
        await followed(here, Read(topic, 0, 0, 1 << 20))
        for number in range(1, 30):
            reading = asyncio.ensure_future(followed(here, Read(topic, 0, number, 1 << 20), 5))
            await put(there, topic, acks=-1)
            await asyncio.gather(*(log.bounds([(topic, 0)]) for log in (there, here)))
            assert (await reading).high_watermark == number + 1


async def test_a_new_min_insync_replicas_applies_at_once(topic: Topic, master: Server, replica: Server) -> None:

    def copies(topic: Topic, slot: int) -> int:
        return int(topic.configs.get("min.insync.replicas", "2"))

    async with opened(master.url) as storage, log_on(storage, copies=copies) as log:
        await put(log, topic, acks=-1)
        replica.stop()
        await put(log, topic)
        assert (await get(log, Read(topic, 0, 0, 1 << 20))).high_watermark == 1
        relaxed = Topic(topic.name, topic.id, 1, {"min.insync.replicas": "1"}, topic.created_ms)
        assert (await get(log, Read(relaxed, 0, 0, 1 << 20))).high_watermark == 2
        assert (await get(log, Read(topic, 0, 0, 1 << 20))).high_watermark == 1


@pytest.mark.slow
async def test_records_that_a_paused_replica_lacks_are_not_read(topic: Topic, master: Server, replica: Server) -> None:
    async with log_at(master, copies=2) as log, log_at(master, copies=2) as other:
        assert isinstance(await put(log, topic, 3, acks=-1), Appended)
        replica.stop()
        assert isinstance(await put(log, topic, 4), Appended)
        late = await put(log, topic, 2, acks=-1, timeout_ms=300)
        assert code_of(late) is ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND
        read = Read(topic, 0, 3, 1 << 20)
        for reader in (log, other):
            result = await get(reader, read)
            assert (result.batches, result.high_watermark) == ([], 3)
            [bounds] = await reader.bounds([(topic, 0)])
            [found] = await reader.find_time([(topic, 0, 1003)])
            [largest] = await reader.find_max_time([(topic, 0)])
            assert not isinstance(bounds, KafkaError)
            assert (bounds.high_watermark, found) == (3, None)
            assert isinstance(largest, tuple)
            assert largest[0] == 2
            # An offset between the high watermark and the log end is no error; beyond the log end it is.
            assert (await get(reader, Read(topic, 0, 9, 1 << 20))).batches == []
            [outside] = await reader.read([Read(topic, 0, 10, 1 << 20)], max_bytes=1)
            assert isinstance(outside, KafkaError)
        waits = [asyncio.ensure_future(followed(reader, read, 20)) for reader in (log, other)]
        assert not (await asyncio.wait(waits, timeout=0.5))[0]
        replica.cont()
        for result in await asyncio.gather(*waits):
            assert result.high_watermark == 9


async def test_a_new_worker_knows_the_high_watermark_without_any_replica(topic: Topic) -> None:
    with a_master() as (master, replica):
        async with log_at(master, copies=2) as log:
            for _ in range(3):
                await put(log, topic, acks=-1)
            await get(log, Read(topic, 0, 0, 1))
            await put(log, topic)
            await followed(log, Read(topic, 0, 3, 1 << 20))
            await put(log, topic)
        replica.kill()
        async with log_at(master, copies=2) as log:
            assert (await get(log, Read(topic, 0, 0, 1 << 20))).high_watermark >= 3


async def test_without_required_replicas_the_log_is_read_to_its_end(
    topic: Topic, master: Server, replica: Server
) -> None:
    replica.stop()
    async with log_at(master, copies=1) as log:
        await put(log, topic, 4)
        assert (await get(log, Read(topic, 0, 0, 1 << 20))).high_watermark == 4
        assert master.command("HGET", f"rb:{{{topic.name}:0}}:state", "confirmed") is None


async def test_reads_work_if_redis_is_full(topic: Topic, master: Server) -> None:
    async with log_at(master, copies=2) as log, log_at(master, copies=2) as other:
        await put(log, topic, 2)
        with configured(master, "maxmemory", "1"):
            assert (await followed(other, Read(topic, 0, 0, 1 << 20))).high_watermark == 2


@pytest.mark.slow
async def test_appends_are_rejected_soon_after_a_replica_pauses_and_work_when_it_is_back(
    log: Log, topic: Topic, master: Server, replica: Server
) -> None:
    assert isinstance(await put(log, topic, acks=-1), Appended)
    replica.stop()
    begin = time.monotonic()
    codes = set()
    while time.monotonic() < begin + 10:
        rejected = await put(log, topic, acks=-1, timeout_ms=100)
        assert isinstance(rejected, KafkaError)
        codes.add(rejected.code)
        if rejected.code is ErrorCode.NOT_ENOUGH_REPLICAS:
            break
    assert time.monotonic() - begin < 5
    assert codes == {ErrorCode.NOT_ENOUGH_REPLICAS, ErrorCode.NOT_ENOUGH_REPLICAS_AFTER_APPEND}
    assert "state=online" in master.info("slave0")
    replica.cont()
    async with asyncio.timeout(10):
        while isinstance(await put(log, topic, acks=-1, timeout_ms=500), KafkaError):
            pass


async def test_records_that_a_failover_loses_were_never_read_and_clients_detect_it(topic: Topic) -> None:
    with a_master() as (master, replica):
        async with log_at(master, copies=2) as log:
            kept = await put(log, topic, 5, acks=-1)
            assert isinstance(kept, Appended)
            replica.command("REPLICAOF", "NO", "ONE")  # promoted without the old master's knowledge
            doomed = await put(log, topic, 7)
            assert isinstance(doomed, Appended)
            assert doomed.base_offset == 5
            result = await get(log, Read(topic, 0, 5, 1 << 20, kept.leader_epoch))
            assert (result.batches, result.high_watermark) == ([], 5)
        async with log_at(replica, copies=2) as log:
            begin = time.monotonic()
            async with asyncio.timeout(10):
                while True:
                    [outcome] = await log.read([Read(topic, 0, 5, 1 << 20, kept.leader_epoch)], max_bytes=1 << 20)
                    assert isinstance(outcome, KafkaError)
                    if outcome.code is not ErrorCode.NOT_LEADER_OR_FOLLOWER:
                        break
            # Without a replica that has the new epoch, the partition is unavailable for a second.
            assert time.monotonic() - begin > 0.9
            assert outcome.code is ErrorCode.FENCED_LEADER_EPOCH
            [end] = await log.epoch_end([(topic, 0, kept.leader_epoch)])
            assert isinstance(end, EpochEnd)
            assert (end.epoch, end.end_offset) == (kept.leader_epoch, 5)
            [newer] = await log.read([Read(topic, 0, 5, 1 << 20, end.leader_epoch + 1)], max_bytes=1)
            assert code_of(newer) is ErrorCode.UNKNOWN_LEADER_EPOCH


async def test_a_leader_epoch_that_replicas_have_is_used_without_delay(log: Log, topic: Topic, master: Server) -> None:
    state = f"rb:{{{topic.name}:0}}:state"

    async def append_in_a_new_epoch() -> float:
        first = await put(log, topic, acks=-1)
        assert isinstance(first, Appended)
        master.command("HSET", state, "rid", "0" * 40)  # as if another master had written it
        begin = time.monotonic()
        second = await put(log, topic, acks=-1)
        assert isinstance(second, Appended), second
        assert second.leader_epoch > first.leader_epoch
        return time.monotonic() - begin

    await at_best_within(0.9, append_in_a_new_epoch)  # the barrier ends by itself after 1 s
    assert master.command("HGET", state, "bumped") is None


async def test_a_leader_epoch_that_no_replica_has_is_not_used_for_a_second(
    log: Log, topic: Topic, master: Server, replica: Server
) -> None:
    first = await put(log, topic, acks=-1)
    assert isinstance(first, Appended)
    replica.stop()
    master.command("HSET", f"rb:{{{topic.name}:0}}:state", "rid", "0" * 40)
    begin = time.monotonic()
    results: list[Any] = []
    async with asyncio.timeout(10):
        while not results or isinstance(results[-1], KafkaError):
            results.append(await put(log, topic))
    assert time.monotonic() - begin > 0.9
    assert {result.code for result in results[:-1]} == {ErrorCode.NOT_LEADER_OR_FOLLOWER}


async def test_one_confirmation_covers_all_appends_of_this_worker_on_the_same_master(master: Server) -> None:
    topic = a_topic("many", 8)
    async with log_at(master, copies=2) as log:
        partitions = [log.partitions.get(topic, number) for number in range(8)]
        batch = build_batch([Record(0, 1000, b"k", b"v", [])])
        entries = [Append.of(topic, number, batch) for number in range(8)]
        for _ in range(2):
            assert all(isinstance(result, Appended) for result in await log.append(entries, acks=1, timeout_ms=5_000))
        assert all(partition.high_watermark == -1 for partition in partitions)  # there are no readers
        other = partitions[5]
        assert other.unconfirmed is not None
        other.unconfirmed = other.unconfirmed._replace(replication_id=b"0" * 40)
        before = calls(master, "wait"), calls(master, "evalsha")
        assert await log._watermark._confirm_all(partitions) == [other]
        assert (calls(master, "wait"), calls(master, "evalsha")) == (before[0] + 1, before[1] + 1)
        assert [partition.high_watermark for partition in partitions] == [2, 2, 2, 2, 2, -1, 2, 2]
        assert await log._watermark._confirm_all([other]) == []
        assert other.high_watermark == 2


async def test_a_log_end_from_before_a_failover_is_not_confirmed_by_the_next_master(
    log: Log, topic: Topic, master: Server
) -> None:
    """The failover has truncated the log, so the old log end is wrong."""
    assert isinstance(await put(log, topic, 3, acks=-1), Appended)
    assert isinstance(await put(log, topic, 2), Appended)
    partition = log.partitions.get(topic, 0)
    assert partition.unconfirmed is not None
    assert partition.unconfirmed.log_end_offset == 5
    # As on a replica without the last two records:
    master.command("HSET", partition.keys.state, "rid", "0" * 40, "next", 3)
    partition.unconfirmed = partition.unconfirmed._replace(replication_id=b"0" * 40)
    await log._watermark._confirm_all([partition])
    assert partition.high_watermark == 3


def test_rounds_are_less_frequent_under_load() -> None:
    idle = NO_ROUND.next(10.0, 3)
    assert idle.interval_s == ROUND_S
    busy = idle.next(10.005, 1_000)
    assert busy.interval_s == BUSY_ROUND_S
    assert ROUND_S < busy.next(10.025, 1_020).interval_s < BUSY_ROUND_S
    assert busy.next(12.0, 1_001).interval_s == ROUND_S


async def test_records_that_no_replica_has_are_not_deleted(
    log: Log, topic: Topic, master: Server, replica: Server
) -> None:
    """DeleteRecords ends at the high watermark. After a failover, other records may follow there."""
    assert isinstance(await put(log, topic, 3, acks=-1), Appended)
    replica.stop()
    assert isinstance(await put(log, topic, 2), Appended)
    assert await log.trim([(topic, 0, -1)]) == [3]
    [beyond] = await log.trim([(topic, 0, 4)])
    assert code_of(beyond) is ErrorCode.OFFSET_OUT_OF_RANGE
    replica.cont()
    in_step(master)
    await followed(log, Read(topic, 0, 3, 1 << 20), 10)
    assert await log.trim([(topic, 0, -1)]) == [5]


def stored_watermark(server: Server, topic: Topic) -> int:
    """The high watermark that Redis has stored."""
    return int((server.command("HGET", f"rb:{{{topic.name}:0}}:state", "confirmed") or b"0").partition(b" ")[0])


async def until_stored(server: Server, topic: Topic, offset: int) -> None:
    """Wait until this high watermark is stored."""

    def is_stored() -> bool:
        with contextlib.suppress(ConnectionError):  # Sentinel closes the connections of a replica that it promotes
            return stored_watermark(server, topic) == offset
        return False

    await until(is_stored)


@pytest.mark.parametrize("closes", [True, False])
async def test_a_new_worker_reads_confirmed_records_while_the_replica_is_paused(
    topic: Topic, master: Server, replica: Server, monkeypatch: pytest.MonkeyPatch, closes: bool
) -> None:
    monkeypatch.setattr(watermark, "STORE_S", 60 if closes else 0.05)
    async with contextlib.AsyncExitStack() as stack:
        log = await stack.enter_async_context(log_at(master, copies=2))
        assert isinstance(await put(log, topic, 3, acks=-1), Appended)
        if closes:
            await stack.aclose()
        else:
            await until_stored(master, topic, 3)
        replica.stop()
        async with log_at(master, copies=2) as other:
            result = await get(other, Read(topic, 0, 0, 1 << 20))
            assert (len(result.batches), result.high_watermark) == (1, 3)


async def test_a_rejected_batch_does_not_move_the_high_watermark(topic: Topic, master: Server, replica: Server) -> None:
    """It writes nothing, so the WAIT after it covers an older write, and not the later writes of other workers."""
    async with log_at(master, copies=2) as log, log_at(master, copies=2) as other:
        assert isinstance(await put(log, topic, acks=-1), Appended)
        replica.stop()
        assert isinstance(await put(other, topic, 5), Appended)
        late = build_batch([Record(0, 1000, b"k", b"v", [])], producer_id=7, producer_epoch=1, base_sequence=0)
        early = build_batch([Record(0, 1000, b"k", b"v", [])], producer_id=7, producer_epoch=0, base_sequence=0)
        [_] = await other.append([Append.of(topic, 0, late)], acks=1, timeout_ms=1_000)
        [result] = await log.append([Append.of(topic, 0, early)], acks=-1, timeout_ms=300)
        assert code_of(result) is ErrorCode.INVALID_PRODUCER_EPOCH
        assert (await get(log, Read(topic, 0, 1, 1 << 20))).high_watermark == 1


async def test_a_worker_with_an_old_high_watermark_does_not_overwrite_a_newer_one(
    topic: Topic, master: Server, replica: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watermark, "STORE_S", 0.05)
    async with log_at(master, copies=2) as ahead, log_at(master, copies=2) as behind:
        assert isinstance(await put(behind, topic, acks=-1), Appended)
        assert isinstance(await put(ahead, topic, 5, acks=-1), Appended)
        await until_stored(master, topic, 6)
        replica.stop()
        partition = behind.partitions.get(topic, 0)
        assert not await behind.partitions.confirm(partition)
        assert stored_watermark(master, topic) == 6
        partition.set_high_watermark(partition.watermark_epoch, 1, 70, stored=False)
        assert isinstance(await put(behind, topic), Appended)
        assert stored_watermark(master, topic) == 6


async def test_close_does_not_wait_for_a_master_that_hangs(
    topic: Topic, master: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watermark, "STORE_S", 0.1)
    async with log_at(master, copies=2) as log:
        assert isinstance(await put(log, topic, acks=-1), Appended)
        with paused(master):
            async with asyncio.timeout(3):
                await log.close()


async def test_close_stores_all_high_watermarks_even_while_some_are_being_stored(
    master: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watermark, "STORE_S", 0.2)
    monkeypatch.setattr(watermark, "CONFIRMED_AT_ONCE", 1)
    topics = [a_topic("orders"), a_topic("clicks")]
    async with log_at(master, copies=2) as log:
        for result in await asyncio.gather(*(put(log, topic, 3, acks=-1) for topic in topics)):
            assert isinstance(result, Appended)
        master.stop()
        await asyncio.sleep(0.5)  # the first one is being stored
        monkeypatch.setattr(watermark, "STORE_S", 5)
        closing = asyncio.create_task(log.close())
        await asyncio.sleep(0.1)
        master.cont()
        await closing
        assert [stored_watermark(master, topic) for topic in topics] == [3, 3]


async def test_a_rejected_append_does_not_lose_the_high_watermark(topic: Topic) -> None:
    """The next append carries it. Without the replica, that append is rejected and stores nothing."""
    with a_master() as (master, replica):
        async with log_at(master, copies=2) as log:
            assert isinstance(await put(log, topic, 3, acks=-1), Appended)
            replica.kill()
            wait_until(lambda: master.info("connected_slaves") == "0", what="the replica is gone")
            rejected = await put(log, topic, acks=-1)
            assert code_of(rejected) is ErrorCode.NOT_ENOUGH_REPLICAS
        assert stored_watermark(master, topic) == 3


async def test_a_high_watermark_that_a_failover_has_lost_is_stored_again(
    topic: Topic, master: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watermark, "STORE_S", 0.05)
    async with log_at(master, copies=2) as log:
        assert isinstance(await put(log, topic, 3, acks=-1), Appended)
        await until_stored(master, topic, 3)
        master.command("HSET", f"rb:{{{topic.name}:0}}:state", "rid", "0" * 40, "confirmed", "0 0")
        assert (await get(log, Read(topic, 0, 0, 1 << 20))).high_watermark == 3
        await until_stored(master, topic, 3)


@pytest.mark.slow
async def test_a_high_watermark_is_stored_on_the_next_master_if_the_first_one_fails(topic: Topic) -> None:
    with a_sentinel() as sentinels:
        async with log_at(sentinels, copies=2) as log:
            assert isinstance(await put(log, topic, 3, acks=-1), Appended)
            sentinels.kill_master()
            assert stored_watermark(sentinels.replica, topic) == 0
            await until_stored(sentinels.replica, topic, 3)
