"""Transactions with several workers, unreliable connections and failovers."""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_in_memory
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import TopicPartition
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import UNSTABLE, Commit
from redbroker.engine.interface import ClientEngine
from redbroker.engine.keys import GroupKeys, TransactionKeys
from redbroker.engine.log.log import Append, Appended
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.producer_epoch import ProducerEpoch
from redbroker.engine.rules.transaction import COMPLETE_COMMIT, ONGOING, PREPARE_COMMIT
from redbroker.engine.scripts import script
from redbroker.engine.transactions import transactions
from redbroker.settings.config import Settings
from redbroker.wire.records import iter_records, read_header
from tests.support.clusters import a_cluster, a_master
from tests.support.engines import engine_on, read_partition
from tests.support.errors import error_of
from tests.support.failures import configured
from tests.support.servers import Server
from tests.support.snapshots import Snapshot
from tests.support.transactions import TransactionalProducer
from tests.support.unreliable import Unreliable
from tests.support.virtual_redis import VirtualRedis
from tests.support.worker import a_batch

PARTITIONS = 3
TRANSACTIONS = 25
FATAL = frozenset(
    {
        ErrorCode.PRODUCER_FENCED,
        ErrorCode.INVALID_PRODUCER_EPOCH,
        ErrorCode.INVALID_TXN_STATE,
        ErrorCode.INVALID_PRODUCER_ID_MAPPING,
    }
)
"""After these errors, the client begins again."""
ORDERS = TopicPartition("orders", 0)
COORDINATOR = "rb:{x:*"


async def visible(engine: Engine, topic: Topic, partition: int = 0) -> list[bytes]:
    """The records that a consumer with read_committed returns. Fails if it skips a marker, or reads one in vain."""
    result = await read_partition(engine, topic, partition, committed=True)
    assert not result.more
    found = []
    aborted = sorted(result.aborted, key=lambda each: each.first_offset)
    skipped = set[int]()
    for each in result.batches:
        header = read_header(each.batch)
        while aborted and aborted[0].first_offset <= each.base_offset:
            skipped.add(aborted.pop(0).producer_id)
        if header.control:
            skipped.discard(header.producer_id)
        elif header.producer_id not in skipped:
            found += [record.value or b"" for record in iter_records(each.batch)]
    assert not skipped
    return found


class Client:
    """A producer that sends each request to any of the workers, and again after each error that allows it."""

    def __init__(self, engines: list[Engine], topic: Topic, dice: random.Random, protocol: int) -> None:
        self.engines = engines
        self.topic = topic
        self.dice = dice
        self.protocol = protocol
        self.producer: ProducerEpoch | None = None
        self.sequences = [0] * PARTITIONS
        self.number = 0
        self.cancelled = 0.0  # the share of requests that the client does not wait for

    async def _ask(self, request: Any) -> Any:
        for _ in range(200):
            gives_up = self.dice.random() < self.cancelled
            try:
                async with asyncio.timeout(self.dice.random() * 0.005 if gives_up else 60):
                    return await request(self.dice.choice(self.engines))
            except TimeoutError:  # the connection is closed, which cancels the request
                pass
            except KafkaError as error:
                if error.code in FATAL:
                    raise
            await asyncio.sleep(0.002)
        raise AssertionError("no worker can serve the request")

    async def begin(self) -> None:
        self.producer = await self._ask(lambda engine: engine.transactions.init_producer("shop", 60_000, None))
        self.sequences = [0] * PARTITIONS

    async def write(self, partition: int, value: bytes) -> None:
        producer = self.producer
        places = [(self.topic, partition)]
        assert producer is not None
        batch = a_batch(
            value,
            producer_id=producer.id,
            producer_epoch=producer.epoch,
            base_sequence=self.sequences[partition],
            transactional=True,
        )
        add = self.protocol == 2
        if not add:
            self.number = await self._ask(lambda engine: engine.transactions.add("shop", producer, places))

        async def produce(engine: Engine) -> None:
            words = await engine.transactional_writes.enter("shop", producer, places, add=add)
            append = Append(self.topic, partition, batch, read_header(batch), words)
            [result] = await engine.log.append([append], acks=-1, timeout_ms=1_000)
            if isinstance(result, KafkaError) and result.code in (
                ErrorCode.INVALID_TXN_STATE,
                ErrorCode.CONCURRENT_TRANSACTIONS,
            ):
                result = await engine.transactional_writes.append_again("shop", append, result, 1_000, add=add)
            if not isinstance(result, Appended):
                raise result

        await self._ask(produce)
        self.sequences[partition] += 1

    async def commit_offset(self, offset: int) -> None:
        producer = self.producer
        if self.protocol == 1:
            self.number = await self._ask(lambda engine: engine.transactions.add("shop", producer, groups=["g"]))
        commits = [Commit("orders", 0, offset)]
        await self._ask(
            lambda engine: engine.transactional_writes.commit_offsets(
                "shop", producer, "g", commits, add=self.protocol == 2
            )
        )

    async def end(self, *, commit: bool) -> None:
        bumps = self.protocol == 2
        number = None if bumps else self.number
        producer = self.producer
        self.producer = await self._ask(
            lambda engine: engine.transactions.end("shop", producer, commit=commit, bumps=bumps, number=number)
        )
        if bumps:
            self.sequences = [0] * PARTITIONS


