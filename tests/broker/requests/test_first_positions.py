"""A worker answers a new consumer at once, and notes afterwards where it has begun."""

import asyncio

import pytest

from redbroker.base.errors import value_or_raise
from redbroker.base.types import TopicPartition
from redbroker.broker.api import fetch, offset_fetch
from redbroker.broker.api.list_offsets import EARLIEST, LATEST
from redbroker.engine import Engine
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.rules.consumer_group import ConsumerHeartbeat
from tests.broker.api.test_list_offsets import ask
from tests.engine.groups.test_lag import write
from tests.support.gates import Gate
from tests.support.kafka_port import create_server
from tests.support.worker import DirectWorker, only

pytestmark = pytest.mark.slow

GROUP = "search"
FIRST = TopicPartition("orders", 0)


async def prepare(worker: DirectWorker) -> None:
    await worker.topic()
    await write(worker.engine, "orders", 0, 3, ago_s=86_400)
    await join(worker.engine, "ann")


async def join(engine: Engine, member: str) -> None:
    heartbeat = ConsumerHeartbeat(
        member, 0, rebalance_timeout_ms=60_000, topics=("orders",), client_id="test", client_host="127.0.0.1"
    )
    await engine.groups.handle(GROUP, heartbeat)


async def leave(engine: Engine, member: str) -> None:
    await engine.groups.handle(GROUP, ConsumerHeartbeat(member, -1))


async def ask_for_commit(worker: DirectWorker) -> None:
    topic = offset_fetch.API.request.struct("topics")(name="orders", partition_indexes=[0])
    response = await worker.send(offset_fetch.API, 7, group_id=GROUP, topics=[topic])
    assert only(response, "topics", "partitions").committed_offset == -1


async def read(worker: DirectWorker, offset: int) -> None:
    partition = fetch.API.request.struct("topics.partitions")(0, fetch_offset=offset, partition_max_bytes=1_000)
    topic = fetch.API.request.struct("topics")(topic="orders", partitions=[partition])
    response = await worker.send(fetch.API, 6, max_wait_ms=0, topics=[topic])
    assert not only(response, "responses", "partitions").error_code


async def begin_at_end(coordinator: DirectWorker, leader: DirectWorker) -> None:
    await ask_for_commit(coordinator)
    await read(leader, (await ask(leader, 5, LATEST)).offset)


async def settle(*workers: DirectWorker) -> None:
    for worker in workers:
        while worker.broker.bookkeeping._tasks:
            await worker.broker.bookkeeping.finish()


async def count_due(engine: Engine) -> int:
    [group_lag] = await engine.lags.read([GROUP])
    return value_or_raise(value_or_raise(group_lag).partitions[FIRST]).due


@pytest.mark.parametrize("method", ["read", "read_cluster_reports", "store"])
async def test_no_response_waits_for_the_notes_and_they_arrive_later(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch, method: str
) -> None:
    await prepare(worker)
    gate = Gate(monkeypatch, worker.engine.activity, method)
    await begin_at_end(worker, worker)
    assert not gate.was_given_up
    await write(worker.engine, "orders", 0, 2, ago_s=600)
    await gate.is_reached.wait()
    gate.is_open.set()
    await settle(worker)
    assert await count_due(worker.engine) == 2
    assert not worker.connection.watched_ends


