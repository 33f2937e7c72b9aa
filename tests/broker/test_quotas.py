"""Clients above their quota receive throttle times, and no other client does."""

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any, cast

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker import quotas as module
from redbroker.broker.api import create_partitions, create_topics, delete_topics, fetch, metadata, produce
from redbroker.broker.metrics.exporter import Exporter
from redbroker.broker.request_context import RequestContext
from redbroker.broker.session import Session
from redbroker.broker.state.connection_state import ConnectionState
from redbroker.security.quotas import CONSUMER_BYTES, PRODUCER_BYTES, REQUEST_TIME, QuotaEntity, pack_quotas
from tests.support.engines import ignore_memory_measurements
from tests.support.waiting import until
from tests.support.worker import DirectWorker, a_batch, only, records_of

ANONYMOUS = QuotaEntity("ANONYMOUS")
BATCH = a_batch(bytes(10_000))


async def limit(worker: DirectWorker, entity: QuotaEntity = ANONYMOUS, **values: float | None) -> None:
    await worker.engine.security.change(quotas=pack_quotas({(entity, key): value for key, value in values.items()}))


async def produced(worker: DirectWorker, topic: str = "orders") -> Any:
    """Append a batch, and return the response."""
    data = produce.API.request.struct("topic_data")
    part = produce.API.request.struct("topic_data.partition_data")
    return await worker.send(produce.API, 9, acks=1, topic_data=[data(name=topic, partition_data=[part(0, BATCH)])])


async def send(worker: DirectWorker, topic: str = "orders") -> int:
    """Append a batch, and return the throttle time."""
    return int((await produced(worker, topic)).throttle_time_ms)


async def read(worker: DirectWorker, offset: int = 0, **session: int) -> Any:
    topic = fetch.API.request.struct("topics")
    part = fetch.API.request.struct("topics.partitions")
    wanted = [] if session.get("session_epoch", -1) > 0 else [part(0, fetch_offset=offset, partition_max_bytes=10**6)]
    topics = [topic(topic="orders", partitions=wanted)] if wanted else []
    return await worker.send(fetch.API, 12, max_wait_ms=0, min_bytes=0, topics=topics, **session)


async def test_a_producer_must_pause_until_its_average_is_the_quota(worker: DirectWorker) -> None:
    await worker.topic()
    assert not worker.broker.quotas.active
    assert await send(worker) == 0
    await limit(worker, producer_byte_rate=20_000)
    assert worker.broker.quotas.active
    pauses = [await send(worker) for _ in range(4)]
    assert pauses[0] == 0 and pauses[2] == pytest.approx(500, abs=150) and pauses[3] == pytest.approx(1_000, abs=200)
    await limit(worker, producer_byte_rate=None)
    assert await send(worker) == 0 and not worker.broker.quotas.active


async def test_a_malformed_quota_has_no_effect_on_others(worker: DirectWorker) -> None:
    await limit(worker, producer_byte_rate=5_000)
    await worker.engine.security.change(quotas={"producer_byte_rate:5": "1", f"new:{ANONYMOUS.pack()}": "many"})
    restarted = DirectWorker(worker.engine, worker.engine.settings)
    assert await send(restarted, topic="unknown") > 500


async def test_a_rejected_batch_counts(worker: DirectWorker) -> None:
    await limit(worker, producer_byte_rate=5_000)
    assert await send(worker, topic="unknown") > 500


