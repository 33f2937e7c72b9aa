"""No transaction stays open longer than its time-out, whatever happens to its client and its worker."""

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator
from typing import Any

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine import Engine
from redbroker.engine.rules.transaction import COMPLETE_ABORT, COMPLETE_COMMIT, ONGOING, PREPARE_COMMIT
from redbroker.engine.transactions import maintenance, outages
from redbroker.settings.config import Settings
from tests.support.errors import raises_code
from tests.support.servers import Server
from tests.support.transactions import TransactionalProducer
from tests.support.waiting import until


@contextlib.asynccontextmanager
async def opened(server: Server, port: int = 0, **settings: Any) -> AsyncIterator[Engine]:
    """An engine; with a port, it is a worker."""
    fast = {"worker_heartbeat_ms": 100, "worker_timeout_ms": 600}
    async with open_engine(Settings(storage_url=server.url, **(fast | settings))) as engine:
        if port:
            await engine.workers.register("127.0.0.1", port)
        yield engine


@pytest.fixture(autouse=True)
def fast(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "ROUND_S", 0.05)
    monkeypatch.setattr(maintenance, "RETRY_S", 0.1)
    monkeypatch.setattr(maintenance, "REFRESH_S", 0.3)
    monkeypatch.setattr(maintenance, "TAKEN_OVER_S", 0.1)


async def until_state(producer: TransactionalProducer, state: str) -> None:
    async def reached() -> bool:
        return (await producer.state()).state == state

    await until(reached)


@pytest.mark.parametrize("port", [0, 19_092], ids=["without workers", "worker"])
@pytest.mark.virtual_time
async def test_a_transaction_that_is_open_too_long_is_aborted(valkey: Server, port: int) -> None:
    async with opened(valkey, port) as engine:
        topic = await engine.topics.create("orders", 1, {})
        producer = TransactionalProducer(engine)
        await producer.begin(timeout_ms=1_000)
        await producer.write(topic)
        await asyncio.sleep(0.2)
        assert (await producer.state()).state == ONGOING
        await until_state(producer, COMPLETE_ABORT)
        with raises_code(ErrorCode.PRODUCER_FENCED):
            await producer.end()
        [bounds] = await engine.log.bounds([(topic, 0)])
        assert bounds.last_stable_offset == bounds.high_watermark == 2


async def test_clients_can_commit_after_an_outage_of_redis(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outages, "PROBE_S", 0.05)
    monkeypatch.setattr(outages, "GAP_MS", 300)
    with Server() as server:
        async with opened(server, 19_092) as engine:
            topic = await engine.topics.create("orders", 1, {})
            producer = TransactionalProducer(engine)
            await producer.begin(timeout_ms=1_500)
            await producer.write(topic)
            await until(lambda: "shop" in engine.transactions.maintained)
            server.stop()
            await asyncio.sleep(1.5)
            server.cont()
            await asyncio.sleep(0.3)
            await producer.end()
            await until_state(producer, COMPLETE_COMMIT)


@pytest.mark.virtual_time
async def test_another_worker_ends_the_transactions_of_a_dead_one(valkey: Server) -> None:
    """One is overdue, and the other is decided but has no markers."""
    async with opened(valkey, 19_092) as survivor:
        topic = await survivor.topics.create("orders", 1, {})
        async with opened(valkey, 19_093) as other:
            await survivor.workers.refresh()
            names = [f"shop{n}" for n in range(40)]
            theirs = [name for name in names if other.workers.coordinator(name).port == 19_093][:2]
            overdue, decided = (TransactionalProducer(other, name) for name in theirs)
            for producer, timeout_ms in ((decided, 60_000), (overdue, 1_000)):
                await producer.begin(timeout_ms)
                await producer.write(topic)
            stuck = asyncio.Event()
            other.transactions._one_server = False  # otherwise the request itself would be stuck
            other.transactions._markers.write = lambda *_: stuck.wait()  # type: ignore
            await decided.end()
            assert (await TransactionalProducer(survivor, decided.name).state()).state == PREPARE_COMMIT
            other.workers._own_worker = None  # it dies without leaving
        await until_state(TransactionalProducer(survivor, overdue.name), COMPLETE_ABORT)
        await until_state(TransactionalProducer(survivor, decided.name), COMPLETE_COMMIT)


@pytest.mark.virtual_time
async def test_ids_are_listed_as_long_as_they_exist(valkey: Server) -> None:
    async with opened(valkey, 19_092) as engine:
        await TransactionalProducer(engine).begin(timeout_ms=100)
        valkey.command("DEL", "rb:{meta}:transactional_ids")
        await until(lambda: valkey.command("HGETALL", "rb:{meta}:transactional_ids") == [b"shop", b"100"])
        valkey.command("DEL", "rb:{x:shop}:transaction")  # it has expired
        await until(lambda: valkey.command("EXISTS", "rb:{meta}:transactional_ids") == 0)