@pytest.mark.parametrize("protocol", [1, 2])
async def test_each_transaction_is_visible_everywhere_or_nowhere(
    valkey: Server, protocol: int, caplog: pytest.LogCaptureFixture, seed: int = 0
) -> None:
    dice = random.Random(seed)
    async with engine_on(valkey) as one, engine_on(valkey) as two:
        engines = [one, two]
        topic = await one.topics.create("orders", PARTITIONS, {})
        await two.topics.reload()
        faults = [Unreliable(each, dice, 0.15) for each in engines]
        client = Client(engines, topic, dice, protocol)
        client.cancelled = 0.1
        await client.begin()
        outcomes: list[bool | None] = []
        for index in range(TRANSACTIONS):
            commit: bool | None = dice.random() < 0.7
            try:
                for partition in dice.sample(range(PARTITIONS), dice.randint(1, PARTITIONS)):
                    await client.write(partition, b"%d" % index)
                if index % 3 == 0:
                    await client.commit_offset(index)
                if dice.random() < 0.1:
                    await overdue(dice.choice(engines))
                await client.end(commit=bool(commit))
            except KafkaError as error:
                assert error.code in FATAL
                commit = None
                await client.begin()
            outcomes.append(commit)
        client.cancelled = 0
        for each in faults:
            await each.close()
        await client.begin()
        await check(one, topic, outcomes)
    assert "has lost the marker" not in caplog.text  # each transaction had all markers before the next one began


async def overdue(engine: Engine) -> None:
    """Abort the open transaction, as if it were open for too long."""
    with contextlib.suppress(KafkaError):
        known = await engine.transactions.get("shop")
        assert known is not None
        await engine.transactions.abort("shop", known.number)


async def check(engine: Engine, topic: Topic, outcomes: list[bool | None]) -> None:
    """Nothing is open, and consumers see all of a transaction or nothing."""
    written: dict[int, set[int]] = {}
    seen: dict[int, set[int]] = {}
    for partition in range(PARTITIONS):
        everything = await read_partition(engine, topic, partition)
        assert everything.last_stable_offset == everything.high_watermark
        for each in everything.batches:
            for record in () if read_header(each.batch).control else iter_records(each.batch):
                written.setdefault(int(record.value or b""), set()).add(partition)
        values = [int(value) for value in await visible(engine, topic, partition)]
        assert len(values) == len(set(values)), "a record is doubled"
        for value in values:
            seen.setdefault(value, set()).add(partition)
    for index, outcome in enumerate(outcomes):
        if outcome is not None:
            assert seen.get(index, set()) == (written[index] if outcome else set())
        else:
            assert seen.get(index, set()) in (set(), written.get(index, set()))
    found = (await engine.offsets.fetch("g", [ORDERS], stable=True))[ORDERS]
    assert found is not UNSTABLE
    committed = [index for index in range(0, len(outcomes), 3) if index in seen]
    assert found.offset == max(committed, default=-1)