async def test_the_longer_pause_counts_if_redis_is_nearly_full(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    await worker.topic()
    await limit(worker, producer_byte_rate=5_000)
    ignore_memory_measurements(worker.engine, monkeypatch)
    worker.engine.pressure.short.set()
    for pressure_ms in (20_000, 10):
        monkeypatch.setattr(worker.engine.log, "get_throttle_ms", lambda *_, pause=pressure_ms: pause)
        assert await send(worker) == (20_000 if pressure_ms == 20_000 else pytest.approx(3_000, abs=200))


async def test_a_slow_append_counts(worker: DirectWorker, monkeypatch: pytest.MonkeyPatch) -> None:
    """Meanwhile, the worker forgets the balances of clients that seem to be idle."""
    monkeypatch.setattr(module, "EXCHANGE_S", 0.01)
    await worker.topic()
    await limit(worker, producer_byte_rate=5_000)
    plain = produce.API.handler
    assert plain is not None

    async def slow(request: Any, ctx: Any) -> Any:
        assert worker.broker.quotas._balances
        await until(lambda: not worker.broker.quotas._balances)
        return await plain(request, ctx)

    monkeypatch.setattr(produce.API, "handler", slow)
    task = asyncio.create_task(worker.broker.quotas.run())
    await send(worker)
    task.cancel()
    assert worker.broker.quotas.throttle_if_exceeded(PRODUCER_BYTES, context(worker))


async def test_many_connections_do_not_evade_a_quota(worker: DirectWorker) -> None:
    """Each may send a request before it pauses."""
    await worker.topic()
    await limit(worker, producer_byte_rate=1_000)
    responses = [await produced(worker) for _ in range(10)]
    codes = [only(response, "responses", "partition_responses").error_code for response in responses]
    assert codes == [ErrorCode.NONE] * 4 + [ErrorCode.KAFKA_STORAGE_ERROR] * 6
    assert all(response.throttle_time_ms == 30_000 for response in responses[4:])


@pytest.mark.virtual_time
async def test_a_fetch_above_the_quota_returns_nothing_and_keeps_its_session(worker: DirectWorker) -> None:
    await worker.topic()
    for _ in range(3):
        await send(worker)
    first = await read(worker, session_epoch=0)
    assert len(records_of(only(first, "responses", "partitions"))) == 3
    await limit(worker, consumer_byte_rate=50_000)
    worker.broker.quotas.use(CONSUMER_BYTES, 60_000, context(worker))
    refused = await read(worker, session_id=first.session_id, session_epoch=1)
    assert (refused.error_code, refused.responses, refused.session_id) == (ErrorCode.NONE, [], first.session_id)
    assert 0 < refused.throttle_time_ms <= 200
    await asyncio.sleep(refused.throttle_time_ms / 1_000)
    served = await read(worker, session_id=first.session_id, session_epoch=2)
    assert len(records_of(only(served, "responses", "partitions"))) == 3


async def test_one_response_contains_at_most_the_quota_of_a_second(worker: DirectWorker) -> None:
    await worker.topic()
    for _ in range(4):
        await send(worker)
    await limit(worker, consumer_byte_rate=25_000)
    assert len(records_of(only(await read(worker), "responses", "partitions"))) == 2
    await limit(worker, consumer_byte_rate=1)
    assert len(records_of(only(await read(worker), "responses", "partitions"))) == 1, "a batch is never too large"


def context(worker: DirectWorker, client_id: str = "test", user: str = "ANONYMOUS") -> RequestContext:
    """Return the context of a client's request."""
    return RequestContext(
        worker.broker, "Produce", 0, client_id, Session("127.0.0.1", f"User:{user}"), ConnectionState(), None
    )


async def test_topic_changes_above_the_quota_are_rejected(worker: DirectWorker) -> None:
    await limit(worker, controller_mutation_rate=1)
    new = create_topics.API.request.struct("topics")

    async def create(name: str, version: int) -> tuple[int, int]:
        topics = [new(name=name, num_partitions=12, replication_factor=1)]
        response = await worker.send(create_topics.API, version, topics=topics)
        return only(response, "topics").error_code, response.throttle_time_ms

    assert await create("a", 7) == (ErrorCode.NONE, 0), "11 partitions may be changed at once, as in Kafka"
    code, throttle_ms = await create("b", 7)
    assert code == ErrorCode.THROTTLING_QUOTA_EXCEEDED and 0 < throttle_ms <= 1_000
    code, throttle_ms = await create("c", 5)
    assert code == ErrorCode.NONE and 10_000 < throttle_ms < 14_000, "older clients only wait"

    grow = create_partitions.API.request.struct("topics")(name="a", count=13, assignments=None)
    grown = await worker.send(create_partitions.API, 3, topics=[grow])
    assert only(grown, "results").error_code == ErrorCode.THROTTLING_QUOTA_EXCEEDED
    deleted = await worker.send(delete_topics.API, 5, topic_names=["a"])
    assert only(deleted, "responses").error_code == ErrorCode.THROTTLING_QUOTA_EXCEEDED
    wanted = metadata.API.request.struct("topics")(name="automatic")
    found = await worker.send(metadata.API, 9, topics=[wanted], allow_auto_topic_creation=True)
    assert only(found, "topics").error_code == ErrorCode.LEADER_NOT_AVAILABLE, "the client asks again"
    assert set(worker.engine.topics.all()) == {"a", "c"}


async def test_request_time_is_the_time_of_the_event_loop(worker: DirectWorker) -> None:
    await worker.topic()
    await limit(worker, request_percentage=50)
    waited = await worker.send(
        fetch.API,
        12,
        max_wait_ms=700,
        min_bytes=1,
        topics=[
            fetch.API.request.struct("topics")(
                topic="orders",
                partitions=[
                    fetch.API.request.struct("topics.partitions")(0, fetch_offset=0, partition_max_bytes=1_000)
                ],
            )
        ],
    )
    assert waited.throttle_time_ms == 0, "waiting is free"
    await limit(worker, request_percentage=0.001)
    pauses = [(await worker.send(metadata.API, 9, topics=None)).throttle_time_ms for _ in range(3)]
    assert pauses[-1] == 1_000, "never longer, so that groups keep their members"


async def test_the_quota_of_a_client_id_has_its_own_balance(worker: DirectWorker) -> None:
    await worker.topic()
    await limit(worker, producer_byte_rate=1)
    await limit(worker, QuotaEntity("ANONYMOUS", "test"), producer_byte_rate=10**9)
    assert await send(worker) == 0
    await limit(worker, QuotaEntity("ANONYMOUS", "test"), producer_byte_rate=None)
    assert await send(worker) == 30_000


async def test_a_quota_applies_to_the_logged_in_user(worker: DirectWorker) -> None:
    await limit(worker, QuotaEntity("alice"), producer_byte_rate=1_000)
    alice, bob = (context(worker, user=user) for user in ("alice", "bob"))
    for client in (alice, bob):
        worker.broker.quotas.use(PRODUCER_BYTES, 2_000, client)
    assert (alice.throttle_ms, bob.throttle_ms) == (1_000, 0)


async def test_a_login_is_never_limited(worker: DirectWorker) -> None:
    """Otherwise, clients without a login could delay the logins of others."""
    await limit(worker, request_percentage=0.001)
    worker.broker.quotas.use(REQUEST_TIME, 1_000, context(worker))
    logging_in = context(worker)
    logging_in.login = cast("Any", SimpleNamespace(complete=False))

    async def handshake(_request: Any, _ctx: Any) -> str:
        return "response"

    assert await worker.broker.quotas.respond(handshake, None, logging_in, produces=False) == "response"
    assert not logging_in.throttle_ms
    logging_in.login = cast("Any", SimpleNamespace(complete=True))  # an identity provider can have a user ANONYMOUS
    assert await worker.broker.quotas.respond(handshake, None, logging_in, produces=False) == "response"
    assert logging_in.throttle_ms


async def test_connections_per_address(worker: DirectWorker, caplog: pytest.LogCaptureFixture) -> None:
    assert worker.broker.quotas.admit_connection("127.0.0.1")
    await limit(worker, QuotaEntity(ip=""), connection_creation_rate=1)
    admitted = [worker.broker.quotas.admit_connection("127.0.0.1") for _ in range(20)]
    assert "from 127.0.0.1 is closed, because its quota is 1 new ones per second" in caplog.text
    assert admitted.count(True) == 12 and worker.broker.quotas.admit_connection("127.0.0.2")


async def test_new_client_ids_do_not_evade_a_quota(worker: DirectWorker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "BALANCES_MAX", 3)
    await limit(worker, QuotaEntity(None, ""), producer_byte_rate=1_000)
    pauses = []
    for number in range(10):
        client = context(worker, f"client-{number}")
        worker.broker.quotas.use(PRODUCER_BYTES, 1_000, client)
        pauses.append(client.throttle_ms)
    assert pauses[:4] == [0, 0, 0, 0] and all(pauses[4:])


async def test_long_client_ids_need_little_memory(worker: DirectWorker) -> None:
    await limit(worker, QuotaEntity(None, ""), producer_byte_rate=1_000)
    for number in range(3):
        client = context(worker, "x" * 30_000 + str(number))
        worker.broker.quotas.use(PRODUCER_BYTES, 1_000, client)
    assert client.throttle_ms == pytest.approx(2_000, abs=100), "they share a quota"
    assert sum(map(len, worker.broker.quotas._balances)) < 400


async def test_throttle_times_are_counted(worker: DirectWorker) -> None:
    await worker.topic()
    await limit(worker, producer_byte_rate=5_000)
    throttle_ms = await send(worker)
    text = (await Exporter(worker.broker).render()).decode()
    assert f'redbroker_throttle_seconds_total{{quota="{PRODUCER_BYTES}"}} {throttle_ms / 1_000}' in text


@pytest.fixture
async def sharing(workers: list[DirectWorker], monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[DirectWorker]]:
    """Two workers that exchange their demands quickly."""
    monkeypatch.setattr(module, "EXCHANGE_S", 0.05)
    tasks = [
        asyncio.create_task(part.run()) for worker in workers for part in (worker.engine.security, worker.broker.quotas)
    ]
    yield workers
    for task in tasks:
        task.cancel()


async def test_workers_share_a_quota(sharing: list[DirectWorker]) -> None:
    first, second = sharing
    await limit(first, producer_byte_rate=1_000_000)
    await until(lambda: second.broker.quotas.active)

    def use(worker: DirectWorker) -> float:
        """Use all that the worker allows, so that the demand does not depend on the speed. Return its share."""
        while not worker.broker.quotas.throttle_if_exceeded(PRODUCER_BYTES, context(worker)):
            worker.broker.quotas.use(PRODUCER_BYTES, 10_000, context(worker))
        [balance] = worker.broker.quotas._balances.values()
        return balance.part / 1_000_000

    await until(lambda: use(first) == 1.0)
    await until(lambda: (use(first), use(second)) == (0.5, 0.5))
    await until(lambda: use(second) == 1.0)


@pytest.mark.parametrize(("count", "stored"), [(10, 0), (100, 1)])
async def test_a_small_demand_is_stored_if_many_workers_can_have_it(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch, count: int, stored: int
) -> None:
    await limit(worker, producer_byte_rate=1_000_000)
    quotas = worker.broker.quotas
    quotas.use(PRODUCER_BYTES, 1, context(worker))
    monkeypatch.setattr(module.Quotas, "_worker_count", count)
    await quotas._exchange_demands(dict.fromkeys(quotas._balances, 20_000.0))
    assert await worker.engine.storage.call(quotas._keys.demands, "HLEN", quotas._keys.demands) == stored