@pytest.mark.virtual_time
async def test_many_short_time_outs_cost_little(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(maintenance, "CHECKS_PER_S", 5)
    async with opened(valkey, 19_092) as engine:
        for number in range(5):
            await TransactionalProducer(engine, f"shop-{number}").begin(timeout_ms=1)
        await until(lambda: len(engine.transactions.maintained) == 5)
        checks = []
        get = engine.transactions.get

        def noted(name: str, **options: Any) -> Any:
            checks.append(name)
            return get(name, **options)

        monkeypatch.setattr(engine.transactions, "get", noted)
        await asyncio.sleep(1.5)
        assert 0 < len(checks) <= 15


@pytest.mark.virtual_time
async def test_a_master_that_fails_gets_one_check_at_a_time_and_all_after_its_return(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    attempts_s: list[float] = []

    async def fail(self: object, name: str) -> None:
        attempts_s.append(asyncio.get_running_loop().time())
        raise KafkaError(ErrorCode.COORDINATOR_NOT_AVAILABLE, "The master is down.")

    async with opened(valkey) as engine:
        topic = await engine.topics.create("orders", 1, {})
        producers = [TransactionalProducer(engine, f"shop-{number}") for number in range(5)]
        with monkeypatch.context() as patch:
            patch.setattr(maintenance.Maintenance, "end_if_due", fail)
            for producer in producers:
                await producer.begin(timeout_ms=1_000)
                await producer.write(topic)
            await until(lambda: len(attempts_s) >= 10)
        gaps_s = [later - earlier for earlier, later in itertools.pairwise(attempts_s)]
        assert min(gaps_s) >= maintenance.RETRY_S * 0.99
        for producer in producers:
            await until_state(producer, COMPLETE_ABORT)


@pytest.mark.virtual_time
async def test_each_id_is_maintained_by_one_worker_while_workers_and_ids_change(valkey: Server) -> None:
    async with opened(valkey, 19_092) as first, opened(valkey) as client:
        names: list[str] = []

        async def add_ids_and_check(*workers: Engine) -> None:
            for new_count in (0, 8):
                for _ in range(new_count):
                    names.append(f"shop-{len(names):02}")
                    await TransactionalProducer(client, names[-1]).begin()
                await asyncio.sleep(1)
                assert sorted(name for worker in workers for name in worker.transactions.maintained) == names

        await add_ids_and_check(first)
        async with opened(valkey, 19_093) as second:
            await add_ids_and_check(first, second)
        await client.workers.refresh()
        await client.transactions.forget(names.pop())
        await add_ids_and_check(first)
        assert not client.transactions.maintained


@pytest.mark.virtual_time
@pytest.mark.parametrize("port", [0, 19_092], ids=["without workers", "worker"])
async def test_a_shorter_time_out_applies_to_the_next_transaction(
    valkey: Server, port: int, caplog: pytest.LogCaptureFixture
) -> None:
    tasks_before = asyncio.all_tasks()
    async with opened(valkey, port) as engine:
        producer = TransactionalProducer(engine)
        await producer.begin(timeout_ms=60_000)
        await asyncio.sleep(2)
        await producer.begin(timeout_ms=1_000)
        await engine.transactions.add("shop", producer.producer, groups=["g"])
        await asyncio.sleep(0.9)
        assert (await producer.state()).state == ONGOING
        await asyncio.sleep(1)
        assert (await producer.state()).state == COMPLETE_ABORT
    await until(lambda: asyncio.all_tasks() <= tasks_before)
    assert "ERROR" not in caplog.text


@pytest.mark.virtual_time
@pytest.mark.parametrize("error", [KafkaError(ErrorCode.REQUEST_TIMED_OUT), ValueError()], ids=["outage", "bug"])
async def test_all_overdue_transactions_are_aborted_soon_after_checks_have_failed(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, error: Exception
) -> None:
    async def fail(name: str) -> None:
        raise error.with_traceback(None)

    monkeypatch.setattr(maintenance, "AT_ONCE", 2)
    monkeypatch.setattr(maintenance, "RETRY_S", 1)
    monkeypatch.setattr(outages, "START_MS", 0)
    async with opened(valkey) as engine:
        with monkeypatch.context() as patch:
            patch.setattr(engine.transactions, "get", fail)
            for name in "abcdef":
                producer = await engine.transactions.init_producer(name, 1_000)
                await engine.transactions.add(name, producer, groups=["g"])
            await asyncio.sleep(1)
        await asyncio.sleep(3.5)
        assert engine.transactions.ended["timed out"] == 6


@pytest.mark.virtual_time
async def test_an_id_stays_listed_unless_two_checks_in_a_row_miss_it(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A new id is listed before it is stored."""
    async with opened(valkey) as client:
        await TransactionalProducer(client).begin(timeout_ms=100)
    async with opened(valkey, 19_092) as engine:
        get = engine.transactions.get
        misses = [True, False, True, False, False]

        async def get_or_miss(name: str) -> object:
            return None if misses and misses.pop(0) else await get(name)

        monkeypatch.setattr(engine.transactions, "get", get_or_miss)
        await until(lambda: not misses)
        assert await engine.transactions.list_ids() == ["shop"]