# --- replicas and failovers -----------------------------------------------------------------------------------


@contextlib.asynccontextmanager
async def replicated() -> AsyncIterator[tuple[Server, Server, Engine, Client]]:
    """A master, its replica, an engine, and a client that has written one record."""
    with a_master() as (master, replica):
        async with engine_on(master, replicas=1) as engine:
            engine.durability._timeout_ms = 100
            topic = await engine.topics.create("orders", PARTITIONS, {})
            client = Client([engine], topic, random.Random(0), 2)
            await client.begin()
            await client.write(0, b"tea")
            yield master, replica, engine, client


async def test_a_decision_that_a_failover_loses_has_no_markers() -> None:
    """Also not if another worker reads the decision from the old master."""
    async with replicated() as (master, replica, engine, client), engine_on(master, replicas=1) as other:
        other.durability._timeout_ms = 100
        producer = client.producer
        assert producer is not None
        replica.command("REPLICAOF", "NO", "ONE")  # promoted without the old master's knowledge
        unavailable = ErrorCode.COORDINATOR_NOT_AVAILABLE
        assert await error_of(engine.transactions.end("shop", producer, commit=True)) is unavailable
        for each in (engine, other):
            known = await each.transactions.get("shop")
            assert known is not None
            assert known.state == PREPARE_COMMIT
            assert await error_of(each.transactions.finish("shop")) is unavailable
        assert master.command("HGET", "rb:{orders:0}:state", "next") == b"1"
        async with engine_on(replica, replicas=0) as engine:
            await engine.transactions.end("shop", producer, commit=False)
            assert await visible(engine, client.topic) == []


async def test_a_transaction_is_complete_when_all_copies_have_its_markers() -> None:
    async with replicated() as (master, replica, engine, client):
        markers: Any = engine.transactions._markers
        write = markers.write

        async def write_without_replica(*words: Any) -> None:
            replica.stop()
            await write(*words)

        markers.write = write_without_replica
        await client.end(commit=True)
        markers.write = write
        await asyncio.sleep(0.3)
        known = await engine.transactions.get("shop")
        assert known is not None
        assert known.state == PREPARE_COMMIT
        replica.cont()
        await client.write(0, b"coffee")
        await client.end(commit=False)
        master.kill()
        replica.command("REPLICAOF", "NO", "ONE")
        async with engine_on(replica, replicas=0) as engine:
            client.engines = [engine]
            await client.begin()
            assert await visible(engine, client.topic) == [b"tea"]
            [bounds] = await engine.log.bounds([(client.topic, 0)])
            assert (bounds.last_stable_offset, bounds.log_end_offset) == (4, 4)


async def test_all_copies_must_have_a_repeated_change_too() -> None:
    """WAIT only covers writes of its own connection, so each repetition writes."""
    async with replicated() as (_, replica, engine, client):
        await client.commit_offset(1)
        transaction = TransactionKeys("rb", "shop").transaction
        group = GroupKeys("rb", "g")
        version = await engine.storage.call(transaction, "HGET", transaction, "version")
        calls: list[Any] = [
            ("swap_transaction", (transaction,), (version, "token", b"{}", 60_000, 0)),
            ("load_transaction", (transaction,), (b"", 1)),
            ("end_offsets", (group.offsets, group.offset_transactions, group.pending_offsets), ("1", 7, "shop", 1, "")),
        ]
        for name, keys, args in calls:
            replies = []
            for copies in (1, 0):
                reply, acked = await engine.storage.run_acked(
                    script(name), keys, args, replicas=1, timeout_ms=5_000 if copies else 100
                )
                assert acked == copies
                replies.append(reply)
                replica.stop()
            replica.cont()
            assert name != "swap_transaction" or replies[0][:2] == replies[1][:2]