async def test_no_note_competes_with_the_first_requests(worker: DirectWorker, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("redbroker.broker.requests.first_positions.COMMITS_DELAY_S", 3_600)
    await prepare(worker)
    gate = Gate(monkeypatch, worker.engine.activity, "cluster_now_ms")
    await begin_at_end(worker, worker)
    assert not gate.is_reached.is_set()
    gate.is_open.set()
    await settle(worker)
    assert await count_due(worker.engine) == 0


async def test_the_note_of_another_worker_may_be_stored_after_the_last_request(
    workers: list[DirectWorker], monkeypatch: pytest.MonkeyPatch
) -> None:
    coordinator, leader = workers
    await prepare(leader)
    await coordinator.engine.topics.refresh()
    gate = Gate(monkeypatch, coordinator.engine.activity, "store")
    await begin_at_end(coordinator, leader)
    assert not gate.was_given_up
    gate.is_open.set()
    await settle(coordinator, leader)
    assert await count_due(leader.engine) == 0


@pytest.mark.parametrize(
    ("steps", "due"),
    [
        ("end fetch commit", 3),
        ("start commit end fetch", 0),  # a look into the topic before its start
        ("end commit end fetch", 0),
        ("commit end end fetch", 0),
        ("commit start end fetch", 3),
        ("commit end fetch start", 3),
        ("commit end rewind fetch", 3),
    ],
)
async def test_the_order_of_the_requests_counts_and_not_that_of_their_notes(
    worker: DirectWorker, steps: str, due: int
) -> None:
    await prepare(worker)
    for step in steps.split():
        if step == "commit":
            await asyncio.sleep(0.25)  # the times of requests are only as exact as a round trip to Redis
            await ask_for_commit(worker)
        elif step in ("fetch", "rewind"):
            await read(worker, 3 if step == "fetch" else 0)
        else:
            await ask(worker, 5, LATEST if step == "end" else EARLIEST)
    await settle(worker)
    assert await count_due(worker.engine) == due


async def test_a_mere_lookup_does_not_keep_a_connection_from_the_fast_path(worker: DirectWorker) -> None:
    await prepare(worker)
    await ask(worker, 5, LATEST)
    await settle(worker)
    assert not worker.connection.watched_ends


@pytest.mark.parametrize("deleted", ["group", "offsets"])
@pytest.mark.parametrize("method", ["cluster_now_ms", "read_cluster_reports"])
async def test_a_late_note_does_not_undo_a_deletion(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch, deleted: str, method: str
) -> None:
    engine = worker.engine
    await prepare(worker)
    gate = Gate(monkeypatch, engine.activity, method)
    await begin_at_end(worker, worker)
    await gate.is_reached.wait()
    await leave(engine, "ann")
    await engine.offsets.commit(GROUP, [Commit("orders", 0, 3)])
    if deleted == "group":
        assert await engine.groups.delete([GROUP]) == [None]
    else:
        assert await engine.offsets.delete(GROUP, [FIRST]) == [None]
    gate.is_open.set()
    await settle(worker)
    assert await engine.activity.read(GROUP, "first_positions") == {}


@pytest.mark.parametrize(("is_deleted", "losses"), [(False, [2]), (True, [])])
async def test_skipped_records_are_counted_unless_the_group_is_deleted_meanwhile(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch, is_deleted: bool, losses: list[int]
) -> None:
    engine = worker.engine
    await worker.topic("other")
    await engine.offsets.commit(GROUP, [Commit("other", 0, 0)])
    await prepare(worker)
    await begin_at_end(worker, worker)
    await settle(worker)
    await leave(engine, "ann")
    await write(engine, "orders", 0, 2, ago_s=0)
    await join(engine, "bob")
    gate = Gate(monkeypatch, engine.reading.deleted_unread, "add")
    await begin_at_end(worker, worker)
    await gate.is_reached.wait()
    await leave(engine, "bob")
    if is_deleted:
        assert await engine.groups.delete([GROUP]) == [None]
    gate.is_open.set()
    await settle(worker)
    missed = await engine.reading.deleted_unread.load(await engine.activity.cluster_now_ms())
    assert [count.records for count in missed] == losses


async def test_a_worker_that_drains_stores_its_pending_notes(
    worker: DirectWorker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("redbroker.broker.requests.first_positions.DELAY_S", 3_600)
    monkeypatch.setattr("redbroker.base.background.FINISH_S", 30)
    await prepare(worker)
    server = create_server(worker.engine, worker.settings)
    worker.broker = server.broker
    await begin_at_end(worker, worker)
    await server.drain()
    assert await count_due(worker.engine) == 0
