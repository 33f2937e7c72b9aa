"""Clients, topics and groups come and go, and the workers keep nothing of them."""

import asyncio
import contextlib
import gc
import time
import uuid
from collections.abc import AsyncIterator, Iterator

import pytest
from confluent_kafka import Consumer, Producer
from confluent_kafka.admin import AdminClient

from redbroker.app.wiring.engine import open_engine
from redbroker.broker.connections.connection import ClientConnection
from redbroker.broker.server import Server as Worker
from redbroker.engine.groups import maintenance as group_maintenance
from redbroker.engine.janitor import cache_sweeper
from redbroker.engine.keys import TransactionKeys
from redbroker.engine.transactions import maintenance as transaction_maintenance
from redbroker.settings.config import Settings
from tests.support.kafka_port import serving
from tests.support.leftovers import find_holders
from tests.support.servers import Server, wait_until
from tests.support.waiting import until

pytestmark = pytest.mark.slow


NAME = "short-lived"
"""Part of the name of the topic, the group, the transactional id and the clients."""
PARTITIONS = 8
TIMEOUT_S = 30


@pytest.fixture
async def workers(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[list[Worker]]:
    """Two workers that clean up often. Only one of them gets the request that deletes a topic or a group."""
    monkeypatch.setattr(cache_sweeper, "SWEEP_S", 0.1)
    monkeypatch.setattr(group_maintenance, "REFRESH_S", 0.1)
    monkeypatch.setattr(transaction_maintenance, "REFRESH_S", 0.1)
    settings = Settings(
        storage_url=valkey.url,
        key_prefix=f"t{uuid.uuid4().hex[:12]}",
        port=0,
        drain_ms=100,
        wait_idle_ms=1_000,
        retention_check_ms=100,
        group_initial_rebalance_delay_ms=0,
    )
    async with contextlib.AsyncExitStack() as stack:
        servers = []
        for _ in range(2):
            engine = await stack.enter_async_context(open_engine(settings))
            servers.append(await stack.enter_async_context(serving(engine, settings)))
        await until(lambda: all(len(server.engine.workers.live()) == 2 for server in servers))
        yield servers


@pytest.fixture
def no_garbage_collection() -> Iterator[None]:
    """A worker collects rarely, so an object in a cycle can stay for long."""
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def use_and_delete(workers: list[Worker], group_protocol: str) -> None:
    """Write to the topic in a transaction, read it in a new group, and delete both."""
    config = {"bootstrap.servers": f"127.0.0.1:{workers[0].port}", "client.id": NAME, "log_level": 0}
    admin = AdminClient(config)
    producer = Producer(config | {"transactional.id": NAME, "retry.backoff.ms": 10})
    producer.list_topics(NAME, TIMEOUT_S)
    producer.init_transactions(TIMEOUT_S)
    producer.begin_transaction()
    for partition in range(PARTITIONS):
        producer.produce(NAME, b"x", partition=partition)
    producer.commit_transaction(TIMEOUT_S)

    group_config = {"group.id": NAME, "group.protocol": group_protocol, "auto.offset.reset": "earliest"}
    consumer = Consumer(config | group_config | {"fetch.wait.max.ms": 100})
    consumer.subscribe([NAME])
    assert len(consumer.consume(PARTITIONS, TIMEOUT_S)) == PARTITIONS
    wait_until(lambda: any(worker.broker.followers for worker in workers), TIMEOUT_S, "a Fetch waits on the fast path")
    consumer.commit(asynchronous=False)
    consumer.close()

    admin.delete_consumer_groups([NAME])[NAME].result(TIMEOUT_S)
    admin.delete_topics([NAME])[NAME].result(TIMEOUT_S)


async def expire_transactional_id(workers: list[Worker]) -> None:
    """Let the id expire now. With a short expiration from the start, it could expire while its producer runs."""
    engine = workers[0].engine
    for worker in workers:
        worker.engine.transactions._settings = engine.settings.model_copy(update={"transactional_id_expiration_ms": 1})
    key = TransactionKeys(engine.settings.key_prefix, NAME).transaction
    assert await engine.storage.call(key, "DEL", key)
    await engine.transactions.remove_from_list(NAME)


def list_connections(worker: Worker) -> list[ClientConnection]:
    """Return all connection objects of a worker that are in memory, including unreachable ones."""
    connections = [item for item in gc.get_objects() if type(item) is ClientConnection]
    return [connection for connection in connections if connection._broker is worker.broker]


@pytest.mark.usefixtures("no_garbage_collection")
@pytest.mark.parametrize("group_protocol", ["classic", "consumer"])
async def test_nothing_stays_of_a_deleted_topic_and_group_and_their_clients(
    workers: list[Worker], group_protocol: str
) -> None:
    engine = workers[0].engine
    topic = await engine.topics.create(NAME, PARTITIONS)

    def is_leftover(item: object) -> bool:
        if isinstance(item, bytes):
            return NAME.encode() in item or topic.hex in item
        if isinstance(item, str):
            return NAME in item or topic.id.hex in item
        return isinstance(item, uuid.UUID) and item == topic.id

    assert find_holders(workers, is_leftover)
    await asyncio.to_thread(use_and_delete, workers, group_protocol)
    await expire_transactional_id(workers)
    await engine.topics.create("next")  # the position in the journal of topics names its last entry

    deadline_s = time.monotonic() + TIMEOUT_S
    while find_holders(workers, is_leftover) and time.monotonic() < deadline_s:
        for worker in workers:
            worker.broker.audit.flush()  # otherwise it counts repeated events for ten seconds
        await asyncio.sleep(0.3)
    assert find_holders(workers, is_leftover) == set()
    for worker in workers:
        _, get_recent_bytes = worker.metrics.gauges["redbroker_recent_bytes"]
        assert get_recent_bytes() == 0
    await until(lambda: not any(worker.connections for worker in workers))
    await until(lambda: not any(map(list_connections, workers)), timeout_s=5)