async def test_ids_that_redis_does_not_have_leave_the_cache_unless_their_transaction_is_open() -> None:
    async with open_in_memory(Settings(), lambda: 1_900_000_000_000) as engine:
        topic = await engine.topics.create("orders", 1, {})
        producer = TransactionalProducer(engine)
        await producer.begin()
        await producer.write(topic)
        for name in ("expired", "unlisted"):
            await engine.transactions.init_producer(name, 60_000)
        for name in ("shop", "expired"):
            key = TransactionKeys(engine.settings.key_prefix, name).transaction
            await engine.storage.call(key, "DEL", key)
        for name in ("shop", "expired", "unlisted"):
            await engine.transactions.remove_from_list(name)

        await engine.transactions.refresh_list()

        assert engine.transactions.cached().keys() == {"shop", "unlisted"}
        assert await engine.transactions.list_ids() == ["unlisted"]


async def test_looking_at_transactions_replaces_none_in_the_cache(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transactions, "CACHED_MAX", 4)
    server_ms = 1_900_000_000_000
    async with open_in_memory(Settings(), lambda: server_ms) as engine:
        topic = await engine.topics.create("orders", 1, {})
        producer = TransactionalProducer(engine)
        await producer.begin()
        await producer.write(topic)
        for number in range(8):
            await engine.transactions.get(f"other-{number}")
        assert engine.transactions.find_open_number("shop", producer.producer, [(topic, 0)])
        for number in range(8):
            await engine.transactions.init_producer(f"other-{number}", 60_000)
        assert not engine.transactions.find_open_number("shop", producer.producer, [(topic, 0)])
        assert engine.transactions.now_ms("shop") >= server_ms


# --- one server without copies: markers are sent together with their outcome -----------------------------------


class Scripts:
    """Notes the scripts of an engine that end transactions. Those in `lost` fail, and those in `held` never end."""

    def __init__(self, engine: Engine) -> None:
        self.sent: list[str] = []
        self.lost: set[str] = set()
        self.held: set[str] = set()
        self.holds = asyncio.Event()
        storage: Any = engine.storage
        storage.run, storage.run_acked = self._wrapped(storage.run), self._wrapped(storage.run_acked)

    def _wrapped(self, run: Any) -> Any:
        def noted(script: Any, *words: Any, **options: Any) -> Any:
            if script.name in ("swap_transaction", "append", "end_offsets"):
                self.sent.append(script.name)
            if script.name not in self.lost | self.held:
                return run(script, *words, **options)
            reply = asyncio.get_running_loop().create_future()
            if script.name in self.lost:
                reply.set_exception(KafkaError(ErrorCode.REQUEST_TIMED_OUT, "The test has lost the request."))
            self.holds.set()
            return reply

        return noted


@pytest.fixture
async def written(topic: Topic, producer: TransactionalProducer) -> TransactionalProducer:
    """A producer whose second transaction is open, with a record and an offset."""
    await producer.end(commit=False)
    await producer.write(topic, 0, b"tea")
    await producer.commit_offset("g", Commit("orders", 0, 7))
    return producer


async def seen(engine: Engine) -> tuple[list[bytes], int | None]:
    """What consumers see: the records, and the offset of the group. None: it is still pending."""
    found = (await engine.offsets.fetch("g", [ORDERS], stable=True))[ORDERS]
    return await visible(engine, await engine.topics.ensure("orders")), None if found is UNSTABLE else found.offset


async def test_all_is_sent_before_redis_replies_and_visible_at_each_worker_with_the_response(
    written: TransactionalProducer, engine: Engine, valkey: Server
) -> None:
    async with engine_on(valkey) as other:
        scripts = Scripts(engine)
        valkey.stop()
        try:
            ending = asyncio.create_task(written.end())
            for _ in range(20):
                await asyncio.sleep(0)
            assert sorted(scripts.sent) == ["append", "end_offsets", "swap_transaction"]
            assert not ending.done()
        finally:
            valkey.cont()
        await ending
        assert scripts.sent.count("append") == scripts.sent.count("end_offsets") == 1
        assert await seen(other) == await seen(engine) == ([b"tea"], 7)


async def test_a_kafka_client_gets_no_response_before_the_markers_are_stored(
    written: TransactionalProducer, engine: Engine
) -> None:
    """That they are sent is not enough: they can be lost with their worker, or Redis can ask for their script."""
    scripts = Scripts(engine)
    scripts.held = {"end_offsets"}
    ending = asyncio.create_task(engine.transactions.end("shop", written.producer, commit=True, awaited_max=10))
    await scripts.holds.wait()
    assert (await written.state()).state == PREPARE_COMMIT
    assert not (await asyncio.wait([ending], timeout=2 * transactions.MARKERS_WAIT_S))[0]
    ending.cancel()


async def test_markers_do_nothing_if_their_outcome_does_not_arrive(
    written: TransactionalProducer, engine: Engine, valkey: Server
) -> None:
    scripts = Scripts(engine)
    scripts.lost = {"swap_transaction"}
    assert await error_of(written.end()) is ErrorCode.COORDINATOR_NOT_AVAILABLE
    assert {"append", "end_offsets"} < set(scripts.sent)
    assert (await written.state()).state == ONGOING
    assert await seen(engine) == ([], None)
    async with engine_on(valkey) as written.engine:
        await written.end(commit=False)
    assert await seen(engine) == ([], -1)


async def test_markers_do_nothing_if_another_worker_has_stored_another_outcome(
    written: TransactionalProducer, engine: Engine, valkey: Server
) -> None:
    """That worker has aborted the transaction, and was killed before its markers."""
    async with engine_on(valkey) as other:
        await other.topics.reload()
        Scripts(other).held = {"append", "end_offsets"}
        assert await other.transactions.abort("shop", (await written.state()).number)
    assert await error_of(written.end()) is ErrorCode.PRODUCER_FENCED
    assert await seen(engine) == ([], -1)


@pytest.mark.parametrize("missing", ["append", "end_offsets"])
async def test_the_next_transaction_at_another_worker_writes_the_markers_of_a_killed_one(
    written: TransactionalProducer, topic: Topic, engine: Engine, valkey: Server, missing: str
) -> None:
    async with engine_on(valkey) as killed:
        await killed.topics.reload()
        scripts = Scripts(killed)
        scripts.held = {missing}
        ending = asyncio.create_task(killed.transactions.end("shop", written.producer, commit=True))
        await scripts.holds.wait()
        known = await killed.transactions.get("shop")
        assert known is not None
        assert known.state == PREPARE_COMMIT
        ending.cancel()
    written.producer = known.producer
    written.sequences = {}
    await written.write(topic, 0, b"coffee")
    assert await seen(engine) == ([b"tea"], 7)
    await written.end()
    assert await seen(engine) == ([b"tea", b"coffee"], 7)
    assert (await read_partition(engine, topic)).high_watermark == 4, "each transaction has one marker"


@pytest.mark.parametrize(("partitions", "awaited_max"), [(transactions.AT_ONCE_MAX + 1, None), (2, 1)])
async def test_the_outcome_of_a_large_transaction_does_not_wait_for_its_markers(
    producer: TransactionalProducer, engine: Engine, partitions: int, awaited_max: int | None
) -> None:
    many = await engine.topics.create("many", partitions, {})
    await engine.transactions.add("shop", producer.producer, [(many, each) for each in range(partitions)])
    Scripts(engine).held = {"append"}
    await asyncio.wait_for(engine.transactions.end("shop", producer.producer, commit=True, awaited_max=awaited_max), 30)


async def test_a_single_address_that_has_hash_slots_is_tried_once() -> None:
    """A proxy for several servers rejects a script with keys of two slots, as this cluster does."""
    with a_cluster(1, 0) as cluster:
        async with engine_on(cluster) as engine:
            assert not engine.transactions._one_server
            engine.transactions._one_server = True
            topic = await engine.topics.create("orders", 1, {})
            producer = TransactionalProducer(engine)
            await producer.begin()
            scripts = Scripts(engine)
            for value in (b"tea", b"coffee"):
                await producer.write(topic, 0, value)
                await producer.end()
            await producer.begin()  # needs all markers
            assert scripts.sent.count("append") == 2 + 3
            assert await visible(engine, topic) == [b"tea", b"coffee"]


# --- transactional ids -----------------------------------------------------------------------------------------


async def test_an_invalid_request_stores_nothing(engine: Engine, valkey: Server) -> None:
    coordinator = engine.transactions
    longest_ms = engine.settings.transaction_timeout_ms_max
    for timeout_ms in (0, longest_ms + 1):
        assert await error_of(coordinator.init_producer("shop", timeout_ms)) is ErrorCode.INVALID_TRANSACTION_TIMEOUT
    for name in ("", "é" * 501):
        assert await error_of(coordinator.init_producer(name, 60_000)) is ErrorCode.INVALID_REQUEST
        assert await error_of(coordinator.add(name, ProducerEpoch(1, 0))) is ErrorCode.INVALID_REQUEST
    for _ in range(2):
        unknown = TransactionalProducer(engine)
        unknown.producer = ProducerEpoch(1, 0)
        assert (
            await error_of(unknown.commit_offset("g", Commit("orders", 0, 1))) is ErrorCode.INVALID_PRODUCER_ID_MAPPING
        )
    await coordinator.forget("shop")
    assert await coordinator.refresh_list() == {}
    assert valkey.command("KEYS", COORDINATOR) == []
    await coordinator.init_producer("é" * 500, longest_ms)


async def test_the_limit_of_ids_rejects_only_new_ones(valkey: Server) -> None:
    async with engine_on(valkey, transactional_ids_max=2) as engine:
        coordinator = engine.transactions
        for name in ("one", "two"):
            await coordinator.init_producer(name, 60_000)
        assert await error_of(coordinator.init_producer("three", 60_000)) is ErrorCode.POLICY_VIOLATION
        await coordinator.init_producer("two", 30_000)
        assert await coordinator.refresh_list() == {"one": 60_000, "two": 30_000}


@pytest.mark.virtual_time
async def test_an_id_is_not_deleted_while_its_transaction_is_open(
    written: TransactionalProducer, engine: Engine, valkey: Server
) -> None:
    async with engine_on(valkey) as other:
        await other.transactions.forget("shop")
        await asyncio.sleep(2)
        assert await engine.transactions.list_ids() == ["shop"]
        await written.end()
        await asyncio.sleep(1)
        await other.transactions.forget("shop")
        await engine.transactions.refresh_list()  # it has the id in its cache, and must not list it again
        assert await engine.transactions.list_ids() == []
        assert 0 < valkey.command("TTL", TransactionKeys("rb", "shop").transaction) <= 3_600


async def test_a_forgotten_id_that_is_used_again_returns_to_a_lost_list(
    producer: TransactionalProducer, engine: Engine
) -> None:
    await engine.transactions.forget("shop")
    await producer.begin()
    await engine.transactions.remove_from_list("shop")
    await engine.transactions.refresh_list()
    assert await engine.transactions.list_ids() == ["shop"]


@pytest.mark.parametrize("option", ["outlives_restore", "is_private"])
async def test_an_epoch_that_redis_has_lost_is_fenced_only_by_default(
    producer: TransactionalProducer, engine: Engine, option: str
) -> None:
    lost = producer.producer._replace(epoch=9)
    assert await error_of(engine.transactions.init_producer("shop", 60_000, lost)) is ErrorCode.PRODUCER_FENCED
    assert await engine.transactions.init_producer("shop", 60_000, lost, **{option: True}) > lost


@pytest.mark.virtual_time
async def test_each_outcome_is_reported_and_counted_once(
    producer: TransactionalProducer, topic: Topic, engine: Engine
) -> None:
    coordinator = engine.transactions
    numbers = []
    for outcome in ("commit", "abort", "commit", "fence", "abort", "time out"):
        await producer.write(topic)
        numbers.append(await coordinator.add("shop", producer.producer, groups=["g"]))
        if outcome == "time out":
            assert [await coordinator.abort("shop", numbers[-1]) for _ in range(2)] == [True, False]
        elif outcome != "fence":
            for _ in range(2):
                await coordinator.end("shop", producer.producer, commit=outcome == "commit")
        await producer.begin()
    assert coordinator.ended == {"committed": 2, "aborted": 3, "timed out": 1}
    for index, number in enumerate(numbers):
        assert await coordinator.is_committed("shop", number) == (index in (0, 2))
    assert not await coordinator.is_committed("unknown", numbers[0])
    assert await coordinator.get_all(["unknown", "shop"]) == {"shop": await producer.state()}


@pytest.mark.virtual_time
async def test_other_workers_see_that_a_transaction_is_complete(topic: Topic, engine: Engine, valkey: Server) -> None:
    observer = TransactionalProducer(engine)
    async with engine_on(valkey) as other:
        producer = TransactionalProducer(other)
        await producer.begin()
        for _ in range(3):
            await producer.write(topic)
            await producer.end()
            await asyncio.sleep(0.5)
            assert (await observer.state()).state == COMPLETE_COMMIT
        await producer.write(topic)
        await producer.end()
    assert (await observer.state()).state == COMPLETE_COMMIT, "also if its worker stops at once"


@pytest.mark.virtual_time
async def test_a_transaction_begins_by_the_clock_of_redis() -> None:
    server_ms = 1_000_000_000_000
    async with open_in_memory(Settings(), lambda: server_ms) as engine:
        assert engine.transactions.now_ms("shop") > server_ms, "before the first reply, its own clock counts"
        await engine.transactions.get("shop")
        assert engine.transactions.now_ms("shop") == pytest.approx(server_ms, abs=100)
        producer = TransactionalProducer(engine)
        await producer.begin()
        server_ms += 3_600_000
        await producer.begin()
        await engine.transactions.add("shop", producer.producer, groups=["g"])
        assert (await producer.state()).started_ms == pytest.approx(server_ms, abs=100)


# --- Redis rejects or loses writes -----------------------------------------------------------------------------


@contextlib.contextmanager
def failing_appends(
    engine: Engine | ClientEngine, code: ErrorCode = ErrorCode.NOT_LEADER_OR_FOLLOWER
) -> Iterator[None]:
    """Let all batches and markers of an engine fail with this code."""

    def fail(entries: list[Append], **_: Any) -> list[Any]:
        reply = asyncio.get_running_loop().create_future()
        reply.set_result(KafkaError(code))
        return [reply for _ in entries]

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(engine.log, "submit", fail)
        yield


async def test_any_worker_can_commit_while_redis_is_full(
    written: TransactionalProducer, engine: Engine, valkey: Server
) -> None:
    async with engine_on(valkey) as written.engine:
        with configured(valkey, "maxmemory", "1"):
            await written.end()
            assert (await written.state()).state == COMPLETE_COMMIT
    assert await seen(engine) == ([b"tea"], 7)


async def test_a_transaction_can_be_described_while_redis_rejects_writes(
    written: TransactionalProducer, valkey: Server
) -> None:
    with configured(valkey, "min-replicas-to-write", "1"):
        assert (await written.state()).state == ONGOING


@pytest.mark.virtual_time
async def test_missing_markers_delay_the_next_transaction_and_follow_without_a_request(
    written: TransactionalProducer, engine: Engine
) -> None:
    await asyncio.sleep(3)  # after its first check, maintenance waits for the time-out
    with failing_appends(engine):
        await written.end()
        async with asyncio.timeout(5):
            adding = engine.transactions.add("shop", written.producer, groups=["g"])
            assert await error_of(adding) is ErrorCode.CONCURRENT_TRANSACTIONS
        assert (await written.state()).state == PREPARE_COMMIT
    await asyncio.sleep(3)
    assert (await written.state()).state == COMPLETE_COMMIT
    assert await seen(engine) == ([b"tea"], 7)


@pytest.mark.virtual_time
async def test_a_worker_with_late_markers_does_not_overwrite_the_next_transaction(
    written: TransactionalProducer, topic: Topic, engine: Engine, valkey: Server
) -> None:
    async with engine_on(valkey) as other:
        with failing_appends(engine):
            await written.end()
            written.engine = other
            await written.write(topic, 0, b"coffee")
            await engine.transactions.add("shop", written.producer, [(topic, 0)], new=False)
        await asyncio.sleep(3)
        await written.end()
    assert await seen(engine) == ([b"tea", b"coffee"], 7)


@pytest.mark.virtual_time
@pytest.mark.parametrize("kept", ["nothing", "an older epoch", "the epoch"])
async def test_a_transaction_that_its_coordinator_has_lost_is_aborted_everywhere(
    topic: Topic, engine: Engine, valkey: VirtualRedis, kept: str
) -> None:
    producer = TransactionalProducer(engine)
    snapshots = {"nothing": Snapshot(valkey, COORDINATOR)}
    for moment in ("an older epoch", "the epoch"):
        await producer.begin()
        snapshots[moment] = Snapshot(valkey, COORDINATOR)
    await producer.write(topic, 0, b"tea")
    await producer.commit_offset("g", Commit("orders", 0, 7))
    snapshots[kept].restore()
    assert await error_of(producer.commit_offset("other", Commit("orders", 0, 7))) in FATAL
    await asyncio.sleep(0.1)
    assert await seen(engine) == ([], -1)
    assert (await read_partition(engine, topic)).last_stable_offset == 2
    assert await error_of(producer.end()) in FATAL


@pytest.mark.virtual_time
async def test_a_transaction_that_is_open_again_is_not_committed_by_later_markers(
    written: TransactionalProducer, topic: Topic, engine: Engine, valkey: VirtualRedis
) -> None:
    snapshot = Snapshot(valkey)
    await written.end()
    await written.write(topic, 0, b"lost")
    with failing_appends(engine):
        await written.end()
        snapshot.restore()
    await asyncio.sleep(1)
    await written.begin()
    assert await seen(engine) == ([], -1)


@pytest.mark.virtual_time
async def test_a_worker_forgets_an_expired_id_whose_transaction_has_ended(valkey: Server) -> None:
    """It does not learn of an end at another worker, so then it waits until the id can have expired."""
    async with engine_on(valkey, transactional_id_expiration_ms=2_000) as engine, engine_on(valkey) as other:
        for name, coordinator in (("here", engine.transactions), ("elsewhere", other.transactions)):
            producer = await engine.transactions.init_producer(name, 60_000)
            await engine.transactions.add(name, producer, groups=["g"])
            await coordinator.end(name, producer, commit=True)
            await coordinator.forget(name)
        for remembered in (["elsewhere"], []):
            await asyncio.sleep(1.5)
            await engine.transactions.refresh_list()
            assert list(engine.transactions.cached()) == remembered
